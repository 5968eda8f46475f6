import re
from collections.abc import Iterable
from dataclasses import replace

import msgspec
import pytest
from kubefort.model.hosts.spec import Node, NodeSpec, Stage
from kubefort_agent.core.components.kubelet import flags
from kubefort_agent.core.components.probes import probes
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.certificate import CertificateFiles
from kubefort_agent.core.resources.kubeconfig import Kubeconfig
from kubefort_agent.core.resources.masquerade import Masquerade
from kubefort_agent.core.resources.route import PodRoutes
from kubefort_agent.core.resources.secret import Secret
from kubefort_agent.core.resources.static_pod import StaticPod
from kubefort_agent.core.resources.unit import Unit
from kubefort_agent.desired import resources
from kubefort_agent.system.facts import HostFacts

from tests.support.agent.specs import CP1, CP2, EXISTING, KEYS, VIP, W1, make_cluster, make_context, make_spec

FACTS = HostFacts(containerd_version="1.7.24")


def keys(spec: NodeSpec) -> list[str]:
    return [resource.key for resource in resources(spec, FACTS)]


def names(found: Iterable[Resource], kind: type) -> list[str]:
    return [r.key.split(" ", 1)[1] for r in found if isinstance(r, kind)]


STAGES: list[tuple[Node, Stage, list[str], list[str]]] = [
    (CP1, "absent", [], []),
    (CP1, "enrolled", [], []),
    (CP1, "prepared", ["containerd.service"], []),
    (CP1, "etcd", ["containerd.service", "kubelet.service"], ["etcd"]),
    (
        CP1,
        "control-plane",
        ["containerd.service", "kubelet.service"],
        ["etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler"],
    ),
    (
        CP1,
        "node",
        ["containerd.service", "kubelet.service", "kubefort-vip.service"],
        ["etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler"],
    ),
    (W1, "prepared", ["containerd.service"], []),
    (W1, "control-plane", ["containerd.service"], []),
    (W1, "node", ["containerd.service", "kubelet.service"], []),
]


@pytest.mark.parametrize(("node", "stage", "units", "pods"), STAGES)
def test_units_and_pods_at_each_stage(node: Node, stage: Stage, units: list[str], pods: list[str]) -> None:
    found = resources(make_spec(make_cluster(vip=VIP), node, stage=stage), FACTS)
    assert names(found, Unit) == units
    assert names(found, StaticPod) == pods


@pytest.mark.parametrize("node", [CP1, W1])
def test_each_stage_includes_the_previous_one(node: Node) -> None:
    before: set[str] = set()
    for stage in ("absent", "enrolled", "prepared", "etcd", "control-plane", "node"):
        now = set(keys(make_spec(make_cluster(vip=VIP), node, stage=stage, vip_keys=KEYS)))
        assert before <= now
        before = now


@pytest.mark.parametrize("node", [CP1, W1])
@pytest.mark.parametrize("version", ["v1.29.4", "v1.30.0", "v1.36.2", "v1.40.0"])
def test_resources_are_deterministic_with_unique_keys(node: Node, version: str) -> None:
    spec = make_spec(make_cluster(version, vip=VIP), node, vip_keys=KEYS)
    found = keys(spec)
    assert len(set(found)) == len(found)
    assert resources(spec, FACTS) == resources(spec, FACTS)


def test_only_the_control_plane_stops_during_an_etcd_restore() -> None:
    cluster = make_cluster(vip=VIP)
    running, still = make_spec(cluster), make_spec(cluster, etcd=None)
    gone = set(keys(running)) - set(keys(still))
    assert {key for key in gone if key.startswith(("static-pod", "stop-barrier"))} == gone - {
        "etcd-founding",
        "kubeconfig super-admin.conf",
    }
    assert [probe.component for probe in probes(still)] == ["kubelet"]
    assert keys(make_spec(cluster, etcd=EXISTING)) == keys(running)  # the first host is it with another member, too


def test_restored_data_is_in_place_before_etcd_starts() -> None:
    restored = msgspec.structs.replace(EXISTING, token="restored-1")
    found = keys(make_spec(etcd=restored))
    assert found.index("etcd-origin") < found.index("etcd-data") < found.index("static-pod etcd")
    assert "etcd-origin" not in keys(make_spec())


def test_resources_are_in_dependency_order() -> None:
    found = keys(make_spec(make_cluster(vip=VIP), vip_keys=KEYS))
    order = [
        "swap",
        "module br_netfilter",
        "sysctl net.bridge.bridge-nf-call-iptables",
        "configuration containerd",
        "unit containerd.service",
        "image registry.k8s.io/etcd:tag",
        "binary kubelet v1.36.2",
        "link /usr/local/bin/kubelet",
        "secret /etc/kubernetes/pki/etcd/ca.crt",
        "certificate etcd/server",
        "kubeconfig scheduler.conf",
        "file /var/lib/kubelet/config.yaml",
        "unit kubelet.service",
        "static-pod etcd",
        "static-pod kube-apiserver",
        "secret /var/lib/kubefort/secrets/vip-key-1",
        "virtual IP",
        "unit kubefort-vip.service",
    ]
    assert [key for key in found if key in order] == order


