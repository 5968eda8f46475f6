"""Test the store contract against SQLite and a real etcd, and replication between coordinators."""

import asyncio
import contextlib
import os
import signal
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.model.access import AuditEntry
from kubefort.system import files
from kubefort_coordinator.core.state import audit
from kubefort_coordinator.core.state.audit import AuditLog
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.store import Store, sqlite
from kubefort_coordinator.core.state.store.migrations import VERSION_KEY
from kubefort_coordinator.core.state.store.sqlite import SqliteStore
from kubefort_coordinator.lifecycle.backups.records import SNAPSHOT_TABLE, SnapshotRecord
from kubefort_coordinator.lifecycle.replication import election, keyspace
from kubefort_coordinator.lifecycle.replication import etcd_store as etcd
from kubefort_coordinator.lifecycle.replication.election import LEADER, campaign
from kubefort_coordinator.lifecycle.replication.etcd_store import EtcdStore
from kubefort_coordinator.lifecycle.replication.keyspace import EtcdAccess, Keyspace
from kubefort_coordinator.lifecycle.replication.replica import Replica

from tests.lab.shell import until
from tests.support.servers.etcd import Members
from tests.support.servers.processes import suspend

OpenStore = Callable[[], Awaitable[Store]]
"""Opens the store as the next coordinator would, after a restart or on another host."""


@pytest.fixture(scope="module")
def members(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Members]:
    members = Members(tmp_path_factory.mktemp("etcd"))
    process = members.start(0)
    yield members
    process.stop()


class Hosts:
    """Coordinator replicas, each with its own file. The first etcd endpoint is down."""

    def __init__(self, members: Members, directory: Path) -> None:
        pems = members.ca.certificate, members.user.certificate, members.user.key
        self.keys = Keyspace(lambda: EtcdAccess((members.endpoint(1), members.endpoint(0)), *pems), f"{directory}/")
        self.directory, self.stores = directory, list[EtcdStore]()
        until("etcd answers", self.answers, 120)

    def answers(self) -> bool:
        with contextlib.suppress(Unavailable):
            return not self.keys.get(LEADER)
        return False

    async def follower(self, key: bytes = b"k" * 32) -> EtcdStore:
        """Return a replica that has all earlier writes, unless they have failed."""
        await self._settle()
        self.stores.append(store := EtcdStore(self.directory / f"{len(self.stores)}.db", self.keys, key))
        store.catch_up()
        return store

    async def _settle(self) -> None:
        for store in self.stores:
            with contextlib.suppress(Unavailable):
                await store.durable()

    async def leader(self) -> EtcdStore:
        store = await self.follower()
        self.resign()
        store.leadership = campaign(self.keys, "a")
        return store

    def on_disk(self, store: EtcdStore) -> list[tuple[str, bytes]]:
        """Return the hosts that the store's file would have after a crash."""
        with contextlib.closing(SqliteStore(self.directory / f"{self.stores.index(store)}.db")) as file:
            return file.items("host")

    def resign(self) -> None:
        for store in self.stores:
            if store.leadership is not None:
                store.leadership.resign()


@pytest.fixture
def hosts(members: Members, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hosts]:
    monkeypatch.setattr(keyspace, "TIMEOUT_S", 60.0)  # do not lose the lease on a busy machine
    monkeypatch.setattr(election, "LEASE_S", 300)
    monkeypatch.setattr(etcd, "ENTRIES_KEPT", 4)
    yield (hosts := Hosts(members, tmp_path))
    hosts.resign()
    hosts.keys.close()
    for each in hosts.stores:
        each.close()


@pytest.fixture(params=["sqlite", "etcd"])
def opened(request: pytest.FixtureRequest, tmp_path: Path) -> OpenStore:
    async def open_file() -> Store:
        return SqliteStore(tmp_path / "kubefort.db")

    if request.param == "sqlite":
        return open_file
    hosts: Hosts = request.getfixturevalue("hosts")
    return hosts.leader


