"""The fleet service, which handles agent requests."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import kubefort
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.addresses import host_port
from kubefort.kubeadm.certificates import certificate
from kubefort.model import bounds, document
from kubefort.model.access import AuditEntry
from kubefort.model.hosts import connectivity, reasons
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check, Event, NodeStatus
from kubefort.model.network.bgp import Bgp
from kubefort.model.network.routes import RouteTable
from kubefort.model.network.service_addresses import ServiceLoadBalancer
from kubefort.model.operations.operation import OperationState
from kubefort.model.reports.health import HostHealth, Life
from kubefort.model.settings.cluster import CONTROL_PLANE, VirtualIP
from kubefort.model.settings.host_files import secret_name, sources
from kubefort.model.text import printable
from kubefort.pki import identity
from kubefort.redaction.settings import reveals
from kubefort.system import log
from kubefort.v1 import fleet_pb2 as wire
from kubefort.v1.fleet_pb2_grpc import FleetServiceServicer

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.agents.pacing import silence_limit
from kubefort_coordinator.core.api import contested, fleet_ca, own_operation
from kubefort_coordinator.core.api.authorization import CALLER, awaits_confirmation, check_key
from kubefort_coordinator.core.api.generations import ObservedGenerations
from kubefort_coordinator.core.api.host_limits import limited
from kubefort_coordinator.core.api.transport.metering import CONNECTION
from kubefort_coordinator.core.artifacts.bundles import CHUNK
from kubefort_coordinator.core.artifacts.downloads import RateLimiter, rate_limit
from kubefort_coordinator.core.checks import replication
from kubefort_coordinator.core.checks.preflight import check_clock
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.route_feed import Subscriber
from kubefort_coordinator.core.desired.service_addresses import key_names, with_addresses_of
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.feature import installed_features
from kubefort_coordinator.core.pki import external_ca
from kubefort_coordinator.core.pki.keystore import may_fetch
from kubefort_coordinator.core.state.records.access import Records

PROTOCOL = 1
OLDEST = 1
"""The coordinator's protocol version, and the oldest agent protocol version that it supports."""

LOG = log.get("fleet")
KEEPALIVE_S = 25.0
"""Seconds between the empty chunks that a waiting host gets. An agent gives up after 60 seconds without a chunk."""


