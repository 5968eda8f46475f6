"""Tell a directory whose disk is missing from one that is new, was moved or was deleted.

Each directory has a marker inside it, and a record in /etc that says which marker to expect. The marker is part of the
data, so the data is recognized on any disk. Its number rises whenever the data is found in another place, so the copy
that a move leaves under the mount point is not taken for the data. A directory without a record is new.

The units of the directory's users run `kubefort-agent wait-for-disks` before they start, so no running agent is needed.
"""

from __future__ import annotations

import contextlib
import os
import re
import uuid
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from kubefort.errors import InvalidInput
from kubefort.model.document import Document, decode, encode
from kubefort.model.hosts.disks import MissingData
from kubefort.system import files
from kubefort.system.mounts import Mounts, table
from kubefort.system.paths import DISK_RECORDS, ETCD_DATA, MANIFESTS, SCRATCH_DISKS, STATE

MARKER = ".kubefort-disk"
WAITING = 75
"""The exit code of `kubefort-agent wait-for-disks` if a disk is still missing (EX_TEMPFAIL)."""

_ETCD_STARTED = STATE / "units/etcd.yaml"
"""The agent's record of an adopted manifest. Unlike the record of etcd's directory, it outlasts `kfctl accept-data`."""
_ETCD_MARKER = f"member/{MARKER}"
_CONTENT = {
    "config": "agent.yaml",
    "state": "identity/tls.crt",
    "coordinator": "pki",
    "binaries": "bin",
    "kubernetes": "pki/ca.crt",
    "kubelet": "config.yaml",
    "containerd": "io.containerd.metadata.v1.bolt/meta.db",
    "docker": "containers",
    "etcd": _ETCD_MARKER,  # not the log: an etcd that restarts after a disk was unmounted writes a new one
}
"""Name → a file that shows the data if the marker was left behind, as by `mv DIRECTORY/* ELSEWHERE`."""
_REPLACEABLE = ("binaries", "kubelet", "containerd", "docker")
"""The directories that may be on a scratch disk. The others have keys or data that the agent cannot write again."""


@dataclass(frozen=True)
class DataDirectory:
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


