"""Validate `kubelet` and `kubeProxy`, and the changes that a running host cannot follow."""

from typing import Any

import pytest
import yaml
from kubefort.config.node_settings import change_errors
from kubefort.config.validation import validate
from kubefort.model.settings.cluster import Cluster, ComponentSettings, HostEntry
from kubefort.model.settings.removed_flags import in_version, unknown

from tests.support.paths import REPOSITORY


def found(version: str = "v1.34.3", hosts: tuple[HostEntry, ...] = (), **settings: Any) -> list[tuple[str, str]]:
    return [(each.severity, each.path) for each in validate(Cluster(version, **settings), hosts)]


@pytest.mark.parametrize(
    "text",
    [
        (REPOSITORY / "tests/data/kubeadm/kubelet-choices.yaml").read_text(),
        "{shutdownGracePeriod: 0s, evictionHard: {}, resolvConf: '', systemReserved: null}",
        "{shutdownGracePeriod: 5s, cpuManagerPolicy: static, healthzPort: 10348, maxPods: 253}",
        "{shutdownGracePeriodByPodPriority: [{priority: 0, shutdownGracePeriodSeconds: 60}]}",
        "{evictionSoft: {memory.available: 7.5%}, evictionSoftGracePeriod: {memory.available: 1m30s}}",
    ],
)
def test_valid_kubelet_settings(text: str) -> None:
    assert found(kubelet=yaml.safe_load(text)) == []


@pytest.mark.parametrize(
    ("text", "path"),
    [
        ("maxpods: 5", "maxpods"),
        ("memorySwap: {swapBehaviour: NoSwap}", "memorySwap.swapBehaviour"),
        ("maxPods: '5'", "maxPods"),
        ("maxPods: 254", "maxPods"),
        ("syncFrequency: 60", "syncFrequency"),
        ("syncFrequency: 1d", "syncFrequency"),
        ("clusterDNS: 10.96.0.10", "clusterDNS"),
        ("clusterDNS: [dns.example]", "clusterDNS"),
        ("kubeReserved: {cpu: 1}", "kubeReserved.cpu"),
        ("kubeReserved: {memory: 1GB}", "kubeReserved"),
        ("evictionHard: {memory.free: 1Gi}", "evictionHard"),
        ("evictionSoft: {memory.available: 1Gi}", "evictionSoft"),
        ("imageGCHighThresholdPercent: 70", "imageGCLowThresholdPercent"),
        ("shutdownGracePeriodCriticalPods: 1m", "shutdownGracePeriod"),
        ("enforceNodeAllocatable: [pods, kube-reserved]", "enforceNodeAllocatable"),
        ("{cpuManagerPolicy: static, kubeReserved: {memory: 1Gi}}", "cpuManagerPolicy"),
        ("featureGates: {DynamicKubeletConfig: true}", "featureGates.DynamicKubeletConfig"),
        ("cgroupDriver: Systemd", "cgroupDriver"),
        ("healthzPort: 0", "healthzPort"),
        ("port: 10251", "port"),
        ("staticPodPath: null", "staticPodPath"),
        ("clusterDomain: other", "clusterDomain"),
    ],
)
def test_invalid_kubelet_settings(text: str, path: str) -> None:
    assert found(kubelet=yaml.safe_load(text)) == [("error", f"kubelet.{path}")]


def test_host_settings_are_checked_together_with_those_of_the_cluster() -> None:
    own: dict[str, object] = {"staticPodPath": "", "imageGCLowThresholdPercent": 75}
    hosts = (HostEntry("cp1", "control-plane", kubelet={"staticPodPath": ""}), HostEntry("w1", "worker", kubelet=own))
    assert found(hosts=hosts, kubelet={"imageGCHighThresholdPercent": 90}) == [
        ("error", "hosts[0].kubelet.staticPodPath")
    ]


def test_flag_is_checked_like_its_field() -> None:
    assert found(components={"kubelet": ComponentSettings(extra_args={"port": "1"})}) == [("error", "kubelet.port")]


def test_patch_is_refused() -> None:
    components = {"kubelet": ComponentSettings(patch={"maxPods": 5})}
    assert found(components=components) == [("error", "components.kubelet.patch")]


ONE_THRESHOLD = yaml.safe_load((REPOSITORY / "tests/data/cluster/one-eviction-threshold.cluster.yaml").read_text())


