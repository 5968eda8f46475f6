"""A host, or the holder of a join token, cannot decide what only an operator may decide."""

import asyncio
import contextlib
import time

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
from kubefort.v1.fleet_pb2_grpc import FleetServiceStub
from kubefort_coordinator.core.api import own_operation
from kubefort_coordinator.core.api.permissions import role_for_request
from kubefort_coordinator.core.state.records.documents import OperationRecord
from kubefort_coordinator.lifecycle.backups.records import SNAPSHOT_TABLE, SnapshotRecord
from kubefort_coordinator.lifecycle.join import operation as join
from kubefort_coordinator.lifecycle.reset import operation as reset

from tests.explore import rest
from tests.explore.callers import Stream, enrol, events, machine, token
from tests.explore.simulation import ADDRESS
from tests.support.coordinator.kinds import OPERATION_TYPES
from tests.support.coordinator.loopback import LONG
from tests.support.coordinator.records import CLUSTER, node

SECRET = fleet_pb2.FetchSecretRequest(name="pki/ca.crt")
FAILING = (Check("Swap", "error", "swap is on"),)
FORCED = ResetArguments("w1", force=True)


def retry(cluster, host, token):
    """Enrol again with the host's current key."""
    return enrol(cluster, host, token, key=host.key, bare=True)


def own_state(cluster, host):
    """Ask to resume the host's operation, and return its first state."""

    async def watch():
        stub = FleetServiceStub(cluster.simulation.channel(host.certificate, [ADDRESS]))
        answers = stub.WatchOwnOperation(fleet_pb2.WatchOwnOperationRequest(resume=True))
        try:
            async with contextlib.aclosing(answers):
                return await anext(answers)
        except grpc.aio.AioRpcError as error:
            raise identity.as_error(error) from None

    return document.decode(cluster.do(watch).operation, OperationState, "operation")


@pytest.mark.parametrize("revoked", [False, True])
def test_only_a_bound_token_takes_the_name_of_a_host(cluster, revoked):
    cluster.stop_agent("w1")
    refused = [token(cluster), token(cluster, host="w2")]
    if revoked:
        refused.append(token(cluster, host="w1"))
        cluster.call("RevokeHost", name="w1")
        with pytest.raises(Refused):
            retry(cluster, cluster.host("w1"), refused[0])
    before, thief = cluster.coordinator.records.require_host("w1"), machine("w1", 2)
    for unbound in refused:
        with pytest.raises(Refused):
            enrol(cluster, thief, unbound)
    assert cluster.coordinator.records.require_host("w1") == before
    assert enrol(cluster, thief, token(cluster, host="w1")).member
    assert cluster.events()[-1].reason == "HostReadmitted"


def test_only_a_bound_token_takes_the_name_of_a_node(cluster):
    cluster.api.register("legacy")
    host, unbound = machine("legacy"), token(cluster)
    with pytest.raises(Refused):
        enrol(cluster, host, unbound)
    cluster.intercept(lambda request: rest.status(503, "ServiceUnavailable"))
    with pytest.raises(Unavailable):
        enrol(cluster, host, unbound)
    assert cluster.coordinator.records.host("legacy") is None
    assert enrol(cluster, host, token(cluster, host="legacy")).operation_id


def test_only_a_bound_token_takes_the_name_of_a_node_that_is_being_adopted(simulate):
    cluster = simulate(0, 0)
    records, expected = cluster.coordinator.records, (HostEntry("cp-1", "control-plane"), HostEntry("w1", "worker"))
    records.put_cluster(msgspec.structs.replace(CLUSTER, bootstrapped=False, expected=expected))
    records.put_operation(OperationRecord(OperationState("adopt-1", "adopt", "", "paused", ()), {}, ("cp-1", "w1")))
    with pytest.raises(Refused):
        enrol(cluster, machine("w1"), token(cluster))
    assert enrol(cluster, machine("w1"), token(cluster, host="w1")).certificate


def test_host_cannot_claim_the_address_of_the_api_or_another_host(simulate):
    cluster = simulate(0, 0)
    settings = msgspec.structs.replace(CLUSTER.cluster, vip=VirtualIP("192.0.2.100/24"))
    expected = (HostEntry("w9", "worker", "192.0.2.9"),)
    records = cluster.coordinator.records
    records.put_cluster(msgspec.structs.replace(CLUSTER, cluster=settings, expected=expected, bootstrapped=False))
    single = token(cluster)
    for address in ("192.0.2.100", "10.96.0.1", "192.0.2.9"):
        with pytest.raises(KubefortError):
            enrol(cluster, machine("w1", address=address, addresses=()), single)
    assert records.hosts() == []
    assert enrol(cluster, machine("w9", 9), single).certificate


