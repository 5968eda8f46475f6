"""The host that kfctl runs on: its name, its addresses, its facts, its services."""

import asyncio
import contextlib
import fcntl
import ipaddress
import json
import os
import socket
import time
from collections.abc import AsyncIterator, Iterable, Iterator
from pathlib import Path

from kubefort.config.validation import check_host_name
from kubefort.errors import InvalidInput, KubefortError, Refused, Unavailable
from kubefort.kubeadm.addresses import network_of, parse_address
from kubefort.model.hosts.status import Facts
from kubefort.model.settings.cluster import flag_values
from kubefort.system import file_status, own_addresses, paths
from kubefort.system.files import text_or_empty
from kubefort.system.process import CommandFailed, run
from kubefort.system.retry import backoff, within
lazy from kubefort.kubeadm.adopted import flags_in

from kfctl.cli import contexts

NO_SUCH_UNIT = 5  # systemctl's exit code
LOCK_TIMEOUT_S = 60.0
_DISCARD_PORT = 9
_DOCUMENTATION_ADDRESSES = ("192.0.2.1", "2001:db8::1")
"""Addresses that no network uses, so that only a default route leads to them."""


def require_root(command: str) -> None:
    """Raise Refused unless kfctl runs as root, and not for a remote cluster."""
    contexts.require_local(command)
    if os.geteuid() != 0:
        raise Refused(f"`kfctl {command}` changes this host and must run as root", f"run `sudo kfctl {command}`")


