"""Settings that something on the host overrides: in preflight, in `kfctl doctor`, and during a rollout."""

import asyncio
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from kubefort.errors import KubefortError
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.settings.cluster import ComponentSettings, HostFile
from kubefort_agent import desired
from kubefort_agent.core.components.kubelet import pod_resolv_conf
from kubefort_agent.core.reconcile.converge import Outcome
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.resources.kubelet_settings import KubeletSettings
from kubefort_agent.core.resources.resolv_conf import PATH, PodResolvConf
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.features.health.owner_settings import SettingsWatcher
from kubefort_agent.features.preflight import in_force
from kubefort_agent.features.preflight.kubelet import named_files
from kubefort_agent.system import Host, overrides, systemd
from kubefort_agent.system.facts import HostFacts
from kubefort_agent.system.network import dns
from msgspec.structs import replace

from tests.support.agent.binaries import FakeBinaries
from tests.support.agent.commands import Systemctl
from tests.support.agent.processes import process
from tests.support.agent.specs import WORKER, make_cluster, make_spec
from tests.support.paths import REPOSITORY

Place = Callable[[str, str], Path]
LOOPBACK_ONLY = (REPOSITORY / "tests/data/hosts/loopback-resolver.resolv.conf").read_text()
CONFIG = "--config=/var/lib/kubelet/config.yaml"


def with_settings(stage: Any = "enrolled", **settings: Any) -> NodeSpec:
    return replace(WORKER, stage=stage, cluster=replace(WORKER.cluster, **settings))


async def test_loopback_resolver_is_a_warning_of_preflight_and_doctor(host: Host, place: Place) -> None:
    place("/etc/resolv.conf", LOOPBACK_ONLY)
    (check,) = await in_force.pod_name_servers(host, WORKER)
    assert (check.severity, check.parameter) == ("warning", WORKER.node.address)
    spec, report = with_settings("node"), StatusReporter("n1", host.root)
    await pod_resolv_conf(spec).apply(host)
    report.record_outcome(spec, Outcome(), None)
    watch = SettingsWatcher(Scope(host, report, lambda: spec))
    await watch.check_and_report()
    assert report.status().warnings == (check,)
    place("/run/dnsmasq/resolv.conf", "nameserver 192.0.2.53\n")
    await watch.check_and_report()
    assert not report.status().warnings


@pytest.mark.parametrize(("code", "warns"), [(0, False), (3, False), (5, True)])
async def test_resolver_at_the_hosts_address_serves_pods(
    host: Host, place: Place, monkeypatch: pytest.MonkeyPatch, code: int, warns: bool
) -> None:
    place("/etc/resolv.conf", LOOPBACK_ONLY)
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", 0))
        server.setblocking(False)
        monkeypatch.setattr(dns, "PORT", server.getsockname()[1])
        spec = replace(WORKER, node=replace(WORKER.node, address="127.0.0.1"))
        checking = asyncio.ensure_future(in_force.pod_name_servers(host, spec))
        query, client = await asyncio.wait_for(asyncio.get_running_loop().sock_recvfrom(server, 512), 30)
        server.sendto(query[:2] + bytes([0x81, code]) + query[4:], client)
        assert bool(await checking) == warns


@pytest.mark.parametrize(("own", "warns"), [("/etc/resolv.conf", True), ("/etc/pods.conf", False), ("", False)])
async def test_operators_file_is_checked_too(host: Host, place: Place, own: str, warns: bool) -> None:
    place("/etc/resolv.conf", LOOPBACK_ONLY)
    place("/etc/pods.conf", "nameserver 192.0.2.53\n")
    assert bool(await in_force.pod_name_servers(host, with_settings(kubelet={"resolvConf": own}))) == warns


async def test_file_for_pods_can_come_from_the_settings(host: Host) -> None:
    kubelet, files = {"resolvConf": "/etc/pods.conf"}, (HostFile("/etc/pods.conf", content=""),)
    assert await named_files(host, with_settings(kubelet=kubelet))
    assert not await named_files(host, with_settings(kubelet=kubelet, files=files))


