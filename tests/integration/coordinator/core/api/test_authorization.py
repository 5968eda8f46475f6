"""Every RPC is called by every kind of caller over real TLS, and the result is compared with the expected access."""

import asyncio
import datetime
import time
from collections.abc import Iterable
from typing import Any

import grpc
import grpc.aio
import pytest
from kubefort.model import document
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Event, NodeStatus
from kubefort.pki import identity
from kubefort.pki.ca import CertificateAuthority
from kubefort.pki.identity import Identity
from kubefort.v1 import control_pb2, fleet_pb2
from kubefort.v1.control_pb2_grpc import ControlServiceStub
from kubefort.v1.fleet_pb2_grpc import EnrolmentServiceStub, FleetServiceStub
from kubefort_coordinator.core.pki.tokens import Tokens
from kubefort_coordinator.core.state.records.documents import OperatorRecord, TokenRecord

from tests.explore.callers import Stream, events
from tests.support.coordinator.loopback import LONG, Loopback
from tests.support.coordinator.records import node
from tests.support.fleet.cluster import populate

AGENTS, OPERATOR = {"worker", "control plane"}, {"operator"}
WRITERS = {*OPERATOR, "role operator"}
READERS = {*WRITERS, "role viewer"}
ALL_CALLERS = {
    *AGENTS,
    *READERS,
    "anonymous",
    "revoked agent",
    "expired agent",
    "revoked operator",
    "expired operator",
    "operator of another CA",
}
OUT = (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.UNIMPLEMENTED)


def table(joining: str, artifact: str) -> list[tuple[str, Any, set[str]]]:
    """Return rows of method, valid request and allowed callers. `joining` is the ID of a join operation."""
    request = identity.new_csr(identity.new_key(), "")
    secret, sign = fleet_pb2.FetchSecretRequest, fleet_pb2.SignCertificateRequest
    enrol = fleet_pb2.EnrolRequest(token="?", facts=FACTS, csr=request)
    return [
        ("EnrolmentService/Enrol", enrol, ALL_CALLERS),
        ("FleetService/Connect", fleet_pb2.ConnectRequest(hello=fleet_pb2.Hello(protocol=1, time=time.time())), AGENTS),
        ("FleetService/SignCertificate", sign(name="kubelet", csr=request), AGENTS),
        ("FleetService/SignCertificate", sign(name="apiserver", csr=request), {"control plane"}),
        ("FleetService/FetchSecret", secret(name="pki/ca.crt"), AGENTS),
        ("FleetService/FetchSecret", secret(name="pki/ca.key"), {"control plane"}),
        ("FleetService/FetchSecret", secret(name="file-" + "0" * 32), set()),
        ("FleetService/FetchSecret", secret(name="pki/sa.key"), {"control plane"}),
        ("FleetService/FetchArtifact", fleet_pb2.FetchArtifactRequest(sha256=artifact), AGENTS),
        ("FleetService/Holding", fleet_pb2.HoldingRequest(id="?"), AGENTS),
        ("FleetService/ReportChecks", fleet_pb2.ReportChecksRequest(id="?", checks=b"[]"), AGENTS),
        ("FleetService/ReportHealth", fleet_pb2.ReportHealthRequest(id="?", health=b"{}"), AGENTS),
        ("FleetService/ReportKeys", fleet_pb2.ReportKeysRequest(id="?"), AGENTS),
        ("FleetService/ReportProbe", fleet_pb2.ReportProbeRequest(id="?"), AGENTS),
        ("FleetService/AnnounceShutdown", fleet_pb2.AnnounceShutdownRequest(), AGENTS),
        ("FleetService/SendLog", fleet_pb2.SendLogRequest(id="?"), AGENTS),
        ("FleetService/RenewIdentity", fleet_pb2.RenewIdentityRequest(csr="?"), AGENTS | READERS),
        ("FleetService/GetTrust", fleet_pb2.GetTrustRequest(), READERS),
        ("FleetService/WatchOwnOperation", fleet_pb2.WatchOwnOperationRequest(), AGENTS),
        ("ControlService/StartOperation", control_pb2.StartOperationRequest(kind="?"), OPERATOR),
        ("ControlService/StartPlan", control_pb2.StartPlanRequest(kind="?"), OPERATOR),
        ("ControlService/WatchOperation", control_pb2.WatchOperationRequest(id=joining), READERS),
        ("ControlService/AbortOperation", control_pb2.AbortOperationRequest(id=joining), WRITERS),
        ("ControlService/ResumeOperation", control_pb2.ResumeOperationRequest(id=joining), WRITERS),
        ("ControlService/GetOverview", control_pb2.GetOverviewRequest(), READERS),
        ("ControlService/CompareClusterFile", control_pb2.CompareClusterFileRequest(), READERS),
        ("ControlService/GetEtcdStatus", control_pb2.GetEtcdStatusRequest(), READERS),
        ("ControlService/WatchEvents", control_pb2.WatchEventsRequest(), READERS),
        ("ControlService/ReadLog", control_pb2.ReadLogRequest(host="cp-1", query=b'{"component": "?"}'), OPERATOR),
        ("ControlService/CreateToken", control_pb2.CreateTokenRequest(role="worker"), WRITERS),
        ("ControlService/ListTokens", control_pb2.ListTokensRequest(), WRITERS),
        ("ControlService/DeleteToken", control_pb2.DeleteTokenRequest(id="abcdef"), OPERATOR),
        ("ControlService/ListOperators", control_pb2.ListOperatorsRequest(), READERS),
        ("ControlService/RevokeOperator", control_pb2.RevokeOperatorRequest(name="other"), OPERATOR),
        ("ControlService/CreateOperator", control_pb2.CreateOperatorRequest(name="new", role="?"), OPERATOR),
        ("ControlService/SetOperatorRole", control_pb2.SetOperatorRoleRequest(name="other", role="?"), OPERATOR),
        ("ControlService/ReadAudit", control_pb2.ReadAuditRequest(), OPERATOR),
        ("ControlService/RevokeHost", control_pb2.RevokeHostRequest(name="spare"), WRITERS),
        ("ControlService/PauseHost", control_pb2.PauseHostRequest(name="cp-2"), OPERATOR),
        ("ControlService/GetPower", control_pb2.GetPowerRequest(name="?"), OPERATOR),
        ("ControlService/ShutDownCluster", control_pb2.ShutDownClusterRequest(seconds=60, dry_run=True), OPERATOR),
        ("ControlService/IssueKubeconfig", control_pb2.IssueKubeconfigRequest(csr=request), OPERATOR),
        ("ControlService/GetClusterFile", control_pb2.GetClusterFileRequest(), OPERATOR),
        ("ControlService/StoreFile", control_pb2.StoreFileRequest(dry_run=True), OPERATOR),
        ("ControlService/UploadFile", control_pb2.UploadFileRequest(upload="0" * 16), OPERATOR),
        ("ControlService/SaveBackup", control_pb2.SaveBackupRequest(dry_run=True), OPERATOR),
        ("ControlService/RecordBackup", control_pb2.RecordBackupRequest(), OPERATOR),
        ("ControlService/AddBundle", control_pb2.AddBundleRequest(directory="relative"), OPERATOR),
        ("ControlService/ListBundles", control_pb2.ListBundlesRequest(), READERS),
    ]


