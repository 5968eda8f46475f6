"""A coordinator whose state is in etcd leaves it and returns by itself. See also test_real_replica.py."""

import asyncio
import contextlib
import platform
import shutil
import time
from functools import partial
from pathlib import Path

import kubefort
import pytest
from kfctl.api import credentials
from kubefort.errors import KubefortError, Unavailable
from kubefort.model import document
from kubefort.model.hosts import coordinators, reasons
from kubefort.model.hosts.cluster_shutdown import STEPS, Countdown
from kubefort.model.hosts.status import NodeStatus, Pending, ShutdownStatus
from kubefort.model.operations.etcd_operation import RestoreArguments, SnapshotArguments
from kubefort.model.operations.operation import (
    ConfirmRestoreArguments,
    PowerSettingsArguments,
    ResetArguments,
    SelfUpgradeArguments,
    StoreArguments,
)
from kubefort.model.reports.health import HostHealth
from kubefort.model.settings.power import Bmc
from kubefort.pki import identity
from kubefort.system import files, paths, shutdown
from kubefort.v1 import control_pb2, fleet_pb2
from kubefort.v1.control_pb2_grpc import ControlServiceStub
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.features.power.lost_quorum import LostQuorum
from kubefort_coordinator.features.power.records import POWER_RECORD
from kubefort_coordinator.lifecycle.backups import snapshots
from kubefort_coordinator.lifecycle.backups.phases import SaveSnapshot
from kubefort_coordinator.lifecycle.backups.records import SNAPSHOT_TABLE
from kubefort_coordinator.lifecycle.replication import (
    election,
    leaderless_shutdown,
    leadership,
    replica_status,
    store_phases,
)
from kubefort_coordinator.lifecycle.replication.etcd_store import PREFIX
from kubefort_coordinator.lifecycle.replication.keyspace import Keyspace
from kubefort_coordinator.lifecycle.replication.memory import ReplicationMemory
from kubefort_coordinator.lifecycle.replication.replica import CAMPAIGN_DELAY_S, Replica
from kubefort_coordinator.main import list_snapshots
from kubefort_coordinator.registry import with_features
from msgspec.structs import replace

from tests.explore import orders
from tests.explore.process import HostProcess
from tests.support.coordinator import newer_build

EARLIER = "0.0.1"
PLANES = ("cp1", "cp2", "cp3")


@pytest.fixture
def cluster(simulate):
    """Return a cluster of three coordinators and a worker, in which cp1 leads."""
    cluster = simulate(3, 1, replicated=True)
    cluster.wait(5)
    assert (cluster.simulation.leader.name, cluster.coordinator.store_kind) == ("cp1", "etcd")
    return cluster


def release(directory: Path, version: str) -> str:
    names = [f"kubefort_{version}_{machine}.deb" for machine in ("amd64", "arm64")]
    for name in names:
        files.write(directory / version / name, name)
    sums = "".join(f"{files.sha256(directory / version / name)}  {name}\n" for name in names)
    files.write(directory / version / "SHA256SUMS", sums)
    return str(directory / version)


def on(cluster, name, path):
    return HostProcess(cluster.simulation, cluster.host(name)).path(path)


def stop(cluster, *names):
    """Stop the coordinators on these hosts, as systemd does."""
    for name in names:
        cluster.simulation.processes[cluster.host(name)].stop()
    cluster.wait(1)


def start(cluster, name):
    cluster.simulation.start_coordinator(cluster.host(name))


def leading(cluster, condition=bool):
    """Wait until a coordinator serves and meets `condition`."""
    cluster.wait_until(lambda: cluster.simulation.has_leader and condition(cluster.coordinator), within=900)
    return cluster.coordinator


def switch_waits_for(coordinator):
    return coordinator.memory(ReplicationMemory).waiting_for or ""


def perform(cluster, kind, request, *, restarts=False):
    """Run an operation. With `restarts`, restart the coordinator whenever it has got further."""
    id = cluster.start(kind, request).id

    def progress():
        state = cluster.operation(id)
        return state.status, sum(each.status != "pending" for each in state.phases)

    while (before := progress())[0] == "running":
        leading(cluster, lambda _, before=before: progress() != before)
        if restarts and progress()[0] == "running":
            cluster.crash_coordinator()
    return cluster.operation(id)


