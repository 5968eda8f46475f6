"""Before an adoption, what is in force on a host is kept, or a check refuses it."""

import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest
from kubefort.errors import InvalidInput
from kubefort.kubeadm import adopted
from kubefort.kubeadm.certificates import certificate
from kubefort.kubeadm.kubelet import chosen, for_host, keeps_swap
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.settings.cluster import Cluster, HostKubelet
from kubefort.pki import identity
from kubefort.pki.ca import CertificateAuthority, csr_for
from kubefort.system import tls
from kubefort_agent.core.reconcile.grace import GracePeriods
from kubefort_agent.core.resources.starts import record_start
from kubefort_agent.features.adopt import checks, running_kubelet
from kubefort_agent.features.health.host_checks import check_host
from kubefort_agent.features.preflight.registry import NOT_RUN_HINT, preflight
from kubefort_agent.system import Host
from msgspec.structs import replace

from tests.support.agent.processes import process
from tests.support.paths import REPOSITORY

Place = Callable[[str, str], Path]

CLUSTER = Cluster("v1.34.3", endpoint="api.example.org:6443", pod_network="external")
WORKER = NodeSpec(1, CLUSTER, Node("w1", "192.0.2.2", "worker"), "enrolled", adopted=True)
PLANE = replace(WORKER, node=Node("cp1", "192.0.2.1", "control-plane"))
CASE = (REPOSITORY / "tests/data/adopt/kubelet-drop-in.conf").read_text()
UNIT = """[Unit]
Wants=network-online.target
After=network-online.target
[Service]
ExecStart=/usr/bin/kubelet
Restart=always
StartLimitInterval=0
RestartSec=10
"""
PACKAGED = """[Service]
Environment="KUBELET_KUBECONFIG_ARGS=--bootstrap-kubeconfig=/b --kubeconfig=/etc/kubernetes/kubelet.conf"
Environment="KUBELET_CONFIG_ARGS=--config=/var/lib/kubelet/config.yaml"
# LimitNOFILE=1
EnvironmentFile=-/var/lib/kubelet/kubeadm-flags.env
EnvironmentFile=-/etc/default/kubelet
ExecStart=
ExecStart=/usr/bin/kubelet $KUBELET_KUBECONFIG_ARGS $KUBELET_CONFIG_ARGS $KUBELET_KUBEADM_ARGS $KUBELET_EXTRA_ARGS
"""
STOCK = "/usr/lib/systemd/system/kubelet.service.d/10-kubeadm.conf"
OWN = "/etc/systemd/system/kubelet.service.d/20-own.conf"
CONFIG = "/var/lib/kubelet/config.yaml"
ARGUMENTS = ("--bootstrap-kubeconfig=/b", "--kubeconfig=/etc/kubernetes/kubelet.conf", f"--config={CONFIG}", "--v=1")
MANIFEST = """kind: Pod
metadata: {{name: {0}, namespace: kube-system}}
spec: {{containers: [{{name: {0}, command: [{0}, --a=1]}}]}}
"""


@dataclass
class Kubeadm:
    """A host with the files of the Kubernetes packages."""

    host: Host
    place: Place

    def start(self, *more: str) -> None:
        """Run the kubelet with further arguments, since 100 s ago. All files are older."""
        for path in self.host.root.rglob("*"):
            os.utime(path, (0, time.time() - 200), follow_symlinks=False)
        process(self.host.root, 7, "/usr/bin/kubelet", *ARGUMENTS, *more, started=900)

    async def errors(self, spec: NodeSpec = WORKER, *only: str) -> list[str]:
        found = await preflight(self.host, spec, only or adopted.HOST_CHECKS)
        assert not [each for each in found if each.hint == NOT_RUN_HINT], "a check crashed"
        return [each.name for each in found if each.severity == "error"]

    def kept(self) -> HostKubelet:
        common = adopted.kubelet_fields({"resolvConf": "/etc/resolv.conf"})
        return adopted.host_kubelet(common, running_kubelet.files(self.host.root, WORKER), WORKER.node.address)


