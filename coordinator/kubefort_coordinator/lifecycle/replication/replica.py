"""One of several coordinators. It replicates the state from etcd, and campaigns if there is no leader.

Calls block, so the event loop makes them with `in_thread`. Key files are replicated as part of the state; the host's
agent downloads bundles and snapshots.
"""

import contextlib
import os
import shutil
import stat
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import NamedTuple

from kubefort.errors import KubefortError, Refused, Unavailable, describe
from kubefort.kubeadm.addresses import host_port
from kubefort.model.document import encode
from kubefort.model.hosts import coordinators
from kubefort.model.hosts.coordinators import Coordinators
from kubefort.model.settings import host_files
from kubefort.pki import identity
from kubefort.system import files, log, paths

from kubefort_coordinator.core.artifacts.bundles import Bundles
from kubefort_coordinator.core.artifacts.uploads import UPLOADS, Uploads
from kubefort_coordinator.core.pki.keystore import SERVICE_KEY, Pki
from kubefort_coordinator.core.state.records import opening
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.store import Store, migrations
from kubefort_coordinator.core.state.store.sqlite import SqliteStore
from kubefort_coordinator.core.util.disk_space import RESERVE_BYTES
from kubefort_coordinator.lifecycle.backups.backup_coverage import RECEIPT
from kubefort_coordinator.lifecycle.backups.records import SNAPSHOT_SUFFIX, SNAPSHOT_TABLE
from kubefort_coordinator.lifecycle.bundle_retention.pruning import prune_follower
from kubefort_coordinator.lifecycle.hosts.stored_files import in_use
from kubefort_coordinator.lifecycle.replication.election import LEADER, campaign
from kubefort_coordinator.lifecycle.replication.etcd_store import HEAD, PREFIX, EtcdStore, Head
from kubefort_coordinator.lifecycle.replication.keyspace import ABSENT, EtcdAccess, KeyRange, Keyspace

LOG = log.get("replica")

REPLICATED_FILES = ("pki", "secrets", "s3-credentials", RECEIPT)
NOTE = "no-space"
"""The key under which a coordinator that freed space in etcd leaves the event for the next leader."""
CAMPAIGN_DELAY_S = 4.0
"""Seconds for which a coordinator that is less suited to lead lets the others campaign first."""
CLEANUP_INTERVAL_S = 30.0
_HEAD_AND_LEADER = KeyRange(HEAD, f"{LEADER}\0")
"""No other key sorts between them."""
_HOST_FILES = f"secrets/{host_files.SECRET_PREFIX}"
_DELETABLE = ("secrets/vip-key-", f"secrets/{SERVICE_KEY}", _HOST_FILES)
"""The prefixes of the files whose deletion is replicated. Any other key that one host loses stays on the others."""


