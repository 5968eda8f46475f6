"""A coordinator whose state is in a real etcd leaves it and returns by itself. Hosts and Kubernetes are simulated."""

import asyncio
import contextlib
import os
import platform
import shutil
import signal
import threading
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import grpc
import kubefort
import msgspec
import pytest
from kfctl.actions.hosts.shutdown import shut_down
from kfctl.actions.recovery import leaderless
from kfctl.api import credentials
from kubefort.errors import KubefortError, Unavailable
from kubefort.etcd import rpc_pb2, rpc_pb2_grpc
from kubefort.model import document
from kubefort.model.hosts import reasons
from kubefort.model.hosts.cluster_shutdown import STEPS, Countdown
from kubefort.model.hosts.coordinators import Coordinators
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Condition, NodeStatus, Pending
from kubefort.model.operations.etcd_operation import RestoreArguments, SnapshotArguments
from kubefort.model.operations.operation import (
    ConfirmRestoreArguments,
    OperationState,
    PowerSettingsArguments,
    ResetArguments,
    SelfUpgradeArguments,
    StoreArguments,
)
from kubefort.model.reports.health import HostHealth
from kubefort.model.settings.power import Bmc
from kubefort.system import files, paths, shutdown
from kubefort.system.retry import within
from kubefort_coordinator.core.artifacts.bundles import Bundles
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.daemon import scheduler
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import CoordinatorSettings
from kubefort_coordinator.core.state.store import Store
from kubefort_coordinator.features.backups import snapshots
from kubefort_coordinator.features.backups.records import SNAPSHOT_TABLE
from kubefort_coordinator.features.power.lost_quorum import LostQuorum
from kubefort_coordinator.features.registry import with_features
from kubefort_coordinator.features.replication import (
    election,
    keyspace,
    leadership,
    replica_status,
    replicas,
    store_phases,
)
from kubefort_coordinator.features.replication.etcd_store import PREFIX
from kubefort_coordinator.features.replication.leadership import LeaderElection
from kubefort_coordinator.features.replication.memory import ReplicationMemory
from kubefort_coordinator.features.replication.replica import CAMPAIGN_DELAY_S, Replica
from kubefort_coordinator.features.restore import etcd as restore
from kubefort_coordinator.main import list_snapshots

from tests.support.coordinator import newer_build
from tests.support.coordinator.running import ENTRIES, Running, arguments, serving
from tests.support.coordinator.world import LONG
from tests.support.servers.etcd import Members
from tests.support.servers.processes import suspend
from tests.support.waiting import until

ADDRESS = "192.0.2.1"
OLD = "0.0.1"


