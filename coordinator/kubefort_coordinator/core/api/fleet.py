"""The fleet service, which handles agent requests."""

import asyncio
import contextlib
import os
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import kubefort
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.addresses import host_port
from kubefort.kubeadm.certificates import certificate
from kubefort.migrations import last_release
from kubefort.model import bounds, document
from kubefort.model.access import AuditEntry
from kubefort.model.hosts import connectivity, reasons
from kubefort.model.hosts.spec import HandBackSpec, NodeSpec, decode_stored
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

from kubefort_coordinator.core import coordinators as replication
from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.agents.pacing import silence_limit
from kubefort_coordinator.core.agents.questions import Questions
from kubefort_coordinator.core.api import contested, fleet_ca, own_operation
from kubefort_coordinator.core.api.authorization import CALLER, awaits_confirmation, check_key
from kubefort_coordinator.core.api.generations import ObservedGenerations
from kubefort_coordinator.core.api.host_limits import limited
from kubefort_coordinator.core.api.transport.metering import CONNECTION
from kubefort_coordinator.core.artifacts.bundles import CHUNK
from kubefort_coordinator.core.artifacts.downloads import RateLimiter, rate_limit
from kubefort_coordinator.core.clocks import check_clock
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

_DIGEST_LENGTH = 64
"""The length of a SHA-256 digest in hex. What a host sends as one is cut to this length."""
_MAX_PROBE_DETAIL = 100
_CHECKS_FIELDS: dict[type, str] = {
    VirtualIP: "vip",
    Bgp: "bgp",
    ServiceLoadBalancer: "pools",
    tuple: "modules",
    str: "network_policies",
    HandBackSpec: "hand_back",
}
"""The field of RunChecks for each type of change. An Upgrade goes into "upgrade"."""


class _AgentRequest(NamedTuple):
    """A message for an agent. It is sent once, for as long as a request with the same `id` stays pending."""

    id: str
    message: wire.ConnectResponse


