"""A systemd unit."""

import hashlib
import time
from dataclasses import dataclass
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.system import file_status

from kubefort_agent.core.resources import static_pod_control
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.file import File, difference, restore_step, write_generated
from kubefort_agent.core.resources.starts import digest_of, record_start, started_with
from kubefort_agent.core.resources.undo import ReloadSystemd, RemoveUnit, RestoreUnit, Undo
from kubefort_agent.system import Host
from kubefort_agent.system.systemd import UNITS, change_token, watched_paths

_RECHECK_INTERVAL_S = 600


@dataclass(frozen=True)
class Unit(Resource):
    """A unit that is kept enabled and running. If `content` is empty, another package provides the unit file.

    The digest of the configuration that the unit last started with is saved to disk. If it differs or is missing, the
    unit is restarted, unless both `content` and `restart_on` are empty.

    Attributes:
        restart_on: Values whose change requires a restart, such as digests of configuration files.
        read_at_start: Files that the process reads only at startup. Their content on the host is part of the digest.
    """

    name: str
    content: str
    restart_on: tuple[str, ...] = ()
    read_at_start: tuple[Path, ...] = ()
    replaces: tuple[str, ...] = ()
    late: bool = False
    mode: int = 0o644

    @property
    def key(self) -> str:
        return f"unit {self.name}"

    @property
    def path(self) -> Path:
        return UNITS / self.name

    @property
    def digest(self) -> str:
        return hashlib.sha256("\0".join((self.content, *self.restart_on)).encode()).hexdigest()

    @property
    def watched(self) -> tuple[Path, ...]:
        return watched_paths(self.name)

    async def diff(self, host: Host) -> tuple[str, ...]:
        """Query systemd, which costs a process, only if the change token differs and every ten minutes."""
        changes = change_token(self.name, host.root)
        token = None  # a stopped unit has no change token, and is queried every time
        if changes is not None:
            token = (changes, self, self._started_as_wanted(host), time.monotonic() // _RECHECK_INTERVAL_S)
        return await host.cached_check(self.key, token, lambda: self._check(host))

    async def _check(self, host: Host) -> tuple[str, ...]:
        lines = list(self._unit_file_differences(host))
        state = await host.systemd.show(self.name)
        if self.content and state.needs_reload and not lines:
            lines.append(f"{self.name}: the unit file has changed, and systemd has not reloaded it")
        if not state.enabled:
            lines.append(f"{self.name}: is {state.file or 'not enabled'}, expected enabled")
        if not state.running:
            lines.append(f"{self.name}: is {state.active}, expected active")
        elif not self._started_as_wanted(host):
            lines.append(f"{self.name}: was started with an older configuration")
        return tuple(lines)

    def _unit_file_differences(self, host: Host) -> tuple[str, ...]:
        if not self.content:
            return ()
        return difference(host.path(self.path), self.path, self.content.encode(), self.mode)

    def _started_as_wanted(self, host: Host) -> bool:
        """Return whether the unit last started with the wanted configuration, or has none that Kubefort manages."""
        if not self.content and not self.restart_on:
            return True
        return started_with(host, self.name) == self._digest_with_files(host)

    def _digest_with_files(self, host: Host) -> str:
        if not self.read_at_start:
            return self.digest
        return hashlib.sha256(f"{self.digest}{digest_of(host, self.read_at_start)}".encode()).hexdigest()

    async def apply(self, host: Host) -> None:
        systemd = host.systemd
        if self._unit_file_differences(host):
            is_new = not file_status.exists(host.path(self.path)) and not file_status.is_symlink(host.path(self.path))
            write_generated(host, self.path, self.content.encode(), self.mode)
            if is_new:
                await systemd.enable(self.name)  # this reloads too
            else:
                await systemd.reload()
        elif await self._needs_reload(host):
            await systemd.reload()
        state = await systemd.show(self.name)
        if not self.content and not state.exists:
            raise KubefortError(
                f"unit {self.name} not found on this host", f"install the package that provides {self.name}"
            )
        if state.masked:
            await systemd.unmask(self.name)
        if not state.enabled:
            await systemd.enable(self.name)
        if not self._started_as_wanted(host):
            await systemd.restart(self.name)
            record_start(host, self.name, self._digest_with_files(host))
        elif not state.running:
            await systemd.start(self.name)

    async def _needs_reload(self, host: Host) -> bool:
        """Return whether systemd must reload its configuration before the unit is started or restarted."""
        state = await host.systemd.show(self.name)
        if state.needs_reload:
            return True
        if self._started_as_wanted(host):
            return False
        # A restart follows. Before version 257, systemd may not notice a new drop-in directory (systemd#31752), so any
        # drop-in causes a reload. The exception is an empty one that systemd has loaded, such as kubelet's.
        directory = UNITS / f"{self.name}.d"
        for drop_in in host.path(directory).glob("*.conf"):
            is_loaded = str(directory / drop_in.name) in state.drop_ins
            is_loaded_and_empty = is_loaded and file_status.is_file(drop_in) and drop_in.stat().st_size == 0
            if not is_loaded_and_empty:
                return True
        return False

    async def stop(self, host: Host) -> None:
        if (await host.systemd.show(self.name)).exists:
            await host.systemd.stop(self.name)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        state = await host.systemd.show(self.name)
        if not self.content:
            return (RestoreUnit(self.name, enabled=state.enabled, running=state.running),)
        restore_file = restore_step(host, self.path)
        had_unit_file = restore_file.content is not None
        was_enabled = state.exists and state.enabled
        return (RemoveUnit(self.name, enabled=was_enabled, original=restore_file if had_unit_file else None),)


@dataclass(frozen=True)
class KubeletUnit(Unit):
    """Delays a restart while kubelet is starting the control-plane pods, because a restart would delay them."""

    async def apply(self, host: Host) -> None:
        await static_pod_control.wait_until_started(host)
        await super().apply(host)


@dataclass(frozen=True)
class DropIn(File):
    """A drop-in that matters only when its unit starts, so the unit is not restarted for it."""

    async def apply(self, host: Host) -> None:
        await super().apply(host)
        await host.systemd.reload()

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (*await super().undo(host), ReloadSystemd())
