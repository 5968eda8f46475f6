"""A host's disk: an ext4 file system in a sparse file, whose power can be cut.

    absent ── create ──▶ off ── attach ──▶ on ── cut ──▶ dead ── detach ──▶ off

`cut` uses ext4's shutdown ioctl without a log flush, as file system developers do to test power loss. After that,
neither dirty pages nor the running transaction reach the file, and attaching it again replays the journal. With
commit=300, renames and other changes that a process did not fsync stay in memory for five minutes, not five seconds.

What has reached the file survives a cut, so nobarrier loses nothing. It keeps a host's fsync from flushing the file to
the machine's disk, which all hosts share.
"""

import fcntl
import os
import shutil
import struct
from dataclasses import dataclass
from pathlib import Path

from tests.lab.paths import cache, locked
from tests.lab.shell import CommandError, LabError, run, run_coded, say, step, until

DIRECTORIES = ("etc", "var", "opt", "usr/local")
"""The directories on a host's disk. The rest (/usr, /root) belongs to the container and survives a power cut."""

SIZE_GIB = 20
EXT4_IOC_SHUTDOWN = 0x8004587D  # _IOR('X', 125, __u32), fs/ext4/ext4.h
NO_LOG_FLUSH = 2


@dataclass(frozen=True)
class Disk:
    """The disk of one host: `file` holds the file system, which is mounted at `mount` while attached."""

    file: Path
    mount: Path

    def binds(self) -> list[str]:
        """Return the `docker run` arguments that mount the disk's directories into the container."""
        return [f"--volume={self.mount / directory}:/{directory}" for directory in DIRECTORIES]

    def create(self, image: str) -> None:
        """Create the file, with the content that `image` has in DIRECTORIES."""
        self.file.parent.mkdir(parents=True, exist_ok=True)
        run("cp", "--sparse=always", _template(image), self.file, timeout=300)

    def attach(self) -> None:
        """Mount the disk. After a power cut this replays the journal."""
        self.mount.mkdir(parents=True, exist_ok=True)
        if not os.path.ismount(self.mount):
            run("mount", "-o", "loop,commit=300,nobarrier", self.file, self.mount, timeout=120)

    def cut(self) -> None:
        """Stop all further writes to the file."""
        handle = os.open(self.mount, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.ioctl(handle, EXT4_IOC_SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
        finally:
            os.close(handle)

    def detach(self) -> None:
        """Unmount the disk. If a newer mount namespace still holds the old mount, replace the file with a copy."""
        loop_device = self._loop_device()
        self._unmount()
        try:
            until("the disk is free", lambda: self._loop_device() is None, 5)
        except LabError:
            say(f"{loop_device} is held by another mount namespace: continuing with a copy of {self.file.name}")
            copy = self.file.with_suffix(".copy")
            run("cp", "--sparse=always", self.file, copy, timeout=300)
            copy.replace(self.file)

    def remove(self) -> None:
        """Delete the file and the mount point without flushing pending writes."""
        if os.path.ismount(self.mount):
            self.cut()
        self._unmount()
        self.file.unlink(missing_ok=True)
        if self.mount.exists():
            self.mount.rmdir()

    def _unmount(self) -> None:
        if not os.path.ismount(self.mount):
            return
        if run_coded("umount", self.mount, check=False, timeout=120).code != 0:
            run("umount", "-l", self.mount)

    def _loop_device(self) -> str | None:
        devices = run("losetup", "--noheadings", "--output=NAME", "--associated", self.file, check=False).split()
        return devices[0] if devices else None


def _template(image: str) -> Path:
    """Return an ext4 file with the image's content. It is built once per image."""
    file = cache() / "templates" / f"{image.replace('/', '_').replace(':', '_')}-{SIZE_GIB}g.ext4"
    with locked("template"):
        if not file.exists():
            with step(f"filling a disk from {image}"):
                _fill(image, file)
    return file


def _fill(image: str, file: Path) -> None:
    """Create the template `file` from an image, and delete the templates of that suite's older images."""
    file.parent.mkdir(parents=True, exist_ok=True)
    suite_prefix = image.partition(":")[0].replace("/", "_")
    for template in file.parent.iterdir():
        if template.name.startswith(suite_prefix):
            template.unlink()
    partial = file.with_suffix(".half")
    mount = file.parent / "mount"
    with partial.open("wb") as handle:
        handle.truncate(SIZE_GIB * 2**30)
    run("mkfs.ext4", "-q", "-F", "-m", "0", "-E", "lazy_itable_init=1,lazy_journal_init=0", partial, timeout=120)
    mount.mkdir(exist_ok=True)
    run("mount", "-o", "loop", partial, mount)
    container = run("docker", "create", image).strip()
    try:
        for directory in DIRECTORIES:
            (mount / directory).parent.mkdir(parents=True, exist_ok=True)
            run("docker", "cp", "--archive", f"{container}:/{directory}", mount / directory, timeout=120)
        shutil.rmtree(mount / "lost+found", ignore_errors=True)
    except CommandError as error:
        raise LabError(f"cannot fill a disk from {image}: {error}") from error
    finally:
        run("docker", "rm", container)
        run("umount", mount)
    partial.rename(file)