class Replicated:
    """The main loop of the coordinator on cp-1, with the part of that host's agent that configures it."""

    def __init__(self, running: Running, members: Members) -> None:
        self.running, self.world, self.members = running, running.world, members
        self.state, self.config = self.world.directory / "state", self.world.directory / "coordinators.json"
        self.versions = {host.name: OLD for host in self.world.hosts}
        self.upgraded_with: set[tuple[str, int]] = set()
        members.user.write(members.directory, "user")
        for host in self.world.hosts:
            host.fault = self._agent

    def _agent(self, spec: NodeSpec, status: NodeStatus) -> NodeStatus:
        if spec.self_upgrade is not None and not spec.self_upgrade.staged:
            self.versions[spec.node.name] = spec.self_upgrade.version
            self.upgraded_with.add((self.world.coordinator.store_kind, spec.store_epoch))
        if spec.node.name == "cp-1" and spec.store_epoch:
            files.write(self.config, document.encode(self.settings(spec.store_epoch)))
        elif spec.node.name == "cp-1":
            files.remove(self.config)
        return msgspec.structs.replace(
            status, version=self.versions[spec.node.name], conditions=(Condition("etcd", True),)
        )

    def settings(self, epoch: int) -> Coordinators:
        ca, certificate, key = (str(self.members.directory / each) for each in ("ca.crt", "user.crt", "user.key"))
        secret = str(self.state / f"secrets/store-key-{epoch}")
        return Coordinators(epoch, ADDRESS, (ADDRESS,), secret, (self.members.endpoint(0),), (ca, certificate, key))

    def _make(self, store: Store | None) -> Coordinator:
        world = self.world
        made = with_features(
            Coordinator(self.state, store, enrolment_port=world.enrolment_port, fleet_port=world.fleet_port)
        )
        world.patch(made)
        world.coordinator = made
        return made

    def start(self) -> None:
        self.election = LeaderElection(self.state, "127.0.0.1", self._make, self.config, self.world.directory)
        self.task = asyncio.create_task(self.election.run())

    async def stop(self) -> None:
        self.task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self.task

    async def wait(self, condition: Callable[[Coordinator], object]) -> Coordinator:
        """Wait until the coordinator serves and meets `condition`."""

        def met() -> bool:
            assert not self.task.done(), self.task.exception()
            return self.election.serving is not None and bool(condition(self.election.serving))

        await within(LONG, until(met))
        return self.world.coordinator

    async def connected(self, count: int = 4) -> Coordinator:
        names = [host.name for host in self.world.hosts]
        return await self.wait(lambda each: sum(bool(each.sessions.session(name).status) for name in names) == count)

    async def perform(self, kind: str, request: document.Document, *, restarts: bool = False) -> OperationState:
        """Run an operation. With `restarts`, restart the coordinator whenever it has got further."""
        states = [await self.running.start(kind, request)]

        def progress(state: OperationState) -> tuple[str, int]:
            return state.status, sum(each.status != "pending" for each in state.phases)

        def advanced(coordinator: Coordinator) -> bool:
            states.append(coordinator.records.require_operation(states[0].id).state)
            return states[-1].status != "running" or progress(states[-1]) != progress(states[-2])

        while True:
            coordinator = await self.wait(advanced)
            if states[-1].status != "running":
                return states[-1]
            # Unlike a process that is killed, a task that is cancelled while it stops would keep its ports.
            if restarts and not coordinator.memory(ReplicationMemory).migrate.is_set():
                await self.stop()
                self.start()

    def follower(self) -> Replica:
        """Return an up-to-date replica on another host."""
        directory = self.world.directory / "follower"
        settings = self.settings(self.world.coordinator.records.require_cluster().store_epoch)
        files.write(directory / "coordinators.json", document.encode(settings))
        replica = Replica(directory, directory / "coordinators.json", settings)
        replica.step()
        return replica


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Replicated]:
    monkeypatch.setattr(keyspace, "TIMEOUT_S", 30.0)  # do not lose the lease on a busy machine
    monkeypatch.setattr(election, "LEASE_S", 300)
    monkeypatch.setattr(leadership, "POLL_INTERVAL_S", 0.05)
    monkeypatch.setattr(restore, "LIVENESS_TIMEOUT_S", LONG)
    monkeypatch.setenv("ETCD_QUOTA_BACKEND_BYTES", str(8 << 20))
    (tmp_path / "etcd").mkdir()
    members = Members(tmp_path / "etcd")
    process = members.start(0)

    async def delete_prefix(prefix: str) -> None:
        async with members.client(0) as etcd:
            await etcd.delete_prefix(prefix)

    async def report(running: Running) -> None:
        """Repeat each status, as agents do every 10 s."""
        while True:
            await asyncio.sleep(0.2)
            for host in running.world.hosts:
                running.world.coordinator.sessions.session(host.name).last_seen += 0.001

    with contextlib.ExitStack() as stack:
        stack.callback(process.stop)
        async with serving(tmp_path) as running:
            monkeypatch.setattr(running.fakes.etcd, "delete_prefix", delete_prefix)
            state = await running.start("bootstrap", arguments())
            for entry in ENTRIES:
                await running.join(entry.name, entry.role, architecture=platform.machine())
            assert (await running.end(state.id)).error == ""
            running.world.coordinator.records.put_settings(CoordinatorSettings(ADDRESS))
            await running.world.stop()
            result = Replicated(running, members)
            result.start()
            reports = asyncio.create_task(report(running))
            await result.connected()
            assert (await result.perform("store", StoreArguments("etcd"))).error == ""
            assert (await result.connected()).store_kind == "etcd"
            yield result
            reports.cancel()
            await result.stop()
            running.world.coordinator = with_features(Coordinator(tmp_path / "unused"))  # `serving` closes it


def release(directory: Path, version: str) -> str:
    names = [f"kubefort_{version}_{machine}.deb" for machine in ("amd64", "arm64")]
    for name in names:
        files.write(directory / version / name, name)
    sums = "".join(f"{files.sha256(directory / version / name)}  {name}\n" for name in names)
    files.write(directory / version / "SHA256SUMS", sums)
    return str(directory / version)


