"""A ControlService client that takes and returns documents, and converts gRPC errors to readable ones."""

import asyncio
import contextlib
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import msgspec
from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.model import bounds, document
from kubefort.model.access import AuditEntry
from kubefort.model.document import Document
from kubefort.model.hosts import coordinators, support
from kubefort.model.hosts.log import LogLine, LogQuery
from kubefort.model.hosts.status import Event
from kubefort.model.operations.operation import OperationState, PhaseState, Plan
from kubefort.model.operations.phases import with_phases
from kubefort.model.reports import fleet
from kubefort.model.reports.etcd_status import EtcdStatus
from kubefort.model.reports.overview import Overview
from kubefort.model.settings.power import PowerReading
from kubefort.pki import identity
from kubefort.pki.enrolment_state import unless_clock_is_wrong
from kubefort.v1 import control_pb2 as wire
from kubefort.v1 import fleet_pb2
from kubefort.v1.control_pb2_grpc import ControlServiceStub
from kubefort.v1.fleet_pb2_grpc import FleetServiceStub

from kfctl.api import credentials, renewal, version_skew
from kfctl.api.credentials import Operator
from kfctl.cli.options import run

REQUEST_TIMEOUT_S = 30.0
START_TIMEOUT_S = 90.0
"""Before an etcd restore, the coordinator checks for up to 60 s which hosts are alive."""
COPY_TIMEOUT_S = 900.0
TRUST_TIMEOUT_S = 5.0
FLEET_CA_ROTATION = "rotate-fleet-ca"
_MAX_NAMES_PER_REQUEST = 1000
_MAX_AUDIT_ENTRIES_PER_PAGE = 1000
_LOG_BATCH_LIMIT = bounds.Limit(items=1 << 16)


class UntrustedServer(Unavailable):
    """The server's certificate is not signed by a CA that this client trusts."""


def as_user_error(error: grpc.aio.AioRpcError, address: str) -> KubefortError:
    """Convert a gRPC error to the server's own error or, if the connection failed, to Unavailable with a hint."""
    details = error.details() or ""
    is_from_server = "\n" in details  # the server puts a newline between its message and its hint
    if error.code() is grpc.StatusCode.UNAVAILABLE and not is_from_server:
        return _connection_error(details, address)
    if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
        return Unavailable(f"the request to the coordinator at {address} timed out", "re-run the command")
    return identity.as_error(error)


def _connection_error(details: str, address: str) -> Unavailable:
    """Return the error for a failed connection, of which gRPC has reported `details`."""
    reason = details.rpartition(": ")[2]  # gRPC puts the system's reason last
    if "CERTIFICATE_VERIFY" in details:
        is_outside_validity = "has expired" in details or "not yet valid" in details
        if not is_outside_validity:
            return UntrustedServer(
                f"cannot verify the coordinator at {address}: its certificate is not signed by the expected CA",
                "if the fleet CA was rotated or the cluster was recreated, get new credentials: run `kfctl init` "
                "on the coordinator's host, or elsewhere remove the configuration and run `kfctl operator request`; "
                "for an agent, run `kfctl node readmit HOST`",
            )
        reason = "its certificate is expired or not yet valid; check this host's clock with `date`"
    if _lists_several_coordinators(address):
        return Unavailable(
            f"cannot reach any of the coordinators at {address}",
            "run `kfctl doctor` as root on a control-plane host, which works without a leader",
        )
    message = f"cannot reach the coordinator at {address}"
    if reason:
        message += f" ({reason})"
    return Unavailable(
        message,
        "run `systemctl status kubefort-coordinator` and `date` on its host, and check for a firewall in between; "
        "to check a host without the coordinator, run `kfctl doctor` on that host",
    )


def _lists_several_coordinators(address: str) -> bool:
    return "," in address