def test_retried_enrolment_changes_nothing(cluster):
    host, before = cluster.host("w1"), cluster.coordinator.records.require_host("w1")
    host.other_facts["kernel"] = "another"
    assert retry(cluster, host, token(cluster)).member
    after = cluster.coordinator.records.require_host("w1")
    assert msgspec.structs.replace(after, certificate_not_after=before.certificate_not_after) == before


@pytest.mark.parametrize("failed", [False, True])
def test_host_cannot_undo_the_abort_of_its_join(cluster, failed):
    shared = token(cluster, uses=5)
    host = cluster.join("w3", token=shared, preflight=FAILING, is_silent=not failed)
    cluster.stop_agent("w3")
    assert cluster.operation("join").status == ("failed" if failed else "running")
    id = cluster.abort("join").id
    for attempt in (own_state, lambda *who: retry(*who, shared), lambda *who: enrol(*who, shared)):
        with pytest.raises(Refused):
            attempt(cluster, host)
    assert [state.status for state in cluster.operations if state.kind == "join"] == ["aborted"]
    assert cluster.runner.resume(id).status == "running"


def test_host_resumes_its_failed_join_only_so_often(cluster):
    host = cluster.join("w3", preflight=FAILING)
    for _ in range(own_operation.MAX_RESUMES):
        assert cluster.finish("join").status == "failed"
        assert own_state(cluster, host).status == "running"
    assert cluster.finish("join").status == "failed"
    with pytest.raises(Refused):
        own_state(cluster, host)


def test_silent_joining_worker_does_not_block_others(cluster):
    host = cluster.join("w3", is_silent=True)
    host.is_silent, host.is_stuck = False, True  # it passes the preflight checks, but never prepares itself
    assert not cluster.coordinator.hosts.are_changing()
    restart = RestartArguments("kube-scheduler")
    cluster.wait(join.YIELDS_AFTER_S - 10)
    with pytest.raises(Refused):
        cluster.start("restart", restart)
    cluster.wait(20)
    assert cluster.operation("join").status == "running"
    cluster.start("restart", restart)
    assert cluster.operation("join").status == "aborted"


def test_host_sees_only_the_status_of_an_operation_on_the_cluster(cluster):
    phases = (PhaseState(name="gate", title="Run curl -u admin:hunter2", host="cp1"),)
    state = OperationState("upgrade-2", "upgrade", "hunter2", "failed", phases, error="hunter2")
    cluster.coordinator.records.put_operation(OperationRecord(state, {}, ("cp1", "w1")))
    assert own_state(cluster, cluster.host("w1")) == OperationState("upgrade-2", "upgrade", "upgrade", "failed", ())


def test_worker_cannot_fetch_a_snapshot(cluster):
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
    SNAPSHOT_TABLE.put(cluster.coordinator.records, record)
    with pytest.raises(Refused):
        cluster.call("FetchArtifact", cluster.host("w1"), sha256=record.sha256)
    assert not events(cluster, "SnapshotMissing"), "the coordinator must refuse before it looks for the file"


def test_host_cannot_pause_itself_by_claiming_to_have_diverged(cluster):
    host, coordinator = cluster.host("w1"), cluster.coordinator
    cluster.stop_agent("w1")
    coordinator.publisher.update_cluster(term=1)
    forged = document.encode(msgspec.structs.replace(coordinator.publisher.spec("w1"), paused_until=cluster.now + 1e6))
    Stream(cluster, host, generation=500, spec=forged)
    assert coordinator.terms.diverged_fields("w1") == ["paused_until"]
    coordinator.terms.force_sync("w1")
    assert Stream(cluster, host, generation=900, spec=forged).kinds[:2] == ["routes", "spec"]
    assert (coordinator.terms.diverged_fields("w1"), coordinator.hosts.is_paused("w1")) == ([], False)


def test_revocation_ends_an_operators_idle_stream(cluster):
    began = cluster.now
    cluster.later(30, lambda: cluster.coordinator.records.delete_operator("admin"))
    with pytest.raises(Refused):
        cluster.call("WatchEvents", follow=True)
    assert cluster.now == began + 30


def test_forced_reset_does_not_wait_for_a_connected_silent_host(cluster):
    host = cluster.host("w1")
    host.is_silent = True
    cluster.start("reset", FORCED)
    with pytest.raises(Refused, match="being removed"):
        cluster.call("FetchSecret", host, name=SECRET.name)
    ended = cluster.finish("reset")
    assert (ended.status, host.specs[-1].stage) == ("succeeded", "absent")
    assert [phase.name for phase in ended.phases if phase.warnings] == ["reset-host"]
    assert cluster.coordinator.records.host("w1") is None


