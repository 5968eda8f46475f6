"""Kubefort's own packages, staged for a self-upgrade, and the result of installing them."""

import os
from dataclasses import dataclass
from pathlib import Path

from kubefort.model.hosts import reasons
from kubefort.model.hosts.spec import Artifact
from kubefort.system import file_status, files

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import RemoveDirectory
from kubefort_agent.system import Host


@dataclass(frozen=True)
class StagedPackages(Resource):
    """Packages staged in the `self_upgrade` directory, each with the checksum from the spec.

    Undo removes that whole directory, so it must follow the installer's undo: without its state, the installer would
    start over.
    """

    self_upgrade: Path
    name: str
    packages: tuple[Artifact, ...]

    @property
    def directory(self) -> Path:
        return self.self_upgrade / self.name

    @property
    def key(self) -> str:
        return f"packages in {self.directory}"

    def _missing(self, host: Host) -> list[Artifact]:
        return [
            package for package in self.packages if not file_status.exists(host.path(self.directory / package.name))
        ]

    async def diff(self, host: Host) -> tuple[str, ...]:
        return tuple(f"{self.directory / package.name}: is missing" for package in self._missing(host))

    async def apply(self, host: Host) -> None:
        directory = host.path(self.directory)
        files.make_directory(directory, 0o700)
        for package in self._missing(host):
            os.replace(await host.source.artifact(package), directory / package.name)
        files.sync_directory(directory)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (RemoveDirectory(str(self.self_upgrade), recursive=True),)


@dataclass(frozen=True)
class SelfUpgradeResult(Resource):
    """The result of a self-upgrade. The installer writes a status word and a reason to the file `state`."""

    state: Path

    @property
    def key(self) -> str:
        return f"installation {self.state}"

    def _read_status_and_reason(self, host: Host) -> tuple[str, str]:
        state_file = host.path(self.state)
        text = state_file.read_text() if file_status.exists(state_file) else ""
        status, _, reason = text.strip().partition(" ")
        return status, reason

    def diff_reason(self, host: Host) -> str:
        status, _ = self._read_status_and_reason(host)
        return reasons.SELF_UPGRADE_ROLLED_BACK if status == "returned" else reasons.OUT_OF_SYNC

    async def diff(self, host: Host) -> tuple[str, ...]:
        status, reason = self._read_status_and_reason(host)
        if status == "installed":
            return ()
        if status == "returning":
            return (f"rolling back to the previous packages: {reason}",)
        if status == "returned":
            return (f"rolled back to the previous packages: {reason}",)
        return ("the new packages are being installed",)

    async def apply(self, host: Host) -> None:
        """Do nothing. The installer does the work, and it outlives this agent process."""
