"""A fake coordinator with scripted responses. It serves real TLS on loopback, in a thread with its own event loop."""

import asyncio
import datetime
import hashlib
import ipaddress
import threading
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from typing import Any

import grpc
import grpc.aio
import msgspec
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID
from kfctl.api.credentials import Operator
from kubefort.diagnosis import host_rows
from kubefort.errors import KubefortError
from kubefort.model import document
from kubefort.model.access import AuditEntry
from kubefort.model.hosts.log import LogLine
from kubefort.model.hosts.status import Event, Facts
from kubefort.model.operations.operation import OperationState, PhaseState, Plan
from kubefort.model.reports import fleet
from kubefort.model.reports.etcd_status import EtcdStatus
from kubefort.model.reports.health import ClusterHealth
from kubefort.model.reports.overview import Overview
from kubefort.model.settings.power import PowerReading
from kubefort.pki import identity
from kubefort.pki.identity import SERVER_NAME, Identity
from kubefort.v1 import control_pb2, fleet_pb2
from kubefort.v1.control_pb2_grpc import ControlServiceServicer, add_ControlServiceServicer_to_server
from kubefort.v1.fleet_pb2_grpc import (
    EnrolmentServiceServicer,
    FleetServiceServicer,
    add_EnrolmentServiceServicer_to_server,
    add_FleetServiceServicer_to_server,
)


class CertificateAuthority:
    """A small certificate authority."""

    def __init__(self) -> None:
        self.days_used, self.days_left = 0, 365
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "test-fleet-ca")])
        usage = x509.BasicConstraints(ca=True, path_length=None)
        certificate = self._builder(self._name, self._key.public_key()).add_extension(usage, critical=True)
        self.pem = _pem(certificate.sign(self._key, hashes.SHA256()))

    def _builder(self, subject: x509.Name, key: Any) -> x509.CertificateBuilder:
        now = datetime.datetime.now(datetime.UTC)
        return (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(self._name)
            .public_key(key)
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - datetime.timedelta(days=self.days_used, minutes=5))
            .not_valid_after(now + datetime.timedelta(days=self.days_left))
        )

    def sign(self, request: str, server: bool = False) -> str:
        """Sign a CSR and return the certificate."""
        csr = x509.load_pem_x509_csr(request.encode())
        builder = self._builder(csr.subject, csr.public_key())
        if server:
            names = [x509.DNSName(SERVER_NAME), x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]
            builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        return _pem(builder.sign(self._key, hashes.SHA256()))

    def identity(self, name: str, server: bool = False) -> Identity:
        """Issue a new key and certificate."""
        key = identity.new_key()
        return Identity(key, self.sign(identity.new_csr(key, name), server), self.pem)

    def expired(self, name: str) -> Identity:
        """Issue a one-year certificate that expired yesterday."""
        before = self.days_used, self.days_left
        self.days_used, self.days_left = 366, -1
        try:
            return self.identity(name)
        finally:
            self.days_used, self.days_left = before