class _FileVersion(NamedTuple):
    """What tells that a file has changed, without reading it."""

    inode: int
    size: int
    change_time_ns: int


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
        # The log entry as of which the key files were last written to disk.
        self._key_files_entry = 0
        # Since when this replica could campaign, in monotonic seconds, or None if it cannot.
        self._vacant_since: float | None = None
        # The versions of the key files when they last matched the store, or None if they must be compared again.
        self._replicated: dict[str, _FileVersion] | None = None
        self._next_cleanup = 0.0  # in monotonic seconds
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
        """Catch up, and campaign if there is no leader. Return True if the state was handed over to this host.

        The state is a log of entries in etcd. `head.last` is its newest entry. `head.successor` is set once a
        leader has ended the log: it is the address of the one host that continues, with SQLite. Until then, this
        also writes the replicated key files to disk.
        """
        self.sees_leader = False  # also if catching up raises
        stored = self._keys.get_range(_HEAD_AND_LEADER)
        head = self._catch_up(stored.get(HEAD, ABSENT))
        self.sees_leader = LEADER in stored

        is_log_empty = head.last == 0
        is_log_usable = not head.successor and (not is_log_empty or self._may_start_log())
        if is_log_usable and not self.sees_leader:
            if self._vacant_since is None:
                self._vacant_since = time.monotonic()
            # Only this replica can start an empty log, so it has no other to wait for.
            if is_log_empty or self._has_waited_for_others(self._vacant_since):
                self.require_no_competing_leader(timeout=0.5)
                self.store.leadership = campaign(self._keys, self.config.address)
                if self.is_leader:
                    head = self._catch_up()  # the previous leader's final writes
        else:
            self._vacant_since = None

        if head.successor:
            self.resign()
            return head.successor == self.config.address
        key_files_may_be_outdated = head.last != self._key_files_entry
        if key_files_may_be_outdated:
            self._write_key_files()
            self._key_files_entry = head.last
        if self.sees_leader and not self.is_leader:
            self._delete_unused_files_if_due()
        return False

    def _catch_up(self, stored_head: bytes | None = None) -> Head:
        """Apply the new log entries, and delete the files of the snapshots that they delete. Return the head.

        This host has such files from its terms as the leader. A file that merely has no record stays: the state may
        be from a backup that is older than the snapshot.
        """
        if stored_head == encode(self.store.applied_index):
            return self.store.applied_index
        # The first entries of an epoch replace all records, which says nothing about the snapshots.
        follows_this_log = self.store.applied_index.last > 0
        recorded_files = []
        if follows_this_log and not migrations.is_outdated(self.store):
            snapshot_files = self._directory.glob(f"snapshots/*{SNAPSHOT_SUFFIX}")
            recorded_files = [file for file in snapshot_files if self._is_recorded(file)]
        head = self.store.catch_up(stored_head)
        for file in recorded_files:
            if not self._is_recorded(file):
                with contextlib.suppress(OSError):  # a leftover must not keep this coordinator from leading
                    files.remove(file)
        return head

    def _is_recorded(self, snapshot_file: Path) -> bool:
        name = snapshot_file.name.removesuffix(SNAPSHOT_SUFFIX)
        return SNAPSHOT_TABLE.get(Records(self.store), name) is not None

    def _delete_unused_files_if_due(self) -> None:
        """Delete this follower's unused bundles, and the uploads that it received while it was the leader."""
        if time.monotonic() < self._next_cleanup:
            return
        self._next_cleanup = time.monotonic() + CLEANUP_INTERVAL_S
        try:
            Uploads(self._directory / UPLOADS).expire()
            records = opening.read_only(self.store)
            address = self.config.address
            for host in records.control_plane_hosts():
                if host.address == address:
                    prune_follower(self._directory, records, host.name)
        except (KubefortError, OSError) as error:  # this must not keep the replica from following
            LOG.warning("cannot delete unused files", error=describe(error))

    def _has_waited_for_others(self, vacant_since: float) -> bool:
        """Return whether coordinators that are better suited to lead have had their time to campaign."""
        vacant_s = time.monotonic() - vacant_since
        delay_s = self._campaign_delay_s()
        return delay_s is not None and vacant_s >= delay_s

    def _campaign_delay_s(self) -> float | None:
        """Return for how long this coordinator lets the others campaign first, or None if it must never lead."""
        records = opening.read_only(self.store)
        config = self.config
        hosts_by_address = {host.address: host for host in records.control_plane_hosts()}
        this_host = hosts_by_address.get(config.address)
        if this_host is None:
            if any(address in hosts_by_address for address in config.addresses):
                # This host was removed while it was away, so no agent or kfctl looks for a leader here.
                return None
            return 0.0  # all addresses that this host knows have changed

        is_revoked = not this_host.key_hashes
        if is_revoked:  # it still leads if no other does, because readmitting it takes a leader
            return coordinators.ELECTION_S

        spec = records.spec(this_host.name)
        is_being_removed = any(
            operation.state.kind == "reset" and this_host.name in operation.hosts for operation in records.running()
        )
        bundles = Bundles(self._directory / "bundles")
        has_all_bundles = spec is None or all(bundles.has(version) for version in spec.bundles)
        # A leader that cannot write its copy of the state resigns, and must not win the next election again.
        is_disk_full = shutil.disk_usage(self._directory).free < RESERVE_BYTES
        if is_being_removed or not has_all_bundles or is_disk_full:
            return CAMPAIGN_DELAY_S
        return 0.0

    def catch_up_without_quorum(self) -> None:
        """Apply the newest entries that any etcd member has committed, so that a takeover loses the least."""
        access = self.access()
        self._keys.serializable = True
        for endpoint in access.endpoints:
            # Reconnect, to this member only.
            self._keys.close()
            self._keys.access = partial(access._replace, endpoints=(endpoint,))
            with contextlib.suppress(KubefortError):  # the member is down, or has older data
                self.store.catch_up()
        if self.store.applied_index.last:
            self._write_key_files()

    def leave_note(self, text: str) -> None:
        """Store a message in etcd for the next leader; see NOTE."""
        self._keys.write(only_if={}, put={NOTE: text.encode()})

    def take_note(self) -> str | None:
        """Return and delete what `leave_note` wrote. Return None if there is none, or if etcd is unavailable."""
        with contextlib.suppress(Unavailable):
            note = self._keys.get(NOTE)
            if note == ABSENT:
                return None
            only_the_note = KeyRange(NOTE, f"{NOTE}\0")
            if self._keys.write(only_if={NOTE: note}, put={}, delete=only_the_note):
                return note.decode(errors="replace")
        return None

    def require_no_competing_leader(self, timeout: float) -> None:
        """Raise Refused if another coordinator serves without the lease, as it does after a forced takeover.

        This replica must then stay silent, so that the local agent connects to that coordinator.
        """
        with ThreadPoolExecutor() as pool:
            config = self.config
            other_addresses = [address for address in config.addresses if address != config.address]
            answers = pool.map(lambda address: self._is_serving(address, timeout), other_addresses)
            for address, is_serving in zip(other_addresses, answers, strict=True):
                if is_serving:
                    self.sees_leader = True
                    raise Refused(f"cannot lead: the coordinator at {address} is serving without a lease")

    def _is_serving(self, address: str, timeout: float) -> bool:
        """Return whether a coordinator of this cluster responds on the enrolment port at `address`."""
        # It may be before or after a rotation of the fleet CA.
        for ca_cert_hash in Pki(self._directory).all_ca_cert_hashes():
            try:
                identity.fetch_ca(host_port(address, paths.ENROLMENT_PORT), ca_cert_hash, timeout)
            except Refused:  # it has another CA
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
        record = opening.read_only(self.store).cluster()
        return record is not None and record.store_epoch == self.initial_config.epoch

    def access(self) -> EtcdAccess:
        config = self.config
        ca, certificate, key = map(_read, config.etcd_files)
        return EtcdAccess(config.etcd, ca, certificate, key)

    def _key_file_versions(self) -> dict[str, _FileVersion]:
        """Return the version of each replicated file, by its path in the state directory."""
        versions = {}
        to_visit = list(REPLICATED_FILES)
        while to_visit:
            name = to_visit.pop()
            path = f"{self._directory}/{name}"
            with contextlib.suppress(FileNotFoundError):
                status = os.stat(path)
                if stat.S_ISDIR(status.st_mode):
                    to_visit += [f"{name}/{child}" for child in os.listdir(path)]
                elif stat.S_ISREG(status.st_mode):
                    versions[name] = _FileVersion(status.st_ino, status.st_size, status.st_ctime_ns)
        return versions

    def _on_disk(self) -> dict[str, bytes]:
        return {name: (self._directory / name).read_bytes() for name in self._key_file_versions()}

    def _store_key_files(self, store: Store) -> None:
        """Add changed key files to the transaction, so that a key is replicated no later than a record that uses it."""
        versions = self._key_file_versions()
        if versions == self._replicated:
            return
        on_disk = self._on_disk()
        recorded = dict(store.items("file"))
        changed = [name for name, content in on_disk.items() if recorded.get(name) != content]
        deleted = [name for name in recorded if name not in on_disk and name.startswith(_DELETABLE)]
        # Only a comparison that leaves nothing to do is remembered, because this transaction may still fail.
        self._replicated = None if changed or deleted else versions
        for name in changed:
            store.put("file", name, on_disk[name])

        # A host file that the settings still use was lost here, not deleted. It stays on the other hosts.
        is_host_file_gone = any(name.startswith(_HOST_FILES) for name in deleted)
        used_secrets = in_use(Records(store)) if is_host_file_gone else set()
        for name in deleted:
            if name.removeprefix("secrets/") not in used_secrets:
                store.delete("file", name)

    def _write_key_files(self) -> None:
        """Make the key files on disk match the store."""
        self._replicated = None
        on_disk = self._on_disk()
        recorded = dict(self.store.items("file"))
        for name, content in recorded.items() - on_disk.items():
            files.make_directory((self._directory / name).parent, 0o700)
            files.write(self._directory / name, content, 0o600)
        for name in on_disk.keys() - recorded.keys():
            if name.startswith(_DELETABLE):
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
