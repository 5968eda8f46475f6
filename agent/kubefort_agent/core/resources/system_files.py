"""Make the system follow the files from `files` that systemd or the kernel reads."""

import os
from dataclasses import dataclass
from pathlib import Path

import psutil
from kubefort.model.settings.host_files import is_unit_file, unit_of
from kubefort.system import paths

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.host_files import OperatorFile
from kubefort_agent.core.resources.undo import ReloadSystemd, Undo
from kubefort_agent.core.resources.undo_files import RestoreFile
from kubefort_agent.system import Host, boot, loaded_files, systemd
from kubefort_agent.system.loaded_files import ABSENT, LoadedFile
from kubefort_agent.system.processes import procfs


@dataclass(frozen=True)
class OperatorUnitFile(OperatorFile):
    """A unit file or drop-in from `files`. Its removal reloads systemd itself, because a reset has no SystemFiles."""

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (*await super().undo(host), ReloadSystemd())


@dataclass(frozen=True)
class SystemFiles(Resource):
    """Reloads systemd after a unit's file has come, changed or gone, and records the changes that need a reboot.

    It follows the files, and compares their content with a record that it writes last. So a crash loses no change.
    NeedDaemonReload would not do: before version 257, systemd can miss a drop-in directory (systemd#31752).

    Attributes:
        paths: The files of the host that belong to a unit or are read at boot. A removed one is known from the record.
    """

    paths: tuple[str, ...]
    key = "system files"

    async def diff(self, host: Host) -> tuple[str, ...]:
        record = loaded_files.read(host.root)
        return tuple(f"{path}: has changed since the agent recorded it" for path in self._changed(host, record))

    def _changed(self, host: Host, record: dict[str, LoadedFile]) -> list[str]:
        """Return the paths that are new in `files`, have another content than in the record, or have left `files`."""
        changed = [path for path, seen in record.items() if seen.wanted and path not in self.paths]
        for path in self.paths:
            seen = record.get(path)
            if seen is None or not seen.wanted or seen.digest != loaded_files.digest(host.root, path):
                changed.append(path)
        return changed

    async def apply(self, host: Host) -> None:
        record = loaded_files.read(host.root)
        changed = self._changed(host, record)
        if any(is_unit_file(path) for path in changed):
            await host.systemd.reload()
        for path in changed:
            record[path] = self._observe(host, path, record.get(path))
        kept = {path: seen for path, seen in record.items() if seen.wanted or boot.awaits_loading(host.root, seen)}
        loaded_files.write(host.root, kept)

    def _observe(self, host: Host, path: str, previous: LoadedFile | None) -> LoadedFile:
        """Return the record of a file that has changed."""
        unit = unit_of(path) or ""
        digest = loaded_files.digest(host.root, path)
        period = boot.current_period(host.root, unit)
        if previous is not None and previous.period == period:
            loaded_digest = previous.loaded_digest
        elif previous is not None and previous.wanted:
            loaded_digest = previous.digest
        elif digest != ABSENT and _is_older_than_period(host, path, unit):
            loaded_digest = digest  # the host's owner or an earlier release has written the same file
        else:
            loaded_digest = ABSENT
        return LoadedFile(digest, loaded_digest, period, unit, wanted=path in self.paths)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (RestoreFile(str(paths.LOADED_FILES)),)


def _is_older_than_period(host: Host, path: str, unit: str) -> bool:
    """Return whether a file was written before the unit started, or without a unit before the boot."""
    try:
        if unit:
            began = os.lstat(host.path(systemd.RUNNING / f"invocation:{unit}")).st_mtime
        else:
            with procfs(host.root):
                began = psutil.boot_time()
    except FileNotFoundError:
        return False
    return host.path(Path(path)).stat().st_mtime < began
