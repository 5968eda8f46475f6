"""Find the full disks of the host that kfctl runs on, and what fills them. This writes nothing, and needs no leader."""

import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from kubefort import findings
from kubefort.disks import Disks
from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import Fix, Fixes
from kubefort.model.reports.health import Finding
from kubefort.model.text import printable
from kubefort.system import file_status, paths
from kubefort.system.process import CommandFailed, run

from kfctl.output.formatting import size

MIN_FREE_BYTES = 128 << 20
"""etcd exits if it cannot allocate its next log file, of 64 MB, and it keeps a second one ready."""
MIN_FREE_INODES = 100
MIN_FREE_SHARE = 0.05
"""A small file system, such as /run, is full only if also less than this share of it is free."""
MEASURE_S = 20.0
LARGEST_SHOWN = 5
JOURNAL = Path("/var/log/journal")
_JOURNAL_KEPT_BYTES = 200 << 20
_LARGE_SHARE = 0.02
_SEARCH_DEPTH = 4
_OLD_ETCD_DATA = ("member.before-*", "member.torn*", "member.reset-*")


@dataclass(frozen=True)
class FullDisk:
    """A file system without free space.

    Attributes:
        mount_points: Where the directories of the cluster have it mounted. Bind mounts make that several places.
        directories: The directories of the cluster that are on it.
        lacks_inodes: It has free bytes, but no free inodes. `free` and `total` then count inodes instead of bytes.
    """

    device: int
    mount_points: tuple[Path, ...]
    directories: tuple[Path, ...]
    free: int
    total: int
    lacks_inodes: bool = False

    def format(self, amount: int) -> str:
        return f"{amount} inodes" if self.lacks_inodes else size(amount)

    @property
    def summary(self) -> str:
        places = " and ".join(map(str, self.mount_points))
        return f"the disk at {places} is full: {self.format(self.free)} of {self.format(self.total)} are free"


def find() -> list[FullDisk]:
    """Return the full disks that hold a directory of the cluster. A machine outside of any cluster has none."""
    if not file_status.is_dir(paths.STATE):
        return []
    candidates = [paths.ETCD_DATA, paths.STATE, paths.COORDINATOR, paths.CONFIG, paths.RUN]
    candidates += [Path(record.path) for record in Disks().records.values()]
    directories_by_device: dict[int, list[Path]] = {}
    for directory in dict.fromkeys(candidates):
        device = _device_of(directory)
        if device is not None:
            directories_by_device.setdefault(device, []).append(directory)

    disks = []
    for device, directories in directories_by_device.items():
        stats = os.statvfs(directories[0])
        free_bytes = stats.f_bavail * stats.f_frsize
        total_bytes = stats.f_blocks * stats.f_frsize
        mount_points = tuple(dict.fromkeys(map(_mount_point, directories)))
        if free_bytes < min(MIN_FREE_BYTES, MIN_FREE_SHARE * total_bytes):
            disks.append(FullDisk(device, mount_points, tuple(directories), free_bytes, total_bytes))
        # A file system that allocates inodes as it needs them reports a total of 0, so it never passes this test.
        elif stats.f_favail < min(MIN_FREE_INODES, MIN_FREE_SHARE * stats.f_files):
            disk = FullDisk(device, mount_points, tuple(directories), stats.f_favail, stats.f_files, lacks_inodes=True)
            disks.append(disk)
    return disks


def _device_of(path: Path) -> int | None:
    """Return the device of a path's file system, or None if the path is missing or hidden from this user."""
    try:
        return path.stat().st_dev
    except OSError:
        return None


def _mount_point(directory: Path) -> Path:
    real_path = directory.resolve()
    return next(path for path in (real_path, *real_path.parents) if os.path.ismount(path))


async def problems(host: str | None) -> list[Finding]:
    """Return a finding for each full disk. `host` is the name of this host, or None if it has not joined yet."""
    return [await _describe(disk, host) for disk in find()]