def _pem(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(serialization.Encoding.PEM).decode()


def operation(status: str = "running", id: str = "op-1", kind: str = "join", **changes: Any) -> OperationState:
    """Return an operation with two phases."""
    phases = (
        PhaseState("check", "Check w1", "done", started=1.0, ended=3.0),
        PhaseState("prepare", "Prepare w1", "running", started=3.0, waiting_for="w1 to import images"),
    )
    values: dict[str, Any] = {"title": "Join w1", "phases": phases, "created": 1.0, "requested_by": "host/w1"} | changes
    return OperationState(id=id, kind=kind, status=status, **values)  # type: ignore[arg-type]


@dataclass
class FakeCoordinator(ControlServiceServicer, EnrolmentServiceServicer, FleetServiceServicer):
    """Responds with the values of its fields and records every request.

    Attributes:
        failures: The error that each method returns, by method name.
        logs: The batches of log lines for each host, the same for every component.
        version: The version of Kubefort that GetTrust reports. If it is None, that call fails.
    """

    join_address = "10.0.0.1"

    overview: Overview = field(default_factory=lambda: Overview(version="9.9.9", time=1000.0))
    health: ClusterHealth | None = field(default_factory=ClusterHealth)
    etcd: EtcdStatus = field(default_factory=EtcdStatus)
    states: list[OperationState] = field(default_factory=list)
    plan: Plan = field(default_factory=Plan)
    events: list[Event] = field(default_factory=list)
    versions: list[str] = field(default_factory=lambda: ["v1.36.2"])
    etcd_versions: dict[str, str] = field(default_factory=dict)
    architecture: str = "amd64"
    logs: dict[str, list[tuple[LogLine, ...]]] = field(default_factory=dict)
    failures: dict[str, KubefortError] = field(default_factory=dict)
    asked: list[tuple[str, Any]] = field(default_factory=list)
    ca: CertificateAuthority = field(default_factory=CertificateAuthority)
    operation_id: str = "op-1"
    node: bool = False
    fleet_address: str = ""
    version: str | None = None

    async def _note(self, name: str, request: Any, context: Any) -> None:
        self.asked.append((name, request))
        error = self.failures.get(name)
        if error is not None:
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, f"{error.message}\n{error.hint}")

    def requests(self, name: str) -> list[Any]:
        return [request for asked, request in self.asked if asked == name]

    async def GetOverview(self, request: Any, context: Any) -> control_pb2.GetOverviewResponse:
        await self._note("GetOverview", request, context)
        overview = msgspec.structs.replace(self.overview, health=self.health) if request.check_health else self.overview
        query = document.decode(request.query, fleet.HostQuery, "the query")
        return control_pb2.GetOverviewResponse(overview=document.encode(host_rows.queried(overview, query)))

    async def ShutDownCluster(self, request: Any, context: Any) -> AsyncIterator[control_pb2.ShutDownClusterResponse]:
        await self._note("ShutDownCluster", request, context)
        for state in self.states:
            yield control_pb2.ShutDownClusterResponse(operation=document.encode(state))

    async def GetEtcdStatus(self, request: Any, context: Any) -> control_pb2.GetEtcdStatusResponse:
        await self._note("GetEtcdStatus", request, context)
        return control_pb2.GetEtcdStatusResponse(status=document.encode(self.etcd))

    async def GetPower(self, request: Any, context: Any) -> control_pb2.GetPowerResponse:
        await self._note("GetPower", request, context)
        return control_pb2.GetPowerResponse(reading=document.encode(PowerReading("on", "matches", trusted=True)))

    async def StartOperation(self, request: Any, context: Any) -> control_pb2.StartOperationResponse:
        await self._note("StartOperation", request, context)
        return control_pb2.StartOperationResponse(operation=document.encode(self.states[0]))

    async def StartPlan(self, request: Any, context: Any) -> control_pb2.StartPlanResponse:
        await self._note("StartPlan", request, context)
        return control_pb2.StartPlanResponse(plan=document.encode(self.plan))

    async def CompareClusterFile(self, request: Any, context: Any) -> control_pb2.CompareClusterFileResponse:
        await self._note("CompareClusterFile", request, context)
        return control_pb2.CompareClusterFileResponse(plan=document.encode(self.plan))

    async def ResumeOperation(self, request: Any, context: Any) -> control_pb2.ResumeOperationResponse:
        await self._note("ResumeOperation", request, context)
        return control_pb2.ResumeOperationResponse(operation=document.encode(self.states[0]))

    async def AbortOperation(self, request: Any, context: Any) -> control_pb2.AbortOperationResponse:
        await self._note("AbortOperation", request, context)
        return control_pb2.AbortOperationResponse(operation=document.encode(operation("aborted")))

    async def WatchOperation(self, request: Any, context: Any) -> AsyncIterator[control_pb2.WatchOperationResponse]:
        await self._note("WatchOperation", request, context)
        for state in self.states:
            yield control_pb2.WatchOperationResponse(operation=document.encode(state))

    async def WatchOwnOperation(self, request: Any, context: Any) -> AsyncIterator[fleet_pb2.WatchOwnOperationResponse]:
        await self._note("WatchOwnOperation", request, context)
        for state in self.states:
            yield fleet_pb2.WatchOwnOperationResponse(operation=document.encode(state))

    async def WatchEvents(self, request: Any, context: Any) -> AsyncIterator[control_pb2.WatchEventsResponse]:
        await self._note("WatchEvents", request, context)
        for event in self.events:
            yield control_pb2.WatchEventsResponse(event=document.encode(event))

    async def ReadLog(self, request: Any, context: Any) -> AsyncIterator[control_pb2.ReadLogResponse]:
        await self._note("ReadLog", request, context)
        await self._note(f"ReadLog {request.host}", request, context)
        for batch in self.logs.get(request.host, ()):
            yield control_pb2.ReadLogResponse(lines=document.encode(batch))

    async def CreateToken(self, request: Any, context: Any) -> control_pb2.CreateTokenResponse:
        await self._note("CreateToken", request, context)
        token = "abcdef.0123456789abcdef"
        return control_pb2.CreateTokenResponse(
            token=token,
            join_command=f"kfctl join 10.0.0.1 --token {token}",
            address=self.join_address,
            ca_cert_hash=f"sha256:{'0' * 64}",
            expires=time.time() + request.lifetime_s,
        )

    async def ListTokens(self, request: Any, context: Any) -> control_pb2.ListTokensResponse:
        await self._note("ListTokens", request, context)
        return control_pb2.ListTokensResponse(
            tokens=[control_pb2.Token(id="abcdef", role="worker", uses_left=2, expires=86400.0)]
        )

    async def DeleteToken(self, request: Any, context: Any) -> control_pb2.DeleteTokenResponse:
        await self._note("DeleteToken", request, context)
        return control_pb2.DeleteTokenResponse()

    async def UploadFile(self, request: Any, context: Any) -> control_pb2.UploadFileResponse:
        await self._note("UploadFile", request, context)
        return control_pb2.UploadFileResponse(directory=f"/uploads/{request.upload}")

    async def SaveBackup(self, request: Any, context: Any) -> AsyncIterator[control_pb2.SaveBackupResponse]:
        await self._note("SaveBackup", request, context)
        content = b"" if request.dry_run else b"a backup"
        yield control_pb2.SaveBackupResponse(data=content)
        summary = control_pb2.BackupSummary(cluster_id="0" * 12, sha256=hashlib.sha256(content).hexdigest())
        yield control_pb2.SaveBackupResponse(summary=summary)

    async def RecordBackup(self, request: Any, context: Any) -> control_pb2.RecordBackupResponse:
        await self._note("RecordBackup", request, context)
        return control_pb2.RecordBackupResponse()

    async def AddBundle(self, request: Any, context: Any) -> control_pb2.AddBundleResponse:
        await self._note("AddBundle", request, context)
        return control_pb2.AddBundleResponse(kubernetes_version="v1.36.2")

    async def GetClusterFile(self, request: Any, context: Any) -> control_pb2.GetClusterFileResponse:
        await self._note("GetClusterFile", request, context)
        return control_pb2.GetClusterFileResponse(file=b'{"apiVersion": "kubefort.dev/v1", "kind": "Cluster"}')

    async def StoreFile(self, request: Any, context: Any) -> control_pb2.StoreFileResponse:
        await self._note("StoreFile", request, context)
        return control_pb2.StoreFileResponse(source="stored:" + "0" * 32)

    async def ListBundles(self, request: Any, context: Any) -> control_pb2.ListBundlesResponse:
        await self._note("ListBundles", request, context)
        return control_pb2.ListBundlesResponse(
            bundles=[
                control_pb2.Bundle(
                    kubernetes_version=version,
                    etcd_version=self.etcd_versions.get(version, "3.6.13"),
                    kept_for=["running"],
                    artifacts=12,
                    size=3 << 20,
                    architecture=self.architecture,
                )
                for version in self.versions
            ]
        )

    async def ListOperators(self, request: Any, context: Any) -> control_pb2.ListOperatorsResponse:
        await self._note("ListOperators", request, context)
        operators = [
            control_pb2.Operator(name="root@cp1", keys=2, caller=True, role="admin"),
            control_pb2.Operator(name="admin@laptop", keys=1, role="viewer", created_by="root@cp1"),
        ]
        return control_pb2.ListOperatorsResponse(operators=operators)

    async def RevokeOperator(self, request: Any, context: Any) -> control_pb2.RevokeOperatorResponse:
        await self._note("RevokeOperator", request, context)
        if request.name not in ("root@cp1", "admin@laptop"):
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, f"operator {request.name} not found\n")
        return control_pb2.RevokeOperatorResponse(deleted_tokens=["abcdef"])

    async def CreateOperator(self, request: Any, context: Any) -> control_pb2.CreateOperatorResponse:
        await self._note("CreateOperator", request, context)
        return control_pb2.CreateOperatorResponse(certificate=self.ca.sign(request.csr))

    async def SetOperatorRole(self, request: Any, context: Any) -> control_pb2.SetOperatorRoleResponse:
        await self._note("SetOperatorRole", request, context)
        return control_pb2.SetOperatorRoleResponse(deleted_tokens=["abcdef"])

    async def ReadAudit(self, request: Any, context: Any) -> control_pb2.ReadAuditResponse:
        await self._note("ReadAudit", request, context)
        entry = AuditEntry(1000.0, "operator/root@cp1", "RevokeHost", "succeeded", "192.0.2.1", {"name": "w1"})
        return control_pb2.ReadAuditResponse(entries=document.encode([entry]))

    async def RevokeHost(self, request: Any, context: Any) -> control_pb2.RevokeHostResponse:
        await self._note("RevokeHost", request, context)
        return control_pb2.RevokeHostResponse()

    async def PauseHost(self, request: Any, context: Any) -> control_pb2.PauseHostResponse:
        await self._note("PauseHost", request, context)
        return control_pb2.PauseHostResponse()

    async def IssueKubeconfig(self, request: Any, context: Any) -> control_pb2.IssueKubeconfigResponse:
        await self._note("IssueKubeconfig", request, context)
        return control_pb2.IssueKubeconfigResponse(
            certificate=self.ca.sign(request.csr),
            ca=self.ca.pem,
            server="https://10.0.0.100:6443",
            cluster_name="kubernetes",
        )

    def Connect(self, request_iterator: Any, context: Any) -> Any:
        raise NotImplementedError

    def SignCertificate(self, request: Any, context: Any) -> Any:
        raise NotImplementedError

    def FetchSecret(self, request: Any, context: Any) -> Any:
        raise NotImplementedError

    async def RenewIdentity(self, request: Any, context: Any) -> fleet_pb2.RenewIdentityResponse:
        await self._note("RenewIdentity", request, context)
        return fleet_pb2.RenewIdentityResponse(certificate=self.ca.sign(request.csr))

    async def GetTrust(self, request: Any, context: Any) -> Any:
        if self.version is None:
            await context.abort(grpc.StatusCode.UNIMPLEMENTED, "this fake does not rotate its CA")
        return fleet_pb2.GetTrustResponse(trust=fleet_pb2.Trust(ca=self.ca.pem), version=self.version or "")

    def Holding(self, request: Any, context: Any) -> Any:
        raise NotImplementedError

    def ReportProbe(self, request: Any, context: Any) -> Any:
        raise NotImplementedError

    def AnnounceShutdown(self, request: Any, context: Any) -> Any:
        raise NotImplementedError

    def ReportKeys(self, request: Any, context: Any) -> Any:
        raise NotImplementedError

    def ReportChecks(self, request: Any, context: Any) -> Any:
        raise NotImplementedError

    def ReportHealth(self, request: Any, context: Any) -> Any:
        raise NotImplementedError

    def SendLog(self, request_iterator: Any, context: Any) -> Any:
        raise NotImplementedError

    def FetchArtifact(self, request: Any, context: Any) -> Any:
        raise NotImplementedError

    async def Enrol(self, request: Any, context: Any) -> fleet_pb2.EnrolResponse:
        await self._note("Enrol", request, context)
        document.decode(request.facts, Facts, "facts")
        return fleet_pb2.EnrolResponse(
            certificate=self.ca.sign(request.csr),
            ca=self.ca.pem,
            fleet_address=self.fleet_address,
            operation_id=self.operation_id,
            member=self.node,
        )


