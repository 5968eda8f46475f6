"""What is mounted on a host, and what is configured to be (proc_pid_mountinfo(5), fstab(5), systemd.mount(5))."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

_PLAIN_BACKSLASH = re.compile(rb"\\(?!(?!000)[0-3][0-7]{2})")
_FIELD = re.compile(rb"[^ \t\n\0]+")
_HEXADECIMAL = re.compile(r"\\x([0-9a-f]{2})")


def table(file: Path, width: int, skip: bytes = b"\0") -> Iterator[list[str]]:
    """Yield the first `width` fields of each row of a mount table, padded with "". A missing file has no rows.

    The kernel escapes only space, tab, newline and backslash, so a pod's subPath can put any other byte into a field.
    Rows that contain `skip` are left out. Raises OSError.
    """
    with contextlib.suppress(FileNotFoundError), file.open("rb") as lines:
        for line in lines:
            if skip not in line and (fields := _FIELD.findall(line)[:width]) and not fields[0].startswith(b"#"):
                yield [*map(_unescaped, fields), *[""] * (width - len(fields))]


def _unescaped(field: bytes) -> str:
    """Decode octal escapes without a step in Python for each: a pod can cause a million of them."""
    return os.fsdecode(_PLAIN_BACKSLASH.sub(rb"\\\\", field).decode("unicode_escape").encode("latin-1"))


class Mounts:
    """The mounts of the host below `root` at construction. All paths are the host's."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._root = os.path.realpath(root)
        self._mounted: dict[str, tuple[str, str]] = {}  # mount point → device, and the directory of it that is mounted
        for fields in table(root / "proc/self/mountinfo", 5, skip=b"/volume-subpaths/"):
            self._mounted[fields[4]] = (fields[2], fields[3])
        entries = table(root / "etc/fstab", 4)
        listed = [
            entry[1] for entry in entries if entry[1].startswith("/") and entry[2] != "swap" and _is_auto(entry[3])
        ]
        units = (each.stem for each in root.glob("etc/systemd/system/*.*s/*.mount"))  # NAME.wants and NAME.requires
        enabled = (_HEXADECIMAL.sub(lambda m: chr(int(m[1], 16)), f"/{unit}".replace("-", "/")) for unit in units)
        self._configured = (*listed, *enabled)

    def resolve(self, path: str) -> str:
        """Return the path without symbolic links. Neither the path nor a link's target has to exist."""
        real = os.path.realpath(os.path.join(self._root, path.lstrip("/")))
        return f"/{real.removeprefix(self._root).lstrip('/')}"

    def holding(self, real: str) -> str:
        """Return the mount point of the disk that has a resolved path.

        A directory that is mounted on itself, as the kubelet may do with its own, is not a disk.
        """
        points = [upward for upward in _upwards(real) if upward in self._mounted and upward != "/"]
        for point, above in zip(points, (*points[1:], "/"), strict=False):
            device, source = self._mounted.get(above, ("", "/"))
            if self._mounted[point] != (device, os.path.join(source, os.path.relpath(point, above))):
                return point
        return "/"

    def expected(self, real: str) -> str:
        """Return a mount point at or above a resolved path that is to be mounted at boot but is not, or ""."""
        # Do not resolve the path of a disk that is mounted: it may be an NFS share that hangs.
        absent = {os.path.normpath(each) for each in self._configured} - self._mounted.keys()
        points = {self.resolve(each) for each in absent} - self._mounted.keys() - {"/"}
        return next((upward for upward in reversed(_upwards(real)) if upward in points), "")


def _is_auto(options: str) -> bool:
    return "noauto" not in options.split(",")


def _upwards(path: str) -> list[str]:
    return [path, *map(str, PurePosixPath(path).parents)]