async def test_self_upgrade_runs_alone_and_returns_to_etcd_once_all_versions_match(
    cluster: Replicated, tmp_path: Path
) -> None:
    packages = (release(tmp_path, OLD), release(tmp_path, kubefort.__version__))
    state = await cluster.perform(
        "self-upgrade", SelfUpgradeArguments(kubefort.__version__, hosts=("cp-1",), directories=packages)
    )
    coordinator = await cluster.connected()
    assert (state.status, bool(state.phases[-1].warnings), coordinator.store_kind) == ("succeeded", True, "sqlite")
    await cluster.wait(
        lambda each: each.memory(ReplicationMemory).waiting_for == f"cp-2 to run Kubefort {kubefort.__version__}"
    )

    state = await cluster.perform("self-upgrade", SelfUpgradeArguments(kubefort.__version__), restarts=True)
    assert (state.error, cluster.world.coordinator.store_kind) == ("", "etcd")
    assert set(cluster.versions.values()) == {kubefort.__version__}
    assert cluster.upgraded_with == {("sqlite", 0)}


async def test_rolled_back_self_upgrade_continues_from_the_state_before_its_migration(
    cluster: Replicated, tmp_path: Path
) -> None:
    own, rolled_back = cluster.world.host_named("cp-1"), list[Pending]()
    follow = cluster._agent

    def stay_old(spec: NodeSpec, status: NodeStatus) -> NodeStatus:
        pending = tuple(rolled_back) if spec.self_upgrade else ()
        return msgspec.structs.replace(follow(spec, status), version=OLD, pending=pending)

    own.fault, own.remembers = stay_old, True
    packages = (release(tmp_path, OLD), release(tmp_path, kubefort.__version__))
    state = await cluster.running.start(
        "self-upgrade", SelfUpgradeArguments(kubefort.__version__, hosts=(), directories=packages)
    )
    await cluster.wait(lambda _: own.specs[-1].self_upgrade)
    await cluster.stop()
    with newer_build.running():
        with_features(Coordinator(cluster.state)).close()
    upgrade = own.specs[-1].self_upgrade
    assert upgrade is not None
    files.write(cluster.state.parent / paths.self_upgrade(upgrade.id).name / "state", "returning")
    rolled_back.append(Pending("installed", reasons.SELF_UPGRADE_ROLLED_BACK, "was rolled back"))
    cluster.start()
    coordinator = await cluster.wait(lambda each: each.records.require_operation(state.id).state.status != "running")
    assert coordinator.records.require_operation(state.id).state.error == "cp-1 was rolled back"
    assert (await cluster.perform("confirm-restore", ConfirmRestoreArguments())).error == ""
    await cluster.wait(lambda _: own.specs[-1].term and own.specs[-1].self_upgrade is None)


async def test_restore_returns_to_etcd_without_old_state_or_revoked_keys(cluster: Replicated) -> None:
    cluster.versions = dict.fromkeys(cluster.versions, kubefort.__version__)
    assert (await cluster.perform("etcd-snapshot", SnapshotArguments("good"))).error == ""
    records = cluster.world.coordinator.records
    old, root = records.require_cluster().store_epoch, records.operator(store_phases.ROOT)
    with contextlib.closing(cluster.follower()) as stale:  # its host is down from now on
        assert root is not None
        records.delete_operator(root.name)
        async with cluster.members.client(0) as etcd:
            head = f"{PREFIX}{old}/head"
            restored, delete = [await etcd.get(head) or b""], cluster.running.fakes.etcd.delete_prefix

            async def restore_then_delete(prefix: str) -> None:
                """Reopen the old log, as restoring a snapshot does."""
                if restored:
                    await etcd.put(head, restored[0])
                    restored.clear()
                await delete(prefix)

            cluster.running.fakes.etcd.delete_prefix = restore_then_delete  # type: ignore[method-assign]
            state = await cluster.perform(
                "etcd-restore", RestoreArguments(snapshot="good", discard=True), restarts=True
            )
            assert (state.error, await etcd.count(f"{PREFIX}{old}/")) == ("", 0)
        coordinator = cluster.world.coordinator
        assert (coordinator.store_kind, coordinator.records.require_cluster().store_epoch > old) == ("etcd", True)
        new_root = coordinator.records.operator(root.name)
        assert new_root is not None
        assert not {*new_root.key_hashes} & {*root.key_hashes}
        with pytest.raises(KubefortError):
            stale.step()
        assert not stale.is_leader