@limited
class Fleet(FleetServiceServicer):
    """The fleet service. Each agent can act only for the host that its client certificate names."""

    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        self._coordinator = coordinator
        self._runner = runner
        self._generations = ObservedGenerations(coordinator)
        self._streams = contested.Streams(coordinator, self._accept_status)
        self._refusal_reported: set[str] = set()
        self._limiters: dict[str, RateLimiter] = {}

    async def Connect(
        self, request_iterator: AsyncIterator[wire.ConnectRequest], context: Any
    ) -> AsyncIterator[wire.ConnectResponse]:
        host = CALLER.get().name
        hello = await anext(request_iterator, None)
        if hello is None or hello.WhichOneof("message") != "hello":
            raise InvalidInput("the first message of a connection must be a hello")
        self._check_protocol(host, hello.hello)
        self._check_machine_id(host, hello.hello.machine_id)
        self._generations.check(host, hello.hello.generation)
        self._check_clock(host, hello.hello.time)
        held_routes = RouteTable(hello.hello.routes.version, hello.hello.routes.digest[:64])
        held = self._handshake(host, hello.hello, held_routes)
        self._coordinator.sessions.session(host).trusts = hello.hello.trusts[:64]
        self._coordinator.sessions.session(host).source = CALLER.get().address
        fleet_ca.confirm_host(self._coordinator, host, CALLER.get().key)
        feature.notice(self._coordinator, hooks.HostConnected(host, held))
        with self._streams.track(host, hello.hello.ping_s) as stream:
            counted = self._coordinator.sessions.connected(host)
            routes = self._coordinator.routes.subscribe(held_routes, self._coordinator.publisher.notifier(host).notify)
            reader = asyncio.create_task(self._read(host, request_iterator, routes, stream))
            try:
                if first := begin_pacing(self._coordinator, host, hello.hello.ping_s):
                    yield first
                async for message in self._messages(host, reader, held, routes, stream):
                    yield message
            finally:
                # Do this first: a second cancellation could interrupt the await, and the host would stay connected.
                self._coordinator.sessions.disconnected(host, counted)
                self._coordinator.routes.unsubscribe(routes)
                reader.cancel()
                await asyncio.wait({reader})

    def _check_protocol(self, host: str, hello: wire.Hello) -> None:
        """Raise Refused if the agent's protocol version is not supported. Records one event per host."""
        if OLDEST <= hello.protocol <= PROTOCOL:
            self._refusal_reported.discard(host)
            return
        found = f"kubefort-agent {hello.version} on {host} uses protocol {hello.protocol}"
        supported = f"coordinator {kubefort.__version__} supports {OLDEST} to {PROTOCOL}"
        newer = hello.protocol > PROTOCOL
        error = Refused(
            f"{found}, but {supported}", f"upgrade {'the coordinator' if newer else f'the agent on {host}'}"
        )
        if host not in self._refusal_reported:
            self._refusal_reported.add(host)
            self._coordinator.events.warn_rarely(host, "ProtocolMismatch", f"{error.message}: {error.hint}")
        raise error

    def _check_machine_id(self, host: str, machine_id: str) -> None:
        """Raise Refused if another machine presents the host's certificate: a clone would act as the same host."""
        session = self._coordinator.sessions.session(host)
        known = self._coordinator.records.require_host(host).facts.machine_id
        if not machine_id or not known or machine_id == known:
            session.refused = session.refused_hint = ""
            return
        error = Refused(
            f"the client certificate of {host} is used by a machine with machine-id {machine_id} (expected {known})",
            f"if that machine is {host}, run `echo {known} >/etc/machine-id` on it and reboot\n"
            f"if it is a clone of {host}, run `kfctl reset` on it, then join it under a different name",
        )
        if not session.refused:
            self._coordinator.events.warn_rarely(host, "HostRefused", f"{error.message}: {error.hint}")
        session.refused = error.message
        session.refused_hint = error.hint
        raise error

    def _handshake(self, host: str, hello: wire.Hello, routes: RouteTable) -> NodeSpec | None:
        """Return the spec that the host has. Raises Refused if it follows a newer coordinator."""
        try:
            held = document.decode(hello.spec, NodeSpec, f"spec of {host}") if hello.spec else None
        except (InvalidInput, RecursionError) as error:
            LOG.warning("cannot decode the spec in an agent's hello", host=host, error=printable(str(error)))
            held = None
        try:
            self._coordinator.terms.handshake(host, hello.term, hello.generation, held, routes)
        except Refused as error:
            if host not in self._refusal_reported:
                self._refusal_reported.add(host)
                self._coordinator.events.warn_rarely(host, "CoordinatorReplaced", f"{error.message}: {error.hint}")
            raise
        return held

    def _check_clock(self, host: str, time: float) -> None:
        try:
            check_clock(host, time, self._coordinator.clock())
        except Refused as error:
            self._coordinator.events.warn_rarely(host, "ClockSkew", error.message)

    async def _messages(
        self, host: str, reader: asyncio.Task[None], held: NodeSpec | None, routes: Subscriber, stream: contested.Stream
    ) -> AsyncIterator[wire.ConnectResponse]:
        """Yield each new spec, route update and pending request. Routes come first, because preflight needs them."""
        changed = self._coordinator.publisher.notifier(host)
        reader.add_done_callback(lambda _: changed.notify())
        sent: NodeSpec | None = None
        asked: set[str] = set()
        known = held.cluster if held else None
        while not reader.done():
            seen = changed.count
            check_key(CALLER.get(), self._coordinator.records)
            may_send = self._coordinator.terms.may_send_spec(host) and not self._coordinator.shutdown.suspends
            if may_send and self._coordinator.routes.is_behind(routes):
                async with self._coordinator.routes.update(routes) as update:
                    yield wire.ConnectResponse(routes=update)
                continue
            spec = self._coordinator.publisher.spec(host)
            if held is not None and _addresses_predate(self._coordinator.records, spec):
                spec = with_addresses_of(spec, held)
            else:
                held = None
            if awaits_confirmation(CALLER.get(), self._coordinator.records) and reveals(spec.cluster, known):
                may_send = False
            if may_send and (sent is None or (spec.generation >= sent.generation and spec != sent)):
                sent = spec
                yield wire.ConnectResponse(spec=document.encode(spec))
                continue
            questions = dict(self._pending_requests(host))
            if stream.challenge:
                questions[stream.challenge] = wire.ConnectResponse(health=wire.CheckHealth(id=stream.challenge))
            for id, question in questions.items():
                if id not in asked:
                    yield question
            asked = set(questions)
            await changed.wait(seen)
        if not reader.cancelled() and (error := reader.exception()) is not None:
            raise error

    def _pending_requests(self, host: str) -> Iterator[tuple[str, wire.ConnectResponse]]:
        shutdown = self._coordinator.shutdown
        if (order := shutdown.message()) is not None:
            yield str(shutdown.countdown), wire.ConnectResponse(shutdown=order)
        if shutdown.leaderless:
            return
        yield from _status_request(self._coordinator, host)
        trusted = self._coordinator.sessions.session(host).trusts
        if (trust := fleet_ca.trust_update(self._coordinator, CALLER.get().key, trusted)) is not None:
            yield trust.ca, wire.ConnectResponse(trust=trust)
        for id in self._coordinator.questions.holds.pending(host):
            yield id, wire.ConnectResponse(hold=wire.HoldRequests(id=id))
        for id, change in self._coordinator.questions.preflight.pending(host).items():
            field = {VirtualIP: "vip", Bgp: "bgp", ServiceLoadBalancer: "pools", tuple: "modules"}.get(
                type(change), "upgrade"
            )
            yield id, wire.ConnectResponse(checks=wire.RunChecks(id=id, **{field: document.encode(change)}))
        for id in self._coordinator.questions.health.pending(host):
            yield id, wire.ConnectResponse(health=wire.CheckHealth(id=id))
        for id, request in self._coordinator.questions.pods.pending(host).items():
            yield id, wire.ConnectResponse(health=wire.CheckHealth(id=id, connectivity=document.encode(request)))
        for id, names in self._coordinator.questions.keys.pending(host).items():
            yield id, wire.ConnectResponse(keys=wire.ReadKeys(id=id, names=names))
        for id, probe in self._coordinator.questions.probes.pending(host).items():
            asked = wire.ProbeHost(id=id)
            asked.MergeFrom(probe)
            yield id, wire.ConnectResponse(probe=asked)
        for relay in self._coordinator.questions.logs.pending(host):
            yield relay.id, wire.ConnectResponse(log=relay.question)

    async def _read(
        self, host: str, messages: AsyncIterator[wire.ConnectRequest], routes: Subscriber, stream: contested.Stream
    ) -> None:
        async for message in messages:
            check_key(CALLER.get(), self._coordinator.records)
            what = message.WhichOneof("message")
            if what == "status":
                status = bounds.decode(message.status, NodeStatus, bounds.MAX_STATUS_BYTES, f"status of {host}")
                self._streams.status(host, stream, status)
            elif what == "routes_applied":
                routes.confirmed = message.routes_applied
            elif what == "event":
                event = bounds.decode(message.event, Event, bounds.MAX_EVENT_BYTES, f"event of {host}")
                self._coordinator.events.receive(host, event)
                self._coordinator.sessions.session(host).drift_repairs += event.reason == reasons.DRIFT_REPAIRED

    def _accept_status(self, host: str, status: NodeStatus) -> None:
        is_first = not self._coordinator.sessions.session(host).is_current
        self._coordinator.sessions.status(host, status)
        self._generations.record(host, status)
        feature.notice(self._coordinator, hooks.HostReported(host, status, is_first))

    async def SignCertificate(self, request: wire.SignCertificateRequest, context: Any) -> wire.SignCertificateResponse:
        spec = self._coordinator.publisher.spec(CALLER.get().name)
        if not spec.reaches("etcd"):
            raise Refused(f"cannot sign a certificate for {spec.node.name}: it has not joined the cluster")
        wanted = certificate(request.name, spec.cluster, spec.node, spec.peers)
        if wanted is None:
            raise Refused(f"{spec.node.name} has no certificate named {request.name}")
        if wanted.ca in spec.cluster.external_cas:
            signed = external_ca.request_certificate(self._coordinator.records, spec.node.name, wanted, request.csr)
            return wire.SignCertificateResponse(certificate=signed)
        signed = self._coordinator.credentials.ca(wanted.ca, spec.node.name).sign(
            request.csr,
            wanted.common_name,
            wanted.organizations,
            usages=wanted.usages,
            dns_names=wanted.dns_names,
            ip_addresses=wanted.ip_addresses,
        )
        return wire.SignCertificateResponse(certificate=signed)

    async def FetchSecret(self, request: wire.FetchSecretRequest, context: Any) -> wire.FetchSecretResponse:
        spec = self._coordinator.publisher.spec(CALLER.get().name)
        own_file = spec.reaches("prepared") and request.name in map(secret_name, sources(spec.cluster))
        if (
            not own_file
            and request.name not in key_names(spec)
            and not (spec.reaches("etcd") and may_fetch(spec.node.role, request.name))
        ):
            raise Refused(f"{spec.node.name} ({spec.node.role}) may not fetch {request.name}")
        return wire.FetchSecretResponse(content=self._coordinator.credentials.secret(request.name, spec.node.name))

    async def FetchArtifact(
        self, request: wire.FetchArtifactRequest, context: Any
    ) -> AsyncIterator[wire.FetchArtifactResponse]:
        host = CALLER.get().name
        limiter = self._limiters.setdefault(host, RateLimiter())
        async with (
            self._file(request.sha256) as path,
            contextlib.aclosing(_send_file(self._coordinator, host, path, request.offset, limiter)) as chunks,
        ):
            async for chunk in chunks:
                yield chunk

    @contextlib.asynccontextmanager
    async def _file(self, sha256: str) -> AsyncIterator[Path]:
        """Yield the path of a feature's file, or of a bundle's artifact."""
        coordinator = self._coordinator
        async with contextlib.AsyncExitStack() as cleanup:
            for each in installed_features(coordinator):
                if path := await each.file(coordinator, CALLER.get().name, sha256, cleanup):
                    yield path
                    return
            yield coordinator.bundles.find(sha256)

    async def SendLog(self, request_iterator: AsyncIterator[wire.SendLogRequest], context: Any) -> wire.SendLogResponse:
        await self._coordinator.questions.logs.take(CALLER.get().name, request_iterator)
        return wire.SendLogResponse()

    async def Holding(self, request: wire.HoldingRequest, context: Any) -> wire.HoldingResponse:
        await self._coordinator.questions.holds.holding(CALLER.get().name, request.id)
        return wire.HoldingResponse()

    async def ReportChecks(self, request: wire.ReportChecksRequest, context: Any) -> wire.ReportChecksResponse:
        host = CALLER.get().name
        found = bounds.decode(request.checks, tuple[Check, ...], bounds.MAX_ANSWER_BYTES, f"checks of {host}")
        self._coordinator.questions.preflight.answer(host, request.id, found)
        return wire.ReportChecksResponse()

    async def ReportHealth(self, request: wire.ReportHealthRequest, context: Any) -> wire.ReportHealthResponse:
        host = CALLER.get().name
        self._streams.answered(host, request.id)
        if request.started:
            self._coordinator.questions.health.acknowledge(host, request.id)
            return wire.ReportHealthResponse()
        if request.connectivity:
            answer = bounds.decode(
                request.connectivity, connectivity.ConnectivityAnswer, bounds.MAX_ANSWER_BYTES, f"pods of {host}"
            )
            self._coordinator.questions.pods.answer(host, request.id, answer)
            return wire.ReportHealthResponse()
        found = bounds.decode(request.health, HostHealth, bounds.MAX_ANSWER_BYTES, f"health of {host}")
        self._coordinator.questions.health.answer(host, request.id, found)
        return wire.ReportHealthResponse()

    async def ReportKeys(self, request: wire.ReportKeysRequest, context: Any) -> wire.ReportKeysResponse:
        found = [(secret.name, secret.content) for secret in request.secrets]
        self._coordinator.questions.keys.answer(CALLER.get().name, request.id, found)
        return wire.ReportKeysResponse()

    async def ReportProbe(self, request: wire.ReportProbeRequest, context: Any) -> wire.ReportProbeResponse:
        life: Life = "alive" if request.life == "alive" else "gone" if request.life == "gone" else "unknown"
        self._coordinator.questions.probes.answer(CALLER.get().name, request.id, (life, request.detail[:100]))
        return wire.ReportProbeResponse()

    async def AnnounceShutdown(
        self, request: wire.AnnounceShutdownRequest, context: Any
    ) -> wire.AnnounceShutdownResponse:
        host = CALLER.get().name
        feature.notice(self._coordinator, hooks.HostStops(host, "reboot" if request.reboot else "shutdown"))
        return wire.AnnounceShutdownResponse()

    async def RenewIdentity(self, request: wire.RenewIdentityRequest, context: Any) -> wire.RenewIdentityResponse:
        caller = CALLER.get()
        coordinator = self._coordinator
        # A renewal never shortens a certificate: this clock may be behind, and an expired client cannot renew.
        signed = coordinator.pki.fleet_ca.sign(
            request.csr, caller.name, (caller.organization,), at_least_until=caller.expires
        )
        key_hash = identity.certificate_hash(signed)
        if caller.organization == identity.OPERATORS:
            if caller.key in coordinator.records.fleet_ca().old_keys:
                fleet_ca.add_operator_key(coordinator, caller.name, key_hash)
            elif key_hash != caller.key:  # otherwise a stolen key could add keys, or displace those of its owner
                raise InvalidInput(
                    "cannot renew an operator certificate for a different key",
                    "run `kfctl operator request` to get a certificate for a new key",
                )
        else:
            self._renew_host(key_hash, identity.not_after(signed))
        return wire.RenewIdentityResponse(certificate=signed)

    def _renew_host(self, key: str, not_after: float) -> None:
        """Record the calling host's new certificate. Raises InvalidInput for a new key that it was not asked for."""
        caller = CALLER.get()
        coordinator = self._coordinator
        host = coordinator.records.require_host(caller.name)
        if key not in host.key_hashes and caller.key not in coordinator.records.fleet_ca().old_keys:
            contested.mark(coordinator, host.name, f"a client at {caller.address} asked to replace the agent's key")
            raise InvalidInput(
                f"cannot renew the client certificate of {host.name} for a different key",
                f"run `kfctl node readmit {host.name}` to give the host a new key",
            )
        with coordinator.publisher.transaction(host.name):
            coordinator.publisher.update_host(host.name, certificate_not_after=not_after)
            if key not in host.key_hashes:
                # The previous key stays valid until the agent has saved and presented the new one.
                fleet_ca.replace_host_keys(coordinator, host.name, (key, caller.key))
                message = f"{host.name} changed its key to {key} from {caller.address} for the new fleet CA"
                coordinator.events.record(host.name, "HostKeyChanged", message)

    async def GetTrust(self, request: wire.GetTrustRequest, context: Any) -> wire.GetTrustResponse:
        caller = CALLER.get()
        fleet_ca.confirm_operator(self._coordinator, caller.name, caller.key)
        coordinator = self._coordinator
        planes = coordinator.hosts.control_planes("node") if replication.wanted(coordinator) else ()
        own = [coordinator.records.settings().address] if planes else []  # its host may have left the cluster
        known = dict.fromkeys((*(plane.address for plane in planes), *own))
        addresses = [host_port(each, coordinator.fleet_port) for each in known]
        return wire.GetTrustResponse(trust=fleet_ca.trust(coordinator, caller.key), coordinators=addresses)

    async def WatchOwnOperation(
        self, request: wire.WatchOwnOperationRequest, context: Any
    ) -> AsyncIterator[wire.WatchOwnOperationResponse]:
        name = CALLER.get().name
        while (record := self._coordinator.records.operation_of(name)) is None:
            if (host := self._coordinator.records.host(name)) is not None and host.joined:  # its join was pruned
                joined = OperationState("", "join", f"Join {name}", "succeeded", ())
                yield wire.WatchOwnOperationResponse(operation=document.encode(joined))
                return
            await self._coordinator.changed.wait(self._coordinator.changed.count)
        if request.resume:
            own_operation.resume_join(self._coordinator.records, self._runner, record, tuple(request.ignored_checks))
            if self._coordinator.records.operation(record.state.id) != record:
                audit_call(self._coordinator, "ResumeOperation", "operation", record.state.id)
        async for state in self._runner.watch(record.state.id):
            yield wire.WatchOwnOperationResponse(operation=document.encode(own_operation.visible(state)))


