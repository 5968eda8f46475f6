"""Check the disks and the memory twice a minute, to warn before pods are evicted or etcd fails."""

import contextlib
import os
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from kubefort import findings
from kubefort.disks import etcd_can_found
from kubefort.model.hosts.status import Check
from kubefort.system import file_status
from kubefort.system.paths import ETCD_DATA, KUBELET, STATE

from kubefort_agent.core.resources import old_etcd_data
from kubefort_agent.core.watchers.watcher import FindingsUpdate, HostWatcher
from kubefort_agent.system.kubelet import eviction
from kubefort_agent.system.runtimes.containerd_config import locations

MARGIN = 0.05
INODE_MARGIN = 0.02
MEMORY_MARGIN = 200 << 20
"""How long before the kubelet's threshold to warn: fractions of a disk, and bytes."""
MIN_FREE = 0.05
"""The fraction that stands in for a threshold where the kubelet has none, as for etcd's disk."""

KEPT_FREE = 0.2
"""The fraction of a disk that optional copies leave free: the kubelet's highest default threshold, and a margin."""

_FOUNDER = findings.ETCD_FOUNDER.check(
    "etcd still has kubeadm's flags, and founds a new cluster if its data is deleted"
)


@dataclass(frozen=True)
class Disk:
    """Free and total bytes and inodes. `inodes` is 0 if the file system allocates them dynamically."""

    free: int
    size: int
    free_inodes: int
    inodes: int
    device: int = 0


class WatchedDirectory(NamedTuple):
    """`file_system` is the disk's name in the kubelet's eviction signals, or None if the kubelet ignores the disk."""

    path: Path
    file_system: str | None
    disk: Disk


def spare_bytes(root: Path) -> int | None:
    """Return what the state directory can take until only KEPT_FREE of its disk is free, or None if that is unknown."""
    try:
        stats = os.statvfs(root / STATE.relative_to("/"))
    except OSError:
        return None
    return int((stats.f_bavail - KEPT_FREE * stats.f_blocks) * stats.f_frsize)


def warnings(directories: Iterable[WatchedDirectory], thresholds: eviction.Thresholds) -> Iterator[Check]:
    """Yield one warning for each nearly full disk, which names all of the `directories` on it."""
    by_device: dict[int, list[WatchedDirectory]] = defaultdict(list)
    for directory in directories:
        by_device[directory.disk.device].append(directory)
    for on_one_disk in by_device.values():
        if warning := _warn_if_nearly_full(on_one_disk, thresholds):
            yield warning


def _warn_if_nearly_full(on_one_disk: Sequence[WatchedDirectory], thresholds: eviction.Thresholds) -> Check | None:
    """Return a warning if the disk of these directories is running out of bytes or inodes, or else None.

    The warning starts a margin above the kubelet's eviction threshold, or above the share MIN_FREE if there is no
    threshold.
    """
    disk = on_one_disk[0].disk
    file_systems = [directory.file_system for directory in on_one_disk if directory.file_system]
    # A limit is 0 if the kubelet has no threshold for this disk.
    byte_limit = eviction.limit(thresholds, [f"{name}.available" for name in file_systems], disk.size)
    inode_limit = eviction.limit(thresholds, [f"{name}.inodesFree" for name in file_systems], disk.inodes)
    warn_below_bytes = (byte_limit or MIN_FREE * disk.size) + MARGIN * disk.size
    warn_below_inodes = (inode_limit or MIN_FREE * disk.inodes) + INODE_MARGIN * disk.inodes
    if disk.free < warn_below_bytes:
        free = f"{disk.free >> 20} of {disk.size >> 20} MiB"
        evicts_below = f"{int(byte_limit) >> 20} MiB" if byte_limit else None
    elif disk.free_inodes < warn_below_inodes:
        free = f"{disk.free_inodes} of {disk.inodes} inodes"
        evicts_below = f"{inode_limit:.0f}" if inode_limit else None
    else:
        return None

    paths = [str(directory.path) for directory in on_one_disk]
    message = f"only {free} are free for {' and '.join(paths)}"
    if evicts_below:
        message += f"; the kubelet evicts pods below {evicts_below}"
    return findings.DISK_SPACE.check(message, parameter=paths[0])


def low_memory(meminfo: str, thresholds: eviction.Thresholds) -> tuple[Check, ...]:
    """Return a warning if little memory is available. Like the kubelet, count the active page cache as used."""
    sizes = {name: int(size) << 10 for name, size in re.findall(r"^(\S+): +(\d+) kB", meminfo, re.MULTILINE)}
    total = sizes.get("MemTotal", 0)
    used = sum(sizes.get(name, 0) for name in ("Active", "Inactive(anon)", "Unevictable"))
    limit = int(eviction.limit(thresholds, ["memory.available"], total))
    if not total or not limit or total - used >= limit + MEMORY_MARGIN:
        return ()
    message = f"only {(total - used) >> 20} of {total >> 20} MiB of memory are available"
    return (findings.FREE_MEMORY.check(f"{message}; the kubelet evicts pods below {limit >> 20} MiB"),)


def old_data(sizes: Mapping[str, int]) -> tuple[Check, ...]:
    """Return a warning that lists old etcd data directories (name → bytes), or nothing if there are none."""
    if not sizes:
        return ()
    listed = ", ".join(f"{name} ({size >> 20} MiB)" for name, size in sizes.items())
    message = f"{ETCD_DATA} holds old etcd data: {listed}"
    if len(sizes) < old_etcd_data.LIMIT:
        return (findings.ETCD_OLD_DATA.check(message),)
    message += f"; with {old_etcd_data.LIMIT} or more copies, this etcd member is not rebuilt automatically"
    return (findings.ETCD_OLD_DATA_LIMIT.check(message),)


class DiskWatcher(HostWatcher):
    name = "disks"
    interval_s = 30.0

    async def check(self) -> FindingsUpdate:
        host = self._host
        file_systems = {KUBELET: "nodefs", ETCD_DATA: None, Path(locations(host.root).root): "imagefs"}
        directories = []
        etcd_free_mib = None
        for path, file_system in file_systems.items():
            if file_status.is_dir(host.path(path)):
                disk = _disk(host.path(path))
                directories.append(WatchedDirectory(path, file_system, disk))
                if path == ETCD_DATA:
                    etcd_free_mib = disk.free >> 20
        self._report.publish(etcd_free_mib=etcd_free_mib, urgent=False)

        thresholds = eviction.thresholds(host.root)
        checks = list(warnings(directories, thresholds))
        with contextlib.suppress(FileNotFoundError):
            checks += low_memory(host.path("/proc/meminfo").read_text(), thresholds)
        return checks

    def forget(self) -> None:
        self._report.publish(etcd_free_mib=None)


class EtcdDataWatcher(HostWatcher):
    name = findings.ETCD_DATA_WATCHER
    interval_s = 30.0

    async def check(self) -> FindingsUpdate:
        checks = old_data({path.name: _size(path) for path in old_etcd_data.copies(self._host.path(ETCD_DATA))})
        return (_FOUNDER, *checks) if etcd_can_found(self._host.root) else checks


def _size(directory: Path) -> int:
    with contextlib.suppress(OSError):  # the operator is deleting it
        return sum(path.lstat().st_size for path in directory.rglob("*"))
    return 0


def _disk(path_on_host: Path) -> Disk:
    stats = os.statvfs(path_on_host)
    return Disk(
        free=stats.f_bavail * stats.f_frsize,
        size=stats.f_blocks * stats.f_frsize,
        free_inodes=stats.f_favail,
        inodes=stats.f_files,
        device=path_on_host.stat().st_dev,
    )