class Running:
    """Serves a FakeCoordinator. `port` requires a client certificate; `enrolment_port` does not."""

    def __init__(self, fake: FakeCoordinator) -> None:
        self.fake = fake
        self.port = self.enrolment_port = 0
        self._loop = asyncio.new_event_loop()
        self._servers: list[grpc.aio.Server] = []
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)

    def __enter__(self) -> Running:
        self._thread.start()
        asyncio.run_coroutine_threadsafe(self._start(), self._loop).result(30)
        self.fake.fleet_address = f"127.0.0.1:{self.port}"
        return self

    def operator(self, name: str = "admin@test") -> Operator:
        """Return operator credentials that the fake coordinator accepts."""
        return Operator(f"127.0.0.1:{self.port}", self.fake.ca.identity(name))

    def __exit__(self, *_: object) -> None:
        asyncio.run_coroutine_threadsafe(self._stop(), self._loop).result(30)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(30)
        self._loop.close()

    async def _stop(self) -> None:
        while self._servers:
            await self._servers.pop().stop(0)

    async def _start(self) -> None:
        who = self.fake.ca.identity(SERVER_NAME, server=True)
        pair = [(who.key.encode(), (who.certificate + who.ca).encode())]
        mutual = grpc.ssl_server_credentials(pair, who.ca.encode(), require_client_auth=True)
        self.port = await self._serve(mutual, add_ControlServiceServicer_to_server, add_FleetServiceServicer_to_server)
        self.enrolment_port = await self._serve(
            grpc.ssl_server_credentials(pair), add_EnrolmentServiceServicer_to_server
        )

    async def _serve(self, credentials: grpc.ServerCredentials, *services: Callable[[Any, Any], None]) -> int:
        server = grpc.aio.server()
        for add in services:
            add(self.fake, server)
        port = server.add_secure_port("127.0.0.1:0", credentials)
        await server.start()
        self._servers.append(server)
        return port
