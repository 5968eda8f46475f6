"""The current boot of the host: its identity, whether a reboot is required, and how to end it."""

import contextlib
import json
import re
import shutil
import time
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import psutil
from kubefort.system import file_status
from kubefort.system.files import text_or_empty
from kubefort.system.process import CommandFailed, run, stream_lines

from kubefort_agent.system import loaded_files, systemd
from kubefort_agent.system.fingerprint import fingerprint
from kubefort_agent.system.processes import procfs

_MARKERS = ("run/reboot-required", "run/reboot-needed")
"""Written by package scripts on Debian and Ubuntu, and by zypper."""
_PACKAGES = "run/reboot-required.pkgs"
_RPM_DATABASES = ("var/lib/rpm/rpmdb.sqlite", "var/lib/rpm/Packages", "usr/lib/sysimage/rpm/rpmdb.sqlite")
_RELEASE = re.compile(r"(?P<version>\d+(?:[.-]\d+(?![a-z]))*)(?P<build>[^-]*(?:-\d[^-]*)*)(?P<flavor>(?:-.*)?)")
"""Splits 6.8.0-45-generic into 6.8.0-45, no build and -generic, and 5.14.0-70.el9.x86_64 into 5.14.0-70 and a build."""
_SAME_FLAVOR = {"deb", "bpo", "sp", "rc", "b"}
"""Words that come and go between the builds of one flavor. Any other word, as in el9uek or el9.elrepo, is a flavor."""


def boot_id(root: Path) -> str:
    """Return the kernel's random ID of this boot, or "" if it cannot be read."""
    return text_or_empty(root / "proc/sys/kernel/random/boot_id").strip()


def current_period(root: Path, unit: str) -> str:
    """Return the ID of a unit's current run, or "" if it is stopped. Without a unit, return the ID of the boot."""
    if unit:
        return systemd.invocation(unit, root) or ""
    return boot_id(root)


def awaits_loading(root: Path, file: loaded_files.LoadedFile) -> bool:
    """Return whether the system still works with another content than a file has."""
    has_changed = bool(file.period) and file.digest != file.loaded_digest
    return has_changed and file.period == current_period(root, file.unit)


def _file_reasons(root: Path) -> list[str]:
    """Return a reason for each file from `files` that has not taken effect. Raises OSError."""
    reasons = []
    for path, file in sorted(loaded_files.read(root).items()):
        if awaits_loading(root, file):
            change = "was removed" if file.digest == loaded_files.ABSENT else "was written"
            start = f"{file.unit} started" if file.unit else "the boot"
            reasons.append(f"{path} {change} after {start}")
    return reasons


class _KernelRelease(NamedTuple):
    """The name of a kernel. Only versions of the same flavor can be compared."""

    flavor: tuple[str, ...]
    version: tuple[int, ...]


def _parse_release(name: str) -> _KernelRelease | None:
    match = _RELEASE.fullmatch(name)
    if match is None:
        return None
    build_words = [word for word in re.findall("[a-z]+", match["build"]) if word not in _SAME_FLAVOR]
    numbers = re.split("[.-]", match["version"])
    return _KernelRelease(flavor=(match["flavor"], *build_words), version=tuple(int(number) for number in numbers))


def newer_kernels(running: str, installed: Iterable[str]) -> list[str]:
    """Return the installed kernel releases that have the flavor of `running` and are newer, the newest first."""
    current = _parse_release(running)
    if current is None:
        return []
    versions = {}
    for name in installed:
        release = _parse_release(name)
        if release and release.flavor == current.flavor and release.version > current.version:
            versions[name] = release.version
    return sorted(versions, key=lambda name: versions[name], reverse=True)