class Disks:
    """The directories of the host below `root`, with its records and mounts as they were at construction."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._root = root
        self._mounts = Mounts(root)
        self.records: dict[str, DirectoryRecord] = {}
        for name in _CONTENT:
            with contextlib.suppress(OSError, InvalidInput):  # a damaged record is written again
                self.records[name] = decode(self._local(DISK_RECORDS / name).read_bytes(), DirectoryRecord, name)
        self._scratch: set[str] = set()
        with contextlib.suppress(OSError):
            self._scratch = {os.path.normpath(each) for (each,) in table(self._local(SCRATCH_DISKS), 1)}

    def recorded(self) -> tuple[DataDirectory, ...]:
        return tuple(DataDirectory(name, Path(each.path), each.users) for name, each in self.records.items())

    def missing(self, directories: Iterable[DataDirectory] | None = None) -> dict[str, MissingData]:
        """Return, by name, those of the directories whose data is not there. The default is all recorded ones."""
        found = {each.name: self._check(each) for each in (self.recorded() if directories is None else directories)}
        return {name: each for name, each in found.items() if each is not None}

    def _check(self, directory: DataDirectory) -> MissingData | None:
        path = str(directory.path)
        record = self._record(directory)
        real = self._mounts.resolve(path)
        if expected := self._mounts.expected(real):
            return MissingData(path, expected, "Configured")
        if record is None:
            return None
        number = self._number(record)
        if number is not None and number >= record.number:
            return None
        mount = self._mounts.holding(real)
        unmounted = mount != record.mount and Path(record.mount).is_relative_to(mount)
        # What lies under a mount point may be from before the disk, unless it has a file that only Kubefort writes.
        may_be_stale = unmounted and real == record.real and directory.name != "etcd"
        content = self._local(directory.path / _CONTENT[directory.name])
        if number is None and not may_be_stale and os.path.exists(content):
            return None
        if self._is_scratch(directory.name, mount):
            return None
        if (real, mount) == (record.real, record.mount) and self._is_known(mount):
            return None  # the disk is here, so the directory was deleted or replaced
        if real != path and not os.path.isdir(self._local(real)):
            return MissingData(path, record.mount if real == record.real and mount != record.mount else real, "Link")
        if unmounted:
            return MissingData(path, record.mount, "Unmounted")
        return MissingData(path, mount if real == path else real, "Empty" if number is None else "Other")

    def _is_scratch(self, name: str, mount: str) -> bool:
        """Return whether a directory may start empty, because its disk is mounted and the owner has listed that."""
        return name in _REPLACEABLE and mount in self._scratch and mount == self.records[name].mount

    def create_on_scratch_disks(self) -> None:
        """Create the recorded directories that formatting has removed: a link to one would dangle. Raises OSError."""
        for name, record in self.records.items():
            real = self._mounts.resolve(record.path)
            if self._is_scratch(name, self._mounts.holding(real)):
                self._local(real).mkdir(0o711, parents=True, exist_ok=True)

    def _record(self, directory: DataDirectory) -> DirectoryRecord | None:
        record = self.records.get(directory.name)
        return record if record is not None and record.path == str(directory.path) else None

    def _number(self, record: DirectoryRecord) -> int | None:
        """Return the number in the directory's marker: 0 if it marks other data, None if there is no valid marker."""
        try:
            with self._local(Path(record.path) / MARKER).open(errors="replace") as file:
                found = re.fullmatch(r"([0-9a-f]{32}) ([0-9]{1,9})\n", file.read(64))
        except OSError:
            return None
        return None if found is None else int(found[2]) if found[1] == record.id else 0

    def _is_known(self, mount: str) -> bool:
        """Return whether the right disk is at a mount point: the system's own, or one with the data of a directory."""
        return mount in ("/", self._mounts.holding(str(DISK_RECORDS))) or any(
            mount not in self._scratch  # a directory that was marked again there vouches for no other
            and each.mount == mount == self._mounts.holding(self._mounts.resolve(each.path))
            and (self._number(each) or 0) >= each.number
            for each in self.records.values()
        )

    def remember(self, host: str, directory: DataDirectory) -> None:
        """Mark and record a directory if it exists and its data is not missing. Safe to interrupt. Raises OSError."""
        local = self._local(directory.path)
        old = self._record(directory)
        if not local.is_dir() or self._check(directory):
            return
        real = self._mounts.resolve(str(directory.path))
        place = (real, self._mounts.holding(real))
        id, number, found = (old.id, old.number, self._number(old)) if old else (uuid.uuid4().hex, 0, None)
        if old is None or found != number or place != (old.real, old.mount):
            number = max(number, found or 0) + 1
            files.write(local / MARKER, f"{id} {number}\n")  # first: a marker may be ahead of its record, never behind
        new = DirectoryRecord(host, str(directory.path), directory.users, id, number, *place)
        if new != old:
            files.write(self._local(DISK_RECORDS / directory.name), encode(new))
            self.records[directory.name] = new
        if directory.name == "etcd" and (local / "member/wal").is_dir() and not (local / _ETCD_MARKER).exists():
            files.write(local / _ETCD_MARKER, b"")

    def forget(self, name: str) -> None:
        """Stop waiting for a directory, so that whatever it holds counts as new. Only its own marker is removed."""
        record = self.records.pop(name, None)
        records = self._local(DISK_RECORDS)
        if records.is_dir():
            files.remove(records / name)
            with contextlib.suppress(OSError):
                records.rmdir()
        if record is not None and self._number(record):
            with contextlib.suppress(OSError):
                files.remove(self._local(Path(record.path) / MARKER))

    def _local(self, path: Path | str) -> Path:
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
    is_managed = (root / _ETCD_STARTED.relative_to("/")).exists() or "etcd" in Disks(root).records
    return is_managed and b"initial-cluster-state=existing" not in manifest


def etcd_would_found(root: Path) -> bool:
    return not etcd_has_data(root) and etcd_can_found(root)


def guard(user: str) -> str:
    """Return the line for a unit's [Service] section that waits for the disks of `user`.

    A unit that is still waiting after a minute fails and is restarted, so a missing disk does not hang the boot. Any
    other failure lets it start: pods must keep running if the package is broken or was removed.
    """
    return f"ExecStartPre=+/bin/sh -c '/usr/sbin/kubefort-agent wait-for-disks {user}; [ $$? != {WAITING} ]'"