@limited
class Fleet(FleetServiceServicer):
    """The fleet service. Each agent can act only for the host that its client certificate names."""

    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        self._coordinator = coordinator
        self._runner = runner
        self._generations = ObservedGenerations(coordinator)
        self._streams = contested.Streams(coordinator, self._accept_status)

    async def Connect(
        self, request_iterator: AsyncIterator[wire.ConnectRequest], context: Any
    ) -> AsyncIterator[wire.ConnectResponse]:
        """Serve an agent's stream: a task reads its reports, while this generator sends it specs and requests."""
        coordinator = self._coordinator
        host = CALLER.get().name
        first_request = await anext(request_iterator, None)
        if first_request is None or first_request.WhichOneof("message") != "hello":
            raise InvalidInput("the first message of a connection must be a hello")
        hello = first_request.hello
        held_routes = RouteTable(hello.routes.version, hello.routes.digest[:_DIGEST_LENGTH])
        held_spec = self._accept_hello(host, hello, held_routes)
        specs = _SpecSender(coordinator, host, held_spec, hello.version)
        with self._streams.track(host, hello.ping_s) as stream:
            session = coordinator.sessions.connected(host)
            subscriber = coordinator.routes.subscribe(held_routes, coordinator.publisher.notifier(host).notify)
            reader = asyncio.create_task(self._read_reports(host, request_iterator, subscriber, stream))
            try:
                if pace_message := begin_pacing(coordinator, host, hello.ping_s):
                    yield pace_message
                async for message in self._outgoing_messages(host, reader, specs, subscriber, stream):
                    yield message
            finally:
                # Do this first: a second cancellation could interrupt the await, and the host would stay connected.
                coordinator.sessions.disconnected(host, session)
                coordinator.routes.unsubscribe(subscriber)
                reader.cancel()
                await asyncio.wait({reader})

    def _accept_hello(self, host: str, hello: wire.Hello, held_routes: RouteTable) -> NodeSpec | None:
        """Check and record an agent's hello. Return the spec that the host holds, if any. Raises Refused."""
        caller = CALLER.get()
        self._check_protocol(host, hello)
        self._check_machine_id(host, hello.machine_id)
        self._generations.check(host, hello.generation)
        self._warn_of_clock_skew(host, hello.time)
        held_spec = _decode_held_spec(host, hello)
        self._check_term(host, hello, held_spec, held_routes)
        session = self._coordinator.sessions.session(host)
        session.trusts = hello.trusts[:_DIGEST_LENGTH]
        session.source = caller.address
        fleet_ca.confirm_host(self._coordinator, host, caller.key)
        feature.notice(self._coordinator, hooks.HostConnected(host, held_spec))
        return held_spec

    def _check_protocol(self, host: str, hello: wire.Hello) -> None:
        """Raise Refused if the agent's protocol version is not supported. Records one event per host."""
        if OLDEST <= hello.protocol <= PROTOCOL:
            self._coordinator.sessions.session(host).is_refusal_reported = False
            return
        outdated = "the coordinator" if hello.protocol > PROTOCOL else f"the agent on {host}"
        error = Refused(
            f"kubefort-agent {hello.version} on {host} uses protocol {hello.protocol}, "
            f"but coordinator {kubefort.__version__} supports {OLDEST} to {PROTOCOL}",
            f"upgrade {outdated}",
        )
        self._report_refusal_once(host, "ProtocolMismatch", error)
        raise error

    def _report_refusal_once(self, host: str, reason: str, error: Refused) -> None:
        session = self._coordinator.sessions.session(host)
        if not session.is_refusal_reported:
            session.is_refusal_reported = True
            self._coordinator.events.warn_rarely(host, reason, f"{error.message}: {error.hint}")

    def _check_machine_id(self, host: str, machine_id: str) -> None:
        """Raise Refused if another machine presents the host's certificate: a clone would act as the same host."""
        session = self._coordinator.sessions.session(host)
        expected_id = self._coordinator.records.require_host(host).facts.machine_id
        if not machine_id or not expected_id or machine_id == expected_id:
            session.refused = ""
            session.refused_hint = ""
            return
        error = Refused(
            f"the client certificate of {host} is used by a machine with machine-id {machine_id} "
            f"(expected {expected_id})",
            f"if that machine is {host}, run `echo {expected_id} >/etc/machine-id` on it and reboot\n"
            f"if it is a clone of {host}, run `kfctl reset` on it, then join it under a different name",
        )
        is_first_refusal = not session.refused
        if is_first_refusal:
            self._coordinator.events.warn_rarely(host, "HostRefused", f"{error.message}: {error.hint}")
        session.refused = error.message
        session.refused_hint = error.hint
        raise error

    def _check_term(self, host: str, hello: wire.Hello, held_spec: NodeSpec | None, held_routes: RouteTable) -> None:
        """Raise Refused if the host follows a newer coordinator. Also notes whether it has diverged; see Terms."""
        try:
            self._coordinator.terms.handshake(host, hello.term, hello.generation, held_spec, held_routes)
        except Refused as error:
            self._report_refusal_once(host, "CoordinatorReplaced", error)
            raise

    def _warn_of_clock_skew(self, host: str, time: float) -> None:
        try:
            check_clock(host, time, self._coordinator.clock())
        except Refused as error:
            self._coordinator.events.warn_rarely(host, "ClockSkew", error.message)

    async def _outgoing_messages(
        self,
        host: str,
        reader: asyncio.Task[None],
        specs: _SpecSender,
        subscriber: Subscriber,
        stream: contested.Stream,
    ) -> AsyncIterator[wire.ConnectResponse]:
        """Yield each new route update, spec and request until `reader` ends, and then raise its error, if any.

        Routes come first, because preflight needs them. After a route update or a spec, the loop starts over,
        because the state may have changed while the message was being sent.
        """
        coordinator = self._coordinator
        changed = coordinator.publisher.notifier(host)
        reader.add_done_callback(lambda _: changed.notify())
        sent_request_ids: set[str] = set()
        while not reader.done():
            change_count = changed.count
            check_key(CALLER.get(), coordinator.records)
            # Whether the host may get specs and routes. Requests are sent in any case.
            may_update = coordinator.terms.may_send_spec(host) and not coordinator.shutdown.suspends
            if may_update and coordinator.routes.is_behind(subscriber):
                async with coordinator.routes.update(subscriber) as update:
                    yield wire.ConnectResponse(routes=update)
                continue
            spec = specs.current_spec()
            if may_update and specs.is_due(spec):
                specs.last_sent = spec
                yield wire.ConnectResponse(spec=specs.encode(spec))
                continue
            requests = dict(self._pending_requests(host, stream))
            for request_id, message in requests.items():
                if request_id not in sent_request_ids:
                    yield message
            sent_request_ids = set(requests)
            await changed.wait(change_count)
        if not reader.cancelled():
            reader.result()  # raises the reader's error

    def _pending_requests(self, host: str, stream: contested.Stream) -> Iterator[_AgentRequest]:
        """Yield everything but specs and routes that the host should get.

        Without a leader, that is only a shutdown and the stream's challenge. A request is sent once for each ID, so
        each ID is a text that changes when the message must be sent again.
        """
        coordinator = self._coordinator
        shutdown = coordinator.shutdown
        if (order := shutdown.message()) is not None:
            yield _AgentRequest(str(shutdown.countdown), wire.ConnectResponse(shutdown=order))
        if not shutdown.leaderless:
            session = coordinator.sessions.session(host)
            if session.paced and session.asked:  # an agent answers a Pace message with its status
                yield _AgentRequest(f"status {session.asked}", _pace_message(coordinator, host))
            if (trust := fleet_ca.trust_update(coordinator, CALLER.get().key, session.trusts)) is not None:
                yield _AgentRequest(trust.ca, wire.ConnectResponse(trust=trust))
            yield from _open_questions(coordinator.questions, host)
        if stream.challenge is not None:
            yield _AgentRequest(stream.challenge, wire.ConnectResponse(health=wire.CheckHealth(id=stream.challenge)))

    async def _read_reports(
        self, host: str, messages: AsyncIterator[wire.ConnectRequest], subscriber: Subscriber, stream: contested.Stream
    ) -> None:
        """Handle the statuses, route confirmations and events that an agent sends, until its stream ends."""
        async for message in messages:
            check_key(CALLER.get(), self._coordinator.records)
            kind = message.WhichOneof("message")
            if kind == "status":
                status = bounds.decode(message.status, NodeStatus, bounds.MAX_STATUS_BYTES, f"status of {host}")
                self._streams.status(host, stream, status)
            elif kind == "routes_applied":
                subscriber.confirmed = message.routes_applied
            elif kind == "event":
                event = bounds.decode(message.event, Event, bounds.MAX_EVENT_BYTES, f"event of {host}")
                self._coordinator.events.receive(host, event)
                if event.reason == reasons.DRIFT_REPAIRED:
                    self._coordinator.sessions.session(host).drift_repairs += 1

    def _accept_status(self, host: str, status: NodeStatus) -> None:
        is_first = not self._coordinator.sessions.session(host).is_current
        self._coordinator.sessions.status(host, status)
        self._generations.record(host, status)
        feature.notice(self._coordinator, hooks.HostReported(host, status, is_first))

    async def SignCertificate(self, request: wire.SignCertificateRequest, context: Any) -> wire.SignCertificateResponse:
        spec = self._coordinator.publisher.spec(CALLER.get().name)
        if not spec.reaches("etcd"):
            raise Refused(f"cannot sign a certificate for {spec.node.name}: it has not joined the cluster")
        template = certificate(request.name, spec.cluster, spec.node, spec.peers)
        if template is None:
            raise Refused(f"{spec.node.name} has no certificate named {request.name}")
        if template.ca in spec.cluster.external_cas:
            signed = external_ca.request_certificate(self._coordinator.records, spec.node.name, template, request.csr)
            return wire.SignCertificateResponse(certificate=signed)
        signed = self._coordinator.credentials.ca(template.ca, spec.node.name).sign(
            request.csr,
            template.common_name,
            template.organizations,
            usages=template.usages,
            dns_names=template.dns_names,
            ip_addresses=template.ip_addresses,
        )
        return wire.SignCertificateResponse(certificate=signed)

    async def FetchSecret(self, request: wire.FetchSecretRequest, context: Any) -> wire.FetchSecretResponse:
        spec = self._coordinator.publisher.spec(CALLER.get().name)
        if not _may_fetch_secret(spec, request.name):
            raise Refused(f"{spec.node.name} ({spec.node.role}) may not fetch {request.name}")
        return wire.FetchSecretResponse(content=self._coordinator.credentials.secret(request.name, spec.node.name))

    async def FetchArtifact(
        self, request: wire.FetchArtifactRequest, context: Any
    ) -> AsyncIterator[wire.FetchArtifactResponse]:
        host = CALLER.get().name
        limiter = self._coordinator.downloads.limiters[host]
        async with (
            self._locate_file(request.sha256) as path,
            contextlib.aclosing(_send_file(self._coordinator, host, path, request.offset, limiter)) as chunks,
        ):
            async for chunk in chunks:
                yield chunk

    @contextlib.asynccontextmanager
    async def _locate_file(self, sha256: str) -> AsyncIterator[Path]:
        """Yield the path of a feature's file, or of a bundle's artifact."""
        coordinator = self._coordinator
        async with contextlib.AsyncExitStack() as cleanup:
            for installed_feature in installed_features(coordinator):
                if path := await installed_feature.file(coordinator, CALLER.get().name, sha256, cleanup):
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
        checks = bounds.decode(request.checks, tuple[Check, ...], bounds.MAX_ANSWER_BYTES, f"checks of {host}")
        self._coordinator.questions.preflight.answer(host, request.id, checks)
        return wire.ReportChecksResponse()

    async def ReportHealth(self, request: wire.ReportHealthRequest, context: Any) -> wire.ReportHealthResponse:
        """Take the acknowledgement of a health check, its answer, or the answer to a connectivity check."""
        host = CALLER.get().name
        questions = self._coordinator.questions
        self._streams.check_answer(host, request.id)
        if request.started:
            questions.health.acknowledge(host, request.id)
        elif request.connectivity:
            answer = bounds.decode(
                request.connectivity, connectivity.ConnectivityAnswer, bounds.MAX_ANSWER_BYTES, f"pods of {host}"
            )
            questions.pods.answer(host, request.id, answer)
        else:
            health = bounds.decode(request.health, HostHealth, bounds.MAX_ANSWER_BYTES, f"health of {host}")
            questions.health.answer(host, request.id, health)
        return wire.ReportHealthResponse()

    async def ReportKeys(self, request: wire.ReportKeysRequest, context: Any) -> wire.ReportKeysResponse:
        secrets = [(secret.name, secret.content) for secret in request.secrets]
        self._coordinator.questions.keys.answer(CALLER.get().name, request.id, secrets)
        return wire.ReportKeysResponse()

    async def ReportProbe(self, request: wire.ReportProbeRequest, context: Any) -> wire.ReportProbeResponse:
        life: Life = "unknown"
        if request.life == "alive":
            life = "alive"
        elif request.life == "gone":
            life = "gone"
        detail = request.detail[:_MAX_PROBE_DETAIL]
        self._coordinator.questions.probes.answer(CALLER.get().name, request.id, (life, detail))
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
        if caller.is_operator:
            self._renew_operator(key_hash)
        else:
            self._renew_host(key_hash, identity.not_after(signed))
        return wire.RenewIdentityResponse(certificate=signed)

    def _renew_operator(self, key: str) -> None:
        """Admit the calling operator's new key during a rotation. Raises InvalidInput for a new key at other times."""
        caller = CALLER.get()
        if caller.key in self._coordinator.records.fleet_ca().old_keys:
            fleet_ca.add_operator_key(self._coordinator, caller.name, key)
        elif key != caller.key:  # otherwise a stolen key could add keys, or displace those of its owner
            raise InvalidInput(
                "cannot renew an operator certificate for a different key",
                "run `kfctl operator request` to get a certificate for a new key",
            )

    def _renew_host(self, key: str, not_after: float) -> None:
        """Record the calling host's new certificate. Raises InvalidInput for a new key that it was not asked for."""
        caller = CALLER.get()
        coordinator = self._coordinator
        host = coordinator.records.require_host(caller.name)
        is_new_key = key not in host.key_hashes
        # An agent is asked for a new key only during a rotation of the fleet CA, which lists the keys to replace.
        if is_new_key and caller.key not in coordinator.records.fleet_ca().old_keys:
            contested.mark(coordinator, host.name, f"a client at {caller.address} asked to replace the agent's key")
            raise InvalidInput(
                f"cannot renew the client certificate of {host.name} for a different key",
                f"run `kfctl node readmit {host.name}` to give the host a new key",
            )
        with coordinator.publisher.transaction(host.name):
            coordinator.publisher.update_host(host.name, certificate_not_after=not_after)
            if is_new_key:
                # The previous key stays valid until the agent has saved and presented the new one.
                fleet_ca.replace_host_keys(coordinator, host.name, (key, caller.key))
                message = f"{host.name} changed its key to {key} from {caller.address} for the new fleet CA"
                coordinator.events.record(host.name, "HostKeyChanged", message)

    async def GetTrust(self, request: wire.GetTrustRequest, context: Any) -> wire.GetTrustResponse:
        caller = CALLER.get()
        coordinator = self._coordinator
        fleet_ca.confirm_operator(coordinator, caller.name, caller.key)
        endpoints = [host_port(address, coordinator.fleet_port) for address in _coordinator_addresses(coordinator)]
        trust = fleet_ca.trust(coordinator, caller.key)
        return wire.GetTrustResponse(trust=trust, coordinators=endpoints, version=kubefort.__version__)

    async def WatchOwnOperation(
        self, request: wire.WatchOwnOperationRequest, context: Any
    ) -> AsyncIterator[wire.WatchOwnOperationResponse]:
        """Stream the progress of the calling host's latest operation. With `resume`, first resume a failed join."""
        coordinator = self._coordinator
        name = CALLER.get().name
        while (operation := coordinator.records.operation_of(name)) is None:
            host = coordinator.records.host(name)
            if host is not None and host.joined:  # its join was pruned from the journal
                joined = OperationState(id="", kind="join", title=f"Join {name}", status="succeeded", phases=())
                yield wire.WatchOwnOperationResponse(operation=document.encode(joined))
                return
            await coordinator.changed.wait(coordinator.changed.count)
        operation_id = operation.state.id
        if request.resume:
            own_operation.resume_join(coordinator.records, self._runner, operation, tuple(request.ignored_checks))
            was_resumed = coordinator.records.operation(operation_id) != operation
            if was_resumed:
                audit_call(coordinator, "ResumeOperation", "operation", operation_id)
        async for state in self._runner.watch(operation_id):
            yield wire.WatchOwnOperationResponse(operation=document.encode(own_operation.visible(state)))