async def test_documents_are_listed_in_creation_order(opened: OpenStore) -> None:
    store = await opened()
    for number, name in enumerate("cbacba"):
        store.put("host", name, b"%d" % number)
    assert (store.delete("host", "c"), store.delete("host", "c")) == (True, False)
    for each in (store, await opened()):
        assert each.items("host") == [("b", b"4"), ("a", b"5")]
        assert (each.get("host", "a"), each.get("host", "c"), each.get("token", "a")) == (b"5", None, None)


async def test_a_failed_transaction_leaves_nothing(opened: OpenStore) -> None:
    store = await opened()
    store.put("host", "a", b"old")
    with contextlib.suppress(KeyError), store.transaction():
        store.put("host", "a", b"new")
        with store.transaction():
            store.add_event(b"new")
        assert store.get("host", "a") == b"new"
        raise KeyError
    store.put("token", "later", b"1")
    for each in (store, await opened()):
        assert (each.items("host"), each.events()) == ([("a", b"old")], [])


async def test_transaction_can_exceed_etcd_limits(opened: OpenStore) -> None:
    store, specs = await opened(), [(f"w{number}", os.urandom(1000)) for number in range(2000)]
    with store.transaction():
        for name, body in specs:
            store.put("spec", name, body)
    assert (await opened()).items("spec") == specs


async def test_oldest_events_are_dropped(opened: OpenStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite, "OWNER_BYTES", 3 * sqlite.MIN_EVENT_BYTES)
    store = await opened()
    numbers = [store.add_event(b"%d" % number) for number in range(6)]
    assert store.events(numbers[4]) == [(numbers[5], b"5")]
    assert [body for _, body in (await opened()).events()] == [b"3", b"4", b"5"]


async def test_expired_events_are_dropped(opened: OpenStore) -> None:
    store = await opened()
    for number in range(4):
        store.add_event(b"%d" % number, owner=str(number))
    await store.durable()  # the first entry of a log is a full copy
    store.keep_newest_events(2)
    for reader in (store, await opened()):
        assert [body for _, body in reader.events()] == [b"2", b"3"]


async def test_a_former_leader_deletes_only_the_snapshots_that_it_sees_deleted(hosts: Hosts, tmp_path: Path) -> None:
    def record(name: str) -> SnapshotRecord:
        return SnapshotRecord(name, 0.0, 0.0, 1, 1, 1, "v1.36.2", sha256="", data_size=1, data_sha256="")

    # The former leader's state is of an earlier epoch, and the new one began from a backup without this snapshot.
    directory = tmp_path / "former-leader"
    with contextlib.closing(SqliteStore(directory / "replica.db")) as old_state:
        SNAPSHOT_TABLE.put(Records(old_state), record("newer-than-backup"))
    for name in ("kept", "deleted", "newer-than-backup"):
        files.write(directory / f"snapshots/{name}.tar", b"data")
    hosts.stores.append(EtcdStore(directory / "replica.db", hosts.keys, b"k" * 32))
    replica = Replica.__new__(Replica)  # without a configuration file
    vars(replica).update(_directory=directory, store=hosts.stores[-1])

    leader = await hosts.leader()
    for name in ("kept", "deleted"):
        SNAPSHOT_TABLE.put(Records(leader), record(name))
    await leader.durable()
    replica._catch_up()
    assert files.visible(directory / "snapshots") == ["deleted.tar", "kept.tar", "newer-than-backup.tar"]

    SNAPSHOT_TABLE.delete(Records(leader), "deleted")
    await leader.durable()
    replica._catch_up()
    assert files.visible(directory / "snapshots") == ["kept.tar", "newer-than-backup.tar"]


async def test_only_the_leader_can_write(hosts: Hosts) -> None:
    await hosts.leader()
    assert campaign(hosts.keys, "b") is None
    with pytest.raises(Unavailable, match="no longer the leader"):
        (await hosts.follower()).put("host", "a", b"1")


