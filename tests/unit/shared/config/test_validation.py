from typing import Any

import pytest
from kubefort.config.validation import check_host_name, validate
from kubefort.errors import InvalidInput
from kubefort.model.settings.cluster import Cluster, ComponentSettings, Failover, HostEntry, Taint, VirtualIP, Volume


def problems(hosts: tuple[HostEntry, ...] = (), **changes: Any) -> list[str]:
    cluster = Cluster(**{"kubernetes_version": "v1.36.2", **changes})
    return [f"{p.severity}: {p}" for p in validate(cluster, hosts)]


def volume(**changes: Any) -> dict[str, ComponentSettings]:
    values: dict[str, Any] = {"name": "a", "host_path": "/a", "mount_path": "/b", **changes}
    return {"etcd": ComponentSettings(extra_volumes=(Volume(**values),))}


BOTH = ("10.244.0.0/16", "fd00:1::/56")
SETTINGS = [
    ({"kubernetes_version": "latest"}, "error: kubernetesVersion: 'latest'"),
    ({"kubernetes_version": "1.36.2"}, 'error: kubernetesVersion: "1.36.2" must start with "v": v1.36.2'),
    ({"kubernetes_version": "v1.28.15"}, "error: kubernetesVersion: Kubernetes v1.28.15 is older than v1.29"),
    ({"kubernetes_version": "v1.28"}, "error: kubernetesVersion: Kubernetes v1.28.0 is older than v1.29"),
    ({"kubernetes_version": "v1.38.0"}, "warning: kubernetesVersion: v1.38.0"),
    ({"kubernetes_version": "v1.39.0"}, "warning: kubernetesVersion: v1.39.0 is newer"),
    ({"name": "two\nlines"}, "error: name: "),
    ({"domain": "cluster..local"}, 'error: domain: "cluster..local"'),
    ({"endpoint": "api.example"}, 'error: endpoint: "api.example" must be host:port, for example api.example:6443'),
    ({"endpoint": "api:70000"}, 'error: endpoint: "api:70000" must be host:port'),
    ({"endpoint": "fd00::1:6443"}, 'error: endpoint: "fd00::1:6443" must use brackets'),
    ({"endpoint": "[10.0.0.1]:6443"}, 'error: endpoint: "[10.0.0.1]:6443" must use brackets'),
    ({"endpoint": "a_b:6443"}, 'error: endpoint: "a_b" is neither an IP address nor a DNS name'),
    ({"endpoint": "10.100.0.1:6443"}, "error: endpoint: 10.100.0.1 is inside serviceSubnets[0]"),
    ({"vip": VirtualIP("10.0.0")}, 'error: vip.address: "10.0.0" is not an IP address'),
    ({"vip": VirtualIP("127.0.0.1")}, "error: vip.address: 127.0.0.1 is not a usable"),
    ({"vip": VirtualIP("10.244.9.9")}, "error: vip.address: 10.244.9.9 is inside podSubnets[0]"),
    ({"vip": VirtualIP("10.0.0.9", vrid=0)}, "error: vip.vrid: 0 "),
    ({"vip": VirtualIP("10.0.0.9", interval_ms=15)}, "error: vip.intervalMs: 15 "),
    ({"vip": VirtualIP("10.0.0.9", interval_ms=40960)}, "error: vip.intervalMs: 40960"),
    ({"vip": VirtualIP("10.0.0.9", interface="a/b")}, 'error: vip.interface: "a/b"'),
    ({"failover": Failover(1, 10)}, "error: failover.moveAfterSeconds: 1 "),
    ({"failover": Failover(10, 10)}, "error: failover.resetAfterSeconds: 10 must be above"),
    ({"failover": Failover(3, 301)}, "error: failover.resetAfterSeconds: 301 "),
    ({"pod_subnets": ()}, "error: podSubnets: at least one"),
    ({"pod_subnets": ("10.244.0.0",)}, 'error: podSubnets[0]: "10.244.0.0" has no prefix length'),
    ({"pod_subnets": ("10.244.1.0/16",)}, 'error: podSubnets[0]: "10.244.1.0/16" has host bits'),
    ({"pod_subnets": ("pods",)}, 'error: podSubnets[0]: "pods" is not a subnet'),
    ({"pod_subnets": ("10.1.0.0/16", "10.2.0.0/16")}, "error: podSubnets: at most one IPv4 and one IPv6"),
    ({"pod_subnets": ("10.244.0.0/25",)}, "error: podSubnets[0]: 10.244.0.0/25 is too small"),
    (
        {"pod_subnets": ("10.0.0.0/7",), "service_subnets": ("192.168.0.0/16",)},
        "error: podSubnets[0]: 10.0.0.0/7 is",
    ),
    ({"service_subnets": ("10.96.0.0/29",)}, "error: serviceSubnets[0]: 10.96.0.0/29 is too small"),
    ({"service_subnets": ("172.0.0.0/8",)}, "error: serviceSubnets[0]: 172.0.0.0/8 is too large"),
    ({"service_subnets": ("10.244.0.0/20",)}, "error: serviceSubnets[0]: 10.244.0.0/20 overlaps podSubnets[0]"),
    (
        {"service_subnets": ("10.96.0.0/12", "fd01::/112")},
        "error: serviceSubnets: must have the same IP families",
    ),
    (
        {"components": {"coredns": ComponentSettings(run_mode="systemd")}},
        "error: components.coredns.runMode: ",
    ),
    (
        {
            "components": {"kube-proxy": ComponentSettings(run_mode="docker")},
            "kube_proxy": {"mode": "ipvs"},
            "kubernetes_version": "v1.34.3",
        },
        "error: components.kube-proxy.runMode: kube-proxy in ipvs mode",
    ),
    (
        {"components": {"kubelet": ComponentSettings(run_mode="docker")}},
        "error: components.kubelet.runMode: ",
    ),
    (
        {"components": {"etcd": ComponentSettings(run_mode="docker", patch={"spec": {}})}},
        "warning: components.etcd.patch: ignored",
    ),
    ({"pod_network": "external", "pod_tunnel": "always"}, "error: podTunnel: always requires"),
    ({"pod_mtu": 1279}, "error: podMtu: is 1279"),
    ({"pod_network": "external", "pod_mtu": 9000}, "error: podMtu: requires"),
    ({"pod_network": "manifest"}, "error: podNetwork: manifest requires addons"),
    ({"cert_sans": ("ok.example", "not ok")}, 'error: certSans[1]: "not ok"'),
    ({"components": {"apiserver": ComponentSettings()}}, "error: components.apiserver: unknown component"),
    ({"components": {"etcd": ComponentSettings(extra_args={"--v": "2"})}}, "error: components.etcd.extraArgs"),
    ({"components": volume(name="A")}, "error: components.etcd.extraVolumes[0].name"),
    ({"components": volume(host_path="etc")}, "error: components.etcd.extraVolumes[0].hostPath"),
    ({"components": volume(mount_path="/a/../b")}, "error: components.etcd.extraVolumes[0].mountPath"),
    ({"load_balancer": "external"}, "error: loadBalancer: external requires endpoint"),
    ({"load_balancer_port": 6443}, "error: loadBalancerPort: 6443 "),
    (
        {"components": {"haproxy": ComponentSettings(extra_args={"a": "b"})}},
        "error: components.haproxy.extraArgs: haproxy ",
    ),
]


