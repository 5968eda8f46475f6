"""Looks once a minute how much room kubelet and etcd have: a disk that fills up is told before pods or etcd end."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from kubefort.model import etcd_copies
from kubefort.model.status import Check
from kubefort.system.paths import ETCD_DATA, KUBELET

from kubefort_agent.host import etcdcopies
from kubefort_agent.reconcile.report import Report

INTERVAL_S = 60.0
DIRECTORIES = (KUBELET, ETCD_DATA)

MIN_FREE_BYTES, MIN_FREE_INODES = 0.12, 0.07
"""Parts of a disk. kubelet removes images that nobody uses when 15 % are left, so below that it did not help; it evicts
pods at 10 % (nodefs.available), and at 5 % of the inodes."""


@dataclass(frozen=True)
class Disk:
    """Bytes and inodes that are free, and all of them (inodes: 0 where the file system makes them as it needs)."""

    free: int
    size: int
    free_inodes: int
    inodes: int
    device: int = 0


def warnings(directories: Iterable[tuple[Path, Disk]]) -> Iterator[Check]:
    """One for each disk that is nearly full, with all folders on it."""
    disks: dict[int, Disk] = {}
    shared: dict[int, list[str]] = defaultdict(list)
    for directory, disk in directories:
        disks[disk.device] = disk
        shared[disk.device].append(str(directory))
    for device, disk in disks.items():
        names = shared[device]
        if disk.free < MIN_FREE_BYTES * disk.size:
            left = f"{disk.free >> 20} of {disk.size >> 20} MiB are"
            hint = f"du -xh --max-depth=3 {_mount(names[0])} | sort -h | tail    # what takes it?"
        elif disk.free_inodes < MIN_FREE_INODES * disk.inodes:
            left = f"{disk.free_inodes} of {disk.inodes} inodes are"
            hint = f"du -x --inodes --max-depth=3 {_mount(names[0])} | sort -n | tail    # where are the many files?"
        else:
            continue
        message = f"{left} left for {' and '.join(names)}; kubelet evicts pods soon"
        yield Check("DiskSpace", "warning", message, hint)


def old_data(sizes: Mapping[str, int]) -> tuple[Check, ...]:
    """Return the warning that lists old copies of etcd's data, given as directory name → bytes; none without copies."""
    if not sizes:
        return ()
    listed = ", ".join(f"{name} ({size >> 20} MiB)" for name, size in sizes.items())
    message = f"{ETCD_DATA} holds old etcd data: {listed}"
    hint = f"rm -r {ETCD_DATA}/NAME    # on that host, once the cluster is healthy and has the data you expect"
    if len(sizes) < etcd_copies.LIMIT:
        return (Check(etcd_copies.FOUND, "warning", message, hint),)
    message += f"; with {etcd_copies.LIMIT} or more copies, this etcd member is not rebuilt automatically"
    return (Check(etcd_copies.LIMIT_REACHED, "warning", message, hint),)


def _mount(directory: str) -> str:
    return f'"$(findmnt -no TARGET --target {directory})"'


class DiskWatch:
    def __init__(self, report: Report, root: Path = Path("/")) -> None:
        self._report, self._root = report, root

    async def run(self) -> None:
        """For ever."""
        while True:
            self.check()
            await asyncio.sleep(INTERVAL_S)

    def check(self) -> None:
        """Once."""
        places = ((directory, self._root / str(directory).lstrip("/")) for directory in DIRECTORIES)
        self._report.warn(
            "disks", tuple(warnings((directory, _disk(place)) for directory, place in places if place.is_dir()))
        )
        kept = etcdcopies.copies(self._root / ETCD_DATA.relative_to("/"))
        self._report.warn("old etcd data", old_data({path.name: _size(path) for path in kept}))


def _size(directory: Path) -> int:
    with contextlib.suppress(OSError):  # the operator is deleting it
        return sum(path.lstat().st_size for path in directory.rglob("*"))
    return 0


def _disk(place: Path) -> Disk:
    found, device = os.statvfs(place), place.stat().st_dev
    room = found.f_bavail * found.f_frsize, found.f_blocks * found.f_frsize
    return Disk(*room, found.f_favail, found.f_files, device)
