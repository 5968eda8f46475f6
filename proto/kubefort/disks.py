"""Tell a directory whose disk is missing from one that is new, was moved or was deleted.

Each directory has a marker inside it, and a record in /etc that says which marker to expect. The marker is part of the
data, so the data is recognized on any disk. Its number rises whenever the data is found in another place, so the copy
that a move leaves under the mount point is not taken for the data. A directory without a record is new.

The units of the directory's users run `kubefort-agent wait-for-disks` before they start, so no running agent is needed.
"""

import contextlib
import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple
lazy import uuid

from kubefort.errors import InvalidInput
from kubefort.model.document import Document, decode, encode
from kubefort.system import file_status, files
from kubefort.system.mounts import Mounts, table
from kubefort.system.paths import DISK_RECORDS, ETCD_DATA, MANIFESTS, SCRATCH_DISKS, STATE
lazy from kubefort.model.hosts.disks import MissingData

MARKER = ".kubefort-disk"
WAITING = 75
"""The exit code of `kubefort-agent wait-for-disks` if a disk is still missing (EX_TEMPFAIL)."""

_OTHER_DATA = 0
"""Stands for the number of a marker that belongs to other data. Real numbers start at 1, so it is behind any record."""

_ETCD_STARTED = STATE / "units/etcd.yaml"
"""The agent's record of an adopted manifest. Unlike the record of etcd's directory, it outlasts `kfctl accept-data`."""
_ETCD_MARKER = f"member/{MARKER}"
_TELLTALE_FILES = {
    "config": "agent.yaml",
    "state": "identity/tls.crt",
    "coordinator": "pki",
    "binaries": "bin",
    "kubernetes": "pki/ca.crt",
    "kubelet": "config.yaml",
    "containerd": "io.containerd.metadata.v1.bolt/meta.db",
    "docker": "containers",
    # Not the log: an etcd that restarts after a disk was unmounted writes a new one.
    "etcd": _ETCD_MARKER,
}
"""Name → a file that shows the data if the marker was left behind, as by `mv DIRECTORY/* ELSEWHERE`."""
_REPLACEABLE = ("binaries", "kubelet", "containerd", "docker")
"""The directories that may be on a scratch disk. The others have keys or data that the agent cannot write again."""


class DataDirectory(NamedTuple):
    """A directory to wait for. `users` are the services that must not start without its data."""

    name: str
    path: Path
    users: tuple[str, ...] = ()


class DirectoryRecord(Document, frozen=True):
    """What a host remembers of a directory.

    Attributes:
        host: The host's name, which is otherwise only in its state directory.
        id, number: The content of the marker.
        real, mount: Where the data was last seen: its path without symbolic links, and the mount point above that.
    """

    host: str
    path: str
    users: tuple[str, ...]
    id: str
    number: int
    real: str
    mount: str


class _Place(NamedTuple):
    """Where a directory is: its path without symbolic links, and the mount point of the disk that has that path."""

    real_path: str
    mount: str


def _recorded_place(record: DirectoryRecord) -> _Place:
    return _Place(record.real, record.mount)


def _is_unmounted(record: DirectoryRecord, place: _Place) -> bool:
    """Return whether a directory is now on a disk above its recorded mount point, as it is after an unmount."""
    return place.mount != record.mount and Path(record.mount).is_relative_to(place.mount)


