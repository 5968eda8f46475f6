"""The virtual IP moves off a host before its API server stops."""

import pytest
from kubefort.model.operations.operation import ResetArguments
from kubefort_coordinator.core.engine.phase import DONE, Wait
from kubefort_coordinator.lifecycle.rollout.shift_traffic import HandOverVirtualIP


@pytest.fixture
def cluster(simulate):
    return simulate(3, 0)


def holder(cluster):
    return cluster.simulation.vip_holder.name


def move_vip_off(cluster, host):
    """Run the phase until it is done. Return the host that is chosen to hold the virtual IP, and the one that does."""
    for _ in range(10):
        if cluster.do(HandOverVirtualIP(host).run(cluster.coordinator)) == DONE:
            return cluster.coordinator.records.require_cluster().vip_holder, holder(cluster)
        cluster.wait(1)
    raise AssertionError("the phase still waits")


def test_vip_moves_off_each_host_of_a_rollout(cluster):
    for host, heir in (("cp1", "cp2"), ("cp2", "cp1"), ("cp3", "cp1")):
        assert move_vip_off(cluster, host) == (heir, heir)


def test_vip_stays_with_its_holder_if_another_host_stops(cluster):
    assert move_vip_off(cluster, "cp2") == ("cp1", "cp1")


def test_vip_does_not_move_to_an_unhealthy_host(cluster):
    cluster.stop_agent("cp2")
    assert move_vip_off(cluster, "cp1") == ("cp3", "cp3")


def test_vip_stays_if_no_other_host_is_eligible(cluster):
    cluster.stop_agent("cp2", "cp3")
    outcome = cluster.do(HandOverVirtualIP("cp1").run(cluster.coordinator))
    assert isinstance(outcome, Wait)
    assert ("cp2 is not connected" in outcome.what, holder(cluster)) == (True, "cp1")


def test_vip_stays_on_a_host_that_is_already_upgraded(cluster):
    assert cluster.do(HandOverVirtualIP("cp1", lambda name: name == "cp1").run(cluster.coordinator)) == DONE
    assert holder(cluster) == "cp1"


def test_reset_moves_the_vip_before_removing_the_etcd_member(cluster):
    holders = []
    cluster.etcd.intercept = lambda _, name, __: holders.append(holder(cluster)) if name == "MemberRemove" else None
    assert cluster.run("reset", ResetArguments("cp1", force=True)).status == "succeeded"
    assert holders == ["cp2"]