FACTS = b'{"hostname": "new", "machineId": "m", "address": "192.0.2.99"}'


def methods() -> set[str]:
    files = (control_pb2.DESCRIPTOR, fleet_pb2.DESCRIPTOR)
    services = [service for file in files for service in file.services_by_name.values()]
    return {f"{service.name}/{method.name}" for service in services for method in service.methods}


def callers(loopback: Loopback, agents: dict[str, Identity]) -> dict[str, Identity | None]:
    """Return a client certificate for each kind of caller. The invalid ones from the fleet CA were valid once."""
    fleet, foreign = loopback.coordinator.pki.fleet_ca, CertificateAuthority.from_key(identity.new_key(), "foreign")
    ended = datetime.timedelta(minutes=-1)

    def signed(ca: Any, name: str, organization: str, **more: Any) -> Identity:
        key = identity.new_key()
        certificate = ca.sign(identity.new_csr(key, ""), name, (organization,), **more)
        return Identity(key, certificate, fleet.certificate)

    return {
        "anonymous": None,
        "worker": agents["w-0001"],
        "control plane": agents["cp-1"],
        "role viewer": loopback.add_operator("vera", "viewer"),
        "role operator": loopback.add_operator("otto", "operator"),
        "operator": loopback.operator,
        "revoked agent": signed(fleet, "w-0001", identity.AGENTS),
        "expired agent": signed(fleet, "w-0001", identity.AGENTS, lifetime=ended),
        "revoked operator": signed(fleet, "admin", identity.OPERATORS),
        "expired operator": signed(fleet, "admin", identity.OPERATORS, lifetime=ended),
        "operator of another CA": signed(foreign, "admin", identity.OPERATORS),
    }


