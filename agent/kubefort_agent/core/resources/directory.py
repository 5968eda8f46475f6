"""A directory."""

import stat
from dataclasses import dataclass
from pathlib import Path

from kubefort.system import file_status, files

from kubefort_agent.core.resources.base import WATCHED_INTERVAL_S, Resource
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import RemoveDirectory
from kubefort_agent.system import Host


@dataclass(frozen=True)
class Directory(Resource):
    """A directory with a mode. Its contents are not managed."""

    path: Path
    mode: int = 0o755
    check_interval_s = WATCHED_INTERVAL_S

    @property
    def key(self) -> str:
        return f"directory {self.path}"

    @property
    def watched(self) -> tuple[Path, ...]:
        return (self.path,)

    async def diff(self, host: Host) -> tuple[str, ...]:
        local = host.path(self.path)
        if not file_status.is_dir(local):
            return (f"{self.path}: is missing",)
        mode = stat.S_IMODE(local.stat().st_mode)
        if mode != self.mode:
            return (f"{self.path}: mode is {mode:04o}, expected {self.mode:04o}",)
        return ()

    async def apply(self, host: Host) -> None:
        local = host.path(self.path)
        files.make_directory(local, self.mode)
        local.chmod(self.mode)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return () if file_status.is_dir(host.path(self.path)) else (RemoveDirectory(str(self.path)),)
