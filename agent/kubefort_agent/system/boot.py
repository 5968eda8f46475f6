"""The current boot of the host: its identity, whether a reboot is required, and how to end it."""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import time
from collections.abc import Iterable
from pathlib import Path

import psutil
from kubefort.system.files import text_or_empty
from kubefort.system.process import CommandFailed, run, stream_lines

from kubefort_agent.system.fingerprint import fingerprint
from kubefort_agent.system.processes import procfs

_MARKERS = ("run/reboot-required", "run/reboot-needed")
"""Written by package scripts on Debian and Ubuntu, and by zypper."""
_PACKAGES = "run/reboot-required.pkgs"
_RPM_DATABASES = ("var/lib/rpm/rpmdb.sqlite", "var/lib/rpm/Packages", "usr/lib/sysimage/rpm/rpmdb.sqlite")
_RELEASE = re.compile(r"(?P<version>\d+(?:[.-]\d+(?![a-z]))*)(?P<build>[^-]*(?:-\d[^-]*)*)(?P<flavor>(?:-.*)?)")
_SAME_FLAVOR = {"deb", "bpo", "sp", "rc", "b"}
"""Words that come and go between the builds of one flavor. Any other word, as in el9uek or el9.elrepo, is a flavor."""


def boot_id(root: Path) -> str:
    """Return the kernel's random ID of this boot, or "" if it cannot be read."""
    return text_or_empty(root / "proc/sys/kernel/random/boot_id").strip()


def newer_kernels(running: str, installed: Iterable[str]) -> list[str]:
    """Return the installed kernel releases that have the flavor of `running` and are newer, the newest first."""

    def parse(release: str) -> tuple[tuple[str, ...], tuple[int, ...]]:
        found = _RELEASE.fullmatch(release)
        if found is None:
            return (), ()
        words = (each for each in re.findall("[a-z]+", found["build"]) if each not in _SAME_FLAVOR)
        return (found["flavor"], *words), tuple(map(int, re.split("[.-]", found["version"])))

    flavor, version = parse(running)
    newer = [each for each in installed if version and parse(each)[0] == flavor and parse(each)[1] > version]
    return sorted(newer, key=parse, reverse=True)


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
        return self._reasons if self._token == self._fingerprints() else None

    async def refresh(self) -> bool:
        """Check again if that is necessary, and return whether it was."""
        with contextlib.suppress(OSError), procfs(self._root):
            self._booted = psutil.boot_time()
        token = self._fingerprints()
        if token == self._token:
            return False
        self._reasons = await self._check()
        self._token = token
        return True

    def _fingerprints(self) -> object:
        return [fingerprint(self._root / name) for name in ("boot", *_MARKERS, _PACKAGES, *_RPM_DATABASES)]

    async def _check(self) -> tuple[str, ...]:
        """List each reason separately, so that one that no reboot removes does not hide a new one."""
        installed = (path.name.removeprefix("vmlinuz-") for path in (self._root / "boot").glob("vmlinuz-*"))
        found = [f"kernel {kernel} is installed" for kernel in newer_kernels(self._kernel, installed)]
        found += [f"/{name} exists" for name in _MARKERS if (self._root / name).exists()]
        packages: list[str] = []
        with contextlib.suppress(OSError):
            packages += (self._root / _PACKAGES).read_text(errors="replace").split()
        if shutil.which("dnf") and any((self._root / name).exists() for name in _RPM_DATABASES):
            with contextlib.suppress(CommandFailed):
                # The separate command `needs-restarting` is in a package that most hosts lack.
                output = await run("dnf", "needs-restarting", "-r", check=False, timeout=120)
                # An error also exits with 1, and plugins print to stdout. Only the list of packages tells them apart.
                if output.code == 1:
                    packages += re.findall(r"^ +\* (\S+)$", output.stdout, re.MULTILINE)
        return (*found, *(f"{name} was updated" for name in sorted(set(packages))))


async def is_shutdown_blocked() -> bool:
    """Return whether a process holds a "block" lock on shutdown. Before version 257, systemd lets root ignore it."""
    return "shutdown" in await _logind("BlockInhibited")


async def is_shutting_down() -> bool:
    """Return whether a shutdown has begun. logind then refuses another request."""
    if await _logind("PreparingForShutdown") == ["true"]:
        return True
    return (await run("systemctl", "is-system-running", check=False, timeout=30)).stdout.strip() == "stopping"


async def wait_for_shutdown() -> None:
    """Return when logind announces a shutdown, which is before the kubelet stops pods. Raises CommandFailed."""
    match = "type='signal',sender='org.freedesktop.login1',member='PrepareForShutdown'"
    argv = ("busctl", "monitor", "--json=short", f"--match={match}")
    async with contextlib.aclosing(stream_lines(*argv)) as lines:
        async for line in lines:
            with contextlib.suppress(ValueError, KeyError, TypeError):
                message = json.loads(line)
                if (message["member"], message["payload"]["data"]) == ("PrepareForShutdown", [True]):
                    return
    raise CommandFailed(argv, 0, "", "the connection to D-Bus was closed")


async def _logind(name: str) -> list[str]:
    """Return the words in a property of logind, or none if logind is not available."""
    manager = ("org.freedesktop.login1", "/org/freedesktop/login1", "org.freedesktop.login1.Manager")
    output = await run("busctl", "get-property", *manager, name, check=False, timeout=30)
    return re.findall(r"[\w-]+", output.stdout)[1:]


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
    if (await run("systemctl", "is-active", "--quiet", unit, check=False)).code:
        power_off_and_kill = f"trap '' TERM HUP; systemctl poweroff --force; sleep {grace_s:.1f}; kill -s KILL -- -1"
        script = f"sleep {seconds:.1f} || exit; {power_off_and_kill}"
        options = ("--quiet", "--collect", f"--unit={unit}", "--description=Deadline of kfctl shutdown")
        await run("systemd-run", *options, "--property=DefaultDependencies=no", "/bin/sh", "-c", script)