async def test_pods_do_not_keep_the_hosts_old_address(host: Host, place: Place) -> None:
    place("/etc/resolv.conf", LOOPBACK_ONLY)
    for address in ("192.0.2.1", "192.0.2.2"):
        await PodResolvConf(address, ()).apply(host)
        assert host.path(PATH).read_text().startswith(f"nameserver {address}\n")


@pytest.mark.parametrize(("limit", "warns"), [("1024", True), ("1048576", False), ("infinity", False)])
async def test_open_files_of_pods(
    host: Host, binaries: FakeBinaries, systemctl: Systemctl, limit: str, warns: bool
) -> None:
    binaries.add("systemctl", lambda argv: limit if "--value" in argv else systemctl(argv))
    await host.systemd.start("containerd.service")
    assert bool(await in_force.open_files(host, WORKER)) == warns


async def test_open_files_asks_systemd_once_for_each_start(
    host: Host, binaries: FakeBinaries, systemctl: Systemctl, monkeypatch: pytest.MonkeyPatch
) -> None:
    binaries.add("systemctl", lambda argv: "1024" if "--value" in argv else systemctl(argv))
    await host.systemd.start("containerd.service")
    monkeypatch.setattr(systemd, "change_token", lambda *_: 1)
    found = await in_force.open_files(host, WORKER)
    binaries.add("systemctl", "1048576")
    assert await in_force.open_files(host, WORKER) == found != []
    monkeypatch.setattr(systemd, "change_token", lambda *_: 2)
    assert not await in_force.open_files(host, WORKER)


@pytest.mark.parametrize(
    ("files", "named"),
    [
        ({"/etc/sysctl.d/99-zz.conf": "net.ipv4.ip_forward=0"}, "/etc/sysctl.d/99-zz.conf"),
        ({"/etc/sysctl.conf": "-net/ipv4/conf/all/forwarding = 0"}, "/etc/sysctl.conf"),
        ({"/usr/lib/sysctl.d/z.conf": "net.bridge.bridge-nf-call-iptables=0"}, "/usr/lib/sysctl.d/z.conf"),
        ({"/usr/lib/sysctl.d/z.conf": "net.ipv4.ip_forward=0", "/etc/sysctl.d/z.conf": ""}, ""),
        ({"/etc/sysctl.d/60-cis.conf": "net.ipv4.ip_forward=0"}, ""),
        ({"/etc/sysctl.conf": "#net.ipv4.ip_forward=0\nnet.ipv4.ip_forward = 1\nvm.swappiness=1"}, ""),
    ],
)
async def test_later_sysctl_file_is_named(host: Host, place: Place, files: dict[str, str], named: str) -> None:
    for path, text in files.items():
        place(path, text)
    assert "".join(each.message.split()[0] for each in await in_force.kernel_parameters(host, WORKER)) == named


