"""Find listening ports and processes in the host's network namespace, with psutil.

A pod chooses the names, arguments and number of its processes. Its cgroup excludes them before any is read.
"""

import asyncio
import contextlib
import os
import re
import threading
import time
from collections.abc import Iterator, Set
from pathlib import Path
from typing import NamedTuple

import psutil
from kubefort.errors import KubefortError
from kubefort.kubeadm.names import PROXY
from kubefort.system import file_status
from kubefort.system.files import text_or_empty, visible

from kubefort_agent.system.log_lines import PODS

POLL_INTERVAL_S = 0.1

_procfs_lock = threading.Lock()
_LISTENING = re.compile(r":([0-9A-F]{4}) 0+:0000 0A ")
"""A socket in /proc/net/tcp that has no remote address and the state LISTEN. The group is its port, in hexadecimal."""
_WORKLOAD = re.compile(r"pod[0-9a-f]{8}(?:[-_][0-9a-f]{4}){3}[-_][0-9a-f]{12}")
"""The cgroup of a pod that the API server created. Its UID is a UUID, whereas that of a static pod is a plain hash."""


@contextlib.contextmanager
def procfs(root: Path) -> Iterator[None]:
    """Make psutil read the /proc under `root`, and raise OSError for a process that has exited. Do not nest or await.

    psutil has one such path for all threads, so callers with a root other than / take turns.
    """
    with contextlib.nullcontext() if root == Path("/") else _procfs_lock:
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
    allowed_pods = _proxy_pods(root) if name == PROXY else set()
    candidates = _find_candidates(name, root, allowed_pods)
    return [process.pid for process, words in candidates if os.path.basename(words[0]) == name]


def masters(name: str, argument: str, root: Path = Path("/")) -> list[int]:
    """Return the PIDs that run the binary `name` with this argument ("" for any), excluding their worker processes."""
    parent_by_pid = {}
    for process, words in _find_candidates(name, root):
        # nginx replaces its arguments with a single title: "nginx: master process nginx -c ...".
        title = " ".join(words).split()
        if argument and argument not in title:
            continue
        if os.path.basename(title[0]).rstrip(":") == name:
            with contextlib.suppress(OSError), procfs(root):
                parent_by_pid[process.pid] = process.ppid()
    # A worker's parent is one of these processes too.
    return [pid for pid, parent in parent_by_pid.items() if parent not in parent_by_pid]


def outside_workloads(root: Path, allowed_pods: Set[str] = frozenset()) -> list[int]:
    """Return the PIDs of the host, of its static pods, and of the `allowed_pods`, each given as "podUID"."""
    allowed = _pods_of(root, "self") | allowed_pods  # the host itself may run in a pod
    hierarchy = _cgroup_hierarchy(root)
    if hierarchy is None:
        return [pid for pid in _pids(root) if _pods_of(root, pid) <= allowed]
    pids: set[int] = set()
    for directory, subdirectories, _ in os.walk(hierarchy):
        # Keep os.walk out of the cgroups of all other pods.
        subdirectories[:] = [name for name in subdirectories if _pods_in(name) <= allowed]
        pids.update(int(pid) for pid in text_or_empty(Path(directory, "cgroup.procs")).split())
    return sorted(pids)


def _cgroup_hierarchy(root: Path) -> Path | None:
    """Return the top directory of cgroup v2, or of v1's pids controller, or None if neither is mounted."""
    for directory in (root / "sys/fs/cgroup", root / "sys/fs/cgroup/pids"):
        if file_status.exists(directory / "cgroup.procs"):
            return directory
    return None


def _pods_of(root: Path, pid: int | str) -> set[str]:
    """Return "podUID" for each workload that a process runs in."""
    return _pods_in(text_or_empty(root / f"proc/{pid}/cgroup"))


def on_host_network(root: Path) -> list[int]:
    """Return the PIDs in the host's network namespace, including those of pods with `hostNetwork`."""
    host_namespace = _network_namespace(f"{root}/proc/self")
    return [pid for pid in _pids(root) if _network_namespace(f"{root}/proc/{pid}") == host_namespace]


def _pids(root: Path) -> list[int]:
    return sorted(int(name) for name in visible(root / "proc") if name.isdecimal())


def _pods_in(cgroups: str) -> set[str]:
    """Return "podUID" for each workload in the paths of cgroups."""
    return {pod.replace("_", "-") for pod in _WORKLOAD.findall(cgroups)}


def _proxy_pods(root: Path) -> set[str]:
    """Return "podUID" for each pod of kube-proxy. The kubelet names a pod's log directory NAMESPACE_NAME_UID."""
    directories = (root / PODS).glob(f"kube-system_{PROXY}-*")
    return {f"pod{directory.name.rpartition('_')[2]}" for directory in directories}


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


class _CandidateProcess(NamedTuple):
    process: psutil.Process
    command_line: list[str]


def _find_candidates(name: str, root: Path, allowed_pods: Set[str] = frozenset()) -> list[_CandidateProcess]:
    """Return the processes outside workloads whose command line contains `name`."""
    candidates = []
    proc = root / "proc"
    host_namespace = _network_namespace(f"{proc}/self")
    with procfs(root):
        for pid in outside_workloads(root, allowed_pods):
            with contextlib.suppress(psutil.Error, OSError), open(f"{proc}/{pid}/cmdline", "rb", buffering=0) as file:
                if _network_namespace(f"{proc}/{pid}") != host_namespace:  # it cannot be Kubefort's
                    continue
                # Filter before asking psutil, which needs 0.1 ms for each process: five times as long as this.
                if name.encode() not in file.read(4096):
                    continue
                process = psutil.Process(pid)
                if words := process.cmdline():
                    candidates.append(_CandidateProcess(process, words))
    return candidates


def _network_namespace(directory: str) -> str | None:
    """Return the ID of the network namespace of /proc/PID, or None if it cannot be read."""
    try:
        return os.readlink(f"{directory}/ns/net")
    except OSError:
        return None


async def wait_until_gone(name: str, ports: tuple[int, ...], argument: str, root: Path, timeout: float = 90.0) -> None:
    """Wait until the ports are free and, if `argument` is set, no process called `name` runs with it.

    Raises KubefortError after `timeout` seconds.
    """
    deadline = time.monotonic() + timeout
    while True:
        open_ports = await listening(root) if ports else ()
        blockers = [f"port {port} is still in use" for port in ports if port in open_ports]
        if argument:
            blockers += [f"process {pid} is still running" for pid in masters(name, argument, root)]
        if not blockers:
            return
        if time.monotonic() >= deadline:
            hint = f"run `pgrep -af {name}` to see its processes, and `ss -ltnp` to see which process has a port"
            raise KubefortError(f"{name} did not stop: {', '.join(blockers)}", hint)
        await asyncio.sleep(POLL_INTERVAL_S)