def test_worker_gets_only_the_ca_certificate() -> None:
    found = resources(make_spec(make_cluster(vip=VIP, encryption_at_rest=True), W1, vip_keys=KEYS), FACTS)
    assert names(found, Secret) == ["/etc/kubernetes/pki/ca.crt"]
    assert (names(found, CertificateFiles), names(found, Kubeconfig)) == (["kubelet", "kubelet-serving"], ["kubelet"])


def test_secrets_of_a_control_plane_host() -> None:
    found = resources(make_spec(make_cluster(encryption_at_rest=True)), FACTS)
    secrets = {s.name: s for s in found if isinstance(s, Secret)}
    assert set(secrets) == {
        *("pki/ca.crt", "pki/ca.key", "pki/front-proxy-ca.crt", "pki/front-proxy-ca.key"),
        *("pki/etcd/ca.crt", "pki/etcd/ca.key", "pki/sa.key", "pki/sa.pub", "encryption-config"),
    }
    private = {name for name, secret in secrets.items() if secret.mode == 0o600}
    assert private == {name for name in secrets if name.endswith(".key")} | {"encryption-config"}


def test_kubeconfigs_of_a_control_plane_host_use_its_own_api_server() -> None:
    found = [r for r in resources(make_spec(node=CP2, etcd=EXISTING), FACTS) if isinstance(r, Kubeconfig)]
    assert {r.server for r in found} == {"https://10.30.0.12:6443"}


def test_super_admin_is_on_the_first_host_only() -> None:
    first = keys(make_spec())
    later = keys(make_spec(node=CP2, etcd=EXISTING))
    assert ["kubeconfig super-admin.conf" in found for found in (first, later)] == [True, False]


def peer_routes(found: tuple[Resource, ...]) -> list[tuple[str, str]]:
    return [route for each in found if isinstance(each, PodRoutes) for route in each.peers]


def test_routes_cover_the_pod_cidrs_of_all_peers() -> None:
    found = resources(make_spec(), FACTS)
    assert peer_routes(found) == [("10.244.1.0/24", "10.30.0.12"), ("10.244.2.0/24", "10.30.0.21")]
    assert [r for r in found if isinstance(r, Masquerade)] == [Masquerade(("10.244.0.0/16",), ("10.96.0.0/12",))]


def test_pod_cidr_is_routed_only_via_an_address_of_its_family() -> None:
    peer = Node("w9", "10.30.0.29", "worker", ("10.244.9.0/24", "fd00:2:0:9::/64"))
    found = resources(make_spec(peers=(peer,)), FACTS)
    assert peer_routes(found) == [("10.244.9.0/24", "10.30.0.29")]


def test_no_routes_without_a_routed_pod_network() -> None:
    found = resources(make_spec(make_cluster(pod_network="manifest")), FACTS)
    assert not [r for r in found if isinstance(r, PodRoutes | Masquerade)]


def test_ipv6_pods_enable_ipv6_and_forwarding() -> None:
    needed = {"sysctl net.ipv6.conf.all.forwarding", "sysctl net.ipv6.conf.default.disable_ipv6"}
    assert needed <= set(keys(make_spec(make_cluster(pod_subnets=("10.244.0.0/16", "fd00:2::/56")))))
    assert not needed & set(keys(make_spec()))


def test_no_vip_unit_without_a_virtual_ip() -> None:
    assert not [key for key in keys(make_spec()) if "vip" in key or "virtual" in key]


@pytest.mark.parametrize(
    ("node", "stage", "components"),
    [
        (CP1, "prepared", []),
        (CP1, "etcd", ["kubelet", "etcd"]),
        (CP1, "node", ["kubelet", "etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler"]),
        (W1, "control-plane", []),
        (W1, "node", ["kubelet"]),
    ],
)
def test_probes_of_each_stage(node: Node, stage: Stage, components: list[str]) -> None:
    assert [probe.component for probe in probes(make_spec(node=node, stage=stage))] == components


def test_only_loopback_probes_skip_certificate_verification() -> None:
    for probe in probes(make_spec()):
        assert probe.ca is not None or probe.url.split("://")[1].startswith("127.0.0.1:")


def test_dual_stack_routes_use_an_address_of_each_family() -> None:
    cluster = make_cluster(pod_subnets=("10.244.0.0/16", "fd00:1::/56"))
    cidrs = ("10.244.1.0/24", "fd00:1:0:1::/64")
    both = Node("cp2", "10.30.0.12", "control-plane", cidrs, second_address="fd00::12")
    only = Node("cp3", "10.30.0.13", "control-plane", ("10.244.2.0/24", "fd00:1:0:2::/64"))
    found = resources(make_spec(cluster, W1, peers=(both, only)), FACTS)
    routes = peer_routes(found)
    assert routes == [(cidrs[0], "10.30.0.12"), (cidrs[1], "fd00::12"), ("10.244.2.0/24", "10.30.0.13")]
    assert flags(make_context(node=both))["node-ip"] == "10.30.0.12,fd00::12"


@pytest.mark.parametrize(("node", "tools"), [(W1, {"kubectl", "kubeadm", "crictl", "etcdctl"}), (CP1, set())])
def test_only_the_tools_of_a_worker_are_installed_in_the_background(node: Node, tools: set[str]) -> None:
    found = resources(make_spec(node=node), replace(FACTS, selinux=True))
    assert {each.key for each in found if each.background} == {
        each.key for each in found if any(re.search(rf"(binary |/){name}( |$)", each.key) for name in tools)
    }