class _SpecSender:
    """Decides which spec one stream sends, and when. `held_spec` and `agent_version` are from the agent's hello."""

    def __init__(self, coordinator: Coordinator, host: str, held_spec: NodeSpec | None, agent_version: str) -> None:
        self._is_old_agent = last_release.is_at_most(agent_version)
        self.last_sent: NodeSpec | None = None
        self._coordinator = coordinator
        self._host = host
        self._held_settings = held_spec.cluster if held_spec else None
        self._keeps_addresses_of = held_spec  # None once the coordinator's Service addresses are current

    def current_spec(self) -> NodeSpec:
        """Return the host's published spec. After a restore, the host keeps its Service addresses for a while."""
        spec = self._coordinator.publisher.spec(self._host)
        if self._keeps_addresses_of is not None and _has_backup_addresses(self._coordinator.records, spec):
            return with_addresses_of(spec, self._keeps_addresses_of)
        self._keeps_addresses_of = None
        return spec

    def encode(self, spec: NodeSpec) -> bytes:
        """Encode a spec. The last release must be able to read it if the host runs that, or may be rolled back."""
        rollback_packages = spec.self_upgrade.rollback_packages if spec.self_upgrade else ()
        may_return_to_old_agent = any(last_release.is_its_package(package.name) for package in rollback_packages)
        if not self._is_old_agent and not may_return_to_old_agent:
            return document.encode(spec)
        data = document.decode(document.encode(spec), document.Object, "the spec")
        last_release.for_its_agent(data)
        return document.encode(data)

    def is_due(self, spec: NodeSpec) -> bool:
        """Return whether the spec is new to the host, and gives no credential to a host that is still unconfirmed."""
        is_unconfirmed = awaits_confirmation(CALLER.get(), self._coordinator.records)
        if is_unconfirmed and reveals(spec.cluster, self._held_settings):
            return False
        if self.last_sent is None:
            return True
        # Service addresses change without a new generation.
        return spec.generation >= self.last_sent.generation and spec != self.last_sent


