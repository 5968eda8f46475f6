import asyncio
import os
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from kubefort.errors import InvalidInput, KubefortError
from kubefort.system.sd_notify import notify
from kubefort_agent.core.components.probes import Probe
from kubefort_agent.core.link import coordinator_address
from kubefort_agent.core.link.identity import common_name, lifetime_remaining
from kubefort_agent.core.reconcile.grace import GracePeriods
from kubefort_agent.core.resources import cleanup
from kubefort_agent.core.watchers.probes import ComponentProber
from kubefort_agent.system import Host, child_process, facts, kernel
from kubefort_agent.system.child_process import Child
from kubefort_agent.system.network import firewall
from kubefort_agent.system.runtimes import installations

from tests.support.agent.binaries import Failure, FakeBinaries
from tests.support.agent.processes import meminfo
from tests.support.waiting import until

Place = Callable[[str, str], Path]


async def test_facts_of_cgroup_v2_host(host: Host, place: Place, binaries: FakeBinaries) -> None:
    binaries.add("containerd", "containerd github.com/containerd/containerd v1.7.24 abc")
    place("/sys/fs/cgroup/cgroup.controllers", "cpu memory")
    host.path("/run/systemd/system").mkdir(parents=True)
    place("/etc/os-release", "ID=ubuntu\nID_LIKE=debian\n")
    place("/usr/lib/cni/bridge", "")
    host.path("/opt/cni").mkdir(parents=True)
    host.path("/opt/cni/bin").symlink_to(host.path("/usr/lib/cni"))
    place("/proc/meminfo", meminfo(2097152))
    place("/proc/self/status", "CapBnd:\t000001ffffffffff\n")
    found = await facts.gather(host.root)
    own = installations.InstalledParts(own=frozenset({"containerd"}))
    assert found == facts.HostFacts(
        "systemd", 2, containerd_version="1.7.24", cni_bin_dir="/usr/lib/cni", runtime=own, cpus=os.cpu_count() or 0
    )


async def test_facts_of_minimal_cgroup_v1_host(host: Host, place: Place) -> None:
    place("/etc/os-release", 'ID="rocky"\nID_LIKE="rhel centos fedora"\n')
    place("/proc/self/status", "CapBnd:\t00000000a80425fb\n")
    found = await facts.gather(host.root)
    assert (found.cgroup_driver, found.cgroup_version, found.os_family) == ("cgroupfs", 1, "el")
    assert (found.oom_restricted, found.containerd_version) == (True, "")


@pytest.mark.parametrize(
    ("release", "tools", "family"),
    [
        ("ID=openEuler", ("dnf", "dpkg"), "el"),
        ("ID=deepin", ("dpkg",), "debian"),
        ("ID=sl-micro", ("zypper",), "suse"),
        ("ID='debian'", ("dnf", "dpkg"), "debian"),
        ("ID=flatcar", (), "unknown"),
    ],
)
async def test_tools_decide_the_family_of_an_unlisted_distribution(
    host: Host, place: Place, binaries: FakeBinaries, release: str, tools: tuple[str, ...], family: str
) -> None:
    place("/etc/os-release", release)
    for tool in tools:
        binaries.add(tool)
    assert (await facts.gather(host.root)).os_family == family


async def test_gather_fails_if_containerd_version_command_fails(host: Host, binaries: FakeBinaries) -> None:
    binaries.add("containerd", Failure("the disk is busy"))
    with pytest.raises(KubefortError, match="the disk is busy"):
        await facts.gather(host.root)


