"""What takes a resource away again: small documents, kept on disk before the resource is first applied.

Each `run` brings back what was there before, and may be run twice.
"""

from __future__ import annotations

import contextlib
import shutil
from pathlib import Path
from typing import Union

import msgspec
from kubefort.system import files
from kubefort.system.paths import COORDINATOR, DATABASE, STATE
from kubefort.system.process import CommandFailed

from kubefort_agent.host import Host, cleanup, docker, firewall, kernel, staticpods, swap
from kubefort_agent.resources.starts import forget_start

DOCKER_RECORDS: Path = STATE / "docker-images"


class _Undo(msgspec.Struct, frozen=True, tag=True, omit_defaults=True):
    async def run(self, host: Host) -> None:
        raise NotImplementedError


class RestoreFile(_Undo, frozen=True):
    """The file as it was; `content` None: there was none. `made`: folders made for it, the deepest first."""

    path: str
    content: bytes | None = None
    mode: int = 0o644
    created: tuple[str, ...] = ()

    async def run(self, host: Host) -> None:
        place = host.path(self.path)
        if self.content is not None:
            files.write(place, self.content, self.mode)
        elif place.parent.is_dir():
            files.remove(place)
        for directory in self.created:
            with contextlib.suppress(OSError):
                host.path(directory).rmdir()


class RestoreLink(_Undo, frozen=True):
    """The link as it was (`target` "": none); what a file was moved aside to comes back."""

    path: str
    target: str = ""
    aside: str = ""

    async def run(self, host: Host) -> None:
        path = host.path(self.path)
        if self.target:
            files.link(path, self.target)
        elif path.is_symlink():
            files.remove(path)
        if self.aside and host.path(self.aside).exists():
            host.path(self.aside).rename(path)
            files.sync_directory(path.parent)


class RemoveDirectory(_Undo, frozen=True):
    """A folder that we made; `everything`: also what others put into it."""

    path: str
    recursive: bool = False

    async def run(self, host: Host) -> None:
        path = host.path(self.path)
        if self.recursive:
            shutil.rmtree(path, ignore_errors=True)
        else:
            with contextlib.suppress(OSError):
                path.rmdir()


class RemoveLine(_Undo, frozen=True):
    """A line of a file of ours that several resources share; the last one takes the file along."""

    path: str
    line: str

    async def run(self, host: Host) -> None:
        path = host.path(self.path)
        if path.exists():
            rest = [line for line in path.read_text().splitlines() if line != self.line]
            kept = any(line and not line.startswith("#") for line in rest)
            files.write(path, "\n".join(rest) + "\n") if kept else files.remove(path)


class RestoreSysctl(_Undo, frozen=True):
    name: str
    value: str

    async def run(self, host: Host) -> None:
        with contextlib.suppress(OSError):
            kernel.write_sysctl(self.name, self.value, host.root)


class RemoveUnit(_Undo, frozen=True):
    """A unit of ours: stopped, disabled, its file gone; `theirs` is what lay in its place. `enabled`: one of that name
    that somebody else has was."""

    name: str
    enabled: bool = False
    original: RestoreFile | None = None

    async def run(self, host: Host) -> None:
        path = host.path(f"/etc/systemd/system/{self.name}")
        if path.exists():
            await host.systemd.stop(self.name)
            await host.systemd.disable(self.name)
        await (self.original or RestoreFile(f"/etc/systemd/system/{self.name}")).run(host)
        await host.systemd.reload()
        if self.enabled and (await host.systemd.show(self.name)).exists:
            await host.systemd.enable(self.name)
        forget_start(host, self.name)


class RestoreUnit(_Undo, frozen=True):
    """A unit of another package: as enabled and running as before."""

    name: str
    enabled: bool
    running: bool

    async def run(self, host: Host) -> None:
        if not self.enabled:
            await host.systemd.disable(self.name)
        if not self.running:
            await host.systemd.stop(self.name)
        forget_start(host, self.name)


