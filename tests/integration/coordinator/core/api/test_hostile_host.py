"""A host, or the holder of a join token, cannot decide what only an operator may decide. TLS and gRPC are real."""

import asyncio
import time
from collections.abc import Awaitable
from typing import Any

import grpc.aio
import msgspec
import pytest
from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.model import document
from kubefort.model.hosts.status import Check, NodeStatus
from kubefort.model.operations.operation import OperationState, PhaseState, ResetArguments, RestartArguments
from kubefort.model.settings.cluster import HostEntry, VirtualIP
from kubefort.pki import identity
from kubefort.system.retry import within
from kubefort.v1 import control_pb2, fleet_pb2
from kubefort.v1.fleet_pb2_grpc import EnrolmentServiceStub, FleetServiceStub
from kubefort_coordinator.core.api import own_operation
from kubefort_coordinator.core.api.permissions import role_for_request
from kubefort_coordinator.core.operations import join, reset
from kubefort_coordinator.core.state.records.documents import OperationRecord
from kubefort_coordinator.features.backups.records import SNAPSHOT_TABLE, SnapshotRecord

from tests.support.coordinator.kinds import OPERATION_TYPES
from tests.support.coordinator.records import CLUSTER, node
from tests.support.coordinator.running import ENTRIES, Running
from tests.support.coordinator.world import LONG, Host, World

SECRET = fleet_pb2.FetchSecretRequest(name="pki/ca.crt")
FAILING = (Check("Swap", "error", "swap is on"),)
SMALL = (ENTRIES[0], ENTRIES[3])


async def error_of(call: Awaitable[Any]) -> KubefortError:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await within(LONG, call)
    return identity.as_error(caught.value)


async def revoke(world: World, name: str) -> None:
    async with world.control() as stub:
        await stub.RevokeHost(control_pb2.RevokeHostRequest(name=name))


async def retry(host: Host, token: str, **facts: Any) -> Any:
    """Enrol again with the host's current key."""
    assert host.identity is not None
    request = fleet_pb2.EnrolRequest(
        token=token,
        csr=identity.new_csr(host.identity.key, ""),
        facts=document.encode(msgspec.structs.replace(host.facts, **facts)),
        time=time.time(),
        bare=True,
    )
    async with identity.enrolment_channel(host.world.enrolment_address, host.identity.ca) as channel:
        return await EnrolmentServiceStub(channel).Enrol(request)


async def own_state(host: Host, *, resume: bool = True) -> OperationState:
    async with host.stub() as stub:
        answer = await stub.WatchOwnOperation(fleet_pb2.WatchOwnOperationRequest(resume=resume)).read()
    return document.decode(answer.operation, OperationState, "operation")


def hello(**fields: Any) -> fleet_pb2.ConnectRequest:
    return fleet_pb2.ConnectRequest(hello=fleet_pb2.Hello(protocol=1, time=time.time(), **fields))


def reasons(world: World) -> list[str]:
    return [event.reason for _, event in world.coordinator.records.events()]


@pytest.mark.parametrize("revoked", [False, True])
async def test_only_a_bound_token_takes_the_name_of_a_host(world: World, revoked: bool) -> None:
    host = await node(world)
    refused = [await world.token("worker"), await world.token("worker", host="w-2")]
    if revoked:
        refused.append(await world.token("worker", host="w-1"))
        await revoke(world, "w-1")
        assert isinstance(await error_of(retry(host, refused[0])), Refused)
    before, thief = world.coordinator.records.require_host("w-1"), Host(world, "w-1", address=host.address)
    for token in refused:
        assert isinstance(await error_of(thief.enrol(token)), Refused)
    assert world.coordinator.records.require_host("w-1") == before
    assert (await thief.enrol(await world.token("worker", host="w-1"))).member
    assert reasons(world)[-1] == "HostReadmitted"


