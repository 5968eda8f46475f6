"""Find listening ports and processes in the host's network namespace, with psutil."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
from kubefort.errors import KubefortError
from kubefort.system.files import text_or_empty

POLL_INTERVAL_S = 0.1

_other_root = threading.Lock()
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
    """Return the listening TCP ports. psutil looks at each open file of each process, so this uses a thread."""

    def ports() -> set[int]:
        with contextlib.suppress(OSError), procfs(root):
            sockets = psutil.net_connections("tcp")
            return {each.laddr.port for each in sockets if each.laddr and each.status == psutil.CONN_LISTEN}
        return set()

    return await asyncio.to_thread(ports)


def named(name: str, root: Path = Path("/")) -> list[int]:
    """Return the PIDs that run the binary `name`."""
    return [process.pid for process, words in _processes(name, root) if os.path.basename(words[0]) == name]


def masters(name: str, argument: str, root: Path = Path("/")) -> list[int]:
    """Return the PIDs that run the binary `name` with this argument, if any, excluding their worker processes.

    Workloads are excluded too: a pod with `hostNetwork` can run the same command as one of Kubefort's components.
    """
    parents = {}
    for process, words in _processes(name, root):
        title = " ".join(words).split()  # nginx sets a single title: "nginx: master process nginx -c ..."
        matches = (not argument or argument in title) and os.path.basename(title[0]).rstrip(":") == name
        if matches and _workloads(root, process.pid) <= _workloads(root, "self"):
            with contextlib.suppress(OSError), procfs(root):
                parents[process.pid] = process.ppid()
    return [pid for pid, parent in parents.items() if parent not in parents]


def _workloads(root: Path, pid: int | str) -> set[str]:
    """Return the pods that contain a process. There are several if the host itself runs in a pod."""
    return set(_WORKLOAD.findall(text_or_empty(root / f"proc/{pid}/cgroup")))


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


def _processes(name: str, root: Path) -> list[tuple[psutil.Process, list[str]]]:
    """Return the processes whose command line contains `name`. Those in other network namespaces are not Kubefort's.

    Only these go to psutil, which needs 0.1 ms for each process: five times as long as it takes to skip one.
    """
    found, proc = [], root / "proc"
    own = _network(f"{proc}/self")
    with procfs(root), contextlib.suppress(IndexError):  # psutil fails on a /proc without processes
        for pid in psutil.pids():
            with contextlib.suppress(psutil.Error, OSError), open(f"{proc}/{pid}/cmdline", "rb", buffering=0) as file:
                is_candidate = name.encode() in file.read() and _network(f"{proc}/{pid}") == own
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
