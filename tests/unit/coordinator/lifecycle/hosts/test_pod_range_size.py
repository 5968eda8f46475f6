"""Test `nodeCidrMaskSize`, from the flag of `kfctl init` to the pod ranges and the components' settings."""

from pathlib import Path
from typing import Any

import pytest
from kfctl.actions.setup.init_config import InitOptions, requested_cluster
from kubefort.config.loader import ClusterFile
from kubefort.config.validation import validate
from kubefort.errors import InvalidInput
from kubefort.kubeadm import kubelet
from kubefort.kubeadm.flags import default_flags
from kubefort.model.settings.cluster import Cluster, ComponentSettings, HostEntry, NodeCidrMaskSize
from kubefort_coordinator.core.desired.render import pod_cidrs, pod_index_of
from kubefort_coordinator.lifecycle.hosts.pod_subnets import capacities

MANAGER = "kube-controller-manager"
DUAL: dict[str, Any] = {
    "pod_subnets": ("10.244.0.0/16", "fd00::/56"),
    "service_subnets": ("10.96.0.0/12", "fd01::/108"),
}


def sized(ipv4: int = 0, ipv6: int = 0, **settings: Any) -> Cluster:
    return Cluster("v1.36.2", node_cidr_mask_size=NodeCidrMaskSize(ipv4, ipv6), **settings)


def with_flags(flags: dict[str, Any]) -> dict[str, Any]:
    return {"pod_network": "external", "components": {MANAGER: ComponentSettings(extra_args=flags)}}


def test_hosts_get_ranges_of_the_chosen_size_until_the_subnet_is_full() -> None:
    cluster = sized(26, 80, **DUAL)
    assert pod_cidrs(cluster, 5) == ("10.244.1.64/26", "fd00::5:0:0:0/80")
    assert pod_index_of(cluster, pod_cidrs(cluster, 1023)) == 1023
    assert capacities(cluster) == {"10.244.0.0/16": 1024, "fd00::/56": 1 << 24}
    with pytest.raises(InvalidInput):
        pod_cidrs(cluster, 1024)


@pytest.mark.parametrize(
    ("cluster", "expected"),
    [
        (sized(26), {}),
        (sized(pod_network="external"), {}),
        (sized(26, 80, pod_network="external"), {"node-cidr-mask-size": "26"}),
        (sized(0, 70, pod_network="external", **DUAL), {"node-cidr-mask-size-ipv6": "70"}),
    ],
)
def test_controller_manager_gets_the_size_if_it_allocates(cluster: Cluster, expected: dict[str, str]) -> None:
    flags = default_flags(MANAGER, cluster, "cp1", "10.0.0.1")
    assert {name: value for name, value in flags.items() if "mask" in name} == expected


@pytest.mark.parametrize(
    ("cluster", "pods"),
    [
        (sized(), None),
        (sized(25), None),
        (sized(26), 61),
        (sized(24, 122, **DUAL), 61),
        (sized(26, kubelet={"maxPods": 30}), 30),
        (sized(26, pod_network="external"), None),
    ],
)
def test_kubelet_accepts_no_more_pods_than_the_range_has_addresses(cluster: Cluster, pods: int | None) -> None:
    assert kubelet.configuration(cluster, {}).get("maxPods") == pods


@pytest.mark.parametrize(
    ("cluster", "hosts", "paths"),
    [
        (sized(26, 112, **DUAL), 1024, []),
        (sized(23, kubelet={"maxPods": 500}), 128, []),
        (sized(23), 129, ["podSubnets[0]"]),
        (sized(20, pod_subnets=("10.244.0.0/22",)), 1, ["podSubnets[0]"]),
        (sized(29), 1, ["nodeCidrMaskSize.ipv4"]),
        (sized(-1, 200, **DUAL), 1, ["nodeCidrMaskSize.ipv4", "nodeCidrMaskSize.ipv6"]),
        (sized(26, kubelet={"maxPods": 110}), 1, ["kubelet.maxPods"]),
        (sized(0, 80, pod_network="external", **DUAL), 1, ["podSubnets[1]"]),
        (sized(25, **with_flags({"allocate-node-cidrs": "false"})), 1, ["nodeCidrMaskSize.ipv4"]),
        (
            sized(25, **with_flags({"node-cidr-mask-size": "26"})),
            1,
            [f"components.{MANAGER}.extraArgs.node-cidr-mask-size"],
        ),
        (sized(**with_flags({"node-cidr-mask-size": "26"})), 1000, []),  # as in an adopted cluster
    ],
)
def test_validation(cluster: Cluster, hosts: int, paths: list[str]) -> None:
    entries = [HostEntry(f"h{number}", "worker" if number else "control-plane") for number in range(hosts)]
    assert [each.path for each in validate(cluster, entries, new=True)] == paths


def test_flag_overrides_only_its_family() -> None:
    sizes = NodeCidrMaskSize(25, 72)
    file = ClusterFile(api_version="kubefort.dev/v1", kind="Cluster", node_cidr_mask_size=sizes)
    options = InitOptions(Path(), None, "", "", "", (), (), (), (), node_cidr_mask_size_ipv4=26)
    assert options.configures_cluster
    assert requested_cluster(options, file, ["v1.36.2"])[0].node_cidr_mask_size == NodeCidrMaskSize(26, 72)
