"""One of several coordinators: it follows the record in etcd, and leads when nobody else does. Blocks.

The keys in its folder travel inside the record; bundles and snapshots are brought by the host's agent.
"""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.kubeadm.addresses import host_port
from kubefort.model import coordinators
from kubefort.model.coordinators import Coordinators
from kubefort.pki import identity
from kubefort.system import files, paths

from kubefort_coordinator.clients.etcd.election import LEADER, campaign
from kubefort_coordinator.clients.etcd.keyspace import Access, Keyspace
from kubefort_coordinator.cluster.backup_coverage import RECEIPT
from kubefort_coordinator.pki.keystore import Pki
from kubefort_coordinator.state.records import Records
from kubefort_coordinator.state.store import Store
from kubefort_coordinator.state.store.etcd import EtcdStore
from kubefort_coordinator.state.store.sqlite import SqliteStore

CARRIED = ("pki/**/*", "secrets/**/*", "s3-credentials", RECEIPT)


class Replica:
    """`told` is what the file `config` said when this began."""

    def __init__(self, directory: Path, config: Path, told: Coordinators) -> None:
        self.initial_config, self._directory, self._config = told, directory, config
        self._keys = Keyspace(self._access, f"/kubefort/{told.epoch}/")
        self.store = EtcdStore(directory / paths.REPLICA.name, self._keys, _read(told.key), self._carry)
        self._laid = 0

    @property
    def is_leader(self) -> bool:
        return self.store.leadership is not None and self.store.leadership.is_held

    @property
    def wanted(self) -> bool:
        """Whether this host still has a part in the same record."""
        told = coordinators.load(self._config)
        return told is not None and told.epoch == self.initial_config.epoch

    def step(self) -> bool:
        """Catch up, and lead where nobody does; True where the record is this host's alone from now on."""
        head = self.store.catch_up()
        if not head.successor and (head.last or self._founds()) and not self._keys.get(LEADER):
            self.require_no_competing_leader(0.5)
            self.store.leadership = campaign(self._keys, self.initial_config.address)
            head = self.store.catch_up() if self.is_leader else head  # the last one's last words
        if head.successor:
            self.resign()
        elif head.last != self._laid:
            self._lay()
            self._laid = head.last
        return head.successor == self.initial_config.address

    def require_no_competing_leader(self, timeout: float) -> None:
        """Raises Refused where another one serves without the lease: it was told that we are dead, and has gone on
        alone. Our agent finds it, unless we serve too."""
        with ThreadPoolExecutor() as pool:
            others = [each for each in self.initial_config.addresses if each != self.initial_config.address]
            for address, serves in zip(others, pool.map(lambda each: self._serves(each, timeout), others), strict=True):
                if serves:
                    raise Refused(f"the coordinator at {address} serves without a lease, and is left to it")

    def _serves(self, address: str, timeout: float) -> bool:
        try:
            identity.fetch_ca(host_port(address, paths.ENROLMENT_PORT), Pki(self._directory).ca_cert_hash, timeout)
        except KubefortError:
            return False
        return True

    def resign(self) -> None:
        if self.store.leadership is not None:
            self.store.leadership.resign()

    def close(self) -> None:
        self.resign()
        self.store.close()
        self._keys.close()

    def _founds(self) -> bool:
        """Whether an empty log is ours to begin: only the record that was moved knows this epoch before that."""
        record = Records(self.store).cluster()
        return record is not None and record.store_epoch == self.initial_config.epoch

    def _access(self) -> Access:
        told = coordinators.load(self._config) or self.initial_config
        ca, certificate, key = map(_read, told.etcd_files)
        return told.etcd, ca, certificate, key

    def _on_disk(self) -> dict[str, bytes]:
        found = (path for pattern in CARRIED for path in self._directory.glob(pattern) if path.is_file())
        return {path.relative_to(self._directory).as_posix(): path.read_bytes() for path in found}

    def _carry(self, store: Store) -> None:
        """A key is made before the record names it: so it is in the same transaction, or in an earlier one."""
        on_disk, recorded = self._on_disk(), dict(store.items("file"))
        for name, content in on_disk.items() - recorded.items():
            store.put("file", name, content)
        for name in recorded.keys() - on_disk.keys():
            if name.startswith("secrets/vip-key-"):  # no other is ever removed: one that is lost here stays elsewhere
                store.delete("file", name)

    def _lay(self) -> None:
        on_disk, recorded = self._on_disk(), dict(self.store.items("file"))
        for name, content in recorded.items() - on_disk.items():
            files.make_directory((self._directory / name).parent, 0o700)
            files.write(self._directory / name, content, 0o600)
        for name in on_disk.keys() - recorded.keys():
            if name.startswith("secrets/vip-key-"):
                files.remove(self._directory / name)


def move(directory: Path, source: Path, target: Path) -> None:
    """Give the record its other name (kubefort.system.paths): that one step decides how this coordinator works."""
    old, new = directory / source.name, directory / target.name
    SqliteStore(old).checkpoint_and_close()
    for suffix in ("-wal", "-shm"):
        files.remove(new.with_name(new.name + suffix))
    os.replace(old, new)
    files.sync_directory(directory)


def _read(path: str) -> bytes:
    try:
        return Path(path).read_bytes()
    except OSError as error:
        raise Unavailable(f"{path}: {error.strerror}", "this host's agent puts it back") from error
