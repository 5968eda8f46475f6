"""Find the file systems that a shutdown must flush: the pods' volumes, and the host's disks.

Only the mount table is read. Any access to a volume can hang, so that is left to processes that can be abandoned.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from pathlib import Path

from kubefort.system import mounts, paths

_IN_MEMORY = ("tmpfs", "ramfs", "devtmpfs", "hugetlbfs")
_MAX_FIELDS = 14
"""A row of mountinfo has six fields, up to four optional ones, "-", and three more (proc_pid_mountinfo(5))."""


@dataclass(frozen=True)
class _Mount:
    device: str
    point: str
    kind: str
    source: str


def released(root: Path, running: Collection[str]) -> list[list[str]]:
    """Return the mount points of each volume that pods have mounted, but none of those with the `running` UIDs.

    A volume is any file system in a pod's directory that is neither in memory nor the kubelet's own disk, because a
    block device does not tell whether a network is behind it. Its mount points include the one in the directory of
    its plugin, and subPaths. The first is that of a pod's whole volume. Blocks. Raises OSError.
    """
    kubelet = mounts.Mounts(root).resolve(str(paths.KUBELET))
    table = list(_table(root))
    pods = f"{kubelet}/pods/"
    plugins = f"{kubelet}/plugins/"
    own = {each.device for each in table if pods.startswith(f"{each.point.rstrip('/')}/")}
    by_device: dict[str, list[str]] = {}
    for each in table:
        if each.point.startswith((pods, plugins)) and each.kind not in _IN_MEMORY and each.device not in own:
            by_device.setdefault(each.device, []).append(each.point)
    found = []
    for points in by_device.values():
        users = {point.removeprefix(pods).partition("/")[0] for point in points if point.startswith(pods)}
        if users and users.isdisjoint(running):
            found.append(sorted(points, key=lambda point: (point.startswith(plugins), "/volume-subpaths/" in point)))
    return found


def disks(root: Path) -> list[str]:
    """Return one mount point of each file system on a block device. Blocks. Raises OSError."""
    first: dict[str, str] = {}
    for each in _table(root):
        if each.source.startswith("/dev/") or each.kind == "zfs":
            first.setdefault(each.device, each.point)
    return list(first.values())


def _table(root: Path) -> Iterator[_Mount]:
    for fields in mounts.table(root / "proc/self/mountinfo", _MAX_FIELDS):
        kind, source = fields[fields.index("-", 6) + 1 :][:2]
        yield _Mount(fields[2], fields[4], kind, source)