@contextlib.contextmanager
def exclusive_lock(command: str, hint: str, directory: Path | None = None) -> Iterator[None]:
    """Allow only one `kfctl COMMAND` at a time on this host. Raises Refused with `hint` if another one is running.

    The lock file is in `directory`. The default is paths.RUN, which needs root.
    """
    directory = directory or paths.RUN
    directory.mkdir(parents=True, exist_ok=True)
    with (directory / f"{command}.lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            raise Refused(f"another `kfctl {command}` is running on this host", hint) from error
        yield


@contextlib.asynccontextmanager
async def wait_for_lock(command: str, hint: str) -> AsyncIterator[None]:
    """Acquire the lock like `exclusive_lock`, but wait up to LOCK_TIMEOUT_S for it. Use it for short steps."""
    pauses = backoff(0.1, 1.0)
    deadline = time.monotonic() + LOCK_TIMEOUT_S
    with contextlib.ExitStack() as stack:
        while True:
            try:
                stack.enter_context(exclusive_lock(command, hint))
                break
            except Refused:
                if time.monotonic() > deadline:
                    raise
            await asyncio.sleep(next(pauses))
        yield


def _read(path: str) -> str:
    return text_or_empty(Path(path)).strip()


def machine_id() -> str:
    """Return the machine ID, or "" if it cannot be read."""
    return _read("/etc/machine-id").strip()


def hostname() -> str:
    """Return this host's node name, as the kubelet derives it. Raises InvalidInput if Kubernetes would reject it."""
    name = _adopted_name() or _hostname_override() or _read("/proc/sys/kernel/hostname") or socket.gethostname()
    return check_host_name(name.strip().lower())


def _adopted_name() -> str | None:
    """Return the name under which this host was adopted, or None. It applies also while the kubelet is down."""
    with contextlib.suppress(ValueError, LookupError, TypeError):
        spec = json.loads(_read(str(paths.SPEC)))
        if spec["adopted"] and spec["stage"] != "absent":
            return str(spec["node"]["name"])
    return None


def _hostname_override(proc: Path = Path("/proc")) -> str | None:
    """Return the --hostname-override of this host's running kubelet, or None."""
    for process in proc.glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if _read(f"{process}/comm") != "kubelet":
                continue
            # A kubelet in a container has another network namespace, and is not this host's.
            if not (process / "ns/net").samefile(proc / "self/ns/net"):
                continue
            flags = flags_in(_read(f"{process}/cmdline").split("\0"))
            values = flag_values(flags.get("hostname-override"))
            return values[-1] if values else None
    return None


def source_address(towards: str | None = None) -> str | None:
    """Return the source address of the route to `towards` (default: the default route), or None if none is usable."""
    targets = (towards,) if towards else _DOCUMENTATION_ADDRESSES
    for target in targets:
        with contextlib.suppress(OSError):
            for *_, socket_address in socket.getaddrinfo(target, _DISCARD_PORT, type=socket.SOCK_DGRAM):
                if source := _usable_source(str(socket_address[0])):
                    return source
    return None


def _usable_source(destination: str) -> str | None:
    """Return the kernel's source address towards an IP address, or None if the destination could not reach it."""
    chosen = own_addresses.source_towards(destination)
    if not chosen:
        return None
    source = ipaddress.ip_address(chosen)
    # The kernel falls back to link-local and loopback addresses while the host's IPv6 address is tentative.
    if source.is_link_local:
        return None
    if source.is_loopback and not ipaddress.ip_address(destination).is_loopback:
        return None
    return str(source)


async def addresses(preferred: str | None = None) -> tuple[str, ...]:
    """Return this host's usable global addresses: first those of the interface with `preferred`, the best first."""
    usable = [entry for entry in await own_addresses.assigned() if entry.state.is_usable]
    preferred_devices = {entry.device for entry in usable if entry.address == preferred}
    usable.sort(key=lambda entry: (entry.device not in preferred_devices, entry.state))
    return tuple(entry.address for entry in usable)


async def is_behind_gateway(address: str, source: str) -> bool:
    """Return whether the kernel's route from `source` to an address has a gateway, or there is no route."""
    result = await run("ip", "-json", "route", "get", address, "from", source, timeout=10, check=False)
    routes = json.loads(result.stdout or "[]")
    return all("gateway" in route or "via" in route for route in routes)


async def networks() -> tuple[str, ...]:
    """Return the CIDRs that this host reaches without a gateway."""
    cidrs = []
    for family_flag, default_cidr in (("-4", "0.0.0.0/0"), ("-6", "::/0")):
        result = await run("ip", family_flag, "-json", "route", timeout=10, check=False)
        for route in json.loads(result.stdout or "[]"):
            has_gateway = "gateway" in route or "via" in route or "nexthops" in route
            is_unicast = "type" not in route  # `ip` names only other types, such as blackhole
            if is_unicast and not has_gateway:
                cidrs.append(default_cidr if route["dst"] == "default" else route["dst"])
    return tuple(cidrs)


async def advertise_address(towards: str | None = None, near: Iterable[str] = ()) -> str:
    """Detect the address at which other hosts reach this one. Raises InvalidInput.

    Take the source address of the route to `towards`, else that of the default route, else the host's only address.
    A lasting address is preferred to a temporary one.

    `near` are addresses of the cluster, such as its virtual IP. The first that needs no gateway replaces `towards`,
    because a default route may lead through NAT.
    """
    assigned = await own_addresses.assigned()
    destination = _first_on_networks(near, await networks()) or towards
    source = source_address(destination) if destination else None
    if not source:
        source = source_address()
    if source:
        lasting_address = own_addresses.instead_of(source, assigned)
        if lasting_address:
            return lasting_address

    # No route has given an address. Accept the most lasting one that the host has, if there is only one.
    best_state = min((entry.state for entry in assigned), default=None)  # the most lasting state sorts first
    candidates = [entry.address for entry in assigned if entry.state == best_state and entry.state.is_usable]
    if len(candidates) == 1:
        return candidates[0]
    problem = f"several addresses: {', '.join(candidates)}" if candidates else "no address"
    raise InvalidInput(
        f"this host has no default route with a lasting address, and {problem}",
        "pass --advertise-address with the address at which other hosts reach this one",
    )


def _first_on_networks(candidates: Iterable[str], cidrs: tuple[str, ...]) -> str | None:
    """Return the first candidate that is an IP address in one of `cidrs`, without its prefix length, or None."""
    for candidate in candidates:
        address = candidate.partition("/")[0]
        if parse_address(address) and network_of(address, cidrs):
            return address
    return None


async def check_address(text: str) -> str:
    """Return `text` if it is an address of this host. Raises InvalidInput otherwise."""
    available = await addresses()
    if parse_address(text) is None:
        raise InvalidInput(
            f'"{text}" is not an IP address', "use one of this host's addresses: " + ", ".join(available)
        )
    if not available or text in available:
        return text
    hint = f"use one of {', '.join(available)}"
    for entry in await own_addresses.assigned():
        if entry.address == text:  # assigned, but not usable
            raise InvalidInput(f"{text} is a {entry.state.name.lower()} address of this host", hint)
    raise InvalidInput(f"{text} is not an address of this host", hint)


def _memory_bytes() -> int:
    """Return the size of this host's memory, or 0 if it is unknown."""
    for line in _read("/proc/meminfo").splitlines():
        if line.startswith("MemTotal:"):
            return int(line.split()[1]) * 1024
    return 0


async def facts(address: str) -> Facts:
    """Collect the facts about this host that are sent to the coordinator during enrolment."""
    release = dict(line.split("=", 1) for line in _read("/etc/os-release").splitlines() if "=" in line)
    system = os.uname()
    return Facts(
        hostname=hostname(),
        machine_id=_read("/etc/machine-id"),
        address=address,
        addresses=await addresses(address),
        product_uuid=_read("/sys/class/dmi/id/product_uuid"),
        os=release.get("PRETTY_NAME", "").strip("\"'"),
        kernel=system.release,
        architecture=system.machine,
        cpus=os.cpu_count() or 0,
        memory=_memory_bytes(),
        cgroup_version=2 if file_status.exists(Path("/sys/fs/cgroup/cgroup.controllers")) else 1,
        time=time.time(),
    )


async def start_service(unit: str, *, restart: bool = False) -> None:
    """Enable and start a systemd service. With `restart`, restart it if it is already running."""
    try:
        state = await run("systemctl", "is-enabled", unit, check=False, timeout=60)
        if state.stdout.strip() != "enabled":  # the package has usually done it, and it reloads all units
            await run("systemctl", "enable", unit, timeout=60)
        await run("systemctl", "restart" if restart else "start", unit, timeout=120)
    except CommandFailed as error:
        raise KubefortError(f"cannot start {unit}: {error.message}", f"run `journalctl -u {unit} -n 50`") from error


async def stop_service(unit: str) -> None:
    """Stop a systemd service without disabling it. Raises InvalidInput if the unit does not exist."""
    try:
        await run("systemctl", "stop", unit, timeout=120)
    except CommandFailed as error:
        if error.code == NO_SUCH_UNIT:
            raise InvalidInput(f"{unit} is not installed on this host", "install the package kubefort") from error
        raise KubefortError(f"cannot stop {unit}: {error.message}", f"run `journalctl -u {unit} -n 50`") from error


async def is_active(unit: str) -> bool:
    """Return whether a systemd unit is running."""
    try:
        await run("systemctl", "is-active", "--quiet", unit, timeout=60)
    except CommandFailed:
        return False
    return True


async def wait_for_port(host: str, port: int, timeout: float, description: str, unit: str) -> None:
    """Wait until host:port accepts a TCP connection. Raises Unavailable after `timeout` seconds."""

    async def poll() -> None:
        for pause in backoff(0.05, 1.0):
            try:
                _, writer = await asyncio.open_connection(host, port)
            except OSError:
                await asyncio.sleep(pause)
                continue
            writer.close()
            return

    try:
        await within(timeout, poll())
    except TimeoutError as error:
        raise Unavailable(
            f"timed out after {timeout:.0f}s waiting for {description} to listen on {host}:{port}",
            f"run `journalctl -u {unit} -n 50`",
        ) from error