async def is_allowed(stubs: dict[str, Any], method: str, request: Any, tries: int = 5) -> bool:
    service, _, name = method.partition("/")
    call = getattr(stubs[service], name)
    try:
        if name == "Connect":
            stream = call(iter([request]), timeout=LONG)
            return await stream.read() is not grpc.aio.EOF
        answer = call(iter([request]) if name == "SendLog" else request, timeout=LONG)
        if hasattr(answer, "read"):
            assert await answer.read() is not grpc.aio.EOF
            answer.cancel()
        else:
            await answer
    except grpc.aio.AioRpcError as error:
        if error.code() in OUT:
            return False
        # grpc.aio loses the status of a refusal that arrives while it is sending a stream's first message.
        if error.code() is grpc.StatusCode.INTERNAL and name in ("Connect", "SendLog") and tries > 1:
            return await is_allowed(stubs, method, request, tries - 1)
        if error.code() is not grpc.StatusCode.INVALID_ARGUMENT:
            raise
    return True


async def calls(loopback: Loopback, who: Identity | None, rows: Iterable[tuple[str, Any, set[str]]]) -> list[bool]:
    """Return, for each row, whether the caller is allowed."""
    ca = loopback.operator.ca
    loopback.coordinator.tokens = Tokens(loopback.coordinator.records)  # forget the wrong tokens of earlier callers
    fleet = identity.channel(loopback.fleet_address, who) if who else None
    async with identity.enrolment_channel(loopback.enrolment_address, ca) as open_to_all:
        other = fleet or identity.enrolment_channel(loopback.fleet_address, ca)
        stubs = {
            "EnrolmentService": EnrolmentServiceStub(open_to_all),
            "FleetService": FleetServiceStub(other),
            "ControlService": ControlServiceStub(other),
        }
        async with other:
            return [await is_allowed(stubs, method, request) for method, request, _ in rows]


async def test_every_rpc_allows_exactly_the_expected_callers(loopback, tmp_path):
    agents = populate(loopback.coordinator, tmp_path / "bundles", 4)
    joining = (await loopback.host("spare").enrol(await loopback.token("worker"))).operation_id
    records, sessions = loopback.coordinator.records, loopback.coordinator.sessions
    sessions.connected("cp-2")  # PauseHost waits until the host has seen its spec
    sessions.status("cp-2", NodeStatus(1000, True, records.require_host("cp-2").facts))
    records.put_operator(OperatorRecord("other", ()))
    records.put_token(TokenRecord("abcdef", "", "control-plane", 1, time.time() + 3600))
    rows = table(joining, loopback.coordinator.publisher.artifacts()[0].sha256)
    assert {method for method, _, _ in rows} == methods()
    who = callers(loopback, agents)
    assert set(who) == ALL_CALLERS
    found = {name: await calls(loopback, caller, rows) for name, caller in who.items()}
    for number, (method, request, expected) in enumerate(rows):
        assert {name for name in found if found[name][number]} == expected, f"{method} {request}"


def test_agent_can_act_only_for_its_own_host(cluster):
    worker = cluster.host("w1")
    cluster.stop_agent("w1")
    csr = identity.new_csr(worker.key, "system:node:cp1")
    signed = cluster.call("SignCertificate", worker, name="kubelet", csr=csr)
    assert Identity("", signed.certificate, "").common_name == "system:node:w1"
    assert Identity("", cluster.call("RenewIdentity", worker, csr=csr).certificate, "").common_name == "w1"
    stream = Stream(cluster, worker)
    assert stream.kinds == ["routes", "spec"]
    assert document.decode(stream.received[1].spec, NodeSpec, "spec").node.name == "w1"
    stream.send(event=Event(1.0, "cp1", "Forged", "by w1"))
    assert [event.host for event in events(cluster, "Forged")] == ["w1"]


async def test_a_refused_agent_gets_the_reason_even_if_its_hello_is_late(loopback):
    worker = await node(loopback)
    loopback.coordinator.publisher.update_host(worker.name, key_hashes=())
    async with worker.stub() as stub:
        late, silent = stub.Connect(timeout=LONG), stub.Connect(timeout=LONG)
        await late.wait_for_connection()
        await asyncio.sleep(0.1)
        await late.write(fleet_pb2.ConnectRequest(hello=fleet_pb2.Hello(protocol=1, time=time.time())))
        for call in (late, silent):
            with pytest.raises(grpc.aio.AioRpcError, match="replaced or revoked"):
                await call.read()
