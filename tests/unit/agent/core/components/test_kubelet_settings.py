"""The kubelet's production defaults, and what follows from `kubelet` and `kubeProxy` on a host."""

from typing import Any

import pytest
import yaml
from kubefort.kubeadm.certificates import KUBELET_SERVING, certificate
from kubefort.kubeadm.ports import of_host
from kubefort.model.hosts.spec import Node
from kubefort.model.settings.cluster import ComponentSettings, VirtualIP
from kubefort_agent.core.components import component
from kubefort_agent.core.components.kubelet import configuration
from kubefort_agent.core.components.probes import probes
from kubefort_agent.desired import resources
from kubefort_agent.system.facts import HostFacts

from tests.support.agent.specs import W1, make_cluster, make_context, make_spec
from tests.support.paths import REPOSITORY

SHUTDOWN = ("shutdownGracePeriod", "shutdownGracePeriodCriticalPods")
BY_PRIORITY = [{"priority": 0, "shutdownGracePeriodSeconds": 40}, {"priority": 9, "shutdownGracePeriodSeconds": 20}]


def made(version: str = "v1.34.3", **settings: Any) -> dict[str, Any]:
    return {each.key: each for each in resources(make_spec(make_cluster(version, **settings), W1), HostFacts())}


def test_operator_choices_are_honoured() -> None:
    choices = yaml.safe_load((REPOSITORY / "tests/data/kubeadm/kubelet-choices.yaml").read_text())
    assert choices.items() <= configuration(make_context(kubelet=choices)).items()
    assert made().keys() - made(kubelet=choices).keys() == {"swap", "file /etc/kubefort/resolv.conf"}


def test_flag_keeps_swap_too() -> None:
    assert "swap" not in made(components={"kubelet": ComponentSettings(extra_args={"fail-swap-on": "false"})})


@pytest.mark.parametrize(
    ("version", "fields", "periods", "delay"),
    [
        ("v1.29.4", {}, ("30s", "10s"), 30),
        ("v1.34.3", {"shutdownGracePeriod": "6s"}, ("6s", "2s"), 6),
        ("v1.34.3", {"shutdownGracePeriod": "2m"}, ("2m", "10s"), 120),
        ("v1.34.3", {"shutdownGracePeriod": "0s"}, ("0s", None), 0),
        ("v1.34.3", {"shutdownGracePeriod": None}, (None, None), 0),
        ("v1.34.3", {"featureGates": {"GracefulNodeShutdown": False}}, (None, None), 0),
        ("v1.34.3", {"shutdownGracePeriodByPodPriority": BY_PRIORITY}, (None, None), 60),
    ],
)
def test_graceful_shutdown(version: str, fields: dict[str, Any], periods: tuple[str, str], delay: int) -> None:
    assert tuple(map(configuration(make_context(version, kubelet=fields)).get, SHUTDOWN)) == periods
    assert getattr(made(version, kubelet=fields).get("shutdown delay"), "seconds", 0) == delay


@pytest.mark.parametrize(
    ("cpus", "gibibytes", "cpu", "memory"),
    [(2, 1.9, "100m", "320Mi"), (16, 62.8, "240m", "2272Mi"), (256, 2048, "500m", "4096Mi")],
)
def test_reservation_follows_the_host(cpus: int, gibibytes: float, cpu: str, memory: str) -> None:
    facts = HostFacts(cpus=cpus, memory=int(gibibytes * 2**30))
    assert configuration(make_context(facts=facts))["systemReserved"] == {"cpu": cpu, "memory": memory}
    assert "systemReserved" not in configuration(make_context(facts=facts, kubelet={"kubeReserved": {"cpu": "1"}}))


def test_probes_follow_the_addresses() -> None:
    cluster = make_cluster(
        kubelet={"healthzBindAddress": "::1", "healthzPort": 10348},
        kube_proxy={"healthzBindAddress": "0.0.0.0:10356"},
        components={"kube-proxy": ComponentSettings("systemd")},
    )
    urls = [each.url for each in probes(make_spec(cluster, W1))]
    ports = {each.number for each in of_host(make_spec(cluster, W1))}
    assert ports & {10248, 10256, 10348, 10356} == {10348, 10356}
    assert urls == ["http://[::1]:10348/healthz", "http://127.0.0.1:10356/healthz"]