async def test_nothing_leaves_the_coordinator_before_etcd_has_it(cluster: Replicated) -> None:
    coordinator, host = cluster.world.coordinator, cluster.world.host_named("w-1")
    records, process = coordinator.records, cluster.members.processes[0]
    suspend(process.pid)
    try:  # this test runs in the coordinator's event loop, so it continues only if that loop does
        coordinator.publisher.update_host("w-1", restarts={"kubelet": "now"})
        generation = coordinator.publisher.spec("w-1").generation
        request = asyncio.create_task(cluster.running.start("etcd-snapshot", SnapshotArguments("good")))
        await cluster.wait(lambda _: "etcd-snapshot" in [each.state.kind for each in records.operations()])
        await asyncio.wait({request}, timeout=1.0)
        phases = records.operations()[-1].state.phases
        assert (request.done(), [each for each in phases if each.status == "done"]) == (False, [])
        assert host.specs[-1].generation < generation
    finally:
        os.kill(process.pid, signal.SIGCONT)
    assert (await cluster.running.end((await request).id)).error == ""
    await cluster.wait(lambda _: host.specs[-1].generation >= generation)

    # Another coordinator takes the lease unnoticed. The clients fail before they connect.
    kubernetes, members = Coordinator.kubernetes(coordinator), Coordinator.etcd(coordinator)
    leader = f"{PREFIX}{records.require_cluster().store_epoch}/{election.LEADER}"
    async with cluster.members.client(0) as etcd:
        await etcd.put(leader, b"another one")
        with contextlib.suppress(Unavailable):  # an earlier write may have noticed
            coordinator.publisher.update_host("w-1", restarts={"kubelet": "lost"})
        for action in (kubernetes.delete_node("w-1"), members.remove(1)):
            with pytest.raises(Unavailable, match="no longer the leader"):
                await action
        await etcd.delete_prefix(leader)
    successor = await cluster.wait(lambda each: each is not coordinator)
    assert successor.records.require_host("w-1").restarts == {"kubelet": "now"}
    assert host.specs[-1].generation <= successor.publisher.spec("w-1").generation


async def test_a_snapshot_keeps_its_file_until_etcd_has_its_deletion(cluster: Replicated) -> None:
    coordinator, process = cluster.world.coordinator, cluster.members.processes[0]
    file = snapshots.path(coordinator, await snapshots.create(coordinator, "a"))
    suspend(process.pid)
    try:
        deletion = asyncio.create_task(snapshots.delete(coordinator, "a"))
        await asyncio.wait({deletion}, timeout=0.5)
        assert (SNAPSHOT_TABLE.all(coordinator.records), file.exists()) == ([], True)
    finally:
        os.kill(process.pid, signal.SIGCONT)
    assert (await deletion, file.exists()) == (True, False)


async def test_a_closed_replica_leaves_no_thread(cluster: Replicated) -> None:
    """While etcd is down, a follower makes a new replica twice a second."""
    replica = cluster.follower()
    thread = await replica.in_thread(threading.current_thread)
    await replica.in_thread(replica.close)
    await within(LONG, until(lambda: not thread.is_alive()))


async def test_full_etcd_is_repaired_without_a_leader(cluster: Replicated) -> None:
    await cluster.stop()
    async with cluster.members.client(0) as etcd:
        for _ in range(200):
            with contextlib.suppress(KubefortError):
                await etcd.put("/registry/secrets/large", os.urandom(500_000))
            if await etcd.full_members():
                break
        assert await etcd.full_members()
        cluster.start()
        wanted = {"EtcdNoSpace", "EtcdSpaceFreed"}
        coordinator = await cluster.wait(lambda each: wanted <= {event.reason for _, event in each.records.events(0)})
        assert (coordinator.store_kind, await etcd.full_members()) == ("etcd", ())
        assert await etcd.get("/registry/secrets/large")


