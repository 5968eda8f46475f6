"""Resetting a host removes its etcd member, even one that is not in the coordinator state yet."""

import pytest
from kubefort.errors import Refused
from kubefort.model.hosts.status import Check
from kubefort.model.operations.operation import ApplyArguments, LoadBalancerArguments, ResetArguments
from kubefort_coordinator.core.engine.phase import DONE
from kubefort_coordinator.lifecycle.apply.planner import plan
from kubefort_coordinator.lifecycle.hosts import etcd_members
from kubefort_coordinator.lifecycle.reset.phases import RemoveEtcdMember


def test_reset_removes_the_learner_of_an_interrupted_join(simulate):
    cluster = simulate(1, 0)
    host = cluster.join("cp2", "control-plane", preflight=(Check("Swap", "error", "swap is on"),))
    assert (cluster.finish().status, cluster.coordinator.records.require_host("cp2").etcd) == ("failed", None)
    cluster.etcd.add(host.peer_url, learner=True)
    assert cluster.do(RemoveEtcdMember("cp2").run(cluster.coordinator)) is DONE
    assert cluster.etcd.log == [f"remove {host.peer_url}"]


def test_leadership_moves_to_the_virtual_ip_holder(simulate):
    cluster = simulate(3, 0)
    coordinator = cluster.coordinator
    coordinator.publisher.update_cluster(vip_holder="cp3")
    cluster.wait()
    assert cluster.do(etcd_members.prepare_stop(coordinator, coordinator.records.require_host("cp1"))) is None
    assert cluster.etcd.log == ["cp3 leads"]


def test_the_endpoint_can_leave_a_lost_host_in_the_way_that_the_refusal_names(simulate):
    cluster = simulate(3, 1, vip=None)
    cluster.power_off("cp1", cleanly=True)
    with pytest.raises(Refused) as refusal:
        cluster.start("reset", ResetArguments("cp1", successor="cp4"))
    assert "`kfctl node remove cp1 --force --no-drain`" in refusal.value.hint

    assert cluster.run("reset", ResetArguments("cp1", force=True)).status == "succeeded"
    file = b'{apiVersion: kubefort.dev/v1, kind: Cluster, endpoint: ""}'
    ((_, step),) = plan(ApplyArguments("endpoint.yaml", file), cluster.coordinator).operations
    assert isinstance(step, LoadBalancerArguments)
    assert step.endpoint == "192.0.2.2:6443"