class Disks:
    """The directories of the host below `root`, with its records and mounts as they were at construction."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._root = root
        self._mounts = Mounts(root)
        self.records: dict[str, DirectoryRecord] = {}
        for name in _TELLTALE_FILES:
            with contextlib.suppress(OSError, InvalidInput):  # a damaged record is written again
                self.records[name] = decode(self._local(DISK_RECORDS / name).read_bytes(), DirectoryRecord, name)
        self._scratch: set[str] = set()
        with contextlib.suppress(OSError):
            self._scratch = {os.path.normpath(mount_point) for (mount_point,) in table(self._local(SCRATCH_DISKS), 1)}

    def recorded(self) -> tuple[DataDirectory, ...]:
        return tuple(DataDirectory(name, Path(record.path), record.users) for name, record in self.records.items())

    def missing(self, directories: Iterable[DataDirectory] | None = None) -> dict[str, MissingData]:
        """Return, by name, those of the directories whose data is not there. The default is all recorded ones."""
        if directories is None:
            directories = self.recorded()
        results = {directory.name: self._find_missing_data(directory) for directory in directories}
        return {name: missing for name, missing in results.items() if missing is not None}

    def _find_missing_data(self, directory: DataDirectory) -> MissingData | None:
        """Return why a directory's data is missing, or None if there is no disk to wait for."""
        path = str(directory.path)
        real_path = self._mounts.resolve(path)
        absent_mount = self._mounts.expected(real_path)
        if absent_mount is not None:
            return MissingData(path, absent_mount, "Configured")

        record = self._record_of(directory)
        if record is None:
            return None  # the directory is new
        marker_number = self._marker_number(record)
        has_marker = marker_number is not None
        if marker_number is not None and marker_number >= record.number:
            return None  # the data is here; a lower number would be a stale copy, or other data

        place = _Place(real_path, self._mounts.holding(real_path))
        try:
            return self._judge(directory, record, place, has_marker=has_marker)
        except OSError:  # a failing disk is waited for, and not taken for a directory that was deleted
            return MissingData(record.path, place.mount, "Empty")

    def _judge(
        self, directory: DataDirectory, record: DirectoryRecord, place: _Place, *, has_marker: bool
    ) -> MissingData | None:
        """Return why a directory without the right marker lacks its data, or None if there is no disk to wait for."""
        if not has_marker and self._has_unmarked_data(directory, record, place):
            return None
        if self._is_scratch(directory.name, place.mount):
            return None
        if place == _recorded_place(record) and self._has_right_disk(place.mount):
            return None  # the disk is here, so the directory was deleted or replaced
        return self._explain_missing_data(record, place, has_marker=has_marker)

    def _has_unmarked_data(self, directory: DataDirectory, record: DirectoryRecord, place: _Place) -> bool:
        """Return whether a directory has its data although it has no marker, as after `mv DIRECTORY/* ELSEWHERE`."""
        is_under_mount_point = _is_unmounted(record, place) and place.real_path == record.real
        # What lies under a mount point may be from before the disk. Only etcd's telltale file rules that out, because
        # only Kubefort writes it.
        if is_under_mount_point and directory.name != "etcd":
            return False
        return file_status.is_visible(self._local(directory.path / _TELLTALE_FILES[directory.name]))

    def _explain_missing_data(self, record: DirectoryRecord, place: _Place, *, has_marker: bool) -> MissingData:
        """Return the cause, and the disk to blame, for a directory that lacks its data and now leads to `place`."""
        is_link = place.real_path != record.path
        if is_link and not file_status.is_dir(self._local(place.real_path)):
            # If the link is unchanged but its target is now on another disk, the recorded disk is what is gone.
            if place.real_path == record.real and place.mount != record.mount:
                return MissingData(record.path, record.mount, "Link")
            return MissingData(record.path, place.real_path, "Link")
        if _is_unmounted(record, place):
            return MissingData(record.path, record.mount, "Unmounted")
        disk = place.real_path if is_link else place.mount
        return MissingData(record.path, disk, "Other" if has_marker else "Empty")

    def _is_scratch(self, name: str, mount: str) -> bool:
        """Return whether a directory may start empty, because its disk is mounted and the owner has listed that."""
        return name in _REPLACEABLE and mount in self._scratch and mount == self.records[name].mount

    def create_on_scratch_disks(self) -> None:
        """Create the recorded directories that formatting has removed: a link to one would dangle. Raises OSError."""
        for name, record in self.records.items():
            real_path = self._mounts.resolve(record.path)
            if self._is_scratch(name, self._mounts.holding(real_path)):
                self._local(real_path).mkdir(0o711, parents=True, exist_ok=True)

    def _record_of(self, directory: DataDirectory) -> DirectoryRecord | None:
        """Return a directory's record, or None if it has none or the record is for another path."""
        record = self.records.get(directory.name)
        if record is None or record.path != str(directory.path):
            return None
        return record

    def _marker_number(self, record: DirectoryRecord) -> int | None:
        """Return the number in a directory's marker, _OTHER_DATA if its ID differs, or None without a valid marker."""
        try:
            with self._local(Path(record.path) / MARKER).open(errors="replace") as file:
                marker = re.fullmatch(r"(?P<id>[0-9a-f]{32}) (?P<number>[0-9]{1,9})\n", file.read(64))
        except OSError:
            return None
        if marker is None:
            return None
        return int(marker["number"]) if marker["id"] == record.id else _OTHER_DATA

    def _has_right_disk(self, mount: str) -> bool:
        """Return whether the right disk is at a mount point: the system's own, or one with the data of a directory."""
        if mount in ("/", self._mounts.holding(str(DISK_RECORDS))):
            return True
        if mount in self._scratch:
            # A directory that was marked again after the disk was formatted vouches for no other.
            return False
        for record in self.records.values():
            if record.mount != mount:
                continue
            is_still_on_disk = self._mounts.holding(self._mounts.resolve(record.path)) == mount
            if not is_still_on_disk:
                continue
            # A missing marker counts like one of other data. A number below the record's belongs to a stale copy.
            marker_number = self._marker_number(record) or _OTHER_DATA
            has_recorded_data = marker_number >= record.number
            if has_recorded_data:
                return True
        return False

    def remember(self, host: str, directory: DataDirectory) -> None:
        """Mark and record a directory if it exists and its data is not missing. Safe to interrupt. Raises OSError."""
        local = self._local(directory.path)
        if not file_status.is_dir(local) or self._find_missing_data(directory) is not None:
            return
        real_path = self._mounts.resolve(str(directory.path))
        place = _Place(real_path, self._mounts.holding(real_path))
        old = self._record_of(directory)

        # The marker is written first: it may be ahead of its record, but never behind.
        if old is None:
            id = uuid.uuid4().hex
            number = 1
            files.write(local / MARKER, f"{id} {number}\n")
        else:
            id = old.id
            number = old.number
            marker_number = self._marker_number(old)
            # If the data has moved or the marker differs, a higher number makes every other copy stale.
            if marker_number != old.number or place != _recorded_place(old):
                number = max(old.number, marker_number or 0) + 1
                files.write(local / MARKER, f"{id} {number}\n")

        new = DirectoryRecord(
            host=host,
            path=str(directory.path),
            users=directory.users,
            id=id,
            number=number,
            real=place.real_path,
            mount=place.mount,
        )
        if new != old:
            files.write(self._local(DISK_RECORDS / directory.name), encode(new))
            self.records[directory.name] = new

        # A second marker inside etcd's data moves with it, even if the first is left behind (see _TELLTALE_FILES).
        has_etcd_log = directory.name == "etcd" and file_status.is_dir(local / "member/wal")
        if has_etcd_log and not file_status.exists(local / _ETCD_MARKER):
            files.write(local / _ETCD_MARKER, b"")

    def forget(self, name: str) -> None:
        """Stop waiting for a directory, so that whatever it holds counts as new. Only its own marker is removed."""
        record = self.records.pop(name, None)
        records_directory = self._local(DISK_RECORDS)
        if file_status.is_dir(records_directory):
            files.remove(records_directory / name)
            with contextlib.suppress(OSError):  # it may have other records
                records_directory.rmdir()
        if record is None:
            return
        has_own_marker = self._marker_number(record) not in (None, _OTHER_DATA)
        if has_own_marker:
            with contextlib.suppress(OSError):
                files.remove(self._local(Path(record.path) / MARKER))

    def _local(self, path: Path | str) -> Path:
        """Return where this process finds a path of the host."""
        return self._root / str(path).lstrip("/")