def _decode_held_spec(host: str, hello: wire.Hello) -> NodeSpec | None:
    """Return the spec in an agent's hello, or None if it has none or it cannot be decoded."""
    if not hello.spec:
        return None
    try:
        return decode_stored(hello.spec, f"spec of {host}")
    except (InvalidInput, RecursionError) as error:
        LOG.warning("cannot decode the spec in an agent's hello", host=host, error=printable(str(error)))
        return None


def _open_questions(questions: Questions, host: str) -> Iterator[_AgentRequest]:
    """Yield the message for each question that the host has yet to answer."""
    for id in questions.holds.pending(host):
        yield _AgentRequest(id, wire.ConnectResponse(hold=wire.HoldRequests(id=id)))
    for id, change in questions.preflight.pending(host).items():
        field = _CHECKS_FIELDS.get(type(change), "upgrade")
        checks = wire.RunChecks(id=id, **{field: document.encode(change)})
        yield _AgentRequest(id, wire.ConnectResponse(checks=checks))
    for id in questions.health.pending(host):
        yield _AgentRequest(id, wire.ConnectResponse(health=wire.CheckHealth(id=id)))
    for id, request in questions.pods.pending(host).items():
        connectivity_check = wire.CheckHealth(id=id, connectivity=document.encode(request))
        yield _AgentRequest(id, wire.ConnectResponse(health=connectivity_check))
    for id, names in questions.keys.pending(host).items():
        yield _AgentRequest(id, wire.ConnectResponse(keys=wire.ReadKeys(id=id, names=names)))
    for id, probe in questions.probes.pending(host).items():
        probe_with_id = wire.ProbeHost(id=id)
        probe_with_id.MergeFrom(probe)
        yield _AgentRequest(id, wire.ConnectResponse(probe=probe_with_id))
    for log_request in questions.logs.pending(host):
        yield _AgentRequest(log_request.id, wire.ConnectResponse(log=log_request.question))


