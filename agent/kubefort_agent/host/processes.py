"""What runs on the host's own network, read from /proc: who listens, and processes by their program's name."""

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
    """TCP ports that somebody listens on (/proc/net/tcp: address:port in hexadecimal, state)."""
    ports: set[int] = set()
    for table in ("tcp", "tcp6"):
        with contextlib.suppress(OSError):
            for line in (root / "proc/net" / table).read_text().splitlines()[1:]:
                fields = line.split()
                if fields[3] == LISTEN:
                    ports.add(int(fields[1].rpartition(":")[2], 16))
    return ports


def named(name: str, root: Path = Path("/")) -> list[int]:
    """Processes of a program on the host's network; those in networks of their own are other people's."""
    return [pid for pid, program in _programs(root) if program == name]


def age(pid: int, root: Path = Path("/")) -> float:
    """Seconds since a process began (proc(5): field 22, ticks since the boot). Raises OSError where there is none."""
    ticks = int((root / "proc" / str(pid) / "stat").read_text().rpartition(")")[2].split()[19])
    return float((root / "proc/uptime").read_text().split()[0]) - ticks / os.sysconf("SC_CLK_TCK")


def _programs(root: Path) -> Iterator[tuple[int, str]]:
    proc = root / "proc"
    own = _network(proc / "self")
    for directory in proc.iterdir():
        if directory.name.isdigit():
            with contextlib.suppress(OSError):
                program = (directory / "cmdline").read_bytes().split(b"\0")[0].decode(errors="replace")
                if program and _network(directory) == own:
                    yield int(directory.name), os.path.basename(program)


def _network(directory: Path) -> str:
    try:
        return os.readlink(directory / "ns/net")
    except OSError:
        return ""


def masters(name: str, argument: str, root: Path = Path("/")) -> list[int]:
    """Processes of a program with that argument, without those that they started."""
    found = {pid: _parent(root, pid) for pid, _ in _programs(root) if _runs(root, pid, name, argument)}
    return [pid for pid, parent in found.items() if parent not in found]


def _runs(root: Path, pid: int, name: str, argument: str) -> bool:
    """nginx titles its process "nginx: master process nginx -c ...", so that there is one word only."""
    try:
        words = (root / f"proc/{pid}/cmdline").read_bytes().decode(errors="replace").replace("\0", " ").split()
    except OSError:
        return False
    return argument in words and os.path.basename(words[0]).rstrip(":") == name


def _parent(root: Path, pid: int) -> int:
    """0 where the process has ended meanwhile (/proc/PID/stat: the name stands in parentheses)."""
    try:
        return int((root / f"proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
    except OSError:
        return 0


async def wait_until_gone(name: str, ports: tuple[int, ...], argument: str, root: Path, timeout: float = 90.0) -> None:
    """Wait until nobody listens on the ports and, where there is an `argument`, no process of that name has it.

    Raises KubefortError after `timeout` seconds.
    """
    end = time.monotonic() + timeout
    while True:
        busy = [f"port {port} is still listened on" for port in ports if port in listening(root)]
        if argument:
            busy += [f"process {pid} still runs" for pid in masters(name, argument, root)]
        if not busy:
            return
        if time.monotonic() >= end:
            raise KubefortError(f"{name} does not stop: {', '.join(busy)}", f"Look at it: `crictl ps --name {name}`.")
        await asyncio.sleep(POLL_INTERVAL_S)