class Client:
    """A connection to the coordinator; an asynchronous context manager. `config` is the file that holds `operator`."""

    def __init__(self, operator: Operator, config: Path | None = None, *, redact: bool = False) -> None:
        self._config = config
        self.coordinator_version = ""  # until it has answered
        self._metadata = (support.REDACT,) if redact else ()
        self._open(operator)

    def _open(self, operator: Operator) -> None:
        self.operator = operator
        self.address = operator.address
        self._channel = identity.channel(operator.address, operator.identity)
        self._stub = ControlServiceStub(self._channel)

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._channel.close()

    @contextlib.contextmanager
    def _user_errors(self) -> Iterator[None]:
        try:
            yield
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.UNIMPLEMENTED:
                problem = "does not support this command"
                raise version_skew.misunderstanding(problem, self.coordinator_version) from error
            raise version_skew.explained(as_user_error(error, self.address), self.coordinator_version) from error

    def _decode[T](self, data: bytes, kind: type[T], what: str) -> T:
        try:
            return document.decode_response(data, kind, what)
        except document.Undecodable as error:
            raise version_skew.explained(error, self.coordinator_version) from error

    def _decode_operation(self, data: bytes) -> OperationState:
        return self._decode(data, OperationState, "the coordinator's operation")

    async def _call[R, T](
        self, rpc: grpc.aio.UnaryUnaryMultiCallable[R, T], request: R, timeout: float | None = None, **options: Any
    ) -> T:
        with self._user_errors():
            return await rpc(request, timeout=timeout or REQUEST_TIMEOUT_S, **options)

    async def wait_for_leader(self, seconds: float) -> None:
        """With several coordinators, wait until one of them accepts the connection, or for `seconds`."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds if _lists_several_coordinators(self.address) else 0):
                await self._channel.channel_ready()

    async def follow_fleet_ca(self) -> None:
        """Update the configuration file if the fleet CA is rotated or has more coordinators, and reconnect with it.

        The same answer has the coordinator's version. If that differs from kfctl's, print a warning.
        """
        if self._config is None:
            return
        answer = await self._fetch_trust()
        if answer is None:
            return
        updated = credentials.with_coordinators(self.operator, answer.coordinators, self._config)
        updated = await renewal.follow_rotation(updated, answer.trust, self.renew, self._config)
        if updated != self.operator:
            await self._channel.close()
            self._open(updated)
            await self._fetch_trust()  # tells the coordinator that the new key is saved

    async def check_version(self, timeout: float | None = None) -> None:
        """Warn if the coordinator has another version, for a client that `connect` did not create. Never raises."""
        await self._fetch_trust(timeout)

    async def _fetch_trust(self, timeout: float | None = None) -> fleet_pb2.GetTrustResponse | None:
        try:
            answer: fleet_pb2.GetTrustResponse = await FleetServiceStub(self._channel).GetTrust(
                fleet_pb2.GetTrustRequest(), timeout=timeout or TRUST_TIMEOUT_S
            )
        except grpc.aio.AioRpcError:
            return None  # the command itself reports why the coordinator cannot be used
        self.coordinator_version = answer.version
        version_skew.warn(answer.version)
        return answer

    async def overview(self, query: fleet.HostQuery = fleet.ALL_HOSTS, *, with_last_check: bool = False) -> Overview:
        """Return the state of the cluster, with the hosts that `query` selects and a summary of all hosts.

        With `with_last_check`, the findings and the hosts' states include the result of a recent health check.
        """
        return await self._overview(query, wire.GetOverviewRequest(with_last_check=with_last_check))

    async def _overview(self, query: fleet.HostQuery, request: wire.GetOverviewRequest) -> Overview:
        """Return the overview with all selected hosts.

        A response may leave out some hosts, and then lists their names. Ask for those by name until none is left.
        """
        overview, remaining_names = await self._overview_page(query, request)
        hosts_by_name = {host.name: host for host in (*overview.other_hosts, *overview.hosts)}
        ordered_names = [host.name for host in overview.hosts] + remaining_names
        while remaining_names:
            next_query = fleet.HostQuery(names=tuple(remaining_names[:_MAX_NAMES_PER_REQUEST]), brief=query.brief)
            next_request = wire.GetOverviewRequest(with_last_check=overview.health is not None)
            page, omitted_names = await self._overview_page(next_query, next_request)
            for host in page.hosts:
                hosts_by_name.setdefault(host.name, host)
            remaining_names = omitted_names + remaining_names[_MAX_NAMES_PER_REQUEST:]
        # A host may have been removed between two requests.
        hosts = tuple(hosts_by_name[name] for name in ordered_names if name in hosts_by_name)
        return msgspec.structs.replace(overview, hosts=hosts)

    async def _overview_page(
        self, query: fleet.HostQuery, request: wire.GetOverviewRequest
    ) -> tuple[Overview, list[str]]:
        """Return one response, and the names of the selected hosts that it leaves out."""
        request.query = document.encode_request(query)
        answer = await self._call(self._stub.GetOverview, request, metadata=self._metadata)
        return self._decode(answer.overview, Overview, "the coordinator's overview"), list(answer.remaining)

    async def checked_overview(self, query: fleet.HostQuery = fleet.ALL_HOSTS, *, thorough: bool = False) -> Overview:
        """Return the overview after the coordinator has checked hosts, nodes and add-ons. `health` is never None.

        Only a `thorough` check asks every host that the query matches, whatever its limit, and waits for slow checks.
        """
        return await self._overview(query, wire.GetOverviewRequest(check_health=True, thorough=thorough))

    async def etcd_status(self) -> EtcdStatus:
        answer = await self._call(self._stub.GetEtcdStatus, wire.GetEtcdStatusRequest())
        return self._decode(answer.status, EtcdStatus, "the status of etcd")

    async def power(self, host: str) -> PowerReading:
        answer = await self._call(self._stub.GetPower, wire.GetPowerRequest(name=host), timeout=START_TIMEOUT_S)
        return self._decode(answer.reading, PowerReading, "the power state")

    async def start(self, kind: str, arguments: Document, *, dry_run: bool = False) -> OperationState:
        """Start an operation or, with `dry_run`, only plan it."""
        request = wire.StartOperationRequest(kind=kind, arguments=document.encode_request(arguments), dry_run=dry_run)
        answer = await self._call(self._stub.StartOperation, request, timeout=START_TIMEOUT_S)
        return self._decode_operation(answer.operation)

    async def start_plan(self, kind: str, arguments: Document, *, dry_run: bool = False) -> Plan:
        """Ask the coordinator to plan a request that needs several operations and, unless `dry_run`, to queue them."""
        request = wire.StartPlanRequest(kind=kind, arguments=document.encode_request(arguments), dry_run=dry_run)
        answer = await self._call(self._stub.StartPlan, request, timeout=START_TIMEOUT_S)
        return self._decode(answer.plan, Plan, "the coordinator's plan")

    async def abort(self, id: str) -> OperationState:
        answer = await self._call(self._stub.AbortOperation, wire.AbortOperationRequest(id=id))
        return self._decode_operation(answer.operation)

    async def pause(self, id: str) -> OperationState:
        """Pause an operation after its current phase."""
        request = wire.AbortOperationRequest(id=id, pause=True)
        return self._decode_operation((await self._call(self._stub.AbortOperation, request)).operation)

    async def resume(self, id: str, ignored: tuple[str, ...] = (), workloads: tuple[str, ...] = ()) -> OperationState:
        """Resume an operation. If `ignored` is not empty, it replaces the list of ignored preflight checks."""
        request = wire.ResumeOperationRequest(id=id, ignored_checks=ignored, ignored_workloads=workloads)
        answer = await self._call(self._stub.ResumeOperation, request)
        return self._decode_operation(answer.operation)

    async def operation(self, id: str) -> OperationState:
        """Return an operation with all its phases. The overview has only a summary of one that has many."""
        request = wire.WatchOperationRequest(id=id, once=True)
        with self._user_errors():
            answers = self._stub.WatchOperation(request, timeout=REQUEST_TIMEOUT_S)
            (answer,) = [answer async for answer in answers]
        return self._decode_operation(answer.operation)

    async def with_all_phases(self, state: OperationState) -> OperationState:
        """Return an operation of the overview with all its phases."""
        is_summary = state.earlier_phases or state.later_phases
        return await self.operation(state.id) if is_summary else state

    async def states(self, id: str) -> AsyncIterator[OperationState]:
        """Yield the states of an operation until it finishes. During a rotation of the fleet CA, this reconnects."""
        request = wire.WatchOperationRequest(id=id, differences=True)
        with self._user_errors():
            must_watch = True
            while must_watch:
                must_watch = False
                watched_channel = self._channel
                previous_phases: tuple[PhaseState, ...] = ()
                async for answer in self._stub.WatchOperation(request):
                    state = _with_all_phases(
                        self._decode_operation(answer.operation), answer.positions, previous_phases
                    )
                    previous_phases = state.phases
                    if state.kind == FLEET_CA_ROTATION:
                        await self.follow_fleet_ca()
                    if self._channel is not watched_channel:
                        # New credentials have closed this stream's channel. Watch again on the new one.
                        must_watch = True
                        break
                    yield state

    async def shut_down(
        self, total_s: float, left_s: float, *, dry_run: bool = False
    ) -> AsyncGenerator[OperationState]:
        """Shut the cluster down within the `left_s` of `total_s` seconds that remain, and yield its states."""
        request = wire.ShutDownClusterRequest(seconds=total_s, left_s=left_s, dry_run=dry_run)
        with self._user_errors():
            async for answer in self._stub.ShutDownCluster(request, timeout=total_s):
                yield self._decode_operation(answer.operation)

    async def events(self, host: str, *, follow: bool) -> AsyncIterator[Event]:
        """Yield the events of `host`, or of all hosts if it is empty. With `follow`, go on with new events."""
        request = wire.WatchEventsRequest(host=host, follow=follow)
        with self._user_errors():
            async for answer in self._stub.WatchEvents(request, metadata=self._metadata):
                yield self._decode(answer.event, Event, "an event")

    async def log(self, host: str, query: LogQuery) -> AsyncIterator[tuple[LogLine, ...]]:
        """Yield a component's log lines in batches."""
        request = wire.ReadLogRequest(host=host, query=document.encode_request(query))
        with self._user_errors():
            async for answer in self._stub.ReadLog(request):
                lines = bounds.decode(
                    answer.lines, tuple[LogLine, ...], bounds.MAX_LOG_BYTES, f"the log from {host}", _LOG_BATCH_LIMIT
                )
                if lines:
                    yield lines

    async def create_token(
        self,
        role: str,
        lifetime_s: float,
        uses: int,
        host: str | None = None,
        *,
        labels: Mapping[str, str] | None = None,
        taints: bytes | None = None,
        pool: str | None = None,
    ) -> wire.CreateTokenResponse:
        """Create a join token. With `host`, only the host of that name can use it. `taints` is an encoded list."""
        request = wire.CreateTokenRequest(
            role=role,
            lifetime_s=lifetime_s,
            uses=uses,
            host=host or "",
            labels=labels,
            taints=taints or b"",
            pool=pool or "",
        )
        return await self._call(self._stub.CreateToken, request)

    async def tokens(self) -> list[wire.Token]:
        return list((await self._call(self._stub.ListTokens, wire.ListTokensRequest())).tokens)

    async def delete_token(self, id: str) -> None:
        await self._call(self._stub.DeleteToken, wire.DeleteTokenRequest(id=id))

    async def upload(self, upload: str, name: str = "", offset: int = 0, data: bytes = b"") -> str:
        """Send a part of a file, and return the upload's directory on the leader. Without `name`, delete the upload."""
        request = wire.UploadFileRequest(upload=upload, name=name, offset=offset, data=data)
        return (await self._call(self._stub.UploadFile, request, timeout=COPY_TIMEOUT_S)).directory

    async def backup(self, request: wire.SaveBackupRequest, timeout: float) -> AsyncGenerator[wire.SaveBackupResponse]:
        """Yield the parts of a new backup, and then its summary."""
        with self._user_errors():
            async for answer in self._stub.SaveBackup(request, timeout=timeout):
                yield answer

    async def record_backup(self, receipt: bytes) -> None:
        await self._call(self._stub.RecordBackup, wire.RecordBackupRequest(receipt=receipt))

    async def add_bundle(
        self, directory: str, initial_keys: tuple[str, ...] = (), *, keep_addons: bool = False
    ) -> wire.AddBundleResponse:
        """Add a bundle. `directory` is an absolute path on the leader's host."""
        request = wire.AddBundleRequest(directory=directory, initial_keys=initial_keys, keep_addons=keep_addons)
        return await self._call(self._stub.AddBundle, request, timeout=COPY_TIMEOUT_S)

    async def cluster_file(self) -> document.Object:
        """Return the running cluster as a cluster.yaml, with references in place of secrets."""
        answer = await self._call(self._stub.GetClusterFile, wire.GetClusterFileRequest())
        return self._decode(answer.file, document.Object, "the coordinator's cluster.yaml")

    async def compare(self, name: str, content: bytes) -> Plan:
        """Return how a cluster.yaml differs from the cluster, as far as every role may know."""
        request = wire.CompareClusterFileRequest(name=name, content=content)
        answer = await self._call(self._stub.CompareClusterFile, request, timeout=START_TIMEOUT_S)
        return self._decode(answer.plan, Plan, "the coordinator's plan")

    async def store_files(self, contents: Mapping[str, bytes], *, dry_run: bool = False) -> dict[str, str]:
        """Store the files that cluster.yaml names. Return name → reference (see kubefort.model.settings.host_files)."""
        stored = {}
        for name, content in contents.items():
            request = wire.StoreFileRequest(content=content, dry_run=dry_run)
            stored[name] = (await self._call(self._stub.StoreFile, request)).source
        return stored

    async def bundles(self) -> list[wire.Bundle]:
        return list((await self._call(self._stub.ListBundles, wire.ListBundlesRequest())).bundles)

    async def operators(self) -> list[wire.Operator]:
        request = wire.ListOperatorsRequest()
        return list((await self._call(self._stub.ListOperators, request)).operators)

    async def create_operator(self, name: str, role: str, csr: str, *, dry_run: bool) -> str:
        """Create an operator, and return the client certificate (PEM)."""
        request = wire.CreateOperatorRequest(name=name, role=role, csr=csr, dry_run=dry_run)
        return (await self._call(self._stub.CreateOperator, request)).certificate

    async def set_operator_role(
        self, name: str, role: str, *, force: bool, dry_run: bool
    ) -> wire.SetOperatorRoleResponse:
        request = wire.SetOperatorRoleRequest(name=name, role=role, force=force, dry_run=dry_run)
        return await self._call(self._stub.SetOperatorRole, request)

    async def revoke_operator(self, name: str, *, force: bool, dry_run: bool) -> wire.RevokeOperatorResponse:
        request = wire.RevokeOperatorRequest(name=name, force=force, dry_run=dry_run)
        return await self._call(self._stub.RevokeOperator, request)

    async def audit(self, user: str, since: float, limit: int) -> tuple[list[AuditEntry], bool]:
        """Return the newest `limit` audit entries (0 for all), oldest first, and whether older ones exist."""
        newest_first: list[AuditEntry] = []
        page_token = b""
        while True:
            # A page size of 0 lets the coordinator choose.
            page_size = min(limit - len(newest_first), _MAX_AUDIT_ENTRIES_PER_PAGE) if limit else 0
            request = wire.ReadAuditRequest(user=user, since=since, limit=page_size, page=page_token)
            answer = await self._call(self._stub.ReadAudit, request, metadata=self._metadata)
            newest_first += self._decode(answer.entries, list[AuditEntry], "the audit log")
            page_token = answer.next_page
            has_older_entries = bool(page_token)
            has_enough = limit > 0 and len(newest_first) >= limit
            if has_enough or not has_older_entries:
                return list(reversed(newest_first)), has_older_entries

    async def revoke_host(self, name: str) -> None:
        await self._call(self._stub.RevokeHost, wire.RevokeHostRequest(name=name))

    async def pause_host(self, name: str, seconds: float) -> None:
        """Pause a host for `seconds`, or unpause it if `seconds` is 0."""
        request = wire.PauseHostRequest(name=name, seconds=seconds)
        await self._call(self._stub.PauseHost, request, timeout=2 * REQUEST_TIMEOUT_S)

    async def renew(self, csr: str) -> str:
        """Return a new certificate (PEM) for the calling operator."""
        request = fleet_pb2.RenewIdentityRequest(csr=csr)
        answer = await self._call(FleetServiceStub(self._channel).RenewIdentity, request)
        return answer.certificate

    async def kubeconfig(
        self, csr: str, user: str | None, groups: tuple[str, ...], lifetime_s: float
    ) -> wire.IssueKubeconfigResponse:
        request = wire.IssueKubeconfigRequest(csr=csr, user=user, groups=groups, lifetime_s=lifetime_s)
        return await self._call(self._stub.IssueKubeconfig, request)


