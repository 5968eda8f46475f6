"""Check the disks and the memory twice a minute, to warn before pods are evicted or etcd fails."""

from __future__ import annotations

import contextlib
import os
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from kubefort import findings
from kubefort.disks import etcd_can_found
from kubefort.model.hosts.status import Check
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


def spare_bytes(root: Path) -> int | None:
    """Return what the state directory can take until only KEPT_FREE of its disk is free, or None if that is unknown."""
    try:
        found = os.statvfs(root / STATE.relative_to("/"))
    except OSError:
        return None
    return int((found.f_bavail - KEPT_FREE * found.f_blocks) * found.f_frsize)


def warnings(directories: Iterable[tuple[Path, str, Disk]], thresholds: eviction.Thresholds) -> Iterator[Check]:
    """Yield one warning for each nearly full disk. Each directory has the kubelet's name for its disk, or ""."""
    shared: dict[int, list[tuple[Path, str, Disk]]] = defaultdict(list)
    for each in directories:
        shared[each[2].device].append(each)
    for together in shared.values():
        names = [str(each[0]) for each in together]
        disk = together[0][2]
        space = eviction.limit(thresholds, [f"{each[1]}.available" for each in together], disk.size)
        inodes = eviction.limit(thresholds, [f"{each[1]}.inodesFree" for each in together], disk.inodes)
        if disk.free < (space or MIN_FREE * disk.size) + MARGIN * disk.size:
            free = f"{disk.free >> 20} of {disk.size >> 20} MiB"
            limit = f"{int(space) >> 20} MiB" if space else ""
        elif disk.free_inodes < (inodes or MIN_FREE * disk.inodes) + INODE_MARGIN * disk.inodes:
            free = f"{disk.free_inodes} of {disk.inodes} inodes"
            limit = f"{inodes:.0f}" if inodes else ""
        else:
            continue
        message = f"only {free} are free for {' and '.join(names)}"
        message += limit and f"; the kubelet evicts pods below {limit}"
        yield findings.DISK_SPACE.check(message, parameter=names[0])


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
        directories = {KUBELET: "nodefs", ETCD_DATA: "", Path(locations(host.root).root): "imagefs"}
        disks = [(each, name, _disk(host.path(each))) for each, name in directories.items() if host.path(each).is_dir()]
        free = next((disk.free >> 20 for each, _, disk in disks if each == ETCD_DATA), None)
        self._report.publish(etcd_free_mib=free, urgent=False)
        thresholds = eviction.thresholds(host.root)
        found = list(warnings(disks, thresholds))
        with contextlib.suppress(FileNotFoundError):
            found += low_memory(host.path("/proc/meminfo").read_text(), thresholds)
        return found

    def forget(self) -> None:
        self._report.publish(etcd_free_mib=None)


class EtcdDataWatcher(HostWatcher):
    name = findings.ETCD_DATA_WATCHER
    interval_s = 30.0

    async def check(self) -> FindingsUpdate:
        kept = old_data({path.name: _size(path) for path in old_etcd_data.copies(self._host.path(ETCD_DATA))})
        return (_FOUNDER, *kept) if etcd_can_found(self._host.root) else kept


def _size(directory: Path) -> int:
    with contextlib.suppress(OSError):  # the operator is deleting it
        return sum(path.lstat().st_size for path in directory.rglob("*"))
    return 0


def _disk(path_on_host: Path) -> Disk:
    found = os.statvfs(path_on_host)
    device = path_on_host.stat().st_dev
    space = found.f_bavail * found.f_frsize, found.f_blocks * found.f_frsize
    return Disk(*space, found.f_favail, found.f_files, device)
