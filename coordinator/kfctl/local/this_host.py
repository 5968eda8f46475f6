"""The host that kfctl runs on: its name, its addresses, its facts, its services."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import json
import os
import socket
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

from kubefort.config.validation import address as parse_address
from kubefort.config.validation import check_host_name
from kubefort.errors import InvalidInput, KubefortError, Refused, Unavailable
from kubefort.model.status import Facts
from kubefort.system import paths
from kubefort.system.process import CommandFailed, run
from kubefort.system.retry import backoff, within

NO_SUCH_UNIT = 5  # systemctl's exit code
LOCK_TIMEOUT_S = 60.0


def require_root(what: str) -> None:
    """Raises Refused where kfctl does not run as root."""
    if os.geteuid() != 0:
        raise Refused(f"{what} changes this host and needs root", f"type sudo kfctl {what}")


@contextlib.contextmanager
def exclusive_lock(command: str, hint: str) -> Iterator[None]:
    """One `kfctl COMMAND` at a time on this host; raises Refused, with the hint, where another one runs."""
    paths.RUN.mkdir(parents=True, exist_ok=True)
    with (paths.RUN / f"{command}.lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            raise Refused(f"another `kfctl {command}` runs on this host", hint) from error
        yield


@contextlib.asynccontextmanager
async def wait_for_lock(command: str, hint: str) -> AsyncIterator[None]:
    """As `alone`, for what takes a moment: waits for its turn, and is refused only after TURN_S seconds."""
    pauses, end = backoff(0.1, 1.0), time.monotonic() + LOCK_TIMEOUT_S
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
    try:
        return Path(path).read_text(errors="replace").strip()
    except OSError:
        return ""


def hostname() -> str:
    """This host's name, which becomes the node's; raises InvalidInput where Kubernetes would not take it."""
    return check_host_name(_read("/proc/sys/kernel/hostname") or socket.gethostname())


def source_address(towards: str = "") -> str:
    """The address that this host uses towards another (default: the world), "" where it has no route."""
    targets = [towards] if towards else ["192.0.2.1", "2001:db8::1"]
    for target in targets:
        try:
            for family, kind, protocol, _, remote in socket.getaddrinfo(target, 9, type=socket.SOCK_DGRAM):
                with socket.socket(family, kind, protocol) as probe:
                    probe.connect(remote)  # a datagram socket: nothing is sent
                    return str(probe.getsockname()[0])
        except OSError:
            continue
    return ""


async def addresses(beside: str = "") -> tuple[str, ...]:
    """Global addresses of this host's interfaces that stay; first those of the interface that has `beside`."""
    try:
        said = await run("ip", "-json", "address", "show", "scope", "global", "up", timeout=10)
        links = json.loads(said.stdout or "[]")
    except (CommandFailed, ValueError):
        return ()
    each = [[info for info in link.get("addr_info", ()) if "local" in info] for link in links]
    each.sort(key=lambda infos: beside not in {info["local"] for info in infos})
    return tuple(info["local"] for infos in each for info in infos if not info.get("temporary"))


async def advertise_address() -> str:
    """The address others reach this host by: the default route's source, or the only one there is."""
    found = source_address()
    if found:
        return found
    every = await addresses()
    if len(every) == 1:
        return every[0]
    raise InvalidInput(
        "this host has no default route and " + (f"several addresses: {', '.join(every)}" if every else "no address"),
        "say which one others reach: --advertise-address ADDRESS",
    )


async def check_address(text: str) -> str:
    """`text`, where it is an address of this host; raises InvalidInput otherwise."""
    every = await addresses()
    if parse_address(text) is None:
        raise InvalidInput(f'"{text}" is not an IP address', "give one of this host's: " + ", ".join(every))
    if every and text not in every:
        raise InvalidInput(f"{text} is not an address of this host", f"it has {', '.join(every)}")
    return text


async def facts(address: str) -> Facts:
    """What enrolment tells the coordinator about this host."""
    release = dict(line.split("=", 1) for line in _read("/etc/os-release").splitlines() if "=" in line)
    meminfo = dict(line.split(":", 1) for line in _read("/proc/meminfo").splitlines() if ":" in line)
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
        memory=int(meminfo.get("MemTotal", "0").split()[0]) * 1024,
        cgroup_version=2 if Path("/sys/fs/cgroup/cgroup.controllers").exists() else 1,
        time=time.time(),
    )


async def start_service(unit: str, restart: bool = False) -> None:
    """Enable and start a systemd service (with `restart` also one that runs already)."""
    try:
        await run("systemctl", "enable", unit, timeout=60)
        await run("systemctl", "restart" if restart else "start", unit, timeout=120)
    except CommandFailed as error:
        raise KubefortError(f"{unit} does not start: {error.message}", f"see `journalctl -u {unit} -n 50`") from error


async def stop_service(unit: str) -> None:
    """Stop a systemd service; it stays enabled. Raises InvalidInput where there is none of that name."""
    try:
        await run("systemctl", "stop", unit, timeout=120)
    except CommandFailed as error:
        if error.code == NO_SUCH_UNIT:
            package = unit.partition(".")[0]
            raise InvalidInput(f"{package} is not installed on this host", f"install the package {package}") from error
        raise KubefortError(f"{unit} does not stop: {error.message}", f"see `journalctl -u {unit} -n 50`") from error


async def wait_for_port(host: str, port: int, timeout: float, what: str, unit: str) -> None:
    """Wait until something answers at host:port; raises Unavailable after `timeout` seconds."""

    async def knock() -> None:
        for pause in backoff(0.05, 1.0):
            try:
                _, writer = await asyncio.open_connection(host, port)
            except OSError:
                await asyncio.sleep(pause)
                continue
            writer.close()
            return

    try:
        await within(timeout, knock())
    except TimeoutError as error:
        raise Unavailable(
            f"{what} does not answer at {host}:{port} after {timeout:.0f} s", f"see `journalctl -u {unit} -n 50`"
        ) from error