@pytest.mark.parametrize(
    ("words", "fields", "flags", "lacking"),
    [
        ("--max-pods 50", {"maxPods": 200}, {}, ["maxPods"]),
        ("--max-pods=200 --v=2 --fail-swap-on=False", {"maxPods": 200, "failSwapOn": False}, {}, []),
        ("--max-pods=50", {"maxPods": 200}, {"max-pods": "50"}, []),
        ("--image-gc-high-threshold=70", {"imageGCHighThresholdPercent": 90}, {}, ["imageGCHighThresholdPercent"]),
        ("--sync-frequency=60s --cluster-dns=a,b", {"syncFrequency": "1m", "clusterDNS": ["a", "b"]}, {}, []),
        ("--eviction-hard=nodefs.available<5%", {"evictionHard": {"memory.available": "1Gi"}}, {}, ["evictionHard"]),
        ("--kube-reserved=cpu=0.5,memory=1Gi", {"kubeReserved": {"cpu": "500m", "memory": "1024Mi"}}, {}, []),
        ("--kube-reserved=cpu=500m", {"kubeReserved": {"cpu": 0.5}}, {}, []),
        ("--kube-reserved=cpu=60", {"kubeReserved": {"cpu": "1m"}}, {}, ["kubeReserved"]),
        ("--container-log-max-size=1G", {"containerLogMaxSize": "1Gi"}, {}, ["containerLogMaxSize"]),
        ("--eviction-hard=nodefs.available<5.0%", {"evictionHard": {"nodefs.available": "5%"}}, {}, []),
        ("--eviction-hard=nodefs.available<5", {"evictionHard": {"nodefs.available": "5%"}}, {}, ["evictionHard"]),
        ("--kube-reserved=memory=1Gi,cpu=0.5", {}, {"kube-reserved": "cpu=500m,memory=1024Mi"}, []),
        ("--kube-reserved=cpu=0.5", {}, {"kube-reserved": "cpu=500m,memory=1Gi"}, ["--kube-reserved"]),
        ("--sync-frequency=1m0s", {}, {"sync-frequency": "60s"}, []),
        ("--node-labels=a=1.10", {}, {"node-labels": "a=1.1"}, ["--node-labels"]),
        ("--config-dir=/etc/kubelet.d", {"containerLogMaxSize": "1024Mi"}, {}, []),
        ("--feature-gates=A=true", {"featureGates": {"B": True}}, {}, []),
        ("--feature-gates=B=false", {"featureGates": {"B": True}}, {}, ["featureGates"]),
        ("--max_pods=50", {"maxPods": 200}, {"max_pods": "50"}, []),
        ("--config-dir=/etc/kubelet.d", {"registerWithTaints": [{"effect": "NoSchedule", "key": "a"}]}, {}, []),
        ("--v=2 --v=4", {}, {"v": "2"}, ["--v"]),
        ("", {}, {"v": "2", "node-ip": None}, ["--v"]),
        ("--node-labels=a=b --node-labels=c=d", {}, {"node-labels": "a=b"}, []),
        ("--root_dir=/data --cert-dir=/var/lib/kubelet/pki/", {}, {}, ["--root-dir"]),
        ("--config=/etc/own.yaml", {"maxPods": 200}, {}, ["--config", "maxPods"]),
        ("--config-dir=/etc/kubelet.d", {"maxPods": 200, "podsPerCore": 5}, {}, ["maxPods"]),
    ],
)
def test_settings_that_a_kubelet_lacks(
    host: Host, place: Place, words: str, fields: Any, flags: Any, lacking: list[str]
) -> None:
    place("/etc/kubelet.d/20-logs.conf", "containerLogMaxSize: 1Gi")
    place(
        "/etc/kubelet.d/10-own.conf", "maxPods: 50\npodsPerCore: 5\nregisterWithTaints: [{key: a, effect: NoSchedule}]"
    )
    assert [*overrides.kubelet(host.root, [CONFIG, *words.split()], fields, flags)] == lacking


async def test_new_setting_counts_once_the_running_kubelet_has_it(host: Host) -> None:
    process(host.root, 7, "/usr/local/bin/kubelet", CONFIG, "--max-pods=50")
    old = KubeletSettings({"podsPerCore": 5}, {})
    await old.apply(host)
    spec = make_spec(make_cluster(kubelet={"podsPerCore": 5, "maxPods": 200}))
    new = desired.resources(spec, HostFacts())[-1]
    with pytest.raises(KubefortError):
        await new.apply(host)
    assert (bool(await new.diff(host)), await old.diff(host)) == (True, ())
    process(host.root, 7, "/usr/local/bin/kubelet", CONFIG)
    await new.apply(host)
    assert await in_force.overridden_settings(host, spec) == []
    process(host.root, 7, "/usr/local/bin/kubelet", CONFIG, "--max-pods=50")
    assert await new.diff(host) == ()
    assert [each.severity for each in await in_force.overridden_settings(host, spec)] == ["warning"]