@contextlib.contextmanager
def copy_on(cluster, name):
    """Stop the follower on a host, and yield a replica with its files that the test drives."""
    stop(cluster, name)
    config = on(cluster, name, paths.COORDINATORS)
    context = HostProcess(cluster.simulation, cluster.host(name)).context()
    replica = context.run(Replica, on(cluster, name, paths.COORDINATOR), config, coordinators.load(config))
    with contextlib.closing(replica):
        replica.step()
        yield replica


@contextlib.contextmanager
def stalled_etcd():
    """Delay what the coordinators send to etcd until the block ends. Their leases stay valid."""
    in_thread, is_over = Keyspace.in_thread, asyncio.Event()

    async def later(keys, work):
        await is_over.wait()
        return await in_thread(keys, work)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Keyspace, "in_thread", later)
        yield
    is_over.set()


async def request_snapshot(cluster):
    admin = credentials.read(cluster.admin_config)
    await ControlServiceStub(identity.channel(admin.address, admin.identity)).StartOperation(
        control_pb2.StartOperationRequest(kind="etcd-snapshot", arguments=document.encode(SnapshotArguments("good")))
    )


def keys_of(cluster, epoch):
    return [key for key in cluster.etcd.data.keys if key.startswith(f"{PREFIX}{epoch}/".encode())]


def run_earlier_version(cluster):
    """Have the hosts run EARLIER until they upgrade. Return the stores and epochs with which any of them does."""
    upgraded_with = set()

    def install(host, spec):
        if spec.self_upgrade is not None and not spec.self_upgrade.staged:
            host.version = spec.self_upgrade.version
            upgraded_with.add((cluster.coordinator.store_kind, spec.store_epoch))

    for host in cluster.hosts:
        host.version, host.on_apply = EARLIER, partial(install, host)
        host.other_facts["architecture"] = platform.machine()
        cluster.do(partial(cluster.coordinator.publisher.update_host, host.name, facts=host.facts))
    cluster.wait(10)
    return upgraded_with


def obey_shutdowns(cluster):
    async def report_done(agent, _, order):
        status = NodeStatus(agent.host.spec.generation, True, agent.host.facts, shutdown=ShutdownStatus(order.step))
        agent.host.is_silent = True
        agent.send(fleet_pb2.ConnectRequest(status=document.encode(status)))

    for host in cluster.hosts:
        host.answers["shutdown"] = report_done


def shutdown_steps(host):
    return [order.step for kind, order in host.orders if kind == "shutdown"]


def test_self_upgrade_runs_alone_and_returns_to_etcd_once_all_versions_match(cluster, tmp_path):
    upgraded_with, version = run_earlier_version(cluster), kubefort.__version__
    packages = (release(tmp_path, EARLIER), release(tmp_path, version))
    state = perform(cluster, "self-upgrade", SelfUpgradeArguments(version, hosts=("cp1",), directories=packages))
    assert (state.status, bool(state.phases[-1].warnings)) == ("succeeded", True), state.error
    assert (
        leading(cluster, lambda each: switch_waits_for(each) == f"cp2 to run Kubefort {version}").store_kind == "sqlite"
    )

    state = perform(cluster, "self-upgrade", SelfUpgradeArguments(version), restarts=True)
    assert (state.error, cluster.coordinator.store_kind) == ("", "etcd")
    assert ({host.version for host in cluster.hosts}, upgraded_with) == ({version}, {("sqlite", 0)})


def test_rolled_back_self_upgrade_continues_from_the_state_before_its_migration(cluster, tmp_path):
    run_earlier_version(cluster)
    own, state_directory = cluster.host("cp1"), on(cluster, "cp1", paths.COORDINATOR)
    own.on_apply = None
    packages = (release(tmp_path, EARLIER), release(tmp_path, kubefort.__version__))
    id = cluster.start("self-upgrade", SelfUpgradeArguments(kubefort.__version__, directories=packages)).id
    cluster.wait_until(lambda: own.spec.self_upgrade and not own.spec.self_upgrade.staged, within=900)
    stop(cluster, "cp1")
    with newer_build.running():
        with_features(Coordinator(state_directory)).close()
    files.write(on(cluster, "cp1", paths.self_upgrade(own.spec.self_upgrade.id)) / "state", "returning")
    rolled_back = Pending("installed", reasons.SELF_UPGRADE_ROLLED_BACK, "was rolled back")
    own.edit_status = lambda spec, status: replace(status, pending=(rolled_back,)) if spec.self_upgrade else status
    start(cluster, "cp1")
    leading(cluster)
    assert cluster.finish(id).error == "cp1 was rolled back"
    assert perform(cluster, "confirm-restore", ConfirmRestoreArguments()).error == ""
    cluster.wait_until(lambda: own.spec.term and own.spec.self_upgrade is None, within=60)