async def test_scheduler_returns_to_etcd_after_a_takeover(cluster: Replicated, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster.versions = dict.fromkeys(cluster.versions, kubefort.__version__)
    old = cluster.world.coordinator.records.require_cluster().store_epoch
    await cluster.stop()
    for pause in ("delay_s", "interval_s"):
        monkeypatch.setattr(scheduler.Scheduler, pause, 0.2)
    files.write(cluster.state / paths.FORCE_TAKEOVER.name, ADDRESS)
    cluster.start()
    coordinator = await cluster.wait(lambda each: each.store_kind == "etcd")
    assert coordinator.records.require_cluster().store_epoch > old
    async with cluster.members.client(0) as etcd:
        assert await etcd.count(f"{PREFIX}{old}/") == 0


async def test_an_election_withdraws_the_takeover_of_a_killed_kfctl(cluster: Replicated) -> None:
    await cluster.stop()
    cluster.start()
    await asyncio.sleep(0)  # only a coordinator that is starting takes over
    files.write(marker := cluster.state / paths.FORCE_TAKEOVER.name, ADDRESS)
    await cluster.wait(lambda each: each.store_kind == "etcd")
    assert not marker.exists()


async def test_takeover_without_quorum_has_the_last_revocation_and_waits_for_all_hosts(
    cluster: Replicated,
) -> None:
    cluster.versions = dict.fromkeys(cluster.versions, kubefort.__version__)
    assert (await cluster.perform("etcd-snapshot", SnapshotArguments("good"))).error == ""
    token = (await cluster.world.token("worker")).partition(".")[0]
    with contextlib.closing(cluster.follower()) as behind:
        assert token in [each.id for each in Records(behind.store).tokens()]
        position = replica_status.describe(Records(behind.store), cluster.state).position
        assert (behind.sees_leader, position[2]) == (True, behind.store.applied_index.last)
    cluster.world.coordinator.records.delete_token(token)
    await cluster.world.host_named("cp-3").stop()
    await cluster.stop()
    shutil.copy(cluster.world.directory / "follower" / paths.REPLICA.name, cluster.state)
    members = cluster.members
    credentials = grpc.ssl_channel_credentials(members.ca.certificate, members.user.key, members.user.certificate)
    with grpc.secure_channel(members.endpoint(0).removeprefix("https://"), credentials) as channel:
        absent = rpc_pb2.MemberAddRequest(peerURLs=[members.peer_url(1)])  # one of two members is no quorum
        rpc_pb2_grpc.ClusterStub(channel).MemberAdd(absent, timeout=LONG)
    assert [each.name for each in list_snapshots(cluster.state)] == ["good"]

    files.write(cluster.state / paths.FORCE_TAKEOVER.name, ADDRESS)
    cluster.start()
    coordinator = await cluster.connected(3)
    assert (coordinator.store_kind, coordinator.records.require_cluster().store_epoch) == ("sqlite", 0)
    assert token not in [each.id for each in coordinator.records.tokens()]
    await cluster.wait(lambda each: each.memory(ReplicationMemory).waiting_for == "the agent on cp-3 to connect")
    assert (await cluster.perform("store", StoreArguments("sqlite"))).error == ""
    await cluster.wait(lambda each: not each.memory(ReplicationMemory).waiting_for)


async def test_automatic_store_waits_for_disk_space_and_needs_no_operation(
    cluster: Replicated, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replicas, "DISK_RETRY_S", 0.1)
    monkeypatch.setattr(replicas, "RETRY_S", 0.1)
    cluster.versions = dict.fromkeys(cluster.versions, kubefort.__version__)
    cluster.world.host_named("cp-3").health = HostHealth(spare_bytes=-(5 << 20))
    for setting in ("sqlite", "auto"):
        await cluster.connected()
        assert (await cluster.perform("store", StoreArguments(setting))).error == ""
    coordinator = await cluster.wait(
        lambda each: str(each.memory(ReplicationMemory).waiting_for).startswith("5 MiB more free disk space on cp-3")
    )
    operations = len(coordinator.records.operations())
    assert coordinator.records.require_cluster().store_epoch == 0
    cluster.world.host_named("cp-3").health = HostHealth(spare_bytes=1 << 30)
    records = (await cluster.wait(lambda each: each.store_kind == "etcd")).records
    assert (records.require_cluster().cluster.store, len(records.operations())) == ("auto", operations)


async def test_removals_leave_etcd_before_the_last_control_plane_host(cluster: Replicated) -> None:
    for name, store in (("cp-3", "etcd"), ("cp-2", "sqlite")):
        assert (await cluster.perform("reset", ResetArguments(name, force=True))).error == ""
        assert cluster.world.coordinator.store_kind == store
    assert cluster.world.coordinator.records.require_cluster().store_epoch == 0


async def test_a_coordinator_with_a_full_disk_lets_the_others_campaign_first(
    cluster: Replicated, monkeypatch: pytest.MonkeyPatch
) -> None:
    coordinator = cluster.world.coordinator
    coordinator.publisher.update_host("cp-1", address=ADDRESS)
    await coordinator.records.store.durable()
    monkeypatch.setattr(Bundles, "has", lambda *_: True)
    usage = shutil.disk_usage(cluster.state)
    with contextlib.closing(cluster.follower()) as follower:
        monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=10 << 30))
        assert follower._campaign_delay_s() == 0
        monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=0))
        assert follower._campaign_delay_s() == CAMPAIGN_DELAY_S