@pytest.fixture
def node(host: Host, place: Place) -> Kubeadm:
    place("/etc/os-release", "ID=debian\n")
    place("/proc/uptime", "1000 0\n")
    place("/usr/lib/systemd/system/kubelet.service", UNIT)
    place(STOCK, PACKAGED)
    place(CONFIG, "kind: KubeletConfiguration\n")
    place("/var/lib/kubelet/kubeadm-flags.env", 'KUBELET_KUBEADM_ARGS="--v=1"\n')
    found = Kubeadm(host, place)
    found.start()
    return found


async def test_unchanged_host_passes(node: Kubeadm) -> None:
    assert (*checks.CHECKS,) == adopted.HOST_CHECKS
    assert (await node.errors(), node.kept()) == ([], HostKubelet({}, {"v": "1"}))


@pytest.mark.parametrize("directory", ["/usr/lib", "/etc", "/run"])
async def test_flags_in_kubeadms_drop_in_are_kept_or_refused(node: Kubeadm, directory: str) -> None:
    path, flags = STOCK.replace("/usr/lib", directory), ("--fail-swap-on=false", "--max-pods=250")
    node.place(path, PACKAGED + CASE)
    node.start("--root-dir=/data/kubelet", *flags)
    with pytest.raises(InvalidInput, match="/data/kubelet"):
        node.kept()
    node.place(path, PACKAGED + CASE.replace("--root-dir=/data/kubelet ", ""))
    node.place("/proc/swaps", "Filename\n/dev/sda2 partition 1 0 -2\n")
    node.start(*flags)
    cluster = for_host(CLUSTER, node.kept())
    assert (keeps_swap(cluster), chosen(cluster)["maxPods"]) == (True, 250)
    assert (await node.errors(replace(WORKER, cluster=cluster)), await node.errors()) == ([], ["HostSetting-swap"])


@pytest.mark.parametrize(
    ("path", "text", "stays"),
    [
        ("/etc/default/kubelet", "KUBELET_EXTRA_ARGS='--max-pods 9'", True),
        ("/etc/default/kubelet", '# A=b\nKUBELET_EXTRA_ARGS="\\\n  --max-pods=9\n"', True),
        (OWN, "[Service]\nEnvironment=A=b KUBELET_EXTRA_ARGS=--max-pods=9\nLimitNOFILE=9", True),
        (OWN, "[Service]\nEnvironmentFile=/etc/own.*", True),
        (STOCK, f"{PACKAGED}EnvironmentFile=/etc/own.env", False),
        (STOCK, f"{PACKAGED.strip()} \\\n  --max-pods=9", False),
    ],
)
async def test_flag_is_set_only_if_it_does_not_stay(node: Kubeadm, path: str, text: str, stays: bool) -> None:
    node.place("/etc/own.env", "KUBELET_EXTRA_ARGS=--max-pods=9\n")
    node.place(path, text)
    node.start("--max-pods=9")
    expected = HostKubelet({"maxPods": 9}, {"v": "1"}) if stays else HostKubelet({}, {"v": "1", "max-pods": "9"})
    assert (await node.errors(), node.kept()) == ([], expected)


async def test_configuration_is_read_where_the_kubelet_reads_it(node: Kubeadm) -> None:
    flags = ("--config=/etc/k.yaml", "--config-dir=/etc/k.d")
    node.place(STOCK, f"{PACKAGED.strip()} {' '.join(flags)}")
    node.place(CONFIG, "podPidsLimit: 1")
    node.place("/etc/k.yaml", "{maxPods: 9, failSwapOn: true}")
    node.place("/etc/k.d/1.conf", "failSwapOn: false")
    node.place("/etc/k.d/2.off", "maxPods: 1")
    node.start(*flags)
    expected = HostKubelet({"maxPods": 9, "failSwapOn": False}, {"v": "1", "config-dir": "/etc/k.d"})
    assert (await node.errors(), node.kept()) == ([], expected)
    node.place("/etc/k.d/1.conf", "failSwapOn: true")
    assert await node.errors() == ["NotInForce"]


@pytest.mark.parametrize("line", ["LimitNOFILE=9", "ExecStartPre=/bin/a", "After=a.mount", "Environment=PROXY=s3cr3t"])
async def test_unit_setting_must_move_to_a_drop_in_that_stays(node: Kubeadm, line: str) -> None:
    node.place(STOCK, PACKAGED + line)
    (check,) = await checks.kubelet_unit(node.host, WORKER)
    assert (check.severity, "s3cr3t" in check.message) == ("error", False)
    node.place(OWN, f"[Service]\n{line}")
    assert await node.errors() == []


