"""Find listening ports and processes in the host's network namespace, with psutil.

A pod chooses the names, arguments and number of its processes. Its cgroup excludes them before any is read.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import threading
import time
from collections.abc import Iterator, Set
from pathlib import Path

import psutil
from kubefort.errors import KubefortError
from kubefort.kubeadm.names import PROXY
from kubefort.system.files import text_or_empty, visible

from kubefort_agent.system.log_lines import PODS

POLL_INTERVAL_S = 0.1

_other_root = threading.Lock()
_LISTENING = re.compile(r":([0-9A-F]{4}) 0+:0000 0A ")
_WORKLOAD = re.compile(r"pod[0-9a-f]{8}(?:[-_][0-9a-f]{4}){3}[-_][0-9a-f]{12}")
"""The cgroup of a pod that the API server created. Its UID is a UUID, whereas that of a static pod is a plain hash."""


@contextlib.contextmanager
def procfs(root: Path) -> Iterator[None]:
    """Make psutil read the /proc under `root`, and raise OSError for a process that has exited. Do not nest or await.

    psutil has one such path for all threads, so callers with a root other than / take turns.
    """
    with contextlib.nullcontext() if root == Path("/") else _other_root:
        psutil.PROCFS_PATH = str(root / "proc")
        try:
            yield
        except psutil.Error as error:
            raise OSError(str(error)) from error
        finally:
            psutil.PROCFS_PATH = "/proc"


async def listening(root: Path) -> set[int]:
    """Return the listening TCP ports. psutil would look at each open file of each pod for that."""

    def ports() -> set[int]:
        tables = (text_or_empty(root / "proc/net" / name) for name in ("tcp", "tcp6"))
        return {int(port, 16) for table in tables for port in _LISTENING.findall(table)}

    return await asyncio.to_thread(ports)


def named(name: str, root: Path = Path("/")) -> list[int]:
    """Return the PIDs that run the binary `name`, outside all workloads except kube-proxy's DaemonSet."""
    found = _processes(name, root, _proxy_pods(root) if name == PROXY else set())
    return [process.pid for process, words in found if os.path.basename(words[0]) == name]


def masters(name: str, argument: str, root: Path = Path("/")) -> list[int]:
    """Return the PIDs that run the binary `name` with this argument, if any, excluding their worker processes."""
    parents = {}
    for process, words in _processes(name, root):
        title = " ".join(words).split()  # nginx sets a single title: "nginx: master process nginx -c ..."
        if (not argument or argument in title) and os.path.basename(title[0]).rstrip(":") == name:
            with contextlib.suppress(OSError), procfs(root):
                parents[process.pid] = process.ppid()
    return [pid for pid, parent in parents.items() if parent not in parents]


def outside_workloads(root: Path, but: Set[str] = frozenset()) -> list[int]:
    """Return the PIDs of the host and of its static pods, and those of the pods `but` (see `_pods_in`)."""
    allowed = _pods_in(text_or_empty(root / "proc/self/cgroup")) | but  # the host itself may run in a pod
    cgroups = root / "sys/fs/cgroup"
    top = next((each for each in (cgroups, cgroups / "pids") if (each / "cgroup.procs").exists()), None)
    if top is None:
        return [pid for pid in _pids(root) if _pods_in(text_or_empty(root / f"proc/{pid}/cgroup")) <= allowed]
    found: set[int] = set()
    for directory, below, _ in os.walk(top):
        below[:] = [name for name in below if _pods_in(name) <= allowed]
        found.update(map(int, text_or_empty(Path(directory, "cgroup.procs")).split()))
    return sorted(found)


def on_host_network(root: Path) -> list[int]:
    """Return the PIDs in the host's network namespace, including those of pods with `hostNetwork`."""
    own = _network(f"{root}/proc/self")
    return [pid for pid in _pids(root) if _network(f"{root}/proc/{pid}") == own]


def _pids(root: Path) -> list[int]:
    return sorted(int(name) for name in visible(root / "proc") if name.isdecimal())


def _pods_in(cgroups: str) -> set[str]:
    """Return "podUID" for each workload in the paths of cgroups."""
    return {each.replace("_", "-") for each in _WORKLOAD.findall(cgroups)}


def _proxy_pods(root: Path) -> set[str]:
    """The kubelet names a pod's log directory NAMESPACE_NAME_UID."""
    return {f"pod{each.name.rpartition('_')[2]}" for each in (root / PODS).glob(f"kube-system_{PROXY}-*")}


def age(pid: int, root: Path = Path("/")) -> float:
    """Return a process's age in seconds. Raises OSError if it has exited."""
    with procfs(root):
        # Count from the boot: psutil's Unix times can be a second early.
        started = psutil.Process(pid).create_time() - psutil.boot_time()
    return float((root / "proc/uptime").read_text().split()[0]) - started


def is_stopped(pid: int, root: Path = Path("/")) -> bool:
    """Return whether a signal or a debugger has stopped a process. Raises OSError if it has exited."""
    with procfs(root):
        return psutil.Process(pid).status() in (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP)


def command_line(pid: int, root: Path) -> list[str]:
    """Return a process's arguments, starting with its binary. Raises OSError if it has exited."""
    with procfs(root):
        return psutil.Process(pid).cmdline()


def environment(pid: int, root: Path) -> dict[str, str]:
    """Return the environment with which a process started. Raises OSError if it has exited."""
    with procfs(root):
        return psutil.Process(pid).environ()


def _processes(name: str, root: Path, pods: Set[str] = frozenset()) -> list[tuple[psutil.Process, list[str]]]:
    """Return the processes whose command line contains `name`. Those in other network namespaces are not Kubefort's.

    Only these go to psutil, which needs 0.1 ms for each process: five times as long as it takes to skip one.
    """
    found = []
    proc = root / "proc"
    own = _network(f"{proc}/self")
    with procfs(root):
        for pid in outside_workloads(root, pods):
            with contextlib.suppress(psutil.Error, OSError), open(f"{proc}/{pid}/cmdline", "rb", buffering=0) as file:
                is_candidate = _network(f"{proc}/{pid}") == own and name.encode() in file.read(4096)
                if is_candidate and (words := (process := psutil.Process(pid)).cmdline()):
                    found.append((process, words))
    return found


def _network(directory: str) -> str:
    try:
        return os.readlink(f"{directory}/ns/net")
    except OSError:
        return ""


async def wait_until_gone(name: str, ports: tuple[int, ...], argument: str, root: Path, timeout: float = 90.0) -> None:
    """Wait until the ports are free and, if `argument` is set, no process called `name` runs with it.

    Raises KubefortError after `timeout` seconds.
    """
    deadline = time.monotonic() + timeout
    while True:
        taken = await listening(root) if ports else ()
        busy = [f"port {port} is still in use" for port in ports if port in taken]
        if argument:
            busy += [f"process {pid} is still running" for pid in masters(name, argument, root)]
        if not busy:
            return
        if time.monotonic() >= deadline:
            raise KubefortError(f"{name} did not stop: {', '.join(busy)}", f"run `crictl ps --name {name}`")
        await asyncio.sleep(POLL_INTERVAL_S)
