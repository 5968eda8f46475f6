"""Kubefort's own packages: laid ready for a trial, and what has become of that."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

from kubefort.model import reasons
from kubefort.model.spec import Artifact
from kubefort.system import files

from kubefort_agent.host import Host
from kubefort_agent.resources.base import Resource
from kubefort_agent.resources.undo import RemoveDirectory, Undo


@dataclass(frozen=True)
class Packages(Resource):
    """They lie below the folder `trial`, each with the checksum that the spec names.

    All of that folder goes with them, and so after the installer: one that found its state gone would begin anew.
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
        return [each for each in self.packages if not host.path(self.directory / each.name).exists()]

    async def diff(self, host: Host) -> tuple[str, ...]:
        return tuple(f"{self.directory / each.name}: is missing" for each in self._missing(host))

    async def apply(self, host: Host) -> None:
        directory = host.path(self.directory)
        files.make_directory(directory, 0o700)
        for each in self._missing(host):
            os.replace(await host.source.artifact(each), directory / each.name)
        files.sync_directory(directory)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (RemoveDirectory(str(self.self_upgrade), recursive=True),)


@dataclass(frozen=True)
class Installed(Resource):
    """The installer says so in the file `state`: a word, and after it why."""

    state: Path

    @property
    def key(self) -> str:
        return f"installation {self.state}"

    def _read(self, host: Host) -> tuple[str, str]:
        place = host.path(self.state)
        word, _, why = (place.read_text().strip() if place.exists() else "").partition(" ")
        return word, why

    def diff_reason(self, host: Host) -> str:
        word, _ = self._read(host)
        return reasons.SELF_UPGRADE_ROLLED_BACK if word == "returned" else reasons.OUT_OF_SYNC

    async def diff(self, host: Host) -> tuple[str, ...]:
        word, why = self._read(host)
        if word == "installed":
            return ()
        told = {
            "returning": f"goes back to its former packages: {why}",
            "returned": f"went back to its former packages: {why}",
        }
        return (told.get(word, "the new packages are being installed"),)

    async def apply(self, host: Host) -> None:
        """The installer's work, which outlives this agent."""