def test_built_in_module_is_detected(host: Host, place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("platform.release", lambda: "6.1")
    assert not kernel.has_module("br_netfilter", host.root)
    place("/lib/modules/6.1/modules.builtin", "kernel/net/bridge/br_netfilter.ko\n")
    assert kernel.has_module("br_netfilter", host.root)


SAVED = """\
*nat
:PREROUTING ACCEPT [0:0]
:KUBE-SERVICES - [0:0]
:CNI-HOSTPORT-DNAT - [0:0]
:DOCKER - [0:0]
-A PREROUTING -m comment --comment "kubernetes service portals" -j KUBE-SERVICES
-A PREROUTING -j DOCKER
-A KUBE-SERVICES -d 10.96.0.1/32 -j KUBE-SVC-X
-A DOCKER -i docker0 -j RETURN
COMMIT
"""


def test_only_kubernetes_chains_are_removed() -> None:
    kept = firewall.without_kubernetes(SAVED)
    assert kept.splitlines() == [
        "*nat",
        ":PREROUTING ACCEPT [0:0]",
        ":DOCKER - [0:0]",
        "-A PREROUTING -j DOCKER",
        "-A DOCKER -i docker0 -j RETURN",
        "COMMIT",
    ]


async def test_masquerade_excludes_pod_to_pod_traffic(binaries: FakeBinaries) -> None:
    binaries.add("iptables")
    subnets = ("10.244.0.0/16",), ("10.96.0.0/12",)
    missing = await firewall.difference(*subnets)
    assert "iptables nat: + -A KUBEFORT-POSTROUTING -s 10.244.0.0/16 -d 10.244.0.0/16 -j RETURN" in missing
    assert missing.index("iptables nat: + -A KUBEFORT-POSTROUTING -s 10.244.0.0/16 -j MASQUERADE") > missing.index(
        "iptables nat: + -A KUBEFORT-POSTROUTING -s 10.244.0.0/16 -d 10.244.0.0/16 -j RETURN"
    )
    chains = firewall.rules(*subnets)["iptables"]
    rules = [rule for chain in chains.values() for rule in chain]
    rules += ["-A POSTROUTING -j KUBEFORT-POSTROUTING", "-A FORWARD -j KUBEFORT-FORWARD"]
    binaries.add("iptables", lambda argv: "\n".join(rule for rule in rules if rule.split()[1] == argv[-1]))
    assert await firewall.difference(*subnets) == ()


@pytest.fixture
def server() -> Iterator[tuple[ThreadingHTTPServer, list[int]]]:
    answers, connections = [200], []

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def setup(self) -> None:
            connections.append(1)
            super().setup()

        def do_GET(self) -> None:
            body = b"[+]ping ok\n[-]etcd failed: reason withheld\n" if answers[0] != 200 else b"ok"
            self.send_response(answers[0])
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *arguments: object) -> None:
            pass

    httpd = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    httpd.answers, httpd.connections = answers, connections  # type: ignore[attr-defined]
    thread = threading.Thread(target=httpd.serve_forever, args=(0.02,))
    thread.start()
    yield httpd, answers
    httpd.shutdown()
    thread.join()
    httpd.server_close()


async def test_probe_reuses_its_connection_and_reports_failed_checks(server: tuple[Any, list[int]]) -> None:
    httpd, answers = server
    probe, prober = Probe("thing", f"http://127.0.0.1:{httpd.server_port}/readyz"), ComponentProber()
    assert [condition.ok for _ in range(3) for condition in await prober.check([probe])] == [True] * 3
    assert len(httpd.connections) == 1
    answers[0] = 500
    (condition,) = await prober.check([probe])
    assert (condition.ok, condition.message.endswith("HTTP 500: [-]etcd failed: reason withheld")) == (False, True)
    prober.close()


async def test_probe_reports_closed_port() -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        prober = ComponentProber()
        (condition,) = await prober.check([Probe("thing", f"http://127.0.0.1:{taken.getsockname()[1]}/healthz")])
        prober.close()
    assert not condition.ok
    assert "connection refused at http://127.0.0.1:" in condition.message