def test_setting_that_drops_a_default_is_a_warning() -> None:
    one, warning = ONE_THRESHOLD["kubelet"], [("warning", "kubelet.evictionHard")]
    merging = one | {"mergeDefaultEvictionSettings": True}
    disks = dict.fromkeys(("nodefs.available", "nodefs.inodesFree", "imagefs.available"), "0%")
    flag = {"kubelet": ComponentSettings(extra_args={"eviction-hard": "memory.available<1Gi"})}
    assert found(kubelet=one) == found(kubelet=merging, components=flag) == warning
    assert found(kubelet=one | {"mergeDefaultEvictionSettings": False}) == warning
    assert found(kubelet=merging) == found(kubelet={"evictionHard": one["evictionHard"] | disks}) == []
    assert warning[0] in found("v1.32.0", kubelet=merging)
    assert found(hosts=(HostEntry("cp", "control-plane", kubelet=one),)) == [
        ("warning", "hosts[0].kubelet.evictionHard")
    ]
    system = {"enforceNodeAllocatable": ["system-reserved"], "systemReservedCgroup": "/system.slice"}
    assert found(kubelet=system) == [("warning", "kubelet.enforceNodeAllocatable")]


def test_field_of_another_version_is_a_warning() -> None:
    assert found("v1.30.3", kubelet={"failCgroupV1": False}) == [("warning", "kubelet.failCgroupV1")]
    newer = found("v1.37.0", kubelet={"somethingNew": 1})
    assert sorted(newer) == [("warning", "kubelet.somethingNew"), ("warning", "kubernetesVersion")]


@pytest.mark.parametrize(
    ("version", "text", "expected"),
    [
        ("v1.31.4", "{mode: nftables, nodePortAddresses: [primary], metricsBindAddress: '[::]:10249'}", []),
        ("v1.30.3", "mode: nftables", [("error", "mode")]),
        ("v1.30.3", "{mode: nftables, featureGates: {NFTablesProxyMode: true}}", []),
        ("v1.35.0", "mode: ipvs", [("warning", "mode")]),
        ("v1.34.3", "mode: userspace", [("error", "mode")]),
        ("v1.34.3", "ipvs: {strictArp: true}", [("error", "ipvs.strictArp")]),
        ("v1.34.3", "metricsBindAddress: localhost:10249", [("error", "metricsBindAddress")]),
        ("v1.34.3", "clusterCIDR: 10.0.0.0", [("error", "clusterCIDR")]),
    ],
)
def test_kube_proxy_settings(version: str, text: str, expected: list[tuple[str, str]]) -> None:
    assert found(version, kube_proxy=yaml.safe_load(text)) == [(kind, f"kubeProxy.{path}") for kind, path in expected]


def test_invalid_subnet_is_quoted_whole() -> None:
    (problem,) = validate(Cluster("v1.34.3", kube_proxy={"clusterCIDR": "10.0.0.0/x"}), ())
    assert '"10.0.0.0/x"' in problem.message


def node_ip(value: str) -> dict[str, Any]:
    return {"components": {"kubelet": ComponentSettings(extra_args={"node-ip": value})}}


@pytest.mark.parametrize(
    ("old", "new", "refused"),
    [
        ({}, {"kubelet": {"cgroupDriver": "cgroupfs"}}, True),
        ({"kubelet": {"cpuManagerPolicy": "static"}}, {}, False),
        ({}, node_ip("10.0.0.6"), True),
        ({}, node_ip("10.0.0.5,fd00::5"), False),
        ({}, {**node_ip("10.0.0.6"), "kubelet_serving_certificates": "signed"}, False),
        ({**node_ip("10.0.0.6"), "kubelet_serving_certificates": "signed"}, node_ip("10.0.0.6"), True),
        ({"kubelet_serving_certificates": "unmanaged"}, {}, True),
        ({"kubelet_serving_certificates": "signed"}, {}, False),
    ],
)
def test_changes_on_a_running_host(old: dict[str, Any], new: dict[str, Any], refused: bool) -> None:
    assert any(change_errors(Cluster("v1.34.3", **old), Cluster("v1.34.3", **new), "10.0.0.5")) == refused


def test_upgrade_drops_and_names_removed_feature_gates() -> None:
    cluster = Cluster("v1.29.4", kubelet={"featureGates": {"KubeletPodResources": True, "MemoryQoS": True}})
    assert in_version(cluster, "v1.30.3").kubelet == {"featureGates": {"MemoryQoS": True}}
    assert (len(unknown(cluster, "v1.29.4")), len(unknown(cluster, "v1.30.3"))) == (0, 1)
