"""A folder."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from kubefort.system import files

from kubefort_agent.host import Host
from kubefort_agent.resources.base import Resource
from kubefort_agent.resources.undo import RemoveDirectory, Undo


@dataclass(frozen=True)
class Directory(Resource):
    """A folder with a mode; what lies in it is not our business."""

    path: Path
    mode: int = 0o755

    @property
    def key(self) -> str:
        return f"folder {self.path}"

    @property
    def watched(self) -> tuple[Path, ...]:
        return (self.path,)

    async def diff(self, host: Host) -> tuple[str, ...]:
        place = host.path(self.path)
        if not place.is_dir():
            return (f"{self.path}: is missing",)
        found = place.stat().st_mode & 0o7777
        return () if found == self.mode else (f"{self.path}: mode is {found:04o}, wanted {self.mode:04o}",)

    async def apply(self, host: Host) -> None:
        place = host.path(self.path)
        files.make_directory(place, self.mode)
        place.chmod(self.mode)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return () if host.path(self.path).is_dir() else (RemoveDirectory(str(self.path)),)