async def test_probe_reports_full_disk(
    server: tuple[Any, list[int]], host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    httpd, answers = server
    answers[0] = 503
    host.path("/var/lib/etcd").mkdir(parents=True)
    probe, prober = Probe("etcd", f"http://127.0.0.1:{httpd.server_port}/health"), ComponentProber(host.root)
    for free, prefix in (
        (65, "http://127.0.0.1:"),
        (63, "no space left for /var/lib/etcd (`df -h /var/lib/etcd`): http"),
    ):
        monkeypatch.setattr(os, "statvfs", lambda _, free=free: SimpleNamespace(f_bfree=free, f_frsize=2**20))
        (condition,) = await prober.check([probe])
        assert condition.message.startswith(prefix)
    prober.close()


@pytest.mark.parametrize(("free_mib", "is_excused"), [(65, True), (63, False)])
async def test_a_busy_host_excuses_no_timeout_if_the_disk_is_full(
    host: Host, monkeypatch: pytest.MonkeyPatch, free_mib: int, is_excused: bool
) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_bfree=free_mib, f_frsize=2**20))
    monkeypatch.setattr(GracePeriods, "is_busy", lambda _: True)
    monkeypatch.setattr(GracePeriods, "_is_stopped", lambda *_: False)
    monkeypatch.setattr(ComponentProber, "_attempt", lambda *_: TimeoutError())
    (condition,) = await ComponentProber(host.root).check([Probe("etcd", "http://127.0.0.1:2381/health")])
    assert (condition.unknown, "no space left" in condition.message) == (is_excused, not is_excused)


def test_notify_sends_state_to_systemd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(str(tmp_path / "notify"))
        monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
        notify("READY=1", "STATUS=in sync")
        assert listener.recv(100) == b"READY=1\nSTATUS=in sync"