async def _describe(disk: FullDisk, host: str | None) -> Finding:
    threshold = max(int(_LARGE_SHARE * disk.total), 1)
    search = ("--all", f"--max-depth={_SEARCH_DEPTH}", f"--threshold={threshold}")
    large = await _measure(disk, disk.mount_points, *search)
    own = await _measure(disk, _on_disk(disk, _own_directories()), "--summarize")
    journal = await _measure(disk, _on_disk(disk, [JOURNAL]), "--summarize")

    lines = [f"the disk holds {', '.join(map(str, disk.directories))}"]
    if large:
        lines.append(f"largest: {_list_sizes(disk, _innermost(large))}")
    if own:
        lines.append(f"Kubefort's own: {_list_sizes(disk, own)}")
    todo = _fixes(disk, host or "", own, is_measured=bool(large))
    if journal.get(JOURNAL, 0) > _JOURNAL_KEPT_BYTES:
        vacuum = ("journalctl", f"--vacuum-size={_JOURNAL_KEPT_BYTES >> 20}M")
        when = f"deletes the oldest of {size(journal[JOURNAL])} of logs"
        todo += (fixes.run(*vacuum, when=when, host=host or "", destructive=True),)
    return findings.DISK_FULL.report(
        disk.summary,
        "\n".join(lines),
        fixes=fixes.ordered(todo),
        hosts=(host,) if host else (),
        subject=str(disk.mount_points[0]),
    )


def _own_directories() -> list[Path]:
    """Return those of Kubefort's directories that can be large."""
    coordinator_data = [paths.COORDINATOR / "bundles", paths.COORDINATOR / "snapshots"]
    agent_data = [paths.ARTIFACTS, paths.SNAPSHOTS]
    return [paths.INCOMING, *_old_etcd_data(), paths.ETCD_DATA / "member", *coordinator_data, *agent_data]


def _old_etcd_data() -> list[Path]:
    """Return the data directories that the agent has renamed. etcd does not use them."""
    return sorted(path for pattern in _OLD_ETCD_DATA for path in paths.ETCD_DATA.glob(pattern))


def _on_disk(disk: FullDisk, candidates: Iterable[Path]) -> list[Path]:
    return [path for path in candidates if _device_of(path) == disk.device]


async def _measure(disk: FullDisk, roots: Iterable[Path], *flags: str) -> dict[Path, int]:
    """Return path → bytes or inodes, as `du` finds them with these flags. Return nothing if that takes too long."""
    arguments = [str(root) for root in roots]
    if not arguments:
        return {}
    unit = "--inodes" if disk.lacks_inodes else "--block-size=1"
    try:
        # du fails if a file vanishes meanwhile, but the rest of its output is still right.
        result = await run(
            "du", "--one-file-system", "--null", unit, *flags, *arguments, check=False, timeout=MEASURE_S
        )
    except CommandFailed:
        return {}
    amounts = {}
    for entry in result.stdout.split("\0")[:-1]:
        amount, _, path = entry.partition("\t")
        amounts[Path(path)] = int(amount)
    return amounts


def _innermost(amounts: Mapping[Path, int]) -> dict[Path, int]:
    """Leave out each directory whose size comes mostly from the entries below it that are listed too."""
    listed_below = dict.fromkeys(amounts, 0)
    for path, amount in amounts.items():
        if path.parent != path and path.parent in listed_below:
            listed_below[path.parent] += amount
    return {path: amount for path, amount in amounts.items() if listed_below[path] < amount / 2}


def _list_sizes(disk: FullDisk, amounts: Mapping[Path, int]) -> str:
    largest = sorted(amounts, key=lambda path: amounts[path], reverse=True)[:LARGEST_SHOWN]
    # A pod may have chosen a file's name.
    return ", ".join(f"{printable(str(path), 200)} ({disk.format(amounts[path])})" for path in largest)


def _fixes(disk: FullDisk, host: str, own: Mapping[Path, int], *, is_measured: bool) -> Fixes:
    """Return the ways to free space. `own` has the sizes of Kubefort's directories on the disk.

    Artifacts and bundles are not offered: the kubelet deletes images from a full disk, and they come back from there.
    """
    todo: list[Fix] = []
    if paths.INCOMING in own:
        when = f"frees {disk.format(own[paths.INCOMING])} of downloads; wait for any running kfctl command first"
        todo.append(fixes.run("rm", "-r", str(paths.INCOMING), when=when, host=host))
    if not is_measured:
        unit = "--inodes" if disk.lacks_inodes else "-h"
        search = ("du", "-x", unit, f"--max-depth={_SEARCH_DEPTH}", *map(str, disk.mount_points))
        todo.append(fixes.inspect(*search, shows="shows what is large", host=host))
    advice = (
        "delete or move files until 20% of the disk is free, or enlarge it; the cluster then recovers by itself. "
        f"Keep {paths.ETCD_DATA / 'member'}, and everything else in {paths.STATE}"
    )
    todo.append(fixes.by_hand(advice, host=host))
    for path in _old_etcd_data():
        if path in own:
            when = f"frees {disk.format(own[path])} of old etcd data; only if the cluster's data was as you expect"
            todo.append(fixes.run("rm", "-r", str(path), when=when, host=host, destructive=True))
    return tuple(todo)
