"""Kernel parameters."""

import os
from collections.abc import Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.model.hosts import reasons
from kubefort.system import file_status, files

from kubefort_agent.core.resources.base import Resource, ResourceError
from kubefort_agent.core.resources.lines import add_line, has_line
from kubefort_agent.core.resources.undo import RestoreSavedSysctl, RestoreSysctl, Undo
from kubefort_agent.core.resources.undo_files import RemoveDirectory, RemoveLine
from kubefort_agent.system import Host, kernel, overrides

PATH = Path("/etc/sysctl.d/99-kubefort.conf")
SAVED_VALUES = Path("/var/lib/kubefort/sysctls")


@dataclass(frozen=True)
class Sysctl(Resource):
    """A kernel parameter that is set now and at every boot."""

    name: str
    value: str
    watched = (PATH,)

    @property
    def key(self) -> str:
        return f"sysctl {self.name}"

    @property
    def line(self) -> str:
        return f"{self.name} = {self.value}"

    @property
    def _normalized_value(self) -> str:
        """The value with single spaces, as `kernel.read_sysctl` returns it."""
        return " ".join(self.value.split())

    async def diff(self, host: Host) -> tuple[str, ...]:
        lines = []
        current = kernel.read_sysctl(self.name, host.root)
        if current != self._normalized_value:
            shown = "unknown" if current is None else current
            lines.append(f"sysctl {self.name}: is {shown}, expected {self.value}")
        if not has_line(host.path(PATH), self.line):
            lines.append(f"{PATH}: + {self.line}")
        return tuple(lines)

    async def apply(self, host: Host) -> None:
        add_line(host, PATH, self.line, first_word=self.name)
        if kernel.read_sysctl(self.name, host.root) == self._normalized_value:
            return
        try:
            kernel.write_sysctl(self.name, self.value, host.root)
        except OSError as error:
            raise KubefortError(
                f"cannot set kernel parameter {self.name} to {self.value}: {error}",
                f"run `sysctl -w {self.name}={self.value}`; if the parameter is unknown, load its kernel module",
            ) from error

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        current = kernel.read_sysctl(self.name, host.root)
        remove_line = RemoveLine(str(PATH), self.line)
        if current is None:
            return (remove_line,)
        return RestoreSysctl(self.name, current), remove_line


@dataclass(frozen=True)
class ChosenSysctl(Sysctl):
    """A parameter from `sysctls`. A value that the kernel does not take is not kept for the next boot.

    The previous value is saved just before the first change, and not in the ledger: the parameter may exist only once
    a module is loaded. The key differs from that of a KernelLimit, whose entry in the ledger undoes nothing.
    """

    @property
    def key(self) -> str:
        return f"kernel parameter {self.name}"

    @property
    def _saved_path(self) -> Path:
        return SAVED_VALUES / self.name.replace("/", ":")

    async def apply(self, host: Host) -> None:
        current = kernel.read_sysctl(self.name, host.root)
        if current is None:
            raise self._failure(
                "this host's kernel has no such parameter; check its name, or add its module to kernelModules"
            )
        if not file_status.exists(host.path(self._saved_path)):
            files.write(host.path(self._saved_path), current, 0o600)
        if current != self._normalized_value:
            self._set(host)
        add_line(host, PATH, self.line, first_word=self.name)

    def _set(self, host: Host) -> None:
        try:
            kernel.write_sysctl(self.name, self.value, host.root)
        except OSError as error:
            raise self._failure(f"the kernel rejects it: {error.strerror}") from error
        reported = kernel.read_sysctl(self.name, host.root)
        if reported != self._normalized_value:
            raise self._failure(f'the kernel reports "{reported}" instead; write the value as the kernel reports it')

    def _failure(self, reason: str) -> ResourceError:
        return ResourceError(reasons.KERNEL_SETTING_FAILED, f'cannot set {self.name} to "{self.value}": {reason}')

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (
            RemoveLine(str(PATH), self.line),
            RestoreSavedSysctl(self.name, str(self._saved_path)),
            RemoveDirectory(str(SAVED_VALUES)),
        )


@dataclass(frozen=True)
class KernelLimit(Resource):
    """A limit that is raised to `minimum`, unless the host's owner sets it or, as in a container, the host cannot.

    It is neither written to /etc/sysctl.d nor undone, because both could lower it. See `LimitsAtBoot` for later boots.

    Attributes:
        below: A parameter that must stay larger. If the owner sets that, this one is left alone too.
    """

    name: str
    minimum: int
    below: str | None = None

    @property
    def key(self) -> str:
        return f"sysctl {self.name}"

    @property
    def _refused_key(self) -> str:
        """The key in `Host.check_cache` that shows that the kernel has refused the value, so it is not tried again."""
        return f"{self.key} refused"

    async def diff(self, host: Host) -> tuple[str, ...]:
        current = kernel.read_sysctl(self.name, host.root)
        is_too_low = current is not None and current.isdecimal() and int(current) < self.minimum
        if not is_too_low or self._refused_key in host.check_cache:
            return ()
        is_set_by_owner = self.is_among(overrides.owner_sysctls(host.root))
        if is_set_by_owner or not os.access(kernel.sysctl_path(self.name, host.root), os.W_OK):
            return ()
        return (f"sysctl {self.name}: is {current}, expected at least {self.minimum}",)

    def is_among(self, patterns: Sequence[str]) -> bool:
        """Return whether this limit, or the parameter `below`, is among those that the host's owner has chosen."""
        return any(fnmatchcase(name, pattern) for name in (self.name, self.below) if name for pattern in patterns)

    async def apply(self, host: Host) -> None:
        try:
            kernel.write_sysctl(self.name, str(self.minimum), host.root)
        except OSError as error:  # the node works without it
            host.check_cache[self._refused_key] = True
            host.event("LimitNotRaised", f"cannot raise {self.name} to {self.minimum}: {error}", ())
