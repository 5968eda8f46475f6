"""A symbolic link."""

import os
from dataclasses import dataclass, field
from pathlib import Path

from kubefort.system import file_status, files

from kubefort_agent.core.resources.base import WATCHED_INTERVAL_S, Resource
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import RestoreLink
from kubefort_agent.system import Host
from kubefort_agent.system.runtimes.installations import ASIDE


@dataclass(frozen=True)
class Symlink(Resource):
    """A symlink from `path` to `target`. An existing file at `path` is renamed, and restored on undo."""

    path: Path
    target: str
    background: bool = field(default=False, compare=False)
    check_interval_s = WATCHED_INTERVAL_S

    @property
    def key(self) -> str:
        return f"link {self.path}"

    @property
    def watched(self) -> tuple[Path, ...]:
        return (self.path,)

    async def diff(self, host: Host) -> tuple[str, ...]:
        local = host.path(self.path)
        if file_status.is_symlink(local):
            actual_target = os.readlink(local)
            if actual_target == self.target:
                return ()
            return (f"{self.path}: points to {actual_target}, expected {self.target}",)
        if file_status.exists(local):
            return (f"{self.path}: is a file, expected a link to {self.target}",)
        return (f"{self.path}: is missing",)

    async def apply(self, host: Host) -> None:
        local = host.path(self.path)
        aside = local.with_name(local.name + ASIDE)
        if (
            file_status.exists(local) and not file_status.is_symlink(local) and not file_status.exists(aside)
        ):  # never overwrite the original backup
            local.rename(aside)
        files.link(local, self.target)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        local = host.path(self.path)
        if file_status.is_symlink(local):
            return (RestoreLink(str(self.path), os.readlink(local)),)
        return (RestoreLink(str(self.path), aside=f"{self.path}{ASIDE}"),)