@pytest.mark.parametrize(
    ("path", "text"),
    [
        (OWN, CASE),
        (OWN.replace("/etc", "/run"), "Environment=KUBELET_CONFIG_ARGS=--config=/a"),
        (OWN, "EnvironmentFile="),
        ("/etc/default/kubelet", "KUBELET_EXTRA_ARGS=--config=/a"),
        (STOCK, "ExecStart=\nExecStart=/usr/local/bin/start-kubelet"),
    ],
)
async def test_other_way_to_start_the_kubelet_is_refused(node: Kubeadm, path: str, text: str) -> None:
    node.place(path, text)
    assert await node.errors(WORKER, "KubeletUnit") == ["KubeletUnit"]


@pytest.mark.parametrize(
    ("path", "text"),
    [
        (CONFIG, "maxPods: 9"),
        ("/var/lib/kubelet/kubeadm-flags.env", "KUBELET_KUBEADM_ARGS=--v=2"),
        ("/etc/default/kubelet", "KUBELET_EXTRA_ARGS=--max-pods=9"),
        ("/etc/containerd/config.toml", 'root = "/data"'),
        ("/proc/7/cmdline", ""),
    ],
)
async def test_edit_without_a_restart_is_refused(node: Kubeadm, path: str, text: str) -> None:
    process(node.host.root, 8, "/usr/bin/containerd", started=900)
    node.place(path, text)
    assert await node.errors(WORKER, "NotInForce") == ["NotInForce"]
    paused = replace(WORKER, stage="node", paused_until=time.time() + 99)
    assert await node.errors(paused, "NotInForce") == ["NotInForce"]
    record_start(node.host, "kubelet.service", "taken over")
    assert await node.errors(paused) == []


async def test_flags_that_only_kubeforts_unit_would_read_are_refused(node: Kubeadm) -> None:
    node.place(STOCK, PACKAGED.replace("EnvironmentFile=-/etc/default/kubelet", ""))
    node.place("/etc/default/kubelet", "KUBELET_EXTRA_ARGS=--max-pods=9")
    assert await node.errors() == ["NotInForce"]


async def test_static_pods_must_run_their_manifests(node: Kubeadm) -> None:
    for pid, name in enumerate(("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler"), 20):
        node.place(f"/etc/kubernetes/manifests/{name}.yaml", MANIFEST.format(name))
        process(node.host.root, pid, name, "--a=1")
    node.place("/proc/20/cgroup", f"0::/kubepods.slice/kubepods-burstable-pod{'a' * 32}.slice/cri-{'b' * 64}.scope\n")
    assert (await node.errors(PLANE), running_kubelet.files(node.host.root, PLANE).pods["etcd"]) == ([], ("a" * 32,))
    process(node.host.root, 20, "etcd", "--a=2")
    node.place("/etc/kubernetes/manifests/kube-scheduler.yaml", "kind: [")
    assert await node.errors(PLANE) == ["NotInForce"] * 2


@pytest.mark.parametrize(
    ("file", "text", "is_duplicate"),
    [
        ("etcd.yaml.backup", MANIFEST.format("etcd"), True),
        ("api.json", '{"kind": "Pod", "metadata": {"name": "kube-apiserver", "namespace": "kube-system"}}', True),
        (".etcd.yaml.swp", MANIFEST.format("etcd"), False),
        ("old/etcd.yaml", MANIFEST.format("etcd"), False),
        ("etcd-backup.yaml", MANIFEST.format("etcd-backup"), False),
        ("haproxy.yaml", MANIFEST.format("haproxy"), False),
        ("notes", "etcd: [", False),
    ],
)
async def test_second_manifest_is_named(node: Kubeadm, file: str, text: str, is_duplicate: bool) -> None:
    node.place("/etc/kubernetes/manifests/etcd.yaml", MANIFEST.format("etcd"))
    node.place(f"/etc/kubernetes/manifests/{file}", text)
    for spec in (PLANE, replace(PLANE, stage="node", adopted=False)):
        found = await preflight(node.host, spec, ("DuplicateManifest",))
        assert [(each.severity, file in each.message) for each in found] == [("error", True)] * is_duplicate
    health = await check_host(PLANE, (), (), node.host.root, GracePeriods(node.host.root))
    assert [file in each.message for each in health.checks if each.name == "DuplicateManifest"] == [True] * is_duplicate