class RebootCheck:
    """Finds out whether the host needs a reboot. It checks again only after packages or kernels have changed."""

    def __init__(self, root: Path, kernel: str) -> None:
        self._root = root
        self._kernel = kernel
        self._token: object = None
        self._booted = 0.0
        self._reasons: tuple[str, ...] = ()

    @property
    def booted(self) -> float:
        """The Unix time of the boot, as of the last refresh. It changes only if the clock is set."""
        return self._booted

    def reasons(self) -> tuple[str, ...] | None:
        """Return all reasons why a reboot is required, or None if the host has changed since the last refresh."""
        if self._token != self._fingerprints():
            return None
        try:
            return (*self._reasons, *_file_reasons(self._root))
        except OSError:
            return None

    async def refresh(self) -> bool:
        """Check again if that is necessary, and return whether it was."""
        with contextlib.suppress(OSError), procfs(self._root):
            self._booted = psutil.boot_time()
        token = self._fingerprints()
        if token == self._token:
            return False
        self._reasons = await self._find_reasons()
        self._token = token
        return True

    def _fingerprints(self) -> object:
        return [fingerprint(self._root / name) for name in ("boot", *_MARKERS, _PACKAGES, *_RPM_DATABASES)]

    async def _find_reasons(self) -> tuple[str, ...]:
        """List each reason separately, so that one that no reboot removes does not hide a new one."""
        installed = [path.name.removeprefix("vmlinuz-") for path in (self._root / "boot").glob("vmlinuz-*")]
        reasons = [f"kernel {kernel} is installed" for kernel in newer_kernels(self._kernel, installed)]
        reasons += [f"/{name} exists" for name in _MARKERS if file_status.exists(self._root / name)]
        reasons += [f"{name} was updated" for name in sorted(await self._updated_packages())]
        return tuple(reasons)

    async def _updated_packages(self) -> set[str]:
        """Return the packages whose update needs a reboot, according to Debian's list or to dnf."""
        packages: set[str] = set()
        with contextlib.suppress(OSError):
            packages.update((self._root / _PACKAGES).read_text(errors="replace").split())
        if shutil.which("dnf") and any(file_status.exists(self._root / name) for name in _RPM_DATABASES):
            with contextlib.suppress(CommandFailed):
                # The separate command `needs-restarting` is in a package that most hosts lack.
                output = await run("dnf", "needs-restarting", "-r", check=False, timeout=120)
                # Code 1 means that a reboot is needed, or an error. Only the lines " * PACKAGE" tell them apart.
                if output.code == 1:
                    packages.update(re.findall(r"^ +\* (\S+)$", output.stdout, re.MULTILINE))
        return packages


async def is_shutdown_blocked() -> bool:
    """Return whether a process holds a "block" lock on shutdown. Before version 257, systemd lets root ignore it."""
    return "shutdown" in await _logind_property("BlockInhibited")


async def is_shutting_down() -> bool:
    """Return whether a shutdown has begun. logind then refuses another request."""
    if await _logind_property("PreparingForShutdown") == ["true"]:
        return True
    output = await run("systemctl", "is-system-running", check=False, timeout=30)
    return output.stdout.strip() == "stopping"


async def wait_for_shutdown() -> None:
    """Return when logind announces a shutdown, which is before the kubelet stops pods. Raises CommandFailed."""
    match = "type='signal',sender='org.freedesktop.login1',member='PrepareForShutdown'"
    argv = ("busctl", "monitor", "--json=short", f"--match={match}")
    async with contextlib.aclosing(stream_lines(*argv)) as lines:
        async for line in lines:
            with contextlib.suppress(ValueError, KeyError, TypeError):
                message = json.loads(line)
                # The signal's argument is false if a shutdown is cancelled.
                if message["member"] == "PrepareForShutdown" and message["payload"]["data"] == [True]:
                    return
    raise CommandFailed(argv, 0, "", "the connection to D-Bus was closed")


async def _logind_property(name: str) -> list[str]:
    """Return the words in a property of logind, or none if logind is not available."""
    manager = ("org.freedesktop.login1", "/org/freedesktop/login1", "org.freedesktop.login1.Manager")
    output = await run("busctl", "get-property", *manager, name, check=False, timeout=30)
    return re.findall(r"[\w-]+", output.stdout)[1:]  # the first word is the property's type


async def reboot() -> None:
    """Ask logind to reboot, which lets the kubelet stop its pods first. Raises CommandFailed."""
    # A soft reboot would keep the kernel and the boot ID.
    await run("systemctl", "reboot", env={"SYSTEMCTL_SKIP_AUTO_SOFT_REBOOT": "1"})


async def power_off() -> None:
    """Power the host off, whatever inhibits that. Raises CommandFailed."""
    await run("systemctl", "poweroff", "--ignore-inhibitors")


async def force_power_off_at(moment: float, grace_s: float) -> None:
    """Have systemd power the host off at `moment` (monotonic seconds), even if the agent or a shutdown hangs by then.

    Services are not stopped, but file systems are unmounted. All processes are killed `grace_s` after their SIGTERM,
    because systemd would wait 90 s for one that ignores it, such as a FUSE daemon that has lost its server. Does
    nothing if that moment is already set. Raises CommandFailed.
    """
    unit = f"kubefort-deadline-{moment:.0f}.service"
    seconds = max(0.0, moment - time.monotonic())
    is_active = await run("systemctl", "is-active", "--quiet", unit, check=False)
    if is_active.code == 0:
        return
    steps = (
        f"sleep {seconds:.1f} || exit",
        "trap '' TERM HUP",  # this shell gets the signals too
        "systemctl poweroff --force",
        f"sleep {grace_s:.1f}",
        "kill -s KILL -- -1",  # all processes
    )
    options = ("--quiet", "--collect", f"--unit={unit}", "--description=Deadline of kfctl shutdown")
    await run("systemd-run", *options, "--property=DefaultDependencies=no", "/bin/sh", "-c", "; ".join(steps))