def test_containerd_follows_the_cgroup_driver() -> None:
    for driver in ("systemd", "cgroupfs"):
        config = made(kubelet={"cgroupDriver": driver})["configuration containerd"]
        assert config.needs.systemd_cgroup == (driver == "systemd")


def test_kernel_follows_the_settings() -> None:
    assert made(kubelet={"protectKernelDefaults": True})["sysctl kernel.panic"].value == "10"
    assert {"module ip_vs", "module ip_vs_lc"} <= made(kube_proxy={"mode": "ipvs", "ipvs": {"scheduler": "lc"}}).keys()


def test_agent_sizes_conntrack_for_kube_proxy_in_docker() -> None:
    found = made(components={"kube-proxy": ComponentSettings("docker")}, kube_proxy={"conntrack": {"min": 200000}})
    assert found["sysctl net.netfilter.nf_conntrack_max"].value == "200000"
    assert yaml.safe_load(found["file /etc/kubernetes/kube-proxy/config.yaml"].content)["conntrack"]["maxPerCore"] == 0


def test_no_kube_proxy_runs_in_mode_none() -> None:
    found = made(components={"kube-proxy": ComponentSettings("docker")}, kube_proxy={"mode": "none"})
    assert [key for key in found if "kube-proxy" in key and not key.startswith("image")] == ["kube-proxy mode"]


@pytest.mark.parametrize(
    ("settings", "issued", "verified"),
    [
        ({}, True, True),
        ({"kubelet_serving_certificates": "signed"}, True, False),
        ({"kubelet_serving_certificates": "unmanaged"}, False, False),
        ({"kubelet": {"serverTLSBootstrap": True}}, False, True),
    ],
)
def test_serving_certificate(settings: dict[str, Any], issued: bool, verified: bool) -> None:
    context = make_context(**settings)
    assert ("certificate kubelet-serving" in made(**settings), "tlsCertFile" in configuration(context)) == (issued,) * 2
    assert ("kubelet-certificate-authority" in dict(component("kube-apiserver", context).args)) == verified


@pytest.mark.parametrize(
    ("name", "address", "expected"),
    [
        ("w1", "10.0.0.5", ("w1", "10.0.0.5")),
        ("kubernetes", "10.96.0.1", ()),
        ("kubernetes.default.svc.cluster.local", "10.0.0.100", ()),
        ("api.example", "127.0.0.1", ()),
        ("a.wild.example", "10.0.0.9", ()),
        ("webhook.shop.svc", "::ffff:10.0.0.100", ()),
        ("10.0.0.1", "10.0.0.5", ("10.0.0.5",)),
        ("upper.example", "fd00::9%eth0", ()),
        ("w1", "::ffff:10.0.0.1", ("w1",)),
        ("w1", "FD00:0::2", ("w1",)),
    ],
)
def test_worker_cannot_get_the_names_of_others(name: str, address: str, expected: tuple[str, ...]) -> None:
    sans = ("*.wild.example", "10.0.0.9", "Upper.Example", "fd00::9")
    peers = (Node("cp1", "10.0.0.1", "control-plane"), Node("cp2", "fd00::2", "control-plane"))
    cluster = make_cluster(endpoint="api.example:6443", vip=VirtualIP("10.0.0.100"), cert_sans=sans)
    found = certificate(KUBELET_SERVING, cluster, Node(name, address, "worker", second_address="fd00::1"), peers)
    assert found is not None
    assert ((*found.dns_names, *found.ip_addresses), found.usages) == (expected, ("server",))


@pytest.mark.parametrize(("fields", "limit"), [({}, 8192), ({"podPidsLimit": -1}, -1), ({"podPidsLimit": None}, None)])
def test_the_processes_of_a_pod_are_limited_by_default(fields: dict[str, object], limit: int | None) -> None:
    assert configuration(make_context(kubelet=fields)).get("podPidsLimit") == limit
