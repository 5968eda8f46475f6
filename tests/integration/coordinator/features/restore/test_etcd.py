"""Restoring etcd after a loss of quorum, and refusing to replace an etcd that has quorum."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from kubefort.errors import Refused, Unavailable
from kubefort.model.hosts import reasons
from kubefort.model.hosts.spec import EtcdMembership, EtcdRestore, NodeSpec
from kubefort.model.hosts.status import NodeStatus, Pending
from kubefort.model.operations.etcd_operation import (
    STOP_PHASE,
    RebuildEtcdArguments,
    RestoreArguments,
    SnapshotArguments,
)
from kubefort.model.operations.operation import OperationState, PhaseState
from kubefort.model.settings.cluster import HostEntry
from kubefort.v1 import fleet_pb2
from kubefort_coordinator.core.api.overview import Overviews
from kubefort_coordinator.core.clients.etcd.client import EtcdClusterMember
from kubefort_coordinator.core.state.records.documents import HostRecord, OperationRecord
from kubefort_coordinator.features.backups import snapshots
from kubefort_coordinator.features.backups.records import SNAPSHOT_TABLE, require_snapshot
from kubefort_coordinator.features.etcd_repair import decision as etcd_repair
from kubefort_coordinator.features.restore import etcd as etcd_restore
from kubefort_coordinator.features.restore import etcd as restore
from msgspec.structs import replace

from tests.support.coordinator.fakes import FakeEtcd
from tests.support.coordinator.running import Running
from tests.support.coordinator.world import LONG

SURVIVORS = ("cp-2", "w-1")


class Lost(FakeEtcd):
    """A fake etcd that has no quorum until a host starts a new one-member cluster."""

    def __init__(self, running: Running) -> None:
        super().__init__()
        self.running = running

    def of(self, *hosts: HostRecord) -> Lost:
        records = self.running.world.coordinator.records
        token = records.require_cluster().etcd_token
        new = [each for each in records.hosts() if token and each.etcd and each.etcd.token == token]
        if new and not self.members_:
            self.found(((new[0].name, f"https://{new[0].address}:2380"),))
        return self

    async def members(self) -> tuple[EtcdClusterMember, ...]:
        if not self.members_:
            raise Unavailable("etcd does not answer: no leader")
        return await super().members()


@pytest.fixture(autouse=True)
async def silent(running: Running) -> AsyncIterator[set[str]]:
    """Repeat the status of each connected host, as agents do every 10 s, except for hosts in the returned set."""
    names: set[str] = set()

    async def report() -> None:
        while True:
            await asyncio.sleep(0.05)
            sessions = running.world.coordinator.sessions
            for host in running.world.hosts:
                session = sessions.session(host.name)
                if session.connections and session.status is not None and host.name not in names:
                    sessions.status(host.name, session.status)

    task = asyncio.create_task(report())
    yield names
    task.cancel()


async def lose_majority(running: Running) -> Lost:
    """Bootstrap a cluster, save a snapshot, and stop cp-1 and cp-3."""
    await running.bootstrap()
    assert (await running.end((await running.start("etcd-snapshot", SnapshotArguments("good"))).id)).error == ""
    for host in running.world.hosts:
        if host.name not in SURVIVORS and host.task is not None:
            host.task.cancel()
            await asyncio.wait({host.task})
    sessions = running.world.coordinator.sessions
    await running.world.until(lambda: sessions.connected_count == len(SURVIVORS))
    etcd = Lost(running)
    running.world.coordinator.etcd = etcd.of  # type: ignore[method-assign,assignment]
    return etcd


async def perform(running: Running, **changes: object) -> OperationState:
    wanted = {"snapshot": "good"} | changes
    return await running.end((await running.start("etcd-restore", RestoreArguments(**wanted))).id)  # type: ignore[arg-type]


@pytest.mark.parametrize("snapshot", ["good", ""])
async def test_restore_runs_on_the_surviving_hosts(
    running: Running, monkeypatch: pytest.MonkeyPatch, snapshot: str
) -> None:
    monkeypatch.setattr(restore, "UNREACHABLE_S", 0.0)
    await lose_majority(running)
    state = await perform(running, snapshot=snapshot)
    assert (state.status, state.error) == ("succeeded", "")
    records = running.world.coordinator.records
    survivor = next(host for host in running.world.hosts if host.name == "cp-2")
    memberships = [spec.etcd for spec in survivor.specs if spec.stage == "node"]
    began = memberships.index(None)
    wanted = EtcdRestore(require_snapshot(records, "good").data if snapshot else None)
    assert next(each.restore for each in memberships[began + 1 :] if each) == wanted
    last = memberships[-1]
    assert last is not None
    assert (last.initial_cluster, last.restore) == ((("cp-2", "https://192.0.2.2:2380"),), None)
    assert records.require_cluster().cluster.endpoint == "192.0.2.2:6443"
    assert all("kubelet" in host.specs[-1].restarts for host in running.world.hosts if host.name in SURVIVORS)
    # The other hosts stop their control planes when they reconnect, and then join the new etcd cluster.
    assert records.require_host("cp-1").etcd is None
    monkeypatch.setattr(etcd_repair, "CONFIRM_S", 0.0)
    assert etcd_repair.member_to_rebuild(running.world.coordinator) is None
    running.world.hosts[0].start()
    lost = RebuildEtcdArguments("cp-1")
    await running.world.until(lambda: etcd_repair.member_to_rebuild(running.world.coordinator) == lost)


async def test_restore_fails_without_changes_if_a_host_disconnects(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(restore, "UNREACHABLE_S", LONG)
    await lose_majority(running)
    begun = await running.start("etcd-restore", RestoreArguments("cp-2", SURVIVORS, ""))
    next(host.task for host in running.world.hosts if host.name == "w-1" and host.task).cancel()
    await running.world.until(lambda: running.world.coordinator.sessions.connected_count == 1)
    monkeypatch.setattr(restore, "UNREACHABLE_S", 0.0)
    assert "w-1 disconnected" in (await running.end(begun.id)).error
    assert (await perform(running, snapshot="")).status == "succeeded"


async def test_a_dead_host_that_still_looks_connected_is_left_out(running: Running, silent: set[str]) -> None:
    await lose_majority(running)
    silent.add("w-1")
    request = asyncio.create_task(running.start("etcd-restore", RestoreArguments(snapshot="good")))
    assert not (await asyncio.wait({request}, timeout=1.0))[0], "the coordinator waits for w-1"
    await running.world.host_named("w-1").stop()
    record = running.world.coordinator.records.require_operation((await request).id)
    assert (record.hosts, record.arguments["host"]) == (("cp-2",), "cp-2")


async def test_a_connected_host_that_does_not_report_blocks_the_restore(
    running: Running, silent: set[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_restore, "LIVENESS_TIMEOUT_S", 1.0)
    await lose_majority(running)
    silent.add("w-1")
    with pytest.raises(grpc.aio.AioRpcError, match="w-1") as caught:
        await perform(running, host="cp-2", hosts=SURVIVORS)
    assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
    assert "etcd-restore" not in [state.kind for state in running.world.server.runner.states()]


async def test_a_restore_needs_a_connected_control_plane_host(running: Running) -> None:
    await lose_majority(running)
    await running.world.host_named("cp-2").stop()
    with pytest.raises(grpc.aio.AioRpcError, match="kfctl token create --role control-plane"):
        await perform(running)


async def test_etcd_with_quorum_is_replaced_only_with_discard(running: Running) -> None:
    etcd = await lose_majority(running)
    etcd.found((("cp-2", "https://192.0.2.2:2380"),))
    state = await perform(running)
    assert (state.status, "quorum" in state.error) == ("failed", True)
    assert "--discard-current-data" in state.hint
    assert running.world.coordinator.records.require_host("cp-2").etcd is not None
    assert (await perform(running, discard=True)).status == "succeeded"
    assert running.world.host_named("cp-2").specs[-1].snapshots[-1].name.startswith("before-restore-")


async def test_only_the_restoring_host_can_fetch_the_decrypted_data(running: Running) -> None:
    await running.bootstrap()
    await running.end((await running.start("etcd-snapshot", SnapshotArguments("good"))).id)
    coordinator = running.world.coordinator
    record = require_snapshot(coordinator.records, "good")

    async def fetch(name: str, sha256: str) -> bytes:
        host = next(host for host in running.world.hosts if host.name == name)
        async with host.stub() as stub:
            call = stub.FetchArtifact(fleet_pb2.FetchArtifactRequest(sha256=sha256), timeout=LONG)
            return b"".join([answer.chunk async for answer in call])

    assert await fetch("cp-1", record.sha256) == snapshots.path(coordinator, record).read_bytes()
    with pytest.raises(Exception, match="no bundle has the artifact"):
        await fetch("cp-1", record.data_sha256)
    membership = coordinator.records.require_host("cp-1").etcd
    assert membership is not None
    coordinator.publisher.update_host("cp-1", etcd=type(membership)((), "new", "t", EtcdRestore(record.data)))
    assert (await fetch("cp-1", record.data_sha256)).startswith(b"etcdetcd")
    with pytest.raises(Exception, match="no bundle has the artifact"):
        await fetch("w-1", record.data_sha256)


async def test_only_control_plane_host_is_restored_onto_an_empty_disk(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(restore, "UNREACHABLE_S", 0.0)
    await running.bootstrap((HostEntry("cp-1", "control-plane"),))
    assert (await running.end((await running.start("etcd-snapshot", SnapshotArguments("good"))).id)).error == ""
    host, coordinator = running.world.hosts[0], running.world.coordinator
    await host.stop()
    coordinator.etcd = Lost(running).of  # type: ignore[method-assign,assignment]
    answer = await host.enrol(await running.world.token("control-plane", host=host.name), bare=True)
    await running.world.until(lambda: coordinator.records.require_host("cp-1").stage == "etcd")
    state = await perform(running, host="cp-1", hosts=("cp-1",))
    assert (state.status, state.error) == ("succeeded", "")
    assert coordinator.records.require_operation(answer.operation_id).state.status == "aborted"
    assert coordinator.records.require_host("cp-1").joined


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(restore, "UNREACHABLE_S", 0.0)


def was_stopped(running: Running) -> bool:
    return any(spec.etcd is None for spec in running.world.host_named("cp-2").specs if spec.stage == "node")


def waits_in(running: Running, id: str, phase: str) -> bool:
    return any(each.name == phase and each.waiting_for for each in running.world.server.runner.state(id).phases)


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("file_name", ["good.tar", "renamed"])
async def test_a_snapshot_whose_file_is_gone_is_restored_after_its_import(
    running: Running, tmp_path: Path, file_name: str
) -> None:
    """A restored coordinator has the records of its snapshots, but not their files."""
    await lose_majority(running)
    coordinator, file = running.world.coordinator, tmp_path / file_name
    shutil.move(snapshots.path(coordinator, require_snapshot(coordinator.records, "good")), file)

    def listed() -> list[tuple[str, bool]]:
        overview = Overviews(coordinator, running.world.server.runner).overview()
        return [(each.name, each.verified > 0) for each in overview.snapshots]

    assert listed() == [("good", False)]
    with pytest.raises(grpc.aio.AioRpcError, match="kfctl etcd snapshot add"):
        await perform(running)
    await snapshots.add(coordinator, file)
    assert (listed(), was_stopped(running)) == ([("good", True)], False)
    assert (await perform(running)).status == "succeeded"


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("snapshot", ["good", ""])
async def test_nothing_stops_until_the_host_has_tested_the_restore(running: Running, snapshot: str) -> None:
    await lose_majority(running)
    host, records = running.world.host_named("cp-2"), running.world.coordinator.records
    host.fault = lambda spec, status: replace(status, restore_check="")
    begun = await running.start("etcd-restore", RestoreArguments(snapshot=snapshot))
    await running.world.until(lambda: waits_in(running, begun.id, restore.TryRestore.name))
    running.world.server.runner.abort(begun.id)
    assert records.require_host("cp-2").restore_check is None, "the host deletes the decrypted snapshot"
    failure = Pending("restore-check", reasons.RESTORE_CHECK_FAILED, "no space left on device")
    host.fault = lambda spec, status: replace(status, restore_check="", converged=False, pending=(failure,))
    assert failure.message in (await perform(running, snapshot=snapshot)).error
    assert not was_stopped(running)


@pytest.mark.usefixtures("impatient")
async def test_the_data_of_a_host_can_be_restored_after_an_abort(running: Running) -> None:
    await lose_majority(running)
    host, comparing = running.world.host_named("cp-2"), Pending("", reasons.COMPARING, "comparing")

    def slow(spec: NodeSpec, status: NodeStatus) -> NodeStatus:
        return status if spec.etcd else replace(status, converged=False, pending=(comparing,))

    host.fault = slow
    begun = await running.start("etcd-restore", RestoreArguments(snapshot="good"))
    await running.world.until(lambda: waits_in(running, begun.id, STOP_PHASE))
    running.world.server.runner.abort(begun.id)
    full = Pending("snapshot good", reasons.RECONCILE_FAILED, "the disk is full")
    host.fault = lambda spec, status: status if spec.etcd else replace(status, converged=False, pending=(full,))
    state = await perform(running, snapshot="", host="cp-2")
    assert (state.status, state.error) == ("succeeded", "")
    assert EtcdRestore() in [spec.etcd.restore for spec in host.specs if spec.etcd]


async def test_a_member_that_an_aborted_restore_stopped_is_not_rebuilt(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_repair, "CONFIRM_S", 1e-9)
    await running.bootstrap()
    coordinator = running.world.coordinator
    coordinator.publisher.update_host("cp-3", etcd=None)
    etcd_repair.member_to_rebuild(coordinator)  # starts the timer
    assert etcd_repair.member_to_rebuild(coordinator) == RebuildEtcdArguments("cp-3")
    phases = (PhaseState(STOP_PHASE, "Stop", "done", 1.0, 2.0),)
    aborted = OperationState("etcd-restore-9", "etcd-restore", "Restore", "aborted", phases)
    coordinator.records.put_operation(OperationRecord(aborted, {}, ("cp-1", "cp-2", "cp-3")))
    assert etcd_repair.member_to_rebuild(coordinator) is None
    coordinator.publisher.update_host("cp-1", etcd=EtcdMembership((), "new", "restored-1"))
    (warning,) = etcd_restore.warnings(RestoreArguments("cp-1", ("cp-1", "cp-2", "cp-3")), coordinator)
    assert "member.before-restored-1" in warning


@pytest.mark.usefixtures("impatient")
async def test_a_resumed_restore_does_not_replace_an_etcd_that_has_recovered(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    etcd = await lose_majority(running)

    async def fail(*_: object) -> None:
        raise Refused("interrupted")

    with monkeypatch.context() as patch:
        patch.setattr(restore.StopControlPlanes, "run", fail)
        first = await perform(running)
    etcd.found((("cp-2", "https://192.0.2.2:2380"),))
    again = await perform(running)
    assert (again.id, "--discard-current-data" in again.hint, was_stopped(running)) == (first.id, True, False)


@pytest.mark.usefixtures("impatient")
async def test_a_restore_accounts_for_what_happened_after_the_snapshot(running: Running) -> None:
    await lose_majority(running)
    coordinator = running.world.coordinator
    saved = replace(require_snapshot(coordinator.records, "good"), encryption_keys=("secretbox:key3",), cas=("old",))
    SNAPSHOT_TABLE.put(coordinator.records, saved)
    coordinator.pki.ensure_key("encryption", 2, "ECDSA-P256")
    cluster = replace(coordinator.records.require_cluster().cluster, encryption_at_rest=True)
    coordinator.publisher.update_cluster(
        cluster=cluster, key_versions={"encryption": 2}, revision=saved.revision + 10**9
    )
    for unconfirmed, message in ((True, "kfctl restore"), (False, "key3")):
        coordinator.publisher.update_cluster(unconfirmed=unconfirmed)
        with pytest.raises(grpc.aio.AioRpcError, match=message):
            await perform(running)
    SNAPSHOT_TABLE.put(
        coordinator.records, replace(saved, encryption_keys=(*coordinator.pki.encryption_key_names((1,)),))
    )
    api: Any = coordinator.kubernetes()
    api.listed.append({"kind": "Secret", "metadata": {"name": "password", "namespace": "default"}})
    api.nodes["w-1"]["spec"]["unschedulable"] = True
    state = await perform(running)
    assert (state.status, state.error) == ("succeeded", "")
    assert any("different cluster CA" in each for each in state.warnings)
    assert any("w-1" in each.warnings for each in state.phases if each.name == restore.ReportOldNodes.name)
    assert ("Secret", "password", {}) in api.patches, "it is encrypted with the current key again"
    specs = running.world.host_named("cp-2").specs
    assert EtcdRestore(saved.data, 10**9) in [spec.etcd.restore for spec in specs if spec.etcd]
