"""Test rendering NodeSpecs from records."""

import itertools
from pathlib import Path
from typing import Any

import msgspec
import pytest
from kubefort.errors import InvalidInput
from kubefort.model.hosts.spec import (
    Artifact,
    EtcdMembership,
    HandBackSpec,
    RebootSpec,
    RestoreCheck,
    SelfUpgradeSpec,
    SmokeTestSpec,
    Stage,
    Upgrade,
    VipKeyReference,
)
from kubefort.model.hosts.status import Facts
from kubefort.model.settings.cluster import (
    Cluster,
    ComponentSettings,
    HostEntry,
    HostKubelet,
    NodePool,
    Role,
    Taint,
    VirtualIP,
)
from kubefort.model.settings.power import Bmc
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import free_pod_index, next_spec, pod_cidrs, render, run_modes
from kubefort_coordinator.core.state.records.documents import (
    Attempt,
    ClusterRecord,
    CoordinatorSettings,
    HealthBaseline,
    HostRecord,
    LabelsAndTaints,
    NodeUpgradeState,
    PoolLeftovers,
    Rotation,
    ServiceKeys,
    UpgradeRecord,
)
from kubefort_coordinator.registry import with_features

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
RECORD = ClusterRecord(
    Cluster("v1.36.2"), "cp-1", vip_keys=(VipKeyReference(1, "vip-key-1"),), ignored_checks=("NumCPU",)
)


def host(name: str, stage: Stage = "node", role: Role = "control-plane", index: int = 0) -> HostRecord:
    facts = Facts(hostname=name, machine_id=name, address=f"192.0.2.{index}")
    return HostRecord(name, role, facts.address, facts, index, stage=stage)


def test_peers_are_other_control_planes_at_stage_prepared_or_later() -> None:
    hosts = [
        host("d", "absent", index=4),
        host("c", "prepared", index=3),
        host("w", role="worker", index=5),
        host("b", index=2),
        host("a", "enrolled"),
    ]
    spec = render(RECORD, hosts, hosts[3], ())
    assert [(peer.name, peer.role, peer.pod_cidrs) for peer in spec.peers] == [
        ("c", "control-plane", ("10.244.3.0/24",))
    ]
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