@pytest.mark.parametrize(("changes", "expected"), SETTINGS)
def test_invalid_setting_is_reported_with_its_path(changes: dict[str, Any], expected: str) -> None:
    found = problems(**changes)
    assert len(found) == 1
    assert found[0].startswith(expected)


ACCEPTED = [
    {},
    {"vip": VirtualIP("10.0.0.100"), "endpoint": "api.example:6443"},
    {"endpoint": "[fd00::1]:6443"},
    {"load_balancer": "external", "endpoint": "lb.example:443"},
    {"load_balancer": "nginx", "load_balancer_port": 16443},
    {"pod_subnets": ("10.244.0.0/16", "fd00:1::/56"), "service_subnets": ("10.96.0.0/16", "fd00:2::/112")},
    {"cert_sans": ("*.example.org", "10.0.0.1", "fd00::9")},
    {"kubernetes_version": "v1.29.0"},
    {"kubernetes_version": "v1.36.0-rc.1"},
    {"components": volume(read_only=False)},
]


@pytest.mark.parametrize("changes", ACCEPTED)
def test_valid_settings_have_no_problems(changes: dict[str, Any]) -> None:
    assert problems(**changes) == []


CP = HostEntry("cp1", "control-plane", "10.0.0.1")
HOSTS = [
    ((CP, HostEntry("Cp2", "worker")), 'error: hosts[1].name: "Cp2" is not a valid node name'),
    ((CP, HostEntry("a_b", "worker")), 'error: hosts[1].name: "a_b" is not a valid node name'),
    ((CP, HostEntry("cp1", "worker")), "error: hosts[1].name: duplicate name cp1 (also used by hosts[0])"),
    ((CP, HostEntry("w", "worker", "10.0.0.1")), "error: hosts[1].address: duplicate address 10.0.0.1"),
    ((CP, HostEntry("w", "worker", "here")), 'error: hosts[1].address: "here" is not an address'),
    ((CP, HostEntry("w", "worker", "127.0.1.1")), 'error: hosts[1].address: "127.0.1.1" is not an address that other'),
    ((CP, HostEntry("w", "worker", "10.97.0.1")), "error: hosts[1].address: 10.97.0.1 is inside serviceSubnets[0]"),
    ((CP, HostEntry("w", "worker", labels={"a b": "c"})), 'error: hosts[1].labels: "a b=c"'),
    ((CP, HostEntry("w", "worker", taints=(Taint("-x", "NoSchedule"),))), "error: hosts[1].taints[0]"),
    ((HostEntry("w", "worker"),), "error: hosts: no host has the role control-plane"),
    ((CP, HostEntry("cp2", "control-plane")), "warning: hosts: 2 control-plane hosts"),
]


