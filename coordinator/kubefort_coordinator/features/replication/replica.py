"""One of several coordinators. It replicates the state from etcd, and campaigns if there is no leader.

Calls block, so the event loop makes them with `in_thread`. Key files are replicated as part of the state; the host's
agent downloads bundles and snapshots.
"""

from __future__ import annotations

import contextlib
import math
import os
import stat
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.kubeadm.addresses import host_port
from kubefort.model.hosts import coordinators
from kubefort.model.hosts.coordinators import Coordinators
from kubefort.model.settings import host_files
from kubefort.pki import identity
from kubefort.system import files, paths

from kubefort_coordinator.core.artifacts.bundles import Bundles
from kubefort_coordinator.core.operations.stored_files import in_use
from kubefort_coordinator.core.pki.keystore import SERVICE_KEY, Pki
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.store import Store
from kubefort_coordinator.core.state.store.sqlite import SqliteStore
from kubefort_coordinator.features.backups.backup_coverage import RECEIPT
from kubefort_coordinator.features.replication.election import LEADER, campaign
from kubefort_coordinator.features.replication.etcd_store import PREFIX, EtcdStore
from kubefort_coordinator.features.replication.keyspace import Access, Keyspace

REPLICATED_FILES = ("pki", "secrets", "s3-credentials", RECEIPT)
NOTE = "no-space"
"""The key under which a coordinator that freed space in etcd leaves the event for the next leader."""
RELUCTANCE_S = 4.0
_HOST_FILES = f"secrets/{host_files.SECRET_PREFIX}"
_PRUNED = ("secrets/vip-key-", f"secrets/{SERVICE_KEY}", _HOST_FILES)