@pytest.mark.parametrize(
    ("cluster", "errors"),
    [
        ("{server: 'https://API.example.org:6443/'}", []),
        ("{server: 'https://127.0.0.1:6443'}", ["KubeletServer"]),
        ("{server: 'https://api.example.org:6443', proxy-url: 'http://a'}", ["KubeletServer"]),
    ],
)
async def test_worker_must_use_the_endpoint(node: Kubeadm, cluster: str, errors: list[str]) -> None:
    node.place("/etc/kubernetes/kubelet.conf", f"clusters: [{{name: a, cluster: {cluster}}}]")
    assert await node.errors() == errors


async def test_served_names_must_be_kept(node: Kubeadm, monkeypatch: pytest.MonkeyPatch) -> None:
    ca, other = (CertificateAuthority.from_key(identity.new_key(), name) for name in ("kubernetes", "other"))
    wanted = certificate("apiserver", CLUSTER, PLANE.node)
    assert wanted is not None
    request = csr_for(identity.new_key(), wanted)

    def issued(signer: CertificateAuthority, *names: str) -> str:
        return signer.sign(
            request, "kube-apiserver", (), usages=("server",), dns_names=("cp1", *names), ip_addresses=("192.0.2.1",)
        )

    node.place("/etc/kubernetes/pki/ca.crt", ca.certificate)
    node.place("/etc/kubernetes/pki/apiserver.crt", issued(ca))
    monkeypatch.setattr(tls, "served_certificate", lambda *_: issued(ca, "old.example.org").encode())
    listed = replace(PLANE, cluster=replace(CLUSTER, cert_sans=("old.example.org",)))
    assert [await node.errors(each, "ServedCertificate") for each in (PLANE, listed)] == [["ServedCertificate"], []]
    node.place("/etc/kubernetes/pki/apiserver.crt", issued(other))
    assert await node.errors(listed, "ServedCertificate") == ["ServedCertificate"]


async def test_other_kernel_parameter_or_cgroup_driver_is_refused(node: Kubeadm) -> None:
    node.place("/proc/sys/net/bridge/bridge-nf-call-iptables", "0\n")
    option = '[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc.options]\nSystemdCgroup = true'
    node.place("/etc/containerd/config.toml", f"version = 2\n{option}")
    specs = (
        replace(WORKER, cluster=replace(CLUSTER, kubelet={"cgroupDriver": each})) for each in ("systemd", "cgroupfs")
    )
    sysctl = "HostSetting-net.bridge.bridge-nf-call-iptables"
    assert [await node.errors(each) for each in specs] == [[sysctl], ["HostSetting-SystemdCgroup", sysctl]]


@pytest.mark.parametrize(("cpu", "own"), [("0.5", {}), ("0.6", {"kubeReserved": {"cpu": "0.6"}})])
def test_other_spelling_is_not_a_setting_of_the_host(node: Kubeadm, cpu: str, own: dict[str, object]) -> None:
    node.place(CONFIG, f"{{syncFrequency: 60s, kubeReserved: {{cpu: '{cpu}', memory: 1Gi}}}}")
    common = {"syncFrequency": "1m0s", "kubeReserved": {"cpu": "500m", "memory": "1024Mi"}}
    fields = adopted.kubelet_fields({"resolvConf": "/etc/resolv.conf", **common})
    assert adopted.host_kubelet(fields, running_kubelet.files(node.host.root, WORKER), "").fields == own


async def test_touched_file_needs_the_restart_that_the_hint_names(node: Kubeadm) -> None:
    node.host.path(CONFIG).touch()
    (check,) = await checks.not_in_force(node.host, WORKER)
    assert (check.severity, check.hint.split("`")[1]) == ("error", "systemctl restart kubelet")
    node.start()
    assert await node.errors() == []