@pytest.mark.parametrize(("hosts", "expected"), HOSTS)
def test_invalid_host_is_reported_with_its_path(hosts: tuple[HostEntry, ...], expected: str) -> None:
    found = problems(hosts)
    assert len(found) == 1
    assert found[0].startswith(expected)


@pytest.mark.parametrize(
    ("name", "suggestion"),
    [
        ("ONE", "one"),
        ("W1.Rack2.Example", "w1.rack2.example"),
        ("a_b", "a-b"),
        ("-a-.b", "a.b"),
        ("w" * 64, "w" * 63),
        ("localhost.localdomain", "node-1"),
        ("", "node-1"),
    ],
)
def test_invalid_host_name_error_suggests_a_valid_name(name: str, suggestion: str) -> None:
    with pytest.raises(InvalidInput, match="node name") as caught:
        check_host_name(name)
    assert f"`hostnamectl set-hostname {suggestion}`" in caught.value.hint
    assert check_host_name(suggestion) == suggestion


def test_dotted_host_names_and_labels_are_accepted() -> None:
    label = {"topology.kubernetes.io/zone": "a", "plain": ""}
    assert problems((CP, HostEntry("w1.rack2.example", "worker", "10.0.0.2", labels=label))) == []


def test_virtual_ip_must_not_be_a_host_address() -> None:
    (found,) = problems((CP,), vip=VirtualIP("10.0.0.1"))
    assert found.startswith("error: vip.address: 10.0.0.1 ")
    assert "cp1" in found


def test_the_pod_subnet_must_be_large_enough_for_every_host() -> None:
    hosts = (CP, *(HostEntry(f"w{n}", "worker", f"10.0.1.{n}") for n in range(4)))
    (found,) = problems(hosts, pod_subnets=("10.244.0.0/22",))
    assert found.startswith("error: podSubnets[0]: 10.244.0.0/22 is too small")
    assert all(value in found for value in ("4 of 5 hosts", "/21"))
    assert problems(hosts, pod_subnets=("10.244.0.0/21",)) == []