def _may_fetch_secret(spec: NodeSpec, name: str) -> bool:
    """Return whether the secret is one of the host's files, one of its Service keys, or one that its role needs."""
    if spec.reaches("prepared") and name in map(secret_name, sources(spec.cluster)):
        return True
    if name in key_names(spec):
        return True
    return spec.reaches("etcd") and may_fetch(spec.node.role, name)


def _coordinator_addresses(coordinator: Coordinator) -> list[str]:
    """Return the addresses at which kfctl can find a coordinator. Empty unless the coordinator is replicated."""
    if not replication.wanted(coordinator):
        return []
    addresses = [host.address for host in coordinator.hosts.control_planes("node")]
    if addresses:
        addresses.append(coordinator.records.settings().address)  # this host may have left the cluster
    return list(dict.fromkeys(addresses))


def audit_call(coordinator: Coordinator, action: str, key: str, subject: str) -> None:
    """Audit the rare call of an otherwise read-only RPC that changes something or returns a secret."""
    caller = CALLER.get()
    now = coordinator.clock()
    entry = AuditEntry(now, f"host/{caller.name}", action, "succeeded", caller.address, {key: subject})
    coordinator.audit.record_credential(entry, subject)


def begin_pacing(coordinator: Coordinator, host: str, ping_s: float) -> wire.ConnectResponse | None:
    """Start to watch the caller's connection for silence, and return the Pace message for its agent.

    `ping_s` is from the agent's hello. It is 0 if the agent does not support Pace, and then the result is None.
    """
    supports_pace = bool(ping_s)
    pace = coordinator.pacing.of(host)
    session = coordinator.sessions.session(host)
    session.paced = supports_pace and bool(pace.report_s)
    session.asked = 0

    def count_as_report() -> None:
        session.heard(coordinator.clock())

    connection = CONNECTION.get(None)
    if connection is not None:
        # A paced agent reports only changes, so any byte from it stands for a repeated status.
        connection.expect(silence_limit(ping_s), count_as_report if session.paced else None)
        connection.keep_alive(pace.keepalive_s)
        session.kernel_overdue_s = connection.kernel_overdue_s
    return _pace_message(coordinator, host) if supports_pace else None


