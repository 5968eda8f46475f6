"""Check the disk space of kubelet, etcd and containerd every minute, to warn before pods are evicted or etcd fails."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from kubefort.disks import etcd_can_found
from kubefort.model import etcd_copies
from kubefort.model.status import Check
from kubefort.system.paths import ETCD_DATA, KUBELET, STATE

from kubefort_agent.host import etcdcopies
from kubefort_agent.host.containerd_config import locations
from kubefort_agent.reconcile.report import Report

INTERVAL_S = 60.0
DIRECTORIES = (KUBELET, ETCD_DATA)

MIN_FREE_BYTES, MIN_FREE_INODES = 0.12, 0.07
"""Fractions of a disk. kubelet removes unused images at 15 % free, so less means that this did not help. It evicts
pods at 10 % free (nodefs.available) or 5 % free inodes."""

KEPT_FREE = 0.2
"""The fraction of a disk that optional copies leave free: the kubelet's highest default threshold, and a margin."""

_FOUNDER = Check(
    "EtcdFounder", "warning", "etcd still has kubeadm's flags, and founds a new cluster if its data is deleted"
)


@dataclass(frozen=True)
class Disk:
    """Free and total bytes and inodes. `inodes` is 0 if the file system allocates them dynamically."""

    free: int
    size: int
    free_inodes: int
    inodes: int
    device: int = 0


def spare_bytes(root: Path) -> int | None:
    """Return what the state directory can take until only KEPT_FREE of its disk is free, or None if that is unknown."""
    try:
        found = os.statvfs(root / STATE.relative_to("/"))
    except OSError:
        return None
    return int((found.f_bavail - KEPT_FREE * found.f_blocks) * found.f_frsize)


def warnings(directories: Iterable[tuple[Path, Disk]]) -> Iterator[Check]:
    """Yield one warning for each nearly full disk, naming all of the given directories on it."""
    disks: dict[int, Disk] = {}
    shared: dict[int, list[str]] = defaultdict(list)
    for directory, disk in directories:
        disks[disk.device] = disk
        shared[disk.device].append(str(directory))
    for device, disk in disks.items():
        names = shared[device]
        if disk.free < MIN_FREE_BYTES * disk.size:
            free = f"{disk.free >> 20} of {disk.size >> 20} MiB are"
            hint = f"du -xh --max-depth=3 {_mount(names[0])} | sort -h | tail    # list the largest directories"
        elif disk.free_inodes < MIN_FREE_INODES * disk.inodes:
            free = f"{disk.free_inodes} of {disk.inodes} inodes are"
            hint = f"du -x --inodes --max-depth=3 {_mount(names[0])} | sort -n | tail    # list directories by inodes"
        else:
            continue
        message = f"only {free} free for {' and '.join(names)}; kubelet will soon evict pods"
        yield Check("DiskSpace", "warning", message, hint)


def old_data(sizes: Mapping[str, int]) -> tuple[Check, ...]:
    """Return a warning that lists old etcd data directories (name → bytes), or nothing if there are none."""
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
        """Check periodically until cancelled."""
        while True:
            self.check()
            await asyncio.sleep(INTERVAL_S)

    def check(self) -> None:
        """Check once and report the warnings."""
        directories = (*DIRECTORIES, Path(locations(self._root).root))
        places = ((directory, self._root / str(directory).lstrip("/")) for directory in directories)
        self._report.warn(
            "disks",
            tuple(
                warnings(
                    (directory, _disk(path_on_host)) for directory, path_on_host in places if path_on_host.is_dir()
                )
            ),
        )
        self._report.warn("etcd founder", (_FOUNDER,) if etcd_can_found(self._root) else ())
        kept = etcdcopies.copies(self._root / ETCD_DATA.relative_to("/"))
        self._report.warn("old etcd data", old_data({path.name: _size(path) for path in kept}))


def _size(directory: Path) -> int:
    with contextlib.suppress(OSError):  # the operator is deleting it
        return sum(path.lstat().st_size for path in directory.rglob("*"))
    return 0


def _disk(path_on_host: Path) -> Disk:
    found, device = os.statvfs(path_on_host), path_on_host.stat().st_dev
    space = found.f_bavail * found.f_frsize, found.f_blocks * found.f_frsize
    return Disk(*space, found.f_favail, found.f_files, device)