def test_restore_returns_to_etcd_without_old_state_or_revoked_keys(cluster):
    cluster.simulation.promises.may_lose_data = True
    assert perform(cluster, "etcd-snapshot", SnapshotArguments("good")).error == ""
    records = cluster.coordinator.records
    old, root = records.require_cluster().store_epoch, records.operator(store_phases.ROOT)
    assert keys_of(cluster, old)
    old_settings = coordinators.load(on(cluster, "cp3", paths.COORDINATORS))
    stale_directory = shutil.copytree(on(cluster, "cp3", paths.COORDINATOR), cluster.directory / "cp3/stale")
    cluster.do(lambda: records.delete_operator(root.name))

    state = perform(cluster, "etcd-restore", RestoreArguments(snapshot="good", discard=True), restarts=True)
    coordinator = leading(cluster)
    assert (state.error, keys_of(cluster, old)) == ("", [])
    assert (coordinator.store_kind, coordinator.records.require_cluster().store_epoch > old) == ("etcd", True)
    assert not {*coordinator.records.operator(root.name).key_hashes} & {*root.key_hashes}

    # A host that was down meanwhile still has the old state.
    settings = replace(old_settings, key=f"/stale/secrets/store-key-{old}")
    context = HostProcess(cluster.simulation, cluster.host("cp3")).context()
    with contextlib.closing(context.run(Replica, stale_directory, stale_directory / "missing", settings)) as stale:
        with pytest.raises(KubefortError, match="older data"):
            stale.step()
        assert not stale.is_leader


def test_no_phase_runs_before_etcd_has_the_journal(cluster, monkeypatch):
    phases, run = [], SaveSnapshot.run

    def noted(phase, coordinator):
        phases.append(phase.name)
        return run(phase, coordinator)

    monkeypatch.setattr(SaveSnapshot, "run", noted)
    with stalled_etcd():
        cluster.do(lambda: [asyncio.create_task(request_snapshot(cluster))])
        cluster.wait(2)
        assert (cluster.operation("etcd-snapshot").status, phases) == ("running", [])
    assert cluster.finish("etcd-snapshot").status == "succeeded"
    assert phases


def test_nothing_leaves_the_coordinator_before_etcd_has_it(cluster):
    coordinator, host = cluster.coordinator, cluster.host("w1")
    with stalled_etcd():
        cluster.do(lambda: coordinator.publisher.update_host("w1", restarts={"kubelet": "now"}))
        generation = coordinator.publisher.spec("w1").generation
        request = cluster.do(lambda: [asyncio.create_task(request_snapshot(cluster))])[0]
        cluster.wait(2)
        state = cluster.operation("etcd-snapshot")
        assert (request.done(), [each for each in state.phases if each.status == "done"]) == (False, [])
        assert host.spec.generation < generation
    assert (cluster.finish(state.id).error, request.done(), host.spec.generation >= generation) == ("", True, True)

    # Another coordinator takes the lease unnoticed. The clients fail before they send anything.
    kubernetes, members = coordinator.kubernetes(), cluster.do(coordinator.etcd)
    leader = f"{PREFIX}{coordinator.records.require_cluster().store_epoch}/{election.LEADER}".encode()

    async def act_without_the_lease():
        cluster.etcd.data.keys[leader] = b"another one", cluster.etcd.data.revision
        coordinator.publisher.update_host("w1", restarts={"kubelet": "lost"})
        for action in (kubernetes.delete_node("w1"), members.remove(1)):
            with pytest.raises(Unavailable, match="no longer the leader"):
                await action

    cluster.do(act_without_the_lease)
    cluster.etcd.data.keys.pop(leader)
    successor = leading(cluster, lambda each: each is not coordinator)
    assert successor.records.require_host("w1").restarts == host.spec.restarts == {"kubelet": "now"}
    assert host.spec.generation <= successor.publisher.spec("w1").generation