@pytest.mark.slow
async def test_a_follower_has_the_current_password_of_a_bmc(cluster: Replicated) -> None:
    for password in (b"old", b"new"):
        bmc = Bmc("ipmi://127.0.0.1", "admin", cluster.world.coordinator.pki.store_file(password))
        assert (await cluster.perform("power-settings", PowerSettingsArguments({"w-1": bmc}))).error == ""
    await cluster.world.coordinator.records.store.durable()
    with contextlib.closing(cluster.follower()) as follower:
        assert Records(follower.store).require_host("w-1").bmc == bmc
        stored = [content for name, content in follower.store.items("file") if name.startswith("secrets/file-")]
        assert stored == [b"new"]


@pytest.mark.slow
async def test_a_leader_that_stops_with_its_host_stores_the_shutdown(
    cluster: Replicated, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def powering_off() -> str:
        return "shutdown"

    monkeypatch.setattr(shutdown, "under_way", powering_off)
    cluster.world.coordinator.publisher.update_host("cp-1", bmc=Bmc("ipmi://127.0.0.1:1", "admin", "missing"))
    with contextlib.closing(cluster.follower()) as follower:
        await cluster.stop()
        follower.step()
        assert Records(follower.store).require_host("cp-1").power.announced == "shutdown"


async def test_a_new_leader_continues_the_shutdown_that_its_host_has_heard_of(
    cluster: Replicated, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cluster.stop()
    countdown = Countdown(3600.0, time.monotonic() + 3600.0, "high-priority")
    files.write(cluster.world.directory / paths.COUNTDOWN.name, document.encode(countdown))
    cluster.start()
    coordinator = await cluster.wait(lambda each: each.shutdown.state and each.shutdown.state.status == "succeeded")
    assert all([each.step for each in host.orders] == [*STEPS[2:]] for host in cluster.world.hosts)
    assert not SNAPSHOT_TABLE.all(coordinator.records)

    attempts, power_ons = list[Replica](), list[object]()

    def no_quorum(replica: Replica) -> bool:
        attempts.append(replica)
        raise Unavailable("etcd has stopped")

    await cluster.stop()
    monkeypatch.setattr(Replica, "step", no_quorum)
    monkeypatch.setattr(LostQuorum, "power_on_if_due", lambda *_: asyncio.to_thread(power_ons.append, None))
    cluster.start()
    await within(LONG, until(lambda: len(attempts) > 1))
    assert not power_ons


async def test_without_quorum_a_replica_serves_the_shutdown_and_nothing_else(
    cluster: Replicated, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_quorum(replica: Replica) -> bool:
        raise Unavailable("etcd has no quorum")

    await cluster.stop()
    world, specs = cluster.world, [len(host.specs) for host in cluster.world.hosts]
    monkeypatch.setattr(Replica, "step", no_quorum)
    monkeypatch.setattr(paths, "SHUTDOWN_REQUEST", world.directory / paths.SHUTDOWN_REQUEST.name)
    monkeypatch.setattr(leaderless, "is_replica", lambda: True)
    monkeypatch.setattr(leaderless, "ELECTION_S", 0.0)
    credentials.save(world.directory / "kfctl.json", credentials.admitted(world.fleet_address, world.operator))
    stored = files.sha256(cluster.state / paths.REPLICA.name)
    cluster.start()
    await within(LONG, shut_down(world.directory / "kfctl.json", 3600.0, "json"))
    assert all([*dict.fromkeys(each.step for each in host.orders)] == [*STEPS] for host in world.hosts)
    with pytest.raises(grpc.aio.AioRpcError):
        await cluster.running.start("etcd-snapshot", SnapshotArguments())
    assert [len(host.specs) for host in world.hosts] == specs
    assert files.sha256(cluster.state / paths.REPLICA.name) == stored
