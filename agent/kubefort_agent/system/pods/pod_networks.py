"""Find the addresses that containers use, from the kernel, and the files that CNI plugins keep about them."""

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
from kubefort.system import file_status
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

# The files in /proc/PID that list the addresses of a network namespace, and the patterns of those addresses.
_IPV4_TABLE = "net/fib_trie"
_IPV6_TABLE = "net/if_inet6"
_IPV4 = re.compile(r"\|-- ([\d.]+)\n(?: +/\d+ .*\n)*? +/32 host LOCAL")
_IPV6 = re.compile(r"^[0-9a-f]{32}(?= )", re.MULTILINE)


def network(host: Host) -> str | None:
    """Return the name of the pods' network, or None if it has no valid configuration."""
    paths = host.path(CNI_CONFIGURATIONS).glob("*")
    configurations = sorted(path for path in paths if path.suffix in (".conf", ".conflist", ".json"))
    if not configurations:
        return None
    with contextlib.suppress(*MALFORMED):
        # containerd uses the first configuration. The others are not for pods.
        name: str = json.loads(configurations[0].read_bytes())["name"]
        if re.fullmatch(r"[A-Za-z0-9][\w.-]*", name):
            return name
    return None


def address_of(text: str) -> Address | None:
    """Return the address in the name of a lease, or None for host-local's other files."""
    try:
        return ipaddress.ip_address(text)
    except ValueError:
        return None


@contextlib.contextmanager
def lock(directory: Path) -> Iterator[None]:
    """Hold the lock under which host-local changes a network's leases. Raises BlockingIOError if it is taken."""
    if not file_status.is_dir(directory):  # the network does not use host-local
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
    tables = await asyncio.to_thread(_tables_of_processes, host)
    # A namespace without a process can be read only by entering it.
    for mount_point in mounts.network_namespaces(host.root):
        namespace = host.path(mount_point)
        inode = namespace.stat().st_ino
        if inode not in tables:
            paths = [f"/proc/self/{name}" for name in _table_names(host)]
            output = await run("nsenter", f"--net={namespace}", "cat", *paths, timeout=10)
            tables[inode] = output.stdout
    text = "".join(tables.values())
    addresses: set[Address] = {ipaddress.IPv4Address(dotted) for dotted in _IPV4.findall(text)}
    addresses.update(ipaddress.IPv6Address(int(hexadecimal, 16)) for hexadecimal in _IPV6.findall(text))
    return addresses


def _tables_of_processes(host: Host) -> dict[int, str]:
    """Map the inode of each network namespace that has a process to the text of its address tables."""
    tables: dict[int, str] = {}
    for process in host.path("/proc").glob("[0-9]*"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError, PermissionError):
            # A pod can create a network namespace with any addresses, but only inside a user namespace of its own.
            if not (process / "ns/user").samefile("/proc/self/ns/user"):
                continue
            inode = (process / "ns/net").stat().st_ino
            if inode not in tables:
                tables[inode] = "".join((process / name).read_text() for name in _table_names(host))
    return tables


def _table_names(host: Host) -> tuple[str, ...]:
    has_ipv6 = file_status.exists(host.path("/proc/net/if_inet6"))
    return (_IPV4_TABLE, _IPV6_TABLE) if has_ipv6 else (_IPV4_TABLE,)


def cached_addresses(result: Path) -> set[Address]:
    """Return the addresses in a cached result. A sandbox with a network stack of its own (gVisor) has no others."""
    with contextlib.suppress(FileNotFoundError, *MALFORMED):
        entries = json.loads(result.read_bytes())["result"]["ips"]
        return {ipaddress.ip_interface(entry["address"]).ip for entry in entries}
    return set()