def test_a_snapshot_keeps_its_file_until_etcd_has_its_deletion(cluster):
    coordinator = cluster.coordinator
    file = snapshots.path(coordinator, cluster.do(snapshots.create(coordinator, "a")))
    with stalled_etcd():
        (deletion,) = cluster.do(lambda: [asyncio.create_task(snapshots.delete(coordinator, "a"))])
        cluster.wait(1)
        assert (SNAPSHOT_TABLE.all(coordinator.records), file.exists()) == ([], True)
    assert (cluster.do(deletion), file.exists()) == (True, False)


def force_takeover(cluster, name):
    files.write(marker := on(cluster, name, paths.FORCE_TAKEOVER), cluster.host(name).address)
    return marker


def test_scheduler_returns_to_etcd_after_a_takeover(cluster):
    old = cluster.coordinator.records.require_cluster().store_epoch
    stop(cluster, *PLANES)
    force_takeover(cluster, "cp1")
    start(cluster, "cp1")
    assert leading(cluster).store_kind == "sqlite"
    coordinator = leading(cluster, lambda each: each.store_kind == "etcd")
    assert (coordinator.records.require_cluster().store_epoch > old, keys_of(cluster, old)) == (True, [])


def test_an_election_withdraws_the_takeover_of_a_killed_kfctl(cluster):
    marker = force_takeover(cluster, "cp2")  # only a coordinator that is starting takes over
    cluster.wait(5)
    assert (marker.exists(), cluster.coordinator.store_kind) == (False, "etcd")


def test_takeover_without_quorum_has_the_last_revocation_and_waits_for_all_hosts(cluster):
    assert perform(cluster, "etcd-snapshot", SnapshotArguments("good")).error == ""
    token = cluster.call("CreateToken", role="worker", uses=1).token.partition(".")[0]
    directory = on(cluster, "cp2", paths.COORDINATOR)
    with copy_on(cluster, "cp2") as behind:
        assert token in [each.id for each in Records(behind.store).tokens()]
        position = replica_status.describe(Records(behind.store), directory).position
        assert (behind.sees_leader, position[2]) == (True, behind.store.applied_index.last)
    cluster.do(lambda: cluster.coordinator.records.delete_token(token))
    cluster.power_off("cp1", "cp3")
    assert [each.name for each in list_snapshots(directory)] == ["good"]

    force_takeover(cluster, "cp2")
    start(cluster, "cp2")
    coordinator = leading(cluster, lambda each: each.store_kind == "sqlite")
    assert (cluster.simulation.leader.name, coordinator.records.require_cluster().store_epoch) == ("cp2", 0)
    assert token not in [each.id for each in coordinator.records.tokens()]
    cluster.power_on("cp1")
    leading(cluster, lambda each: switch_waits_for(each) == "the agent on cp3 to connect")
    assert perform(cluster, "store", StoreArguments("sqlite")).error == ""
    leading(cluster, lambda each: not switch_waits_for(each))


def test_automatic_store_waits_for_disk_space_and_needs_no_operation(cluster):
    cluster.host("cp3").answers["health"] = orders.health(HostHealth(spare_bytes=-(5 << 20)))
    for setting in ("sqlite", "auto"):
        assert perform(cluster, "store", StoreArguments(setting)).error == ""
        cluster.wait(10)
    coordinator = leading(cluster, lambda each: switch_waits_for(each).startswith("5 MiB more free disk space on cp3"))
    operations = len(cluster.operations)
    assert coordinator.records.require_cluster().store_epoch == 0
    cluster.host("cp3").answers["health"] = orders.health(HostHealth(spare_bytes=1 << 30))
    records = leading(cluster, lambda each: each.store_kind == "etcd").records
    assert (records.require_cluster().cluster.store, len(records.operations())) == ("auto", operations)


def test_store_moves_the_state_out_of_etcd_and_back(cluster):
    for store in ("sqlite", "etcd"):
        assert perform(cluster, "store", StoreArguments(store)).error == ""
        assert leading(cluster).store_kind == store
        cluster.wait(10)


def test_removals_leave_etcd_before_the_last_control_plane_host(cluster):
    for name, store in (("cp3", "etcd"), ("cp2", "sqlite")):
        assert perform(cluster, "reset", ResetArguments(name, force=True)).error == ""
        assert cluster.coordinator.store_kind == store
    assert cluster.coordinator.records.require_cluster().store_epoch == 0


