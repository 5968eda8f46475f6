"""Test rendering NodeSpecs from records."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import pytest
from kubefort.errors import InvalidInput
from kubefort.model.cluster import Cluster, ComponentSettings, Role
from kubefort.model.spec import (
    Artifact,
    EtcdMembership,
    RebootSpec,
    SelfUpgradeSpec,
    SmokeTestSpec,
    Stage,
    Upgrade,
    VipKey,
)
from kubefort.model.status import Facts
from kubefort_coordinator.desired.render import free_pod_index, next_spec, pod_cidrs, render, run_modes
from kubefort_coordinator.state.records import ClusterRecord, Cordon, HostRecord, NodeUpgradeState, RebootState
from kubefort_coordinator.state.records.changes import HOST_LOCAL_FIELDS
from kubefort_coordinator.state.records.documents import Attempt

from tests.support.coordinator.simulated_hosts import HOSTS, Fleet

ARTIFACTS = (
    *(Artifact("binary", name, "0", 1) for name in ("kubelet", "kubectl", "kubeadm", "crictl", "etcdctl")),
    *(
        Artifact("image", name, "0", 1, name)
        for name in (
            "kube-apiserver",
            "kube-controller-manager",
            "kube-scheduler",
            "kube-proxy",
            "etcd",
            "coredns",
            "pause",
        )
    ),
    Artifact("image", "flannel", "0", 1, "flannel"),
)
RECORD = ClusterRecord(Cluster("v1.36.2"), "cp-1", vip_keys=(VipKey(1, "vip-key-1"),), ignored_checks=("NumCPU",))


def host(name: str, stage: Stage = "node", role: Role = "control-plane", index: int = 0) -> HostRecord:
    facts = Facts(hostname=name, machine_id=name, address=f"192.0.2.{index}")
    return HostRecord(name, role, facts.address, facts, index, stage=stage)


def test_peers_are_other_hosts_at_stage_prepared_or_later() -> None:
    hosts = [
        host("d", "absent", index=4),
        host("c", "prepared", "worker", 3),
        host("b", index=2),
        host("a", "enrolled"),
    ]
    spec = render(RECORD, hosts, hosts[2], ())
    assert [(peer.name, peer.role, peer.pod_cidrs) for peer in spec.peers] == [("c", "worker", ("10.244.3.0/24",))]
    assert spec.node.pod_cidrs == ("10.244.2.0/24",)


def test_worker_gets_only_worker_artifacts() -> None:
    worker = msgspec.structs.replace(host("w", role="worker"), etcd=EtcdMembership((), "new"))
    spec = render(RECORD, [worker], worker, ARTIFACTS)
    names = [artifact.name for artifact in spec.artifacts]
    assert names == ["kubelet", "kubectl", "kubeadm", "crictl", "kube-proxy", "coredns", "pause", "flannel"]
    assert spec.etcd is None
    assert spec.vip_keys == ()


def test_a_control_plane_gets_everything() -> None:
    plane = msgspec.structs.replace(host("cp-1"), ignored_checks=("Mem", "NumCPU"))
    spec = render(RECORD, [plane], plane, ARTIFACTS)
    assert spec.artifacts == ARTIFACTS
    assert spec.vip_keys == RECORD.vip_keys
    assert spec.ignored_checks == ("NumCPU", "Mem")


def test_generation_increases_only_on_change_or_force() -> None:
    rendered = render(RECORD, [], host("cp-1"), ())
    first = next_spec(None, rendered)
    assert first is not None
    assert first.generation == 1
    assert next_spec(first, rendered) is None
    changed = next_spec(first, msgspec.structs.replace(rendered, stage="absent"))
    assert changed is not None
    assert changed.generation == 2
    forced = next_spec(first, rendered, force=True)
    assert forced is not None
    assert forced.generation == 2


@pytest.mark.parametrize(
    ("subnets", "index", "expected"),
    [
        (("10.244.0.0/16",), 255, ("10.244.255.0/24",)),
        (("10.244.0.0/16", "fd00::/56"), 2, ("10.244.2.0/24", "fd00:0:0:2::/64")),
        (("10.244.0.0/22",), 3, ("10.244.0.192/26",)),
        (("10.0.0.0/8",), 256, ("10.1.0.0/24",)),
    ],
)
def test_each_host_gets_a_cidr_in_every_pod_subnet(
    subnets: tuple[str, ...], index: int, expected: tuple[str, ...]
) -> None:
    assert pod_cidrs(Cluster("v1.36.2", pod_subnets=subnets), index) == expected


def test_exhausted_pod_subnet_is_an_error() -> None:
    with pytest.raises(InvalidInput, match="no /24 left"):
        pod_cidrs(Cluster("v1.36.2"), 256)


def test_third_party_pod_network_gets_no_cidrs() -> None:
    assert pod_cidrs(Cluster("v1.36.2", pod_network="manifest"), 0) == ()


def test_the_index_of_a_removed_host_is_used_again() -> None:
    assert free_pod_index([]) == 0
    assert free_pod_index([host("a", index=0), host("c", index=2)]) == 1


BINARIES = tuple(Artifact("binary", name, "0", 1) for name in ("etcd", "kube-apiserver", "kube-scheduler"))


def test_host_run_modes_override_cluster_run_modes() -> None:
    cluster = Cluster("v1.36.2", components={"etcd": ComponentSettings("systemd", {"quota-backend-bytes": "1"})})
    record = msgspec.structs.replace(RECORD, cluster=cluster)
    plane = msgspec.structs.replace(host("cp-1"), run_modes={"kube-apiserver": "docker"})
    assert run_modes(cluster, plane) == {
        "etcd": "systemd",
        "kube-apiserver": "docker",
        "kube-controller-manager": "static-pod",
        "kube-scheduler": "static-pod",
        "kube-proxy": "static-pod",
    }
    spec = render(record, [plane], plane, (*ARTIFACTS, *BINARIES))
    assert spec.cluster.component("kube-apiserver").run_mode == "docker"
    assert spec.cluster.component("etcd").extra_args == {"quota-backend-bytes": "1"}
    binaries = {each.name for each in spec.artifacts if each.kind == "binary"}
    assert binaries & {each.name for each in BINARIES} == {"etcd"}
    assert run_modes(cluster, host("w", role="worker")) == {"kube-proxy": "static-pod"}


def test_upgrading_host_spec_has_old_and_new_version() -> None:
    plane = msgspec.structs.replace(host("cp-1"), version="v1.35.6", node_upgrade=NodeUpgradeState("v1.36.2", "node"))
    spec = render(RECORD, [plane], plane, ARTIFACTS, ARTIFACTS[:3])
    assert spec.cluster.kubernetes_version == "v1.35.6"
    assert spec.upgrade == Upgrade("v1.36.2", ARTIFACTS[:3], "node")
    assert spec.running.cluster.kubernetes_version == "v1.36.2"


HOST_LOCAL_VALUES: dict[str, Any] = {
    "self_upgrade": SelfUpgradeSpec(1, "2.0", (), (), 60),
    "overrides": {"etcd": "v1.37.0"},
    "containerd": "2.1.4-1",
    "self_upgrade_error": "why",
    "reboot": RebootState("rebooting", RebootSpec(1, "reboot", "a"), "a"),
    "cordon": Cordon(),
    "key_hashes": ("sha256:1",),
    "certificate_not_after": 1.0,
    "ignored_checks": ("Mem",),
    "key_step": "accept",
    "node_upgrade": NodeUpgradeState("v1.37.0", "node"),
    "observed_generation": 7,
    "synced_term": 1,
    "leaving": True,
    "renew_before": 1.0,
    "restarts": {"etcd": "2026-01-31T12:00:00Z"},
    "snapshots": (Artifact("snapshot", "a.db.gz.age", "0" * 64, 1),),
    "version": "v1.35.0",
    "attempt": Attempt("upgrade"),
    "smoke_test": SmokeTestSpec("1", ()),
    "fields": {"proxy": {"httpProxy": "http://proxy"}},
}


def test_host_local_fields_are_read_from_the_record() -> None:
    assert HOST_LOCAL_VALUES.keys() == HOST_LOCAL_FIELDS


@pytest.mark.parametrize("field", sorted(HOST_LOCAL_FIELDS))
async def test_a_host_local_field_changes_no_other_spec(field: str, tmp_path: Path) -> None:
    fleet = Fleet(tmp_path)
    try:
        fleet.coordinator.publisher.update_host("cp1", **{field: HOST_LOCAL_VALUES[field]})
        published = {name: fleet.coordinator.publisher.spec(name) for name in (*HOSTS, "w1")}
        fleet.coordinator.publisher.publish()
        assert {name: fleet.coordinator.publisher.spec(name) for name in published} == published
    finally:
        await fleet.close()
