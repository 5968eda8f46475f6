"""What is mounted on a host, and what is configured to be (proc_pid_mountinfo(5), fstab(5), systemd.mount(5))."""

import contextlib
import itertools
import os
import re
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import NamedTuple

_PLAIN_BACKSLASH = re.compile(rb"\\(?!(?!000)[0-3][0-7]{2})")
"""A backslash that does not start an octal escape such as \\040."""
_FIELD = re.compile(rb"[^ \t\n\0]+")
_UNIT_NAME_ESCAPE = re.compile(r"\\x([0-9a-f]{2})")


def table(file: Path, width: int, skip: bytes = b"\0") -> Iterator[list[str]]:
    """Yield the first `width` fields of each row of a mount table, padded with "". A missing file has no rows.

    The kernel escapes only space, tab, newline and backslash, so a pod's subPath can put any other byte into a field.
    Comments, and rows that contain `skip` (by default a NUL byte), are left out. Raises OSError.
    """
    with contextlib.suppress(FileNotFoundError), file.open("rb") as lines:
        for line in lines:
            if skip in line:
                continue
            fields = _FIELD.findall(line)[:width]
            if not fields or fields[0].startswith(b"#"):
                continue
            padding = [""] * (width - len(fields))
            yield [_unescaped(field) for field in fields] + padding


def _unescaped(field: bytes) -> str:
    """Decode octal escapes without a step in Python for each: a pod can cause a million of them."""
    with_only_octal_escapes = _PLAIN_BACKSLASH.sub(rb"\\\\", field)
    # The codec gives one character for each byte, and Latin-1 turns these back into the same bytes.
    unescaped = with_only_octal_escapes.decode("unicode_escape").encode("latin-1")
    return os.fsdecode(unescaped)


class _MountSource(NamedTuple):
    """What is mounted at a mount point: a device (MAJOR:MINOR), and a directory of its file system."""

    device: str
    directory: str


class Mounts:
    """The mounts of the host below `root` at construction. All paths are the host's."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._root = os.path.realpath(root)
        self._mounted: dict[str, _MountSource] = {}
        rows = table(root / "proc/self/mountinfo", 5, skip=b"/volume-subpaths/")
        for _mount_id, _parent_id, device, directory, mount_point in rows:
            self._mounted[mount_point] = _MountSource(device, directory)
        self._configured = _fstab_mount_points(root) + _unit_mount_points(root)

    def resolve(self, path: str) -> str:
        """Return the path without symbolic links. Neither the path nor a link's target has to exist."""
        real_path = os.path.realpath(os.path.join(self._root, path.lstrip("/")))
        return f"/{real_path.removeprefix(self._root).lstrip('/')}"

    def holding(self, real_path: str) -> str:
        """Return the mount point of the disk that has a resolved path.

        A directory that is mounted on itself, as the kubelet may do with its own, is not a disk.
        """
        innermost_first = [path for path in _path_and_parents(real_path) if path in self._mounted and path != "/"]
        for mount_point, outer_mount_point in itertools.pairwise([*innermost_first, "/"]):
            if not self._is_mounted_on_itself(mount_point, outer_mount_point):
                return mount_point
        return "/"

    def _is_mounted_on_itself(self, mount_point: str, outer_mount_point: str) -> bool:
        """Return whether a mount shows the same directory that the mount around it would show at that path."""
        outer = self._mounted.get(outer_mount_point)
        if outer is None:
            return False
        covered_directory = os.path.join(outer.directory, os.path.relpath(mount_point, outer_mount_point))
        return self._mounted[mount_point] == _MountSource(outer.device, covered_directory)

    def expected(self, real_path: str) -> str | None:
        """Return the outermost mount point at or above a resolved path that is to be mounted at boot but is not."""
        # Do not resolve the path of a disk that is mounted: it may be an NFS share that hangs.
        unmounted = {os.path.normpath(mount_point) for mount_point in self._configured} - self._mounted.keys()
        # The configuration may name a mount point through a symbolic link.
        unmounted = {self.resolve(mount_point) for mount_point in unmounted} - self._mounted.keys() - {"/"}
        for path in reversed(_path_and_parents(real_path)):
            if path in unmounted:
                return path
        return None


def _fstab_mount_points(root: Path) -> list[str]:
    """Return the mount points that /etc/fstab mounts at boot."""
    mount_points = []
    for _device, mount_point, file_system, options in table(root / "etc/fstab", 4):
        if mount_point.startswith("/") and file_system != "swap" and "noauto" not in options.split(","):
            mount_points.append(mount_point)
    return mount_points


def _unit_mount_points(root: Path) -> list[str]:
    """Return the mount points of the enabled mount units. A unit's name is its path, escaped by systemd-escape(1)."""
    mount_points = []
    # The pattern matches the directories NAME.wants and NAME.requires.
    for unit in root.glob("etc/systemd/system/*.*s/*.mount"):
        escaped_path = f"/{unit.stem}".replace("-", "/")
        mount_points.append(_UNIT_NAME_ESCAPE.sub(lambda escape: chr(int(escape[1], 16)), escaped_path))
    return mount_points


def _path_and_parents(path: str) -> list[str]:
    return [path, *map(str, PurePosixPath(path).parents)]