class RemoveCoordinator(_Undo, frozen=True):
    """One of several coordinators ends, and its keys and its copy of the record go; not so one that is left alone.

    The keys and snapshots of earlier clusters (retired-*) stay: no other coordinator has them.
    """

    unit: str

    async def run(self, host: Host) -> None:
        if not host.path(DATABASE).exists():
            await host.systemd.stop(self.unit)
        if not host.path(DATABASE).exists():
            for entry in host.path(COORDINATOR).glob("*"):
                if not entry.name.startswith("retired-"):
                    with contextlib.suppress(OSError):
                        shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
            with contextlib.suppress(OSError):
                host.path(COORDINATOR).rmdir()


class UnmaskUnit(_Undo, frozen=True):
    """A unit that we masked."""

    name: str

    async def run(self, host: Host) -> None:
        await host.systemd.unmask(self.name)


class RemoveImage(_Undo, frozen=True):
    """An image that we imported, and the archive that it came from."""

    ref: str
    archive: str = ""

    async def run(self, host: Host) -> None:
        if self.archive:
            host.path(self.archive).unlink(missing_ok=True)
        try:
            await host.containerd.remove_image(self.ref)
        except CommandFailed as error:
            if error.code != 127:  # containerd itself is gone, and its images with it
                raise


class RemoveRoute(_Undo, frozen=True):
    destination: str

    async def run(self, host: Host) -> None:
        await host.routes.remove(self.destination)


class RemoveMasquerade(_Undo, frozen=True):
    async def run(self, host: Host) -> None:
        await firewall.remove()


class SwapOn(_Undo, frozen=True):
    """Swap as it was: fstab's swap lines are active again, and so are the areas that were in use.

    `enabled` and `active` are the swap units that were so.
    """

    areas: tuple[str, ...]
    enabled: tuple[str, ...] = ()
    active: tuple[str, ...] = ()

    async def run(self, host: Host) -> None:
        await swap.restore(host.root, host.systemd, self.areas, self.enabled, self.active)


class StopStaticPod(_Undo, frozen=True):
    """A static pod: its manifest goes, and kubelet has stopped it (see StaticPod for `ports` and `data`)."""

    name: str
    ports: tuple[int, ...] = ()
    data: str = ""

    async def run(self, host: Host) -> None:
        await staticpods.stop(host, self.name, self.ports, self.data)
        forget_start(host, f"{self.name}.yaml")


class RemoveContainer(_Undo, frozen=True):
    """A container of Docker's."""

    name: str

    async def run(self, host: Host) -> None:
        if await _docker_exists(host):
            await docker.remove(self.name)


class RemoveDockerImage(_Undo, frozen=True):
    """An image in Docker's store, and our record of it."""

    ref: str

    async def run(self, host: Host) -> None:
        if await _docker_exists(host):
            await docker.remove_image(self.ref)
        record = host.path(DOCKER_RECORDS / self.ref.replace("/", "_"))
        if record.parent.is_dir():
            files.remove(record)


async def _docker_exists(host: Host) -> bool:
    """A host whose Docker was uninstalled has nothing of it left to remove."""
    return (await host.systemd.show("docker.service")).exists


class WipeCluster(_Undo, frozen=True):
    """What kubelet, etcd and pods leave: folders that were empty or missing before us, devices, chains."""

    directories: tuple[str, ...]

    async def run(self, host: Host) -> None:
        await cleanup.wipe(host, self.directories)


Undo = Union[  # noqa: UP007 - msgspec wants the names at run time
    RestoreFile,
    RestoreLink,
    RemoveDirectory,
    RemoveLine,
    RestoreSysctl,
    RemoveUnit,
    RestoreUnit,
    RemoveCoordinator,
    UnmaskUnit,
    RemoveImage,
    RemoveRoute,
    RemoveMasquerade,
    SwapOn,
    StopStaticPod,
    RemoveContainer,
    RemoveDockerImage,
    WipeCluster,
]