async def test_leader_without_a_lease_may_not_act_even_if_it_wrote_nothing(hosts: Hosts) -> None:
    store = await hosts.leader()
    await store.durable()
    hosts.resign()
    with pytest.raises(Unavailable, match="no longer the leader"):
        await store.durable()


async def test_leader_that_lost_its_lease_unnoticed_cannot_write(hosts: Hosts) -> None:
    store = await hosts.leader()
    store.put("host", "a", b"1")
    await store.durable()
    hosts.keys.write({}, {LEADER: b"another one"})
    store.put("host", "a", b"2")
    with pytest.raises(Unavailable, match="no longer the leader"):
        await store.durable()
    with pytest.raises(Unavailable, match="no longer the leader"):
        store.put("host", "a", b"3")
    assert not store.is_leader
    store.close()
    assert hosts.on_disk(store) == (await hosts.follower()).items("host") == [("a", b"1")]


async def test_writes_during_a_stall_reach_the_file_only_after_etcd(hosts: Hosts, members: Members) -> None:
    store = await hosts.leader()
    store.put("host", "a", b"old")
    await store.durable()
    before = store.applied_index.last
    suspend(members.processes[0].pid)
    try:
        numbers = []
        for name in "abcd":
            store.put("host", name, b"new")
            numbers.append(store.add_event(name.encode()))
            with contextlib.suppress(KeyError), store.transaction():
                store.delete("host", name)
                raise KeyError
            await asyncio.sleep(0)
        written = store.items("host"), store.events()
        assert written == ([(name, b"new") for name in "abcd"], [*zip(numbers, (b"a", b"b", b"c", b"d"), strict=True)])
        assert (store.is_durable, hosts.on_disk(store)) == (False, [("a", b"old")])
    finally:
        os.kill(members.processes[0].pid, signal.SIGCONT)
    while store.applied_index.last == before:
        await asyncio.sleep(0)
    assert (store.items("host"), store.events()) == written
    assert hosts.on_disk(store) == [("a", b"new")], "the second entry is not in etcd yet"
    follower = await hosts.follower()
    assert (follower.items("host"), follower.events()) == written
    assert (hosts.on_disk(store), store.applied_index.last) == (written[0], before + 2)


async def test_entry_of_a_local_command_stays_in_its_file_until_it_is_durable(hosts: Hosts, tmp_path: Path) -> None:
    store = await hosts.leader()
    with audit.local_command(tmp_path, "Backup"):
        log = AuditLog(store, tmp_path)
    log.flush()
    assert any((tmp_path / audit.SPOOL).iterdir())
    await store.durable()
    assert [each.outcome for each in await log.read("", 0.0, (float("inf"), ""), 9)] == ["succeeded"]
    assert not any((tmp_path / audit.SPOOL).iterdir())


