import asyncio
import os
import re
import signal
import socket
import subprocess
from pathlib import Path
from typing import Any

import pytest
from kubefort.errors import KubefortError
from kubefort.system import files
from kubefort.system.process import run
from kubefort.system.retry import within
from kubefort_agent.core.resources.static_pod import StaticPod
from kubefort_agent.system import Host
from kubefort_agent.system.processes import age, is_stopped, listening, masters, named, wait_until_gone

from tests.support.agent.processes import process
from tests.support.waiting import until

HEAD = "  sl  local_address rem_address   st\n"
REST = " 00000000:00000000 00:00000000 00000000 0 0 1"


def listen(host: Host, *ports: int) -> None:
    rows = [f"   {n}: 0100007F:{port:04X} 00000000:0000 0A{REST}\n" for n, port in enumerate(ports)]
    rows.append(f"   9: 0100007F:1F90 0100007F:0050 01{REST}\n")  # 8080, a connection
    host.path("/proc/net/tcp").write_text(HEAD + "".join(rows))
    host.path("/proc/net/tcp6").write_text(HEAD + f"   0: {'0' * 32}:192B {'0' * 32}:0000 0A{REST}\n")  # 6443


async def test_listening_ports_include_ipv4_and_ipv6(host: Host) -> None:
    assert await listening(host.root) == set()
    listen(host, 2379, 2380)
    assert await listening(host.root) == {2379, 2380, 6443}


async def test_a_real_process_and_its_port_are_found_until_it_exits(tmp_path: Path) -> None:
    binary, root = str(tmp_path / "sleeper"), Path("/")
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert server.getsockname()[1] in await listening(root)
    with subprocess.Popen([binary, "600"], executable="/bin/sleep") as child:
        try:
            await until(lambda: child.pid in masters("sleeper", "600"))
            assert age(child.pid) <= age(os.getpid())
            child.send_signal(signal.SIGSTOP)
            await until(lambda: is_stopped(child.pid))
        finally:
            child.kill()
        await until(lambda: child.pid not in named("sleeper"))  # a zombie
    with pytest.raises(OSError, match=str(child.pid)):
        age(child.pid)


@pytest.mark.parametrize("hierarchy", ["sys/fs/cgroup", "sys/fs/cgroup/pids", "unmounted"])
def test_only_the_cgroup_makes_a_process_a_component(host: Host, hierarchy: str) -> None:
    proxy, tenant = (f"{digit * 8}-1234-1234-1234-123456789012" for digit in "ab")
    for name in (f"kube-system_kube-proxy-x_{proxy}", f"shop_kube-proxy-x_{tenant}"):
        host.path(f"/var/log/pods/{name}").mkdir(parents=True)
    cgroups = (
        "",
        f"kubepods/pod{'c' * 32}",
        f"kubepods-pod{proxy.replace('-', '_')}.slice/c",
        f"kubepods/pod{tenant}/c",
    )
    for pid, cgroup in enumerate(cgroups, 1):
        files.write(process(host.root, pid, "kube-proxy", parent=0) / "cgroup", f"0::/{cgroup}\n")
        files.write(host.root / hierarchy / cgroup / "cgroup.procs", f"{pid}\n")
    os.mkfifo(host.path("/proc/4/blocks"))
    host.path("/proc/4/blocks").rename(host.path("/proc/4/cmdline"))
    assert (named("kube-proxy", host.root), masters("kube-proxy", "", host.root)) == ([1, 2, 3], [1, 2])


def test_process_is_found_only_in_host_network_namespace(host: Host) -> None:
    process(host.root, 7, "/usr/local/bin/etcd", "--name=cp1")
    process(host.root, 8, "etcd", network=2)
    process(host.root, 9, "etcdctl")
    process(host.root, 10)
    assert named("etcd", host.root) == [7]


@pytest.mark.parametrize(
    ("data", "pattern"),
    [("", r"port 2379 [^,]*$"), ("--data-dir=/var/lib/etcd", r"port 2379 .*, process 7 [^,]*$")],
)
async def test_stop_timeout_reports_busy_ports_and_processes(host: Host, data: str, pattern: str) -> None:
    process(host.root, 7, "etcd", "--data-dir=/var/lib/etcd")
    process(host.root, 8, "etcd", "--data-dir=/srv/patroni/etcd")
    listen(host, 2379)
    with pytest.raises(KubefortError) as caught:
        await wait_until_gone("etcd", (2379,), data, host.root, timeout=0)
    assert re.search(pattern, caught.value.message)


async def test_stop_does_not_wait_for_unrelated_etcd(host: Host) -> None:
    process(host.root, 8, "etcd", "--data-dir=/srv/patroni/etcd")
    (undo,) = await StaticPod("etcd", b"", data="--data-dir=/var/lib/etcd").undo(host)
    await within(5, undo.run(host))


async def test_static_pod_has_stopped_when_its_ports_are_free(host: Host) -> None:
    pod = StaticPod("etcd", b"kind: Pod\n", ports=(2379,))
    (undo,) = await pod.undo(host)
    await undo.run(host)  # the manifest directory does not exist yet
    await pod.apply(host)
    listen(host, 2380)
    await undo.run(host)
    assert not host.path(pod.path).exists()


def ended(pid: str) -> bool:
    try:
        return Path("/proc", pid, "stat").read_text().rpartition(")")[2].split()[0] in "ZX"
    except OSError:
        return True


async def test_cancelling_a_command_kills_its_background_processes(tmp_path: Path) -> None:
    """The background process keeps the command's output pipe open after the shell has exited."""
    pids = tmp_path / "pids"
    work = asyncio.ensure_future(run("sh", "-c", f"sleep 3600 & echo $$ $! > {pids}.new; mv {pids}.new {pids}"))
    await within(50, until(pids.exists))
    shell, left_behind = pids.read_text().split()
    await within(50, until(lambda: ended(shell)))
    work.cancel()
    await asyncio.wait({work})
    await within(50, until(lambda: ended(left_behind)))


async def test_cancelling_during_the_start_kills_background_processes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a busy machine, the shell can finish before asyncio has connected its pipes."""
    pid, popen = tmp_path / "pid", subprocess.Popen

    def start_slowly(*arguments: Any, **options: Any) -> object:
        shell = popen(*arguments, **options)
        os.waitid(os.P_PID, shell.pid, os.WEXITED | os.WNOWAIT)
        asyncio.get_running_loop().call_soon(work.cancel)
        return shell

    work = asyncio.ensure_future(run("sh", "-c", f"sleep 60 & echo $! > {pid}"))
    monkeypatch.setattr(subprocess, "Popen", start_slowly)
    await asyncio.wait({work}, timeout=20)
    assert work.cancelled()
    await within(20, until(lambda: ended(pid.read_text().strip())))