def _with_all_phases(
    state: OperationState, positions: Sequence[int], previous_phases: tuple[PhaseState, ...]
) -> OperationState:
    """Return the state with all its phases. An answer with `positions` has only the phases that changed there."""
    if not positions:
        return state
    changes = zip(positions, state.phases, strict=True)
    return with_phases(msgspec.structs.replace(state, phases=previous_phases), changes)


@contextlib.asynccontextmanager
async def connect(config: Path, *, redact: bool = False, wait_s: float | None = None) -> AsyncIterator[Client]:
    """Yield a client that uses the certificate in `config`, renewing it if due. Raises Refused if it has expired.

    With `redact`, the coordinator hides the values of its secrets in the overview, the events and the audit log.
    `wait_s` is how long to wait for one of several coordinators to lead; by default, as long as an election takes.
    """
    operator = credentials.load(config)
    renewal_due = operator.renew_from <= time.time()
    if renewal_due and operator.identity.lifetime_remaining <= 0:
        raise Refused(
            f"the operator certificate in {config} expired at {operator.identity.expires:%Y-%m-%d %H:%M} UTC",
            unless_clock_is_wrong(
                "run `kfctl init` as root if this is the only coordinator's host; "
                "on other machines, remove the file and run `kfctl operator request`"
            ),
        )
    async with Client(operator, config, redact=redact) as client:
        await client.wait_for_leader(coordinators.ELECTION_S if wait_s is None else wait_s)
        await client.follow_fleet_ca()
        # Check again, because following a rotation of the fleet CA may have renewed the certificate already.
        if client.operator.renew_from <= time.time():
            await renewal.renew(client.operator, client.renew, config)
        yield client


def call[T](config: Path, send: Callable[[Client], Awaitable[T]]) -> T:
    """Connect, make one request and return its result, for synchronous commands."""

    async def run_request() -> T:
        async with connect(config) as client:
            return await send(client)

    return run(run_request())
