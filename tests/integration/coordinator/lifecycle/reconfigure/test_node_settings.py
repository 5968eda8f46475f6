"""Change and adopt kubelet and add-on settings."""

import pytest
from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.model.hosts.connectivity import NAMESPACE
from kubefort.model.hosts.status import Check, KubeletFiles
from kubefort.model.operations.operation import ConfigureArguments
from kubefort.model.settings.cluster import HostKubelet
from kubefort_coordinator.core.engine.phase import Done
from kubefort_coordinator.features.adopt.operation import CheckForLosses, KeepKubeletSettings
from kubefort_coordinator.lifecycle.apply import view
from msgspec.structs import replace

from tests.support.coordinator.plans import apply, succeeds


def reconfigured(cluster, **settings):
    """Apply a cluster.yaml, and return the hosts that were reconfigured."""
    return [phase.host for phase in succeeds(apply(cluster, settings)).phases if phase.name == "reconfigure"]


def test_host_settings_override_those_of_the_cluster(cluster):
    plane, worker = cluster.host("cp1"), cluster.host("w1")
    own = {"name": "w1", "role": "worker", "kubelet": {"maxPods": 42}, "kubeletExtraArgs": {"v": "2"}}
    assert reconfigured(cluster, hosts=[own]) == ["w1"]
    assert reconfigured(cluster, kubelet={"maxPods": 50, "failSwapOn": False}) == ["cp1", "w1", "w2"]
    assert plane.spec.cluster.kubelet == {"maxPods": 50, "failSwapOn": False}
    assert worker.spec.cluster.kubelet == {"maxPods": 42, "failSwapOn": False}
    reconfigured(cluster, **view.of_cluster(cluster.coordinator) | {"kubelet": {}, "hosts": [own | {"kubelet": {}}]})
    assert (worker.spec.cluster.kubelet, worker.spec.cluster.component("kubelet").flag("v")) == ({}, "2")


def test_a_profile_is_rolled_out_host_by_host_and_encryption_is_refused(cluster):
    assert reconfigured(cluster, profile="cis") == ["cp1", "w1", "w2"]
    plane, worker = cluster.host("cp1").spec, cluster.host("w1").spec
    assert (worker.cluster.profile, set(worker.restarts)) == ("cis", {"kubelet"})
    assert set(plane.restarts) == {"kubelet", "kube-apiserver", "kube-controller-manager", "kube-scheduler"}
    assert (plane.cluster.encryption_at_rest, plane.cluster.profiling) == (False, True)
    with pytest.raises(InvalidInput):
        reconfigured(cluster, encryptionAtRest=True)


def test_change_is_checked_against_the_settings_of_each_host(cluster):
    cluster.coordinator.publisher.update_host("w1", kubelet=HostKubelet({"imageGCLowThresholdPercent": 84}))
    with pytest.raises(KubefortError, match="w1"):
        cluster.start("configure", ConfigureArguments(fields={"kubelet": {"imageGCHighThresholdPercent": 82}}))


def test_addons_are_deleted_only_when_they_are_turned_off(cluster):
    def workloads():
        return {found["metadata"]["name"] for kind in ("daemonsets", "deployments") for found in cluster.api.all(kind)}

    assert workloads() == {"kube-proxy", "coredns"}
    reconfigured(cluster, kubeProxy={"mode": "none"}, dns="none")
    assert workloads() == set()
    cluster.writes.clear()
    reconfigured(cluster, kubeProxy={"mode": "none", "oomScoreAdj": 0})
    assert {write.target.namespace for write in cluster.writes if write.method == "DELETE"} <= {NAMESPACE}


def test_adoption_records_or_refuses_the_settings_of_a_host(cluster):
    coordinator, worker = cluster.coordinator, cluster.host("w1")
    common = {"cgroupDriver": "systemd"}
    settings = replace(coordinator.records.require_cluster().cluster, kubelet=dict(common))
    coordinator.publisher.update_cluster(cluster=settings)
    coordinator.publisher.update_host("w1", joined=False)

    def read(config, uid="a"):
        worker.edit_status = lambda _, status: replace(status, kubelet=KubeletFiles(config, pods={"etcd": ("a",)}))
        cluster.wait(10)
        phase = KeepKubeletSettings(hosts=("w1",), common=common, mirrored={"w1": {"etcd": uid}})
        return cluster.do(phase.run(coordinator))

    with pytest.raises(Refused):
        read("{cgroupDriver: systemd, port: 1}")
    with pytest.raises(Refused):
        read("{cgroupDriver: systemd}", "of an older pod")
    assert isinstance(read("{cgroupDriver: cgroupfs, resolvConf: /a}"), Done)
    assert worker.spec.cluster.kubelet == {"cgroupDriver": "cgroupfs", "resolvConf": "/a"}


def test_adoption_checks_a_waiting_host_again(cluster):
    waiting, phase = cluster.host("w2"), CheckForLosses(hosts=("w1", "w2"))
    cluster.coordinator.publisher.update_host("w2", paused_until=cluster.now + 3600)
    waiting.preflight = (Check("DiskSpace", "error", "a"), Check("NotInForce", "warning", "b"))
    assert isinstance(cluster.do(phase.run(cluster.coordinator)), Done)
    waiting.preflight = (Check("HostSetting-swap", "error", "c"),)
    with pytest.raises(Refused):
        cluster.do(phase.run(cluster.coordinator))