async def test_only_a_bound_token_takes_the_name_of_a_node(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    world = running.world
    await running.bootstrap(ENTRIES[:1])
    running.fakes.kubernetes.nodes["legacy"] = {"metadata": {"name": "legacy"}, "spec": {}}
    host, token = world.host("legacy"), await world.token("worker")
    assert isinstance(await error_of(host.enrol(token)), Refused)

    async def down(*_: object) -> None:
        raise Unavailable("no API server responds")

    monkeypatch.setattr(running.fakes.kubernetes, "get", down)
    assert isinstance(await error_of(host.enrol(token)), Unavailable)
    assert world.coordinator.records.host("legacy") is None
    assert (await host.enrol(await world.token("worker", host="legacy"))).operation_id


async def test_only_a_bound_token_takes_the_name_of_a_node_that_is_being_adopted(world: World) -> None:
    records = world.coordinator.records
    records.put_cluster(msgspec.structs.replace(CLUSTER, bootstrapped=False, expected=SMALL))
    records.put_operation(OperationRecord(OperationState("adopt-1", "adopt", "", "paused", ()), {}, ("cp-1", "w-1")))
    host = world.host("w-1")
    assert isinstance(await error_of(host.enrol(await world.token("worker"))), Refused)
    assert (await host.enrol(await world.token("worker", host="w-1"))).certificate


async def test_host_cannot_claim_the_address_of_the_api_or_another_host(world: World) -> None:
    cluster = msgspec.structs.replace(CLUSTER.cluster, vip=VirtualIP("192.0.2.100/24"))
    expected = (HostEntry("w-9", "worker", "192.0.2.9"),)
    record = msgspec.structs.replace(CLUSTER, cluster=cluster, expected=expected, bootstrapped=False)
    world.coordinator.records.put_cluster(record)
    token = await world.token("worker")
    for address in ("192.0.2.100", "10.96.0.1", "192.0.2.9"):
        await error_of(world.host("w-1", address=address).enrol(token))
    assert world.coordinator.records.hosts() == []
    assert (await world.host("w-9", address="192.0.2.9").enrol(token)).certificate


async def test_retried_enrolment_changes_nothing(world: World) -> None:
    host = await node(world)
    before = world.coordinator.records.require_host("w-1")
    assert (await retry(host, await world.token("worker"), architecture="aarch64")).member
    after = world.coordinator.records.require_host("w-1")
    assert msgspec.structs.replace(after, certificate_not_after=before.certificate_not_after) == before


@pytest.mark.parametrize("failed", [False, True])
async def test_host_cannot_undo_the_abort_of_its_join(running: Running, failed: bool) -> None:
    world, runner = running.world, running.world.server.runner
    world.coordinator.records.put_cluster(CLUSTER)
    host, token = world.host("w-1", preflight=FAILING), await world.token("worker", uses=5)
    id = (await host.enrol(token)).operation_id
    if failed:
        host.start()
        assert (await running.end(id)).status == "failed"
    runner.abort(id)
    for attempt in (own_state(host), retry(host, token), host.enrol(token)):
        assert isinstance(await error_of(attempt), Refused)
    assert [each.status for each in runner.states()] == ["aborted"]
    assert runner.resume(id).status == "running"


async def test_host_resumes_its_failed_join_only_so_often(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(own_operation, "MAX_RESUMES", 2)
    running.world.coordinator.records.put_cluster(CLUSTER)
    host, id = await running.join("w-1", "worker", preflight=FAILING)
    for _ in range(2):
        assert (await running.end(id)).status == "failed"
        assert (await own_state(host)).status == "running"
    assert (await running.end(id)).status == "failed"
    assert isinstance(await error_of(own_state(host)), Refused)


async def test_silent_joining_worker_does_not_block_others(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    await running.bootstrap(ENTRIES[:1])
    _, id = await running.join("w-1", "worker", reports=False)
    assert not running.world.coordinator.hosts.are_changing()
    restart = RestartArguments("kube-scheduler")
    assert isinstance(await error_of(running.start("restart", restart)), Refused)
    monkeypatch.setattr(join, "YIELDS_AFTER_S", 0.0)
    await running.start("restart", restart)
    assert running.world.server.runner.state(id).status == "aborted"


async def test_host_sees_only_the_status_of_an_operation_on_the_cluster(world: World) -> None:
    host = await node(world)
    phases = (PhaseState(name="gate", title="Run curl -u admin:hunter2", host="cp-1"),)
    state = OperationState("upgrade-2", "upgrade", "hunter2", "failed", phases, error="hunter2")
    world.coordinator.records.put_operation(OperationRecord(state, {}, ("cp-1", "w-1")))
    assert await own_state(host) == OperationState("upgrade-2", "upgrade", "upgrade", "failed", ())


async def test_worker_cannot_fetch_a_snapshot(world: World) -> None:
    host = await node(world)
    record = SnapshotRecord(
        name="s",
        verified=1.0,
        kubernetes_version="v1.36.2",
        keys=1,
        created=1.0,
        size=1,
        revision=1,
        sha256="a" * 64,
        data_size=1,
        data_sha256="b" * 64,
    )
    SNAPSHOT_TABLE.put(world.coordinator.records, record)
    async with host.stub() as stub:
        call = stub.FetchArtifact(fleet_pb2.FetchArtifactRequest(sha256=record.sha256))
        assert isinstance(await error_of(call.read()), Refused)
    assert "SnapshotMissing" not in reasons(world), "the coordinator must refuse before it looks for the file"


async def test_host_cannot_pause_itself_by_claiming_to_have_diverged(world: World) -> None:
    host, coordinator = await node(world), world.coordinator
    coordinator.publisher.update_cluster(term=1)
    forged = msgspec.structs.replace(coordinator.publisher.spec("w-1"), paused_until=time.time() + 1e6)
    async with host.stub() as stub:
        first, second = stub.Connect(), stub.Connect()
        await first.write(hello(generation=500, spec=document.encode(forged)))
        await world.until(lambda: coordinator.terms.diverged_fields("w-1") == ["paused_until"])
        coordinator.terms.force_sync("w-1")
        await second.write(hello(generation=900, spec=document.encode(forged)))
        assert (await within(LONG, second.read())).routes
        assert (await within(LONG, second.read())).spec
    assert (coordinator.terms.diverged_fields("w-1"), coordinator.hosts.is_paused("w-1")) == ([], False)


async def test_revocation_ends_a_stream_whose_host_has_stopped_reading(world: World) -> None:
    host, coordinator = await node(world), world.coordinator
    session = coordinator.sessions.session("w-1")
    assert host.identity is not None
    who = host.identity
    credentials = grpc.ssl_channel_credentials(who.ca.encode(), who.key.encode(), who.certificate.encode())
    options = [("grpc.ssl_target_name_override", identity.SERVER_NAME), ("grpc.http2.bdp_probe", 0)]
    async with grpc.aio.secure_channel(
        world.fleet_address, credentials, [*options, ("grpc.enable_http_proxy", 0)]
    ) as to:
        call = FleetServiceStub(to).Connect()
        await call.write(hello())
        await world.until(lambda: session.connections == 1)
        for number in range(8):  # more than the flow-control window
            coordinator.publisher.update_host("w-1", labels={"big": str(number) * 200_000})
            await asyncio.sleep(0.02)
        await revoke(world, "w-1")
        await world.until(lambda: session.connections == 0)
        await call.write(fleet_pb2.ConnectRequest(status=document.encode(NodeStatus(1, True, host.facts))))

        async def drain() -> None:
            async for _ in call:
                pass

        assert isinstance(await error_of(drain()), Refused)
    assert session.status is None


async def test_revocation_ends_calls_that_wait_for_their_caller(world: World) -> None:
    host = await node(world)
    async with host.stub() as stub:
        upload, silent = stub.SendLog(), stub.Connect()
        assert (await stub.FetchSecret(SECRET)).content
        await revoke(world, "w-1")
        assert isinstance(await error_of(upload), Refused)
        assert isinstance(await error_of(silent.read()), Refused)


async def test_revocation_ends_an_operators_idle_stream(world: World) -> None:
    world.coordinator.events.record("", "Seen", "by an operator")
    async with world.control() as stub:
        watching = stub.WatchEvents(control_pb2.WatchEventsRequest(follow=True, host=""))
        while b"Seen" not in (await watching.read()).event:
            pass
        world.coordinator.records.delete_operator("admin")
        assert isinstance(await error_of(watching.read()), Refused)


async def test_forced_reset_does_not_wait_for_a_connected_silent_host(running: Running) -> None:
    await running.bootstrap(SMALL)
    host = running.world.host_named("w-1")
    host.reports = False
    id = (await running.start("reset", ResetArguments("w-1", force=True))).id
    async with host.stub() as stub:
        assert isinstance(await error_of(stub.FetchSecret(SECRET)), Refused)
    ended = await running.end(id)
    assert (ended.status, host.specs[-1].stage) == ("succeeded", "absent")
    assert [phase.name for phase in ended.phases if phase.warnings] == ["reset-host"]
    assert running.world.coordinator.records.host("w-1") is None


async def test_host_keeps_its_access_if_a_forced_reset_is_refused(running: Running) -> None:
    await running.bootstrap()
    running.fakes.etcd.sick.add("https://192.0.2.2:2379")
    assert (await running.end((await running.start("reset", ResetArguments("cp-3", force=True))).id)).status == "failed"
    async with running.world.host_named("cp-3").stub() as stub:
        assert (await stub.FetchSecret(SECRET)).content


async def test_forced_reset_aborts_every_rollout_and_nothing_else(world: World) -> None:
    for name, kind in OPERATION_TYPES.items():
        running = OperationRecord(OperationState(f"{name}-1", name, "", "running", ()), {})
        aborts = reset.preempts(ResetArguments("w-1", force=True), running, world.coordinator)
        assert aborts == (kind.needs.name in ("upgrade", "rolling")), name


@pytest.mark.parametrize("repeated", [False, True])
async def test_forced_reset_aborts_a_rollout_that_the_host_stalls(running: Running, repeated: bool) -> None:
    await running.bootstrap(SMALL)
    runner, forced = running.world.server.runner, ResetArguments("w-1", force=True)
    running.world.host_named("w-1").reports = False
    if repeated:
        runner.abort(runner.begin("reset", forced).id)
    stalled = await running.start("restart", RestartArguments("kubelet", hosts=("w-1",)))
    assert isinstance(await error_of(running.start("reset", ResetArguments("w-1"))), Refused)
    assert (await running.end((await running.start("reset", forced)).id)).status == "succeeded"
    assert runner.state(stalled.id).status == "aborted"
    assert (await running.end((await running.start("restart", RestartArguments("kubelet"))).id)).status == "succeeded"


@pytest.mark.parametrize(("kind", "role"), [("restart", "operator"), ("rotate", "admin")])
async def test_forced_reset_needs_the_role_to_abort_the_rollout(world: World, kind: str, role: str) -> None:
    await node(world)
    records, arguments = world.coordinator.records, document.encode(ResetArguments("w-1", force=True))
    request = control_pb2.StartOperationRequest(kind="reset", arguments=arguments)
    records.put_operation(OperationRecord(OperationState(f"{kind}-9", kind, "", "running", ()), {}))
    assert role_for_request("/kubefort.v1.ControlService/StartOperation", request, world.coordinator) == role
    records.delete_operation(f"{kind}-9")


async def test_forced_reset_does_not_queue_behind_a_reset_that_another_host_stalls(running: Running) -> None:
    await running.bootstrap((*SMALL, HostEntry("w-2", "worker")))
    running.world.host_named("w-2").reports = False
    ahead = await running.start("reset", ResetArguments("w-2"))
    assert (
        await running.end((await running.start("reset", ResetArguments("w-1", force=True))).id)
    ).status == "succeeded"
    assert running.world.host_named("w-1").specs[-1].stage == "absent"
    assert running.world.server.runner.state(ahead.id).status == "running"
