"""Find listening ports and processes in the host's network namespace, using /proc."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Iterator
from pathlib import Path

from kubefort.errors import KubefortError

LISTEN = "0A"
POLL_INTERVAL_S = 0.1


def listening(root: Path = Path("/")) -> set[int]:
    """Return the listening TCP ports (/proc/net/tcp: address:port in hexadecimal, state)."""
    ports: set[int] = set()
    for table in ("tcp", "tcp6"):
        with contextlib.suppress(OSError):
            for line in (root / "proc/net" / table).read_text().splitlines()[1:]:
                fields = line.split()
                if fields[3] == LISTEN:
                    ports.add(int(fields[1].rpartition(":")[2], 16))
    return ports


def named(name: str, root: Path = Path("/")) -> list[int]:
    """Return the PIDs that run the binary `name`. Processes in other network namespaces are not Kubefort's."""
    return [pid for pid, binary in _processes(root) if binary == name]


def age(pid: int, root: Path = Path("/")) -> float:
    """Return a process's age in seconds (proc(5): field 22, ticks since boot). Raises OSError if it has exited."""
    ticks = int((root / "proc" / str(pid) / "stat").read_text().rpartition(")")[2].split()[19])
    return float((root / "proc/uptime").read_text().split()[0]) - ticks / os.sysconf("SC_CLK_TCK")


def is_stopped(pid: int, root: Path = Path("/")) -> bool:
    """Return whether a signal or a debugger has stopped a process. Raises OSError if it has exited."""
    return (root / "proc" / str(pid) / "stat").read_text().rpartition(")")[2].split()[0] in ("T", "t")


def _processes(root: Path) -> Iterator[tuple[int, str]]:
    proc = root / "proc"
    own = _network(proc / "self")
    for directory in proc.iterdir():
        if directory.name.isdecimal():
            with contextlib.suppress(OSError):
                binary = (directory / "cmdline").read_bytes().split(b"\0")[0].decode(errors="replace")
                if binary and _network(directory) == own:
                    yield int(directory.name), os.path.basename(binary)


def _network(directory: Path) -> str:
    try:
        return os.readlink(directory / "ns/net")
    except OSError:
        return ""


def masters(name: str, argument: str, root: Path = Path("/")) -> list[int]:
    """Return the PIDs that run the binary `name` with this argument, excluding their worker processes."""
    found = {pid: _parent(root, pid) for pid, _ in _processes(root) if _matches(root, pid, name, argument)}
    return [pid for pid, parent in found.items() if parent not in found]


def _matches(root: Path, pid: int, name: str, argument: str) -> bool:
    """Match the command line. Split at spaces too: nginx sets a single title, "nginx: master process nginx -c ..."."""
    try:
        words = (root / f"proc/{pid}/cmdline").read_bytes().decode(errors="replace").replace("\0", " ").split()
    except OSError:
        return False
    return argument in words and os.path.basename(words[0]).rstrip(":") == name


def _parent(root: Path, pid: int) -> int:
    """Return the parent PID, or 0 if the process has exited (/proc/PID/stat: the name is in parentheses)."""
    try:
        return int((root / f"proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
    except OSError:
        return 0


async def wait_until_gone(name: str, ports: tuple[int, ...], argument: str, root: Path, timeout: float = 90.0) -> None:
    """Wait until the ports are free and, if `argument` is set, no process called `name` runs with it.

    Raises KubefortError after `timeout` seconds.
    """
    deadline = time.monotonic() + timeout
    while True:
        busy = [f"port {port} is still in use" for port in ports if port in listening(root)]
        if argument:
            busy += [f"process {pid} is still running" for pid in masters(name, argument, root)]
        if not busy:
            return
        if time.monotonic() >= deadline:
            raise KubefortError(f"{name} did not stop: {', '.join(busy)}", f"run `crictl ps --name {name}`")
        await asyncio.sleep(POLL_INTERVAL_S)
