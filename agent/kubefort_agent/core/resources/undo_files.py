"""The undo steps for files, links and directories. See kubefort_agent.core.resources.undo."""

import contextlib
import json
import shutil
from pathlib import Path
from typing import Any

import msgspec
from kubefort.errors import InvalidInput
from kubefort.system import file_status, files

from kubefort_agent.system import Host
from kubefort_agent.system.config_edits import Data, Edits, put, read
from kubefort_agent.system.config_formats import SYNTAXES
from kubefort_agent.system.pods.pod_networks import CNI_CONFIGURATIONS


class UndoStep(msgspec.Struct, frozen=True, tag=True, omit_defaults=True):
    async def run(self, host: Host) -> None:
        raise NotImplementedError


class RestoreFile(UndoStep, frozen=True):
    """Restores a file, or removes it if `content` is None. `created` lists directories to remove, deepest first.

    `link` is the target if the file was a symlink. `owner` is (uid, gid).
    """

    path: str
    content: bytes | None = None
    mode: int = 0o644
    created: tuple[str, ...] = ()
    link: str = ""
    owner: tuple[int, int] | None = None

    async def run(self, host: Host) -> None:
        local = host.path(self.path)
        if self.link:
            files.link(local, self.link)
        elif self.content is not None:
            files.write(local, self.content, self.mode, self.owner)
        elif file_status.is_dir(local.parent):
            files.remove(local)
        for directory in self.created:
            with contextlib.suppress(OSError):
                if directory != CNI_CONFIGURATIONS:  # containerd exits if this directory disappears
                    host.path(directory).rmdir()


class RestoreLink(UndoStep, frozen=True):
    """Restores a symlink, or removes it if `target` is empty. A file that was renamed to `aside` is moved back."""

    path: str
    target: str = ""
    aside: str = ""

    async def run(self, host: Host) -> None:
        path = host.path(self.path)
        if self.target:
            files.link(path, self.target)
        elif file_status.is_symlink(path):
            files.remove(path)
        if self.aside and file_status.exists(host.path(self.aside)):
            host.path(self.aside).rename(path)
            files.sync_directory(path.parent)


class RevertEdits(UndoStep, frozen=True):
    """Removes Kubefort's keys from the files of containerd or crictl, and restores their earlier values."""

    name: str

    async def run(self, host: Host) -> None:
        Edits(host.root, self.name, SYNTAXES[self.name]).restore()


class RestoreLogin(UndoStep, frozen=True):
    """Restores a registry's entry in a Docker config.json, or removes it. A file with nothing else is removed."""

    path: str
    registry: str
    entry: Any = None

    async def run(self, host: Host) -> None:
        with contextlib.suppress(InvalidInput):  # a file that the owner has made invalid stays as it is
            config = read_logins(host, Path(self.path))
            put(config, ("auths", self.registry), self.entry)
            if config == {"auths": {}}:
                await RestoreFile(self.path, content=None).run(host)  # removes the file
            else:
                write_logins(host, Path(self.path), config)


def read_logins(host: Host, path: Path) -> Data:
    """Return the content of a Docker config.json, which always has `auths`. Raises InvalidInput."""
    with contextlib.suppress(ValueError, TypeError, AttributeError):
        config: Data = json.loads(read(host.root, str(path)) or b"{}")
        auths = config.get("auths") or {}
        return config | {"auths": {**auths}}  # the unpacking raises TypeError unless `auths` is an object
    raise InvalidInput(f"cannot add registry credentials: {path} is not a JSON object", "fix or remove the file")


def write_logins(host: Host, path: Path, config: Data) -> None:
    files.write(host.path(path), json.dumps(config, indent=2) + "\n", 0o600)


class RemoveLinks(UndoStep, frozen=True):
    """Removes the symlinks in a directory that point to a file of the same name, except those named in `kept`.

    `created` lists directories to remove if they are empty, deepest first.
    """

    directory: str
    kept: tuple[str, ...] = ()
    created: tuple[str, ...] = ()

    async def run(self, host: Host) -> None:
        for entry in sorted(host.path(self.directory).glob("*")):
            if file_status.is_symlink(entry) and entry.name not in self.kept and entry.readlink().name == entry.name:
                files.remove(entry)
        for directory in self.created:
            await RemoveDirectory(directory).run(host)


class RemoveDirectory(UndoStep, frozen=True):
    """Removes a directory that the agent created: only if it is empty, unless `recursive` is set."""

    path: str
    recursive: bool = False

    async def run(self, host: Host) -> None:
        path = host.path(self.path)
        if self.recursive:
            shutil.rmtree(path, ignore_errors=True)
        else:
            with contextlib.suppress(OSError):
                path.rmdir()


class RemoveLine(UndoStep, frozen=True):
    """Removes a line from a shared configuration file, and removes the file with its last line.

    A line of the form NAME = VALUE is removed with any value, because the value may have changed since.
    """

    path: str
    line: str

    async def run(self, host: Host) -> None:
        path = host.path(self.path)
        if not file_status.exists(path):
            return
        name = self.line.partition(" = ")[0]
        remaining_lines = [line for line in path.read_text().splitlines() if line.partition(" = ")[0] != name]
        has_settings = any(line and not line.startswith("#") for line in remaining_lines)
        if has_settings:
            files.write(path, "\n".join(remaining_lines) + "\n")
        else:
            files.remove(path)