def audit_call(coordinator: Coordinator, action: str, key: str, subject: str) -> None:
    """Audit the rare call of an otherwise read-only RPC that changes something or returns a secret."""
    caller = CALLER.get()
    now = coordinator.clock()
    entry = AuditEntry(now, f"host/{caller.name}", action, "succeeded", caller.address, {key: subject})
    coordinator.audit.record_credential(entry, subject)


def begin_pacing(coordinator: Coordinator, host: str, ping_s: float) -> wire.ConnectResponse | None:
    """Watch the caller's connection, and return the first message for an agent that supports Pace.

    `ping_s` is from the agent's hello.
    """
    session = coordinator.sessions.session(host)
    session.paced = bool(ping_s and coordinator.pacing.of(host).report_s)
    session.asked = 0
    heard = (lambda: session.heard(coordinator.clock())) if session.paced else None
    if (connection := CONNECTION.get(None)) is not None:
        connection.expect(silence_limit(ping_s), heard)
        connection.keep_alive(coordinator.pacing.of(host).keepalive_s)
        session.kernel_overdue_s = connection.kernel_overdue_s
    return _pace(coordinator, host) if ping_s else None


def _status_request(coordinator: Coordinator, host: str) -> Iterator[tuple[str, wire.ConnectResponse]]:
    """Yield the ID and the message of the latest request for the host's status, if there is one."""
    session = coordinator.sessions.session(host)
    if session.paced and session.asked:
        yield f"status {session.asked}", _pace(coordinator, host)