async def test_write_with_lost_response_is_applied_once(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    store, write = await hosts.leader(), hosts.keys.write

    def twice(*arguments: Any) -> bool:
        write(*arguments)
        return write(*arguments)

    monkeypatch.setattr(hosts.keys, "write", twice)
    store.add_event(b"1")
    await store.durable()
    store.add_event(b"2")
    assert [body for _, body in (await hosts.follower()).events()] == [b"1", b"2"]


async def test_commits_survive_the_loss_of_the_etcd_member_that_they_use(
    hosts: Hosts, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd, "TIMEOUT_S", 120.0)  # an election can take long on a busy machine
    (tmp_path / "etcd").mkdir()
    three = Members(tmp_path / "etcd")
    pems = three.ca.certificate, three.user.certificate, three.user.key
    hosts.keys.close()
    hosts.keys.access = lambda: EtcdAccess([three.endpoint(index) for index in (1, 0, 2)], *pems)
    with contextlib.ExitStack() as stack:
        for process in three.start_all():
            stack.callback(process.stop)
        until("etcd answers", hosts.answers, 120)
        store = await hosts.leader()
        for number in range(20):
            store.add_event(b"%d" % number)
            await asyncio.sleep(0)  # the commit is on its way
            if number == 10:
                os.kill(three.processes[(1, 0, 2)[hosts.keys._endpoint_index]].pid, signal.SIGKILL)
            store.put("host", "a", b"%d" % number)
            await store.durable()
        successor = await hosts.leader()
        assert [body for _, body in successor.events()] == [b"%d" % number for number in range(20)]
        assert successor.items("host") == [("a", b"19")]
        hosts.resign()


async def test_follower_behind_the_log_reloads_the_full_state(hosts: Hosts) -> None:
    store = await hosts.leader()
    store.put("host", "gone", b"1")
    late = await hosts.follower()
    store.delete("host", "gone")
    for number in range(9):
        store.put("host", "a", b"%d" % number)
        await store.durable()
    late.catch_up()
    assert late.items("host") == [("a", b"8")]
    assert hosts.keys.get(etcd._part_key(1, 0)) == b""


async def test_replica_refuses_etcd_with_older_data(hosts: Hosts) -> None:
    store = await hosts.leader()
    store.put("host", "a", b"1")
    await store.durable()
    older = hosts.keys.get(etcd.HEAD)
    store.put("host", "a", b"2")
    await store.durable()
    hosts.keys.write({}, {etcd.HEAD: older})
    with pytest.raises(KubefortError, match="kfctl coordinator take-over"):
        store.catch_up()


async def test_log_is_unreadable_without_the_key(hosts: Hosts) -> None:
    (await hosts.leader()).put("file", "ca.key", b"secret")
    with pytest.raises(KubefortError, match="not written by a coordinator"):
        await hosts.follower(b"x" * 32)


async def test_follower_refuses_a_log_with_a_newer_schema_version_and_keeps_its_copy(hosts: Hosts) -> None:
    leader = await hosts.leader()
    leader.put("host", "a", b"old")
    follower = await hosts.follower()
    with leader.transaction():
        leader.put("host", "a", b"migrated")
        leader.put(*VERSION_KEY, b"999")
    await leader.durable()
    with pytest.raises(Refused, match="999"):
        follower.catch_up()
    assert (follower.get("host", "a"), follower.get(*VERSION_KEY)) == (b"old", None)


async def test_audit_log_reaches_the_next_leader(hosts: Hosts, tmp_path: Path) -> None:
    log = AuditLog(await hosts.leader(), tmp_path)
    written = [log.record(AuditEntry(number, "operator/alice", "CreateToken", "succeeded")) for number in range(6)]
    assert await AuditLog(await hosts.leader(), tmp_path).read("", 0.0, (99.0, ""), 99) == written[::-1]


async def test_what_a_commit_sends_to_etcd_does_not_grow(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    store, write, sent, costs = await hosts.leader(), hosts.keys.write, list[int](), list[int]()

    def counting(only_if: Any, put: dict[str, bytes], *rest: Any) -> bool:
        sent.append(sum(map(len, put.values())))
        return write(only_if, put, *rest)

    monkeypatch.setattr(hosts.keys, "write", counting)
    for count in (20, 200):
        with store.transaction():
            for number in range(count):
                store.put("host", f"w{number}", os.urandom(1000))
        await store.durable()
        sent.clear()
        for _ in range(100):
            store.put("host", "w0", os.urandom(1000))
            await store.durable()
        assert len(sent) == 100, "one request for each commit"
        costs.append(sum(sent))
    assert costs[1] < 1.3 * costs[0]
    assert (await hosts.follower()).items("host") == store.items("host")


async def test_large_entries_restart_the_log_early(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(etcd, "LOG_BYTES", 5000)
    store = await hosts.leader()
    for _ in range(3):
        store.put("host", "a", os.urandom(6000))
        await store.durable()
    assert (store.applied_index.first, hosts.keys.get(etcd._part_key(2, 0))) == (3, b"")