def test_client_certificate_name_and_remaining_lifetime(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from tests.support.agent.certificates import Signer

    (tmp_path / "tls.crt").write_bytes(Signer().certificate)
    assert common_name(tmp_path / "tls.crt") == "kubernetes"
    assert 0.99 < lifetime_remaining(tmp_path / "tls.crt") <= 1.0
    with monkeypatch.context() as patch:
        patch.setattr("time.time", lambda: 1e11)
        assert lifetime_remaining(tmp_path / "tls.crt") < 0
    (tmp_path / "tls.crt").write_text("nonsense")
    with pytest.raises(InvalidInput, match="is not a certificate"):
        common_name(tmp_path / "tls.crt")


def test_agent_configuration_is_loaded_and_validated(tmp_path: Path) -> None:
    path = tmp_path / "agent.yaml"
    assert coordinator_address.load_config(path).coordinator == ()
    path.write_text("# nothing\n")
    assert coordinator_address.load_config(path).coordinator == ()
    path.write_text("coordinator: ['192.0.2.1:7444']\n")
    assert coordinator_address.load_config(path).coordinator == ("192.0.2.1:7444",)
    for wrong in ("coordinator: 7\n", "coordinater: []\n", "a: [\n"):
        path.write_text(wrong)
        with pytest.raises(InvalidInput, match=r"agent\.yaml"):
            coordinator_address.load_config(path)


async def test_reset_does_not_delete_mounted_volumes(host: Host, place: Place, binaries: FakeBinaries) -> None:
    place("/proc/self/mounts", "server:/x /var/lib/kubelet/pods/a/volumes/my\\040data nfs rw 0 0\n")
    data = place("/var/lib/kubelet/pods/a/volumes/my data/precious", "x")
    await cleanup.stop(host)
    assert binaries.calls("umount") == [["--lazy", "/var/lib/kubelet/pods/a/volumes/my data"]]
    with pytest.raises(KubefortError, match=r"my data.*\n.*umount"):
        await cleanup.wipe(host, ("/var/lib/kubelet",))
    assert data.exists()


async def test_reset_handles_data_directories_linked_to_another_disk(
    host: Host, place: Place, binaries: FakeBinaries
) -> None:
    for name in ("kubelet", "etcd"):
        host.path(f"/data/{name}").mkdir(parents=True)
        host.path("/var/lib").joinpath(name).symlink_to(host.path(f"/data/{name}"))
    place("/proc/self/mounts", "server:/x /data/kubelet/pods/a/volumes/x nfs rw 0 0\n")
    data = place("/data/kubelet/pods/a/volumes/x/precious", "x")
    await cleanup.stop(host)
    assert binaries.calls("umount") == [["--lazy", "/data/kubelet/pods/a/volumes/x"]]
    with pytest.raises(KubefortError, match="umount /data/kubelet/pods/a/volumes/x"):
        await cleanup.wipe(host, ("/var/lib/kubelet", "/var/lib/etcd"))
    assert data.exists()
    place("/proc/self/mounts", "")
    place("/data/etcd/member/snap/db", "x")
    await cleanup.wipe(host, ("/var/lib/kubelet", "/var/lib/etcd"))
    assert not [*host.path("/data/kubelet").iterdir()]
    assert host.path("/data/etcd/member/snap/db").exists()


async def test_reset_kills_containers_that_containerd_does_not_list(host: Host, binaries: FakeBinaries) -> None:
    await cleanup.stop(host)
    assert binaries.calls("systemctl")[-1] == ["kill", "--signal=SIGKILL", cleanup.POD_SLICE]


async def test_reset_tolerates_non_utf8_mount_point(host: Host, binaries: FakeBinaries) -> None:
    host.path("/proc/self").mkdir()
    host.path("/proc/self/mounts").write_bytes(b"/dev/sdb /mnt/caf\xe9 ext4 rw 0 0\n")
    await cleanup.stop(host)
    await cleanup.wipe(host, ("/var/lib/kubelet",))


async def test_reset_removes_cni_configuration(host: Host, place: Place) -> None:
    directories = cleanup.unused_directories(host)
    left = place("/etc/cni/net.d/10-calico.conflist", "{}")
    await cleanup.wipe(host, directories)
    assert (left.exists(), left.parent.exists()) == (False, True)


ECHO = """
import os, signal
from kubefort.errors import KubefortError
from kubefort_agent.system.child_process import serve

def answer(request):
    if request == "fail":
        raise KubefortError("request failed")
    if request == "hang":
        signal.pause()
    return os.getpid() if request == "pid" else f"{request}!"

serve(answer)
"""


@pytest.fixture
def echo(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Child:
    (tmp_path / "modules").mkdir()
    (tmp_path / "modules/echo_child.py").write_text(ECHO)
    monkeypatch.syspath_prepend(tmp_path / "modules")
    return Child("echo_child")


async def test_child_responds_to_each_request_and_ignores_working_directory(
    echo: Child, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "json.py").write_text("raise SystemExit('taken over')")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    assert list(await asyncio.gather(echo.ask("a"), echo.ask("b"))) == ["a!", "b!"]


async def test_child_is_reused_until_idle_timeout(echo: Child, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(child_process, "IDLE_TIMEOUT_S", 0.01)
    first = await echo.ask("pid")
    await until(lambda: not Path(f"/proc/{first}").exists())
    monkeypatch.setattr(child_process, "IDLE_TIMEOUT_S", 60.0)
    second, third = await echo.ask("pid"), await echo.ask("pid")
    assert first != second == third
    os.kill(second, signal.SIGKILL)
    await until(lambda: not Path(f"/proc/{second}").exists())
    assert await echo.ask("a") == "a!"


async def test_unresponsive_child_is_killed(echo: Child, monkeypatch: pytest.MonkeyPatch) -> None:
    pid = await echo.ask("pid")
    monkeypatch.setattr(echo, "_timeout", 0.05)
    with pytest.raises(KubefortError, match="timed out"):
        await echo.ask("hang")
    assert not Path(f"/proc/{pid}").exists()


async def test_child_failure_is_reported(echo: Child) -> None:
    with pytest.raises(KubefortError, match=r"^request failed$"):
        await echo.ask("fail")