def etcd_has_data(root: Path) -> bool:
    """Return whether etcd finds a write-ahead log, and so ignores its --initial-cluster flags."""
    return any((root / ETCD_DATA.relative_to("/")).glob("member/wal/*.wal"))


def etcd_can_found(root: Path) -> bool:
    """Return whether this host's member has a manifest that founds a cluster, as on kubeadm's first host."""
    try:
        manifest = (root / MANIFESTS.relative_to("/") / "etcd.yaml").read_bytes()
    except OSError:
        return False
    is_managed = file_status.exists(root / _ETCD_STARTED.relative_to("/")) or "etcd" in Disks(root).records
    return is_managed and b"initial-cluster-state=existing" not in manifest


def etcd_would_found(root: Path) -> bool:
    """Return whether etcd, if it started now, would found a new and empty cluster."""
    return not etcd_has_data(root) and etcd_can_found(root)


def guard(user: str) -> str:
    """Return the line for a unit's [Service] section that waits for the disks of `user`.

    A unit that is still waiting after a minute fails and is restarted, so a missing disk does not hang the boot. Any
    other failure lets it start: pods must keep running if the package is broken or was removed.
    """
    return f"ExecStartPre=+/bin/sh -c '/usr/sbin/kubefort-agent wait-for-disks {user}; [ $$? != {WAITING} ]'"