def test_a_coordinator_with_a_full_disk_lets_the_others_campaign_first(cluster, monkeypatch):
    usage = shutil.disk_usage(cluster.directory)
    with copy_on(cluster, "cp2") as follower:
        monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=10 << 30))
        assert follower._campaign_delay_s() == 0
        monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=0))
        assert follower._campaign_delay_s() == CAMPAIGN_DELAY_S


def test_a_follower_has_the_current_password_of_a_bmc(cluster):
    for password in (b"old", b"new"):
        bmc = Bmc("ipmi://192.0.2.104", "admin", cluster.coordinator.pki.store_file(password))
        assert perform(cluster, "power-settings", PowerSettingsArguments({"w1": bmc})).error == ""
    with copy_on(cluster, "cp2") as follower:
        assert Records(follower.store).require_host("w1").bmc == bmc
        stored = [content for name, content in follower.store.items("file") if name.startswith("secrets/file-")]
        assert stored == [b"new"]


def test_a_leader_that_stops_with_its_host_stores_the_shutdown(cluster, monkeypatch):
    async def powering_off():
        return "shutdown"

    monkeypatch.setattr(shutdown, "under_way", powering_off)
    former = cluster.coordinator
    cluster.do(lambda: former.publisher.update_host("cp1", bmc=Bmc("ipmi://192.0.2.101", "admin", "missing")))
    cluster.power_off("cp1", cleanly=True)
    assert (
        POWER_RECORD.of(leading(cluster, lambda each: each is not former).records.require_host("cp1")).announced
        == "shutdown"
    )


def test_a_new_leader_continues_the_shutdown_that_its_host_has_heard_of(cluster, monkeypatch):
    obey_shutdowns(cluster)
    stop(cluster, *PLANES)
    countdown = Countdown(3600.0, time.monotonic() + 3600.0, "high-priority")
    files.write(on(cluster, "cp1", paths.COUNTDOWN), document.encode(countdown))
    start(cluster, "cp1")
    coordinator = leading(cluster, lambda each: each.shutdown.state and each.shutdown.state.status == "succeeded")
    assert [shutdown_steps(host) for host in cluster.hosts] == [[*STEPS[2:]]] * 4
    assert not SNAPSHOT_TABLE.all(coordinator.records)

    power_ons = []
    monkeypatch.setattr(LostQuorum, "run_if_due", lambda *_: asyncio.to_thread(power_ons.append, None))
    stop(cluster, "cp1")
    cluster.power_off("cp2", "cp3")
    start(cluster, "cp1")
    cluster.wait(30)
    assert not power_ons
    on(cluster, "cp1", paths.COUNTDOWN).unlink()
    cluster.wait(30)
    assert power_ons


def test_without_quorum_a_replica_serves_the_shutdown_and_nothing_else(cluster):
    class Reachable(leadership.Server):
        """The simulated network leads only to the server that an election knows."""

        async def start(self, listen):
            await super().start(listen)
            cluster.simulation.processes[cluster.host("cp1")].election.server = self
            cluster.start_agent(*PLANES, "w1")  # one that comes later gets only the later steps

    cluster.replace(f"{leaderless_shutdown.__name__}.Server", Reachable)
    obey_shutdowns(cluster)
    stop(cluster, *PLANES)
    cluster.host("cp2").stop("etcd")
    cluster.host("cp3").stop("etcd")
    specs, stored = [len(host.specs) for host in cluster.hosts], files.sha256(on(cluster, "cp1", paths.REPLICA))
    start(cluster, "cp1")
    request = {"kubefort.system.paths.SHUTDOWN_REQUEST": on(cluster, "cp1", paths.SHUTDOWN_REQUEST)}
    result = cluster.kfctl_on("cp1", "shutdown --yes --deadline=10m", replaced=request)
    assert result.exit_code == 0, result.output
    assert [[*dict.fromkeys(shutdown_steps(host))] for host in cluster.hosts] == [[*STEPS]] * 4
    with pytest.raises(KubefortError):
        cluster.start("etcd-snapshot", SnapshotArguments())
    assert [len(host.specs) for host in cluster.hosts] == specs
    assert files.sha256(on(cluster, "cp1", paths.REPLICA)) == stored
