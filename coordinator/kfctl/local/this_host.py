"""The host that kfctl runs on: its name, its addresses, its facts, its services."""

from __future__ import annotations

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
from kubefort.system import own_addresses, paths
from kubefort.system.files import text_or_empty
from kubefort.system.process import CommandFailed, run
from kubefort.system.retry import backoff, within

NO_SUCH_UNIT = 5  # systemctl's exit code
LOCK_TIMEOUT_S = 60.0


def require_root(what: str) -> None:
    """Raise Refused unless kfctl runs as root."""
    if os.geteuid() != 0:
        raise Refused(f"`kfctl {what}` changes this host and must run as root", f"run `sudo kfctl {what}`")


@contextlib.contextmanager
def exclusive_lock(command: str, hint: str) -> Iterator[None]:
    """Allow only one `kfctl COMMAND` at a time on this host. Raises Refused with `hint` if another one is running."""
    paths.RUN.mkdir(parents=True, exist_ok=True)
    with (paths.RUN / f"{command}.lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            raise Refused(f"another `kfctl {command}` is running on this host", hint) from error
        yield


@contextlib.asynccontextmanager
async def wait_for_lock(command: str, hint: str) -> AsyncIterator[None]:
    """Acquire the lock like `exclusive_lock`, but wait up to LOCK_TIMEOUT_S for it. Use it for short steps."""
    pauses = backoff(0.1, 1.0)
    end = time.monotonic() + LOCK_TIMEOUT_S
    with contextlib.ExitStack() as stack:
        while True:
            try:
                stack.enter_context(exclusive_lock(command, hint))
                break
            except Refused:
                if time.monotonic() > end:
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


def _adopted_name() -> str:
    """Return the name under which this host was adopted, or "". It applies also while the kubelet is down."""
    with contextlib.suppress(ValueError, LookupError, TypeError):
        spec = json.loads(_read(str(paths.SPEC)))
        return str(spec["node"]["name"]) if spec["adopted"] and spec["stage"] != "absent" else ""
    return ""


def _hostname_override(proc: Path = Path("/proc")) -> str:
    """Return the --hostname-override of the running kubelet, or "". One in a container is not this host's."""
    for process in proc.glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if _read(f"{process}/comm") == "kubelet" and (process / "ns/net").samefile(proc / "self/ns/net"):
                from kubefort.kubeadm.adopted import flags_in  # most commands need neither import
                from kubefort.model.settings.cluster import flag_values

                flags = flags_in(_read(f"{process}/cmdline").split("\0"))
                return ("", *flag_values(flags.get("hostname-override")))[-1]
    return ""


def source_address(towards: str = "") -> str:
    """Return the source address of the route to `towards` (default: the default route), or "" without a usable one."""
    targets = [towards] if towards else ["192.0.2.1", "2001:db8::1"]
    for target in targets:
        try:
            for *_, remote in socket.getaddrinfo(target, 9, type=socket.SOCK_DGRAM):
                if not (found := own_addresses.source_towards(str(remote[0]))):
                    continue
                source = ipaddress.ip_address(found)
                # The kernel falls back to these while the host's IPv6 address is tentative.
                if not source.is_link_local and (not source.is_loopback or ipaddress.ip_address(remote[0]).is_loopback):
                    return str(source)
        except OSError:
            continue
    return ""


async def addresses(preferred: str = "") -> tuple[str, ...]:
    """Return this host's usable global addresses: first those of the interface with `preferred`, the best first."""
    own = [each for each in await own_addresses.assigned() if each.state.is_usable]
    devices = {each.device for each in own if each.address == preferred}
    return tuple(each.address for each in sorted(own, key=lambda each: (each.device not in devices, each.state)))


async def is_behind_gateway(address: str, own: str) -> bool:
    """Return whether the kernel's route from `own` to an address has a gateway, or there is no route."""
    found = await run("ip", "-json", "route", "get", address, "from", own, timeout=10, check=False)
    return all({"gateway", "via"} & set(load) for load in json.loads(found.stdout or "[]"))


async def networks() -> tuple[str, ...]:
    """Return the CIDRs that this host reaches without a gateway."""
    found = []
    for family, everything in (("-4", "0.0.0.0/0"), ("-6", "::/0")):
        routes = json.loads((await run("ip", family, "-json", "route", timeout=10, check=False)).stdout or "[]")
        direct = (route["dst"] for route in routes if not {"gateway", "via", "nexthops", "type"} & set(route))
        found += [everything if each == "default" else each for each in direct]
    return tuple(found)


async def advertise_address(towards: str = "", near: Iterable[str] = ()) -> str:
    """Detect a lasting address on the route to `towards`, else on the default route, else the host's only one.

    `near` are addresses of the cluster, such as its virtual IP. The first that needs no gateway replaces `towards`,
    because a default route may lead through NAT. Raises InvalidInput.
    """
    own = await own_addresses.assigned()
    direct = await networks()
    known = (each.partition("/")[0] for each in near)
    towards = next((each for each in known if parse_address(each) and network_of(each, direct)), towards)
    if found := own_addresses.instead_of((towards and source_address(towards)) or source_address(), own):
        return found
    best = min((each.state for each in own), default=None)
    available = [each.address for each in own if each.state == best and each.state.is_usable]
    if len(available) == 1:
        return available[0]
    raise InvalidInput(
        "this host has no default route with a lasting address, and "
        + (f"several addresses: {', '.join(available)}" if available else "no address"),
        "pass --advertise-address with the address at which other hosts reach this one",
    )


async def check_address(text: str) -> str:
    """Return `text` if it is an address of this host. Raises InvalidInput otherwise."""
    available = await addresses()
    if parse_address(text) is None:
        raise InvalidInput(
            f'"{text}" is not an IP address', "use one of this host's addresses: " + ", ".join(available)
        )
    if available and text not in available:
        state = next((each.state for each in await own_addresses.assigned() if each.address == text), None)
        what = "not an address" if state is None else f"a {state.name.lower()} address"
        raise InvalidInput(f"{text} is {what} of this host", f"use one of {', '.join(available)}")
    return text


async def facts(address: str) -> Facts:
    """Collect the facts about this host that are sent to the coordinator during enrolment."""
    import psutil  # most commands do not need it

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
        memory=psutil.virtual_memory().total,
        cgroup_version=2 if Path("/sys/fs/cgroup/cgroup.controllers").exists() else 1,
        time=time.time(),
    )


async def start_service(unit: str, restart: bool = False) -> None:
    """Enable and start a systemd service. With `restart`, restart it if it is already running."""
    try:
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


async def wait_for_port(host: str, port: int, timeout: float, what: str, unit: str) -> None:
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
            f"timed out after {timeout:.0f}s waiting for {what} to listen on {host}:{port}",
            f"run `journalctl -u {unit} -n 50`",
        ) from error