def test_host_keeps_its_access_if_a_forced_reset_is_refused(simulate):
    cluster = simulate(3, 2)
    cluster.host("cp2").member.errors = ("corrupt",)
    assert cluster.run("reset", ResetArguments("cp3", force=True)).status == "failed"
    assert cluster.call("FetchSecret", cluster.host("cp3"), name=SECRET.name).content


def test_forced_reset_aborts_every_rollout_and_nothing_else(cluster):
    for name, kind in OPERATION_TYPES.items():
        running = OperationRecord(OperationState(f"{name}-1", name, "", "running", ()), {})
        assert reset.preempts(FORCED, running, cluster.coordinator) == (kind.needs.name in ("upgrade", "rolling")), name


@pytest.mark.parametrize("repeated", [False, True])
def test_forced_reset_aborts_a_rollout_that_the_host_stalls(cluster, repeated):
    cluster.host("w1").is_silent = True
    if repeated:
        cluster.runner.abort(cluster.runner.begin("reset", FORCED).id)
    stalled = cluster.start("restart", RestartArguments("kubelet", hosts=("w1",)))
    with pytest.raises(Refused):
        cluster.start("reset", ResetArguments("w1"))
    assert cluster.run("reset", FORCED).status == "succeeded"
    assert cluster.operation(stalled.id).status == "aborted"
    assert cluster.run("restart", RestartArguments("kubelet")).status == "succeeded"


def test_forced_reset_needs_the_role_to_abort_the_rollout(cluster):
    records = cluster.coordinator.records
    request = control_pb2.StartOperationRequest(kind="reset", arguments=document.encode(FORCED))
    for kind, role in (("restart", "operator"), ("rotate", "admin")):
        records.put_operation(OperationRecord(OperationState(f"{kind}-9", kind, "", "running", ()), {}))
        assert role_for_request("/kubefort.v1.ControlService/StartOperation", request, cluster.coordinator) == role
        records.delete_operation(f"{kind}-9")


def test_forced_reset_does_not_queue_behind_a_reset_that_another_host_stalls(cluster):
    cluster.host("w2").is_silent = True
    ahead = cluster.start("reset", ResetArguments("w2"))
    assert cluster.run("reset", FORCED).status == "succeeded"
    assert cluster.host("w1").specs[-1].stage == "absent"
    assert cluster.operation(ahead.id).status == "running"


# Real connections, whose flow control and half-open calls the simulator lacks


async def error_of(call):
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await within(LONG, call)
    return identity.as_error(caught.value)


async def revoke(loopback, name):
    async with loopback.control() as stub:
        await stub.RevokeHost(control_pb2.RevokeHostRequest(name=name))


async def test_revocation_ends_a_stream_whose_host_has_stopped_reading(loopback):
    host, coordinator = await node(loopback), loopback.coordinator
    session = coordinator.sessions.session("w-1")
    who = host.identity
    credentials = grpc.ssl_channel_credentials(who.ca.encode(), who.key.encode(), who.certificate.encode())
    options = [("grpc.ssl_target_name_override", identity.SERVER_NAME), ("grpc.http2.bdp_probe", 0)]
    async with grpc.aio.secure_channel(
        loopback.fleet_address, credentials, [*options, ("grpc.enable_http_proxy", 0)]
    ) as to:
        call = FleetServiceStub(to).Connect()
        await call.write(fleet_pb2.ConnectRequest(hello=fleet_pb2.Hello(protocol=1, time=time.time())))
        await loopback.until(lambda: session.connections == 1)
        for number in range(8):  # more than the flow-control window
            coordinator.publisher.update_host("w-1", labels={"big": str(number) * 200_000})
            await asyncio.sleep(0.02)
        await revoke(loopback, "w-1")
        await loopback.until(lambda: session.connections == 0)
        await call.write(fleet_pb2.ConnectRequest(status=document.encode(NodeStatus(1, True, host.facts))))

        async def drain() -> None:
            async for _ in call:
                pass

        assert isinstance(await error_of(drain()), Refused)
    assert session.status is None


async def test_revocation_ends_calls_that_wait_for_their_caller(loopback):
    host = await node(loopback)
    async with host.stub() as stub:
        upload, silent = stub.SendLog(), stub.Connect()
        assert (await stub.FetchSecret(SECRET)).content
        await revoke(loopback, "w-1")
        assert isinstance(await error_of(upload), Refused)
        assert isinstance(await error_of(silent.read()), Refused)
