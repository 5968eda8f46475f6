"""Find the addresses that containers use, from the kernel, and the files that CNI plugins keep about them."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import ipaddress
import json
import os
import re
from collections.abc import Iterator
from pathlib import Path

from kubefort.errors import MALFORMED
from kubefort.system.process import run

from kubefort_agent.system import mounts, processes
from kubefort_agent.system.host import Host

CNI_CONFIGURATIONS = "/etc/cni/net.d"
"""containerd creates and watches this directory. A leftover file here breaks the next cluster's pod network."""

STATE = Path("/var/lib/cni")
LEASES = STATE / "networks"
RESULTS = STATE / "results"
"""host-local has a file NETWORK/ADDRESS that starts with the sandbox's ID. libcni has NETWORK-ID-INTERFACE."""
LOOPBACK = "cni-loopback"

Address = ipaddress.IPv4Address | ipaddress.IPv6Address

_TABLES = ("net/fib_trie", "net/if_inet6")
_IPV4 = re.compile(r"\|-- ([\d.]+)\n(?: +/\d+ .*\n)*? +/32 host LOCAL")
_IPV6 = re.compile(r"^[0-9a-f]{32}(?= )", re.MULTILINE)


def network(host: Host) -> str:
    """Return the name of the pods' network, or "". containerd uses the first configuration; others are not for pods."""
    paths = host.path(CNI_CONFIGURATIONS).glob("*")
    first = min((path for path in paths if path.suffix in (".conf", ".conflist", ".json")), default=None)
    with contextlib.suppress(*MALFORMED):
        name = json.loads(first.read_bytes())["name"] if first else ""
        return name if re.fullmatch(r"[A-Za-z0-9][\w.-]*", name) else ""
    return ""


def address_of(text: str) -> Address | None:
    """Return the address in the name of a lease, or None for host-local's other files."""
    try:
        return ipaddress.ip_address(text)
    except ValueError:
        return None


@contextlib.contextmanager
def lock(directory: Path) -> Iterator[None]:
    """Hold the lock under which host-local changes a network's leases. Raises BlockingIOError if it is taken."""
    if not directory.is_dir():  # the network does not use host-local
        yield
        return
    descriptor = os.open(directory / "lock", os.O_RDONLY | os.O_CREAT | os.O_CLOEXEC, 0o640)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    finally:
        os.close(descriptor)


def is_adding(host: Host) -> bool:
    """Return whether a plugin is setting up a network, so that an address may be leased but not assigned yet."""
    for pid in processes.outside_workloads(host.root):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError, PermissionError):
            if b"CNI_COMMAND=ADD" in (host.root / f"proc/{pid}/environ").read_bytes().split(b"\0"):
                return True
    return False


async def assigned(host: Host) -> set[Address]:
    """Return the addresses in every network namespace that has a process or belongs to a sandbox.

    Raises KubefortError or OSError if a namespace cannot be read.
    """
    tables = await asyncio.to_thread(_of_processes, host)
    for point in mounts.network_namespaces(host.root):
        if (namespace := host.path(point).stat().st_ino) not in tables:
            paths = (f"/proc/self/{name}" for name in _tables(host))
            tables[namespace] = (await run("nsenter", f"--net={host.path(point)}", "cat", *paths, timeout=10)).stdout
    text = "".join(tables.values())
    return {
        *map(ipaddress.IPv4Address, _IPV4.findall(text)),
        *(ipaddress.IPv6Address(int(each, 16)) for each in _IPV6.findall(text)),
    }


def _of_processes(host: Host) -> dict[int, str]:
    """Map the inode of each network namespace that has a process to its address tables.

    A pod can create a namespace with any addresses, but only inside a user namespace of its own.
    """
    tables: dict[int, str] = {}
    for process in host.path("/proc").glob("[0-9]*"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError, PermissionError):
            is_privileged = (process / "ns/user").samefile("/proc/self/ns/user")
            if is_privileged and (namespace := (process / "ns/net").stat().st_ino) not in tables:
                tables[namespace] = "".join((process / name).read_text() for name in _tables(host))
    return tables


def _tables(host: Host) -> tuple[str, ...]:
    return _TABLES if host.path("/proc/net/if_inet6").exists() else _TABLES[:1]


def cached_addresses(result: Path) -> set[Address]:
    """Return the addresses in a cached result. A sandbox with a network stack of its own (gVisor) has no others."""
    with contextlib.suppress(FileNotFoundError, *MALFORMED):
        return {ipaddress.ip_interface(each["address"]).ip for each in json.loads(result.read_bytes())["result"]["ips"]}
    return set()
