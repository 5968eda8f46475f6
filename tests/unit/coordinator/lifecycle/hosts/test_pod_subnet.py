"""Test the warning about a pod subnet that is almost full."""

from contextlib import closing
from pathlib import Path

import pytest
from kubefort.model.settings.cluster import Cluster, ComponentSettings, FlagValue
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import Done
from kubefort_coordinator.lifecycle.health.network import check_pod_subnets
from kubefort_coordinator.lifecycle.hosts import preflight
from kubefort_coordinator.lifecycle.join.hosts import Preflight
from kubefort_coordinator.main import setup
from kubefort_coordinator.registry import with_features
from msgspec.structs import replace

from tests.support.fleet.cluster import populate


def external(flags: dict[str, FlagValue]) -> Cluster:
    components = {"kube-controller-manager": ComponentSettings(extra_args=flags)}
    return Cluster("v1.36.2", pod_network="external", components=components)


@pytest.mark.parametrize(
    ("cluster", "hosts", "warnings"),
    [
        (Cluster("v1.36.2"), 204, 0),
        (Cluster("v1.36.2"), 205, 1),
        (Cluster("v1.36.2", pod_network="manifest"), 256, 1),
        (external({}), 204, 0),
        (external({}), 205, 1),
        (external({"node-cidr-mask-size": "25"}), 256, 0),
        (external({"node-cidr-mask-size-ipv4": "23"}), 128, 1),
        (external({"allocate-node-cidrs": "false"}), 300, 0),
        (external({"allocate-node-cidrs": None}), 300, 0),
        (Cluster("v1.36.2", pod_subnets=("10.0.0.0/11", "fd00::/56")), 256, 1),
        (Cluster("v1.36.2", pod_subnets=("10.0.0.0/11",)), 5000, 0),
        (Cluster("v1.36.2", pod_subnets=("10.244.0.0/22",)), 13, 1),
    ],
)
def test_warning_from_four_fifths_of_the_capacity(cluster: Cluster, hosts: int, warnings: int) -> None:
    found = [(each.reason, each.severity) for each in check_pod_subnets(cluster, hosts)]
    assert found == [("PodSubnetAlmostFull", "warning")] * warnings


@pytest.mark.parametrize(("hosts", "warns"), [(4, False), (5, True)])
async def test_preflight_warns_if_the_node_gets_no_pod_cidr(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hosts: int, warns: bool
) -> None:
    monkeypatch.setattr(preflight, "checks", lambda *_: ())
    setup(tmp_path / "state", "127.0.0.1", None, None)
    with closing(with_features(Coordinator(tmp_path / "state"))) as coordinator:
        *_, name = populate(coordinator, tmp_path / "bundles", hosts)
        coordinator.publisher.update_host(name, stage="enrolled")
        small = external({"node-cidr-mask-size": "18"})
        coordinator.records.put_cluster(replace(coordinator.records.require_cluster(), cluster=small))
        outcome = await Preflight(hosts=(name,)).run(coordinator)
    assert isinstance(outcome, Done)
    assert ("[PodSubnetSize]" in outcome.warnings) == warns