def _pace(coordinator: Coordinator, host: str) -> wire.ConnectResponse:
    pace = coordinator.pacing.of(host)
    return wire.ConnectResponse(pace=wire.Pace(ping_s=pace.ping_s, report_s=pace.report_s, spread_s=pace.spread_s))


def _addresses_predate(records: Records, spec: NodeSpec) -> bool:
    """Return whether the Service addresses are still those of a backup. Until then, each host keeps its own."""
    if spec.cluster.service_load_balancer is None or not spec.reaches("node"):
        return False
    services = records.services()
    return services is not None and services.term != spec.term


async def _send_file(
    coordinator: Coordinator, host: str, path: Path, offset: int, limiter: RateLimiter
) -> AsyncGenerator[wire.FetchArtifactResponse, None]:
    """Yield the file from `offset` on, in the host's time slices (see artifacts/downloads.py) and rate limits.

    Each wait begins with an empty chunk. The interceptors keep the last message, which must not be a full one then.
    """
    queue = coordinator.downloads
    budget = coordinator.budgets[host].downloads
    rate = rate_limit(coordinator.records)
    urgent = coordinator.records.require_host(host).role == CONTROL_PLANE  # only these restore snapshots, too
    with await asyncio.to_thread(path.open, "rb", 0) as file, queue.download(host, urgent=urgent) as download:
        end = os.fstat(file.fileno()).st_size
        for start in range(offset, end, CHUNK):
            size = min(CHUNK, end - start)
            delay = limiter.delay(size, rate, coordinator.monotonic()) if rate else 0.0
            if delay or budget.delay():
                queue.release(download)
                yield wire.FetchArtifactResponse()
                await asyncio.sleep(delay)
            await budget.spend(size)
            while not queue.request(download):
                yield wire.FetchArtifactResponse()
                await download.wait(KEEPALIVE_S)
            yield wire.FetchArtifactResponse(chunk=await asyncio.to_thread(os.pread, file.fileno(), size, start))