class Replica:
    """A coordinator replica. `initial_config` is the content of the file `config` when the replica was created."""

    def __init__(self, directory: Path, config: Path, initial_config: Coordinators) -> None:
        self.initial_config = initial_config
        self._directory = directory
        self._config = config
        self._keys = Keyspace(self.access, f"{PREFIX}{initial_config.epoch}/")
        self.store = EtcdStore(
            directory / paths.REPLICA.name, self._keys, _read(initial_config.key), self._store_key_files
        )
        self.in_thread = self._keys.in_thread
        self._files_index = 0
        self._vacant_since = math.inf
        self._replicated: object = None
        self.sees_leader = False  # as of the last step

    @property
    def is_leader(self) -> bool:
        return self.store.is_leader

    @property
    def wanted(self) -> bool:
        """Whether this host is still configured as a replica of the same store epoch."""
        config = coordinators.load(self._config)
        return config is not None and config.epoch == self.initial_config.epoch

    @property
    def config(self) -> Coordinators:
        """The current configuration, in which hosts may have other addresses."""
        return coordinators.load(self._config) or self.initial_config

    def step(self) -> bool:
        """Catch up, and campaign if there is no leader. Return True if the state was handed over to this host."""
        self.sees_leader = False
        head = self.store.catch_up()
        self.sees_leader = bool(self._keys.get(LEADER))
        is_vacant = not head.successor and (head.last or self._may_start_log()) and not self.sees_leader
        self._vacant_since = min(self._vacant_since, time.monotonic()) if is_vacant else math.inf
        if is_vacant and (not head.last or time.monotonic() - self._vacant_since >= self._reluctance_s()):
            self.require_no_competing_leader(0.5)
            self.store.leadership = campaign(self._keys, self.config.address)
            head = self.store.catch_up() if self.is_leader else head  # the previous leader's final writes
        if head.successor:
            self.resign()
        elif head.last != self._files_index:
            self._write_key_files()
            self._files_index = head.last
        return bool(head.successor) and head.successor == self.config.address

    def _reluctance_s(self) -> float:
        """Return the head start of the other coordinators, if this one lacks a bundle or its host is being removed.

        A revoked host leads only if no other does, because readmitting it takes a leader.
        A host that was removed while it was away never leads, because no agent or kfctl looks for a leader there.
        If the state has none of the addresses that this host knows, they have all changed instead.
        """
        records = Records(self.store)
        config = self.config
        planes = {each.address: each for each in records.control_plane_hosts()}
        if config.address not in planes and planes.keys() & config.addresses:
            return math.inf
        if host := planes.get(config.address):
            if not host.key_hashes:
                return coordinators.ELECTION_S
            spec = records.spec(host.name)
            running = records.running()
            has_bundles = all(map(Bundles(self._directory / "bundles").has, spec.bundles if spec else ()))
            if not has_bundles or any(each.state.kind == "reset" and host.name in each.hosts for each in running):
                return RELUCTANCE_S
        return 0.0

    def catch_up_without_quorum(self) -> None:
        """Apply the newest entries that any etcd member has committed, so that a takeover loses the least."""
        endpoints, ca, certificate, key = self.access()
        self._keys.serializable = True
        for endpoint in endpoints:
            self._keys.close()
            self._keys.access = partial(lambda one: ((one,), ca, certificate, key), endpoint)
            with contextlib.suppress(KubefortError):  # the member is down, or has older data
                self.store.catch_up()
        if self.store.applied_index.last:
            self._write_key_files()

    def leave_note(self, text: str) -> None:
        self._keys.write({}, {NOTE: text.encode()})

    def take_note(self) -> str:
        """Return and delete what `leave_note` wrote. Return "" if there is none, or if etcd is unavailable."""
        with contextlib.suppress(Unavailable):
            if (note := self._keys.get(NOTE)) and self._keys.write({NOTE: note}, {}, (NOTE, f"{NOTE}\0")):
                return note.decode(errors="replace")
        return ""

    def require_no_competing_leader(self, timeout: float) -> None:
        """Raise Refused if another coordinator serves without the lease, as it does after a forced takeover.

        This replica must then stay silent, so that the local agent connects to that coordinator.
        """
        with ThreadPoolExecutor() as pool:
            config = self.config
            others = [each for each in config.addresses if each != config.address]
            for address, serves in zip(others, pool.map(lambda each: self._serves(each, timeout), others), strict=True):
                if serves:
                    self.sees_leader = True
                    raise Refused(f"cannot lead: the coordinator at {address} is serving without a lease")

    def _serves(self, address: str, timeout: float) -> bool:
        for pin in Pki(self._directory).all_ca_cert_hashes():  # it may be before or after a rotation of the fleet CA
            try:
                identity.fetch_ca(host_port(address, paths.ENROLMENT_PORT), pin, timeout)
            except Refused:
                continue
            except KubefortError:
                return False
            return True
        return False

    def resign(self) -> None:
        if self.store.leadership is not None:
            self.store.leadership.resign()

    def close(self) -> None:
        self.resign()
        self.store.close()
        self._keys.shut_down()

    def _may_start_log(self) -> bool:
        """Return whether this replica may start an empty log: only the migrated state has this epoch already."""
        record = Records(self.store).cluster()
        return record is not None and record.store_epoch == self.initial_config.epoch

    def access(self) -> Access:
        config = self.config
        ca, certificate, key = map(_read, config.etcd_files)
        return config.etcd, ca, certificate, key

    def _key_files(self) -> dict[str, tuple[int, int, int]]:
        """Return the inode, size and change time of each replicated file, by its path in the state directory."""
        found = {}
        names = list(REPLICATED_FILES)
        while names:
            name = names.pop()
            with contextlib.suppress(FileNotFoundError):
                status = os.stat(path := f"{self._directory}/{name}")
                if stat.S_ISDIR(status.st_mode):
                    names += (f"{name}/{each}" for each in os.listdir(path))
                elif stat.S_ISREG(status.st_mode):
                    found[name] = status.st_ino, status.st_size, status.st_ctime_ns
        return found

    def _on_disk(self) -> dict[str, bytes]:
        return {name: (self._directory / name).read_bytes() for name in self._key_files()}

    def _store_key_files(self, store: Store) -> None:
        """Add changed key files to the transaction, so that a key is replicated no later than a record that uses it."""
        if (versions := self._key_files()) == self._replicated:
            return
        on_disk = self._on_disk()
        recorded = dict(store.items("file"))
        changed = on_disk.items() - recorded.items()
        missing = recorded.keys() - on_disk.keys()
        # Only a comparison that leaves nothing to do is remembered, because this transaction may still fail.
        self._replicated = None if changed or any(name.startswith(_PRUNED) for name in missing) else versions
        for name, content in changed:
            store.put("file", name, content)
        used = in_use(Records(store)) if any(name.startswith(_HOST_FILES) for name in missing) else set()
        for name in missing:  # other keys are never deleted: if lost here, they stay elsewhere
            if name.startswith(_PRUNED) and name.removeprefix("secrets/") not in used:
                store.delete("file", name)

    def _write_key_files(self) -> None:
        self._replicated = None
        on_disk = self._on_disk()
        recorded = dict(self.store.items("file"))
        for name, content in recorded.items() - on_disk.items():
            files.make_directory((self._directory / name).parent, 0o700)
            files.write(self._directory / name, content, 0o600)
        for name in on_disk.keys() - recorded.keys():
            if name.startswith(_PRUNED):
                files.remove(self._directory / name)


def move(directory: Path, source: Path, target: Path) -> None:
    """Rename the database file. Its name (see kubefort.system.paths) selects standalone or replica mode atomically."""
    old = directory / source.name
    new = directory / target.name
    SqliteStore(old).checkpoint_and_close()
    for suffix in ("-wal", "-shm"):
        files.remove(new.with_name(new.name + suffix))
    os.replace(old, new)
    files.sync_directory(directory)


def _read(path: str) -> bytes:
    try:
        return Path(path).read_bytes()
    except OSError as error:
        raise Unavailable(f"{path}: {error.strerror}", "wait for the agent on this host to restore it") from error