def _pace_message(coordinator: Coordinator, host: str) -> wire.ConnectResponse:
    pace = coordinator.pacing.of(host)
    return wire.ConnectResponse(pace=wire.Pace(ping_s=pace.ping_s, report_s=pace.report_s, spread_s=pace.spread_s))


def _has_backup_addresses(records: Records, spec: NodeSpec) -> bool:
    """Return whether the Service addresses in the spec are still those of a backup: assigned in an earlier term."""
    if spec.cluster.service_load_balancer is None or not spec.reaches("node"):
        return False
    services = records.services()
    return services is not None and services.term != spec.term


async def _send_file(
    coordinator: Coordinator, host: str, path: Path, offset: int, limiter: RateLimiter
) -> AsyncGenerator[wire.FetchArtifactResponse]:
    """Yield the file from `offset` on, in the host's time slices (see artifacts/downloads.py) and rate limits.

    Each wait begins with an empty chunk. The interceptors hold on to the last message that was yielded, so a waiting
    download would otherwise keep a full chunk in memory.
    """
    queue = coordinator.downloads
    budget = coordinator.budgets[host].downloads
    rate = rate_limit(coordinator.records)
    # Control-plane hosts go first. That covers the restore of a snapshot too, because only they download one.
    urgent = coordinator.records.require_host(host).role == CONTROL_PLANE
    with await asyncio.to_thread(path.open, "rb", 0) as file, queue.download(host, urgent=urgent) as download:
        file_size = os.fstat(file.fileno()).st_size
        for start in range(offset, file_size, CHUNK):
            size = min(CHUNK, file_size - start)
            # Two limits apply: the rate that an operation has asked for, and the host's own download budget.
            rate_delay_s = limiter.delay(size, rate, coordinator.monotonic()) if rate else 0.0
            if rate_delay_s or budget.delay():
                queue.release(download)  # another host can use the slot during the wait
                yield wire.FetchArtifactResponse()
                await asyncio.sleep(rate_delay_s)
            await budget.spend(size)  # waits for the budget
            while not queue.request(download):
                yield wire.FetchArtifactResponse()
                await download.wait(KEEPALIVE_S)
            yield wire.FetchArtifactResponse(chunk=await asyncio.to_thread(os.pread, file.fileno(), size, start))