async def test_override_from_before_an_adoption_blocks_only_a_change(host: Host) -> None:
    process(host.root, 7, "/usr/local/bin/kubelet", CONFIG, "--max-pods=50")
    await KubeletSettings({"maxPods": 110}, {}, adopted=True).apply(host)
    await KubeletSettings({"maxPods": 110, "podsPerCore": 5}, {}, adopted=True).apply(host)
    with pytest.raises(KubefortError):
        await KubeletSettings({"maxPods": 200}, {}, adopted=True).apply(host)


@pytest.mark.parametrize(("extra", "errors"), [("--root-dir=/data", 1), ("--max-pods=5", 1), ("--v=2", 0)])
async def test_joining_host_with_other_kubelet_flags(host: Host, place: Place, extra: str, errors: int) -> None:
    place("/etc/os-release", "ID=debian")
    place("/etc/default/kubelet", f'#KUBELET_EXTRA_ARGS=--config=/a\nKUBELET_EXTRA_ARGS="{extra}"\n')
    found = await in_force.overridden_settings(host, with_settings(kubelet={"maxPods": 200}))
    assert [each.severity for each in found] == ["error"] * errors


@pytest.mark.parametrize(("unit", "warns"), [("etcd", True), ("containerd", False)])
async def test_drop_in_that_replaces_a_command(host: Host, place: Place, unit: str, warns: bool) -> None:
    place(f"/etc/systemd/system/{unit}.service.d/own.conf", "[Service]\nExecStart=\nExecStart=/own\n")
    spec = make_spec(make_cluster(components={"etcd": ComponentSettings("systemd")}))
    assert bool(await in_force.overridden_settings(host, spec)) == warns


@pytest.mark.parametrize(("running", "warns"), [("http://ours", False), ("http://other", True)])
async def test_containerd_with_another_proxy(host: Host, place: Place, running: str, warns: bool) -> None:
    place("/etc/kubefort/proxy.env", "HTTPS_PROXY=http://ours\nNO_PROXY=a\n")
    (process(host.root, 7, "/usr/bin/containerd") / "environ").write_text(f"HTTPS_PROXY={running}\0")
    assert bool(await in_force.overridden_settings(host, make_spec())) == warns


@pytest.mark.parametrize(
    ("line", "errors"),
    [
        ("Environment=KUBELET_EXTRA_ARGS=--root-dir=/data", 1),
        ("Environment=KUBELET_EXTRA_ARGS=--hostname-override=other", 1),
        (f"Environment=KUBELET_EXTRA_ARGS=--hostname-override={WORKER.node.name.upper()}", 0),
        ("Environment=KUBELET_EXTRA_ARGS=--hostname-override=%H", 0),
        ("LimitNOFILE=5000", 0),
    ],
)
async def test_joining_host_with_a_kubelet_drop_in(host: Host, place: Place, line: str, errors: int) -> None:
    place(path := "/etc/systemd/system/kubelet.service.d/20-own.conf", f"[Service]\n{line}\n")
    found = await in_force.overridden_settings(host, with_settings())
    assert [(each.severity, path in each.message) for each in found] == [("error", True)] * errors


async def test_kubeadms_kubelet_may_read_another_file_until_it_is_adopted(host: Host) -> None:
    process(host.root, 7, "/usr/bin/kubelet", "--config=/etc/own.yaml")
    assert await in_force.overridden_settings(host, with_settings("node"))
    assert not await in_force.overridden_settings(host, replace(with_settings("node"), adopted=True))


async def test_check_that_crashes_stops_no_other(host: Host, place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    async def crash(host: Host, spec: NodeSpec) -> Any:
        raise ZeroDivisionError

    monkeypatch.setitem(in_force.REPEATED, "OpenFiles", crash)
    place("/etc/sysctl.conf", "net.ipv4.ip_forward=0")
    spec, report = with_settings("node"), StatusReporter("n1", host.root)
    report.record_outcome(spec, Outcome(), None)
    with pytest.raises(ZeroDivisionError):
        await SettingsWatcher(Scope(host, report, lambda: spec)).check()
    assert [each.name for each in report.status().warnings] == ["SysctlOverride"]