HOST_VALUES: dict[str, Any] = {
    "previous_addresses": ("192.0.2.77",),
    "awaits_peer_url": True,
    "pool": NodePool("gpu", labels={"card": "a"}, kubelet={"maxPods": 30}),
    "pool_leftovers": PoolLeftovers(labels=("card",)),
    "defaults_version": 2,
    "left_behind": True,
    "accepted_data": ("token",),
    "bmc": Bmc("ipmi://bmc", "admin", "password"),
    "parts": {"power": {"offBy": "admin"}},
    "self_upgrade": SelfUpgradeSpec(1, "2.0", (), (), 60),
    "overrides": {"etcd": "v1.37.0"},
    "containerd": "2.1.4-1",
    "self_upgrade_error": "why",
    "reboot_request": RebootSpec(1, "reboot", "a"),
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
    "snapshots": (Artifact("snapshot", "a.tar", "0" * 64, 1),),
    "version": "v1.35.0",
    "attempt": Attempt("upgrade"),
    "smoke_test": SmokeTestSpec("1", ()),
    "fields": {"proxy": {"httpProxy": "http://proxy"}},
    "role": "worker",
    "address": "192.0.2.99",
    "facts": Facts("other", "other", "192.0.2.98"),
    "pod_index": 77,
    "stage": "enrolled",
    "labels": {"zone": "a"},
    "taints": (Taint("dedicated", effect="NoSchedule"),),
    "etcd": EtcdMembership((), "existing"),
    "enrolled": 5.0,
    "joined": False,
    "run_modes": {"kube-proxy": "systemd"},
    "settings": {"kubelet": ComponentSettings(extra_args={"v": "4"})},
    "kubelet": HostKubelet(fields={"maxPods": 50}),
    "balancer": "nginx",
    "paused_until": 9.0,
    "adopted": True,
    "restored_generation": 3,
    "restore_check": RestoreCheck("a"),
    "replaced_keys": ("sha256:2",),
    "contested": "why",
    "untainted": True,
    "hand_back": HandBackSpec("keepalived"),
}
CLUSTER_VALUES: dict[str, Any] = {
    "cluster": Cluster("v1.36.2", load_balancer="local"),
    "first": "cp2",
    "removed_gates": {"Gone": 35},
    "refused_writes": ("DaemonSet kube-system/kube-proxy",),
    "defaults_version": 2,
    "core_objects": ("Service kube-system/kube-dns",),
    "expected": (HostEntry("w1", "worker"),),
    "ignored_checks": ("Mem",),
    "bootstrapped": False,
    "vip_keys": (VipKeyReference(2, "vip-key-2"),),
    "vip_send_key": 2,
    "vip_auth": "permissive",
    "vip_holder": "cp2",
    "vip_rotated": 1.0,
    "other_vips": (VirtualIP("192.0.2.101"),),
    "drained_api_server": "cp1",
    "tunnel": "send",
    "etcd_token": "a",
    "restored": "a",
    "term": 5,
    "upgrade": UpgradeRecord("v1.36.2", "v1.37.0", ()),
    "restarts": {"kubelet": "2026-01-31T12:00:00Z"},
    "node_metadata": {"w1": LabelsAndTaints({"a": "b"})},
    "key_versions": {},
    "rotation": Rotation(("kubernetes",)),
    "renew_before": 1.0,
    "revision": 1,
    "revision_time": 1.0,
    "data_id": "0123",
    "id": "0123456789ab",
    "data_problem": "older",
    "newer_snapshot": "a",
    "data_accepted": True,
    "store_epoch": 1,
    "health_baseline": HealthBaseline(),
    "overrides": {"kubelet": "v1.36.3"},
    "service_keys": ServiceKeys(2),
    "unconfirmed": True,
    "reverted_term": 7,
    "operators_unconfirmed": True,
    "endpoint_sans": ("a.example",),
    "removed_endpoint": "192.0.2.9",
}


def test_each_change_publishes_what_rendering_every_host_from_scratch_gives(tmp_path: Path) -> None:
    assert {"name", *HOST_VALUES} == {*HostRecord.__struct_fields__}
    assert {*CLUSTER_VALUES} == {*ClusterRecord.__struct_fields__}
    coordinator = with_features(Coordinator(tmp_path))
    records, publisher = coordinator.records, coordinator.publisher
    coordinator.pki.secret = lambda name, versions: repr(versions).encode()
    records.put_settings(CoordinatorSettings("192.0.2.1"))
    records.put_cluster(
        msgspec.structs.replace(
            RECORD, cluster=Cluster("v1.36.2", vip=VirtualIP("192.0.2.100")), first="cp1", bootstrapped=True
        )
    )
    for index, name in enumerate(("cp1", "cp2", "cp3", "w1")):
        records.put_host(host(name, role="worker" if name == "w1" else "control-plane", index=index))
    publisher.publish()

    def compare(what: object) -> None:
        for each in records.hosts():
            found, wanted = publisher.spec(each.name), render(records.require_cluster(), records.hosts(), each, ())
            from_files = {"generation": 0, "artifacts": (), "secrets": {}, "bundles": {}, "upgrade": wanted.upgrade}
            assert msgspec.structs.replace(found, **from_files) == wanted, (what, each.name)
            assert (found.upgrade is None) == (wanted.upgrade is None)

    try:
        with publisher.transaction():
            records.put_host(msgspec.structs.replace(records.require_host("w1"), name="twin", pod_index=50))
        for field, value in CLUSTER_VALUES.items():
            publisher.update_cluster(**{field: value})
            compare(field)
        for name, (field, value) in itertools.product(("cp1", "w1", "twin"), HOST_VALUES.items()):
            before = getattr(records.require_host(name), field)
            for new in (value, before):
                publisher.update_host(name, **{field: new})
                compare((name, field))
                with publisher.transaction():  # renders all hosts together, so that similar ones share the work
                    publisher.publish()
                compare((name, field))
    finally:
        coordinator.close()
