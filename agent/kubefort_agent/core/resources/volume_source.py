"""The host path of a volume. kubelet creates it for a pod, and this resource for a unit or a Docker container."""

from dataclasses import dataclass
from pathlib import Path

from kubefort.model.settings.cluster import Volume
from kubefort.system import file_status, files

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import RemoveDirectory
from kubefort_agent.system.host import Host


@dataclass(frozen=True)
class VolumeSource(Resource):
    """A directory or an empty file that is created if it is missing. An existing one is never changed."""

    path: Path
    is_file: bool = False

    @property
    def key(self) -> str:
        return f"volume {self.path}"

    async def diff(self, host: Host) -> tuple[str, ...]:
        return () if file_status.exists(host.path(self.path)) else (f"{self.path}: is missing",)

    async def apply(self, host: Host) -> None:
        local = host.path(self.path)
        if file_status.exists(local):
            return
        if self.is_file:
            files.write(local, b"", 0o644)
        else:
            files.make_directory(local, 0o755)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return () if self.is_file or file_status.exists(host.path(self.path)) else (RemoveDirectory(str(self.path)),)


def volume_source(volume: Volume) -> VolumeSource | None:
    """Return the resource that creates the volume's host path, or None if the operator provides the path."""
    path = Path(volume.host_path)
    if volume.path_type == "FileOrCreate":
        return VolumeSource(path, is_file=True)
    is_writable_without_type = not volume.path_type and not volume.read_only
    if volume.path_type == "DirectoryOrCreate" or is_writable_without_type:
        return VolumeSource(path)
    return None
