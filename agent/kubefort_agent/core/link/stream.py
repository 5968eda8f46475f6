"""The stream to the coordinator: it sends status and events, receives specs and requests, and always reconnects."""

import asyncio
import contextlib
import time
import traceback
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from kubefort import __version__
from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.model import bounds
from kubefort.model.document import decode, encode
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.network.routes import RouteTable
from kubefort.pki.identity import Identity, channel, ping_interval
from kubefort.system import log
from kubefort.system.reachability import wait_until_any_listens
from kubefort.system.retry import backoff, within
from kubefort.v1 import fleet_pb2
lazy from grpc.aio import AioRpcError, InternalError, StreamStreamCall
lazy from kubefort.pki import fleet_ca
lazy from kubefort.v1.fleet_pb2_grpc import FleetServiceStub

from kubefort_agent.core.link.coordinator_client import translated
from kubefort_agent.core.link.identity import validity_error
from kubefort_agent.core.link.pace import StatusPace
from kubefort_agent.core.link.stream_state import StreamState
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.system.fingerprint import fingerprint

if TYPE_CHECKING:
    from kubefort.v1.fleet_pb2_grpc import FleetServiceAsyncStub

ACCEPT_S = 1.0
"""How long the first status waits for a response to the hello. A coordinator may have nothing to send."""
PROTOCOL = 1
STATUS_INTERVAL_S = 10.0
STABLE_AFTER_S = 30.0
"""After a stream has lasted this many seconds, the reconnect backoff is reset."""
FIRST_RETRY_S = 0.5
MAX_RETRY_S = 10.0
QUICK_RETRY_S = 1.0
"""The longest delay while a coordinator is expected to answer soon."""
TIMEOUT = 30.0
"""Seconds without a coordinator before the fallback addresses are tried. Each dead address takes as long to fail."""
BOOT_POLL_S = 3.0
"""How often the addresses are read again while no coordinator listens after a boot."""
LOOKUP_SPREADS = 10
"""Slows down lookups of the coordinator's address, so that a large fleet without one does not flood the API server."""

_log = log.get("link")

Request = fleet_pb2.ConnectRequest


class RouteReceiver(Protocol):
    """See kubefort_agent.core.reconcile.route_follower."""

    @property
    def table(self) -> RouteTable | None: ...

    async def accept(self, data: bytes) -> bool: ...


Answer = Callable[["FleetServiceAsyncStub", Any], Awaitable[None]]
"""Handles one kind of request. Its errors are logged, and the coordinator sees that no answer arrives."""


@dataclass(frozen=True)
class CoordinatorAddresses:
    """Where to look for the coordinator. Each function returns HOST:PORT addresses.

    Attributes:
        configured: The addresses to try first.
        control_planes: The fallback addresses, at which a replica or a coordinator restored from a backup may run.
        former_own: The address that this host has lost, if any. It may have exchanged it with the coordinator's host.
        announced: Looks up further fallback addresses, which takes a request.
    """

    configured: Callable[[], tuple[str, ...]]
    control_planes: Callable[[], tuple[str, ...]] = tuple
    announced: Callable[[], Awaitable[tuple[str, ...]]] | None = None
    former_own: Callable[[], tuple[str, ...]] = tuple


@dataclass
class _OpenStream:
    """One call of Connect.

    Attributes:
        ping_s: The ping interval with which its channel was opened.
        default_ping_s: The interval for its address if the coordinator asks for no longer one.
        answered: Is set once the coordinator has sent anything.
        tasks: The sender and the handlers of requests, which end with the stream.
    """

    address: str
    stub: FleetServiceAsyncStub
    ping_s: float
    default_ping_s: float
    answered: asyncio.Event = field(default_factory=asyncio.Event)
    tasks: set[asyncio.Task[None]] = field(default_factory=set)


async def _send(
    call: StreamStreamCall[Request, fleet_pb2.ConnectResponse],
    requests: AsyncIterator[Request],
    answered: asyncio.Event,
) -> None:
    """Write the requests, and then close the stream. The reader of the call reports why it has ended.

    gRPC can do this itself, but keeps iterating after the server has ended the call. That iterator would take a status
    that is meant for the next stream.
    """
    try:
        await call.wait_for_connection()  # otherwise the time in a queue would look like clock skew
        await call.write(await anext(requests))
        # If a write meets a refusal, gRPC replaces the coordinator's reason with "Internal error from Core".
        with contextlib.suppress(TimeoutError):
            await within(ACCEPT_S, answered.wait())
        async for request in requests:
            await call.write(request)
    except AioRpcError, asyncio.InvalidStateError:
        return
    except Exception:  # noqa: BLE001 - the agent must keep managing the host
        _log.error("internal error in kubefort-agent", trace=traceback.format_exc())
    with contextlib.suppress(InternalError):
        await call.done_writing()


class CoordinatorLink:
    """Keeps one stream open to the first coordinator that responds, trying the most recent address first.

    Args:
        state: Gives the host's stored spec, and receives the state of the stream.
        accept: Takes a new spec.
        answers: The handler for each kind of request, by its field in ConnectResponse.
        refused: Called if a coordinator rejects the client certificate on disk.
        routes: Keeps the cluster's route table.
        pace: The intervals at which to ping, report and reconnect.
    """

    def __init__(
        self,
        coordinators: CoordinatorAddresses,
        identity: Path,
        report: StatusReporter,
        *,
        state: StreamState,
        accept: Callable[[NodeSpec], None],
        answers: Mapping[str, Answer],
        refused: Callable[[], None] = lambda: None,
        routes: RouteReceiver | None = None,
        pace: StatusPace | None = None,
    ) -> None:
        self._coordinators = coordinators
        self._identity = identity
        self._report = report
        self.state = state
        self._accept = accept
        self._answers = answers
        self._refused = refused
        self._routes = routes
        self._pace = pace or StatusPace()
        self._certificate = identity / "tls.crt"

        self._announced_addresses: tuple[str, ...] = ()
        self._next_lookup_at = 0.0
        self._unreported_routes_version: int | None = None
        self._reconnect_requested = False
        self._left_on_purpose = False  # whether the agent itself ended the last stream, in order to open another

    def reconnect(self) -> None:
        """Leave the stream and forget its address, which the coordinator's host is about to lose."""
        self.state.last_address = None
        self._reconnect_requested = True
        self._report.changed.set()

    async def run(self, is_booting: Callable[[], bool] = lambda: False) -> None:
        """Connect and reconnect until cancelled. While the host boots, first wait until a coordinator listens."""
        is_large_fleet = self._pace.spread_s > 0  # its workers must not all connect at once
        if not is_large_fleet:
            await self._wait_for_first_coordinator(is_booting)
        retry_delays = backoff(FIRST_RETRY_S, MAX_RETRY_S)
        while True:
            started_at = time.monotonic()
            await self._try_addresses()
            if time.monotonic() - started_at > STABLE_AFTER_S:
                retry_delays = backoff(FIRST_RETRY_S, MAX_RETRY_S)
            await asyncio.sleep(self._reconnect_delay(next(retry_delays)))
            await self._wait_for_next_leader()

    async def _wait_for_first_coordinator(self, is_booting: Callable[[], bool]) -> None:
        """Wait with plain TCP connections, which cost far less than gRPC's."""
        with contextlib.suppress(KubefortError, OSError):  # the first real attempt logs the error
            while is_booting():
                targets = await self._addresses_to_try()
                addresses = {address for target in targets for address in target.split(",")}
                if not addresses or await wait_until_any_listens(sorted(addresses), BOOT_POLL_S):
                    return

    async def _wait_for_next_leader(self) -> None:
        """If a stream to one of several coordinators has just ended, wait until any of them listens.

        gRPC tries no address again until all have failed, and that of a dead host takes seconds to fail. An attempt
        that starts before the election would miss the new leader, which needs this agent as a witness.
        """
        remaining_s = TIMEOUT - self.state.seconds_since_contact()
        has_just_lost_leader = self.state.last_address is not None and remaining_s > 0
        is_large_fleet = self._pace.spread_s > 0  # its workers must not all connect at once
        target = self._replicas_target()
        if target is not None and has_just_lost_leader and not is_large_fleet:
            await wait_until_any_listens(target.split(","), remaining_s)

    def _reconnect_delay(self, backoff_s: float) -> float:
        """Return the seconds until the next round of attempts, given the delay that the backoff has reached."""
        if self._left_on_purpose:
            return min(backoff_s, QUICK_RETRY_S)
        expects_failover = self._replicas_target() is not None and self.state.seconds_since_contact() < TIMEOUT
        least_s = min(backoff_s, QUICK_RETRY_S) if expects_failover else backoff_s
        return self._pace.spread_delay(least_s)

    def _replicas_target(self) -> str | None:
        """Return the addresses of all coordinator replicas as one comma-separated target, or None without replicas."""
        spec = self.state.stored_spec()
        if spec is None or not spec.store_epoch:
            return None
        addresses = self._coordinators.control_planes()
        return ",".join(addresses) if addresses else None

    async def _try_addresses(self) -> None:
        """Try each address once. An attempt that succeeds lasts as long as its stream."""
        try:
            addresses = await self._addresses_to_try()
        except (KubefortError, OSError) as error:
            _log.error("cannot determine the coordinator's address", error=str(error))
            return
        for address in addresses:
            previous_contact = self.state.last_contact
            await self._try_address(address)
            if self._left_on_purpose:
                return
            was_connected = self.state.last_contact != previous_contact
            is_large_fleet = self._pace.spread_s > 0
            if was_connected and is_large_fleet:
                return  # the whole fleet may have lost this stream, and must not try the next address at once

    async def _addresses_to_try(self) -> list[str]:
        """Return the addresses in order: the replicas, the last that answered, the configured ones, the fallbacks.

        The fallbacks are the control-plane hosts and, once the coordinator is lost, the address that it has announced.
        """
        last_address = self.state.last_address
        candidates = [last_address, *self._coordinators.configured()]
        is_coordinator_lost = self.state.seconds_since_contact() > TIMEOUT
        # A restarted agent has forgotten which host answered last, and the coordinator may have moved there.
        may_have_moved = last_address is None or is_coordinator_lost
        if may_have_moved:
            candidates += self._coordinators.control_planes()
            candidates += self._coordinators.former_own()
        elif self._replicas_target() is not None:
            candidates = []  # the target of the replicas, which is added below, is enough
        if is_coordinator_lost:
            candidates += await self._look_up_announced_addresses()
        candidates.insert(0, self._replicas_target())
        return list(dict.fromkeys(address for address in candidates if address))

    async def _look_up_announced_addresses(self) -> tuple[str, ...]:
        """Return the addresses that a coordinator has announced. A large fleet reuses the last result for a while."""
        if self._coordinators.announced is not None and time.monotonic() >= self._next_lookup_at:
            self._announced_addresses = await self._coordinators.announced()
            self._next_lookup_at = time.monotonic() + LOOKUP_SPREADS * self._pace.spread_s
        return self._announced_addresses

    async def _try_address(self, address: str) -> None:
        """Run one stream to `address`, and log why it ended."""
        presented_certificate = fingerprint(self._certificate)
        self._left_on_purpose = False
        try:
            await self._stream(address)
            _log.info("disconnected from the coordinator", address=address)
        except KubefortError as error:
            _log.warning("cannot connect to the coordinator", address=address, error=self._describe_failure(error))
            # The refusal of a certificate that has been replaced meanwhile says nothing about the new one.
            if isinstance(error, Refused) and fingerprint(self._certificate) == presented_certificate:
                self._refused()
        except Exception:  # noqa: BLE001 - the agent must keep managing the host
            _log.error("internal error in kubefort-agent", trace=traceback.format_exc())

    def _describe_failure(self, error: KubefortError) -> str:
        """Return why a stream failed. An expired or unreadable client certificate explains any error."""
        certificate_problem = validity_error(self._certificate)
        if certificate_problem is not None:
            return certificate_problem
        return ": ".join(part for part in (error.message, error.hint) if part)

    async def _stream(self, address: str) -> None:
        """Run one stream until it closes or fails, or the client certificate on disk changes."""
        presented_certificate = fingerprint(self._certificate)
        identity = Identity.load(self._identity)
        trusted_ca_digest = fleet_ca.digest(identity.ca) if "trust" in self._answers else ""
        default_ping_s = ping_interval(address)
        ping_s = max(self._pace.ping_s, default_ping_s)
        self._pace.begin_stream()
        self._reconnect_requested = False

        async with channel(address, identity, ping_s) as open_channel:
            stream = _OpenStream(address, FleetServiceStub(open_channel), ping_s, default_ping_s)
            with translated():
                call = stream.stub.Connect()  # type: ignore[call-arg, unused-ignore]
                requests = self._requests(presented_certificate, trusted_ca_digest, ping_s)
                stream.tasks.add(asyncio.create_task(_send(call, requests, stream.answered)))
                try:
                    await self._receive(stream, call)
                finally:
                    self.state.record_end()
                    call.cancel()
                    for task in stream.tasks:
                        task.cancel()

    async def _receive(self, stream: _OpenStream, messages: AsyncIterable[fleet_pb2.ConnectResponse]) -> None:
        """Handle the coordinator's messages until the stream ends, or its channel must be replaced."""
        async for message in messages:
            stream.answered.set()
            is_connected = self.state.open_stub is not None
            if message.HasField("pace"):
                self._pace.follow(message.pace)
                self._report.changed.set()
                # Replace the channel only while nothing uses it yet.
                if not is_connected and self._pace.needs_new_channel(stream.ping_s, stream.default_ping_s):
                    self._left_on_purpose = True
                    self.state.last_address = stream.address
                    return
                continue

            if not is_connected:
                _log.info("connected", address=stream.address)
                self.state.open_stub = stream.stub
                self.state.last_address = stream.address
            if message.HasField("spec"):
                self._receive_spec(message.spec)
            elif message.HasField("routes"):
                await self._receive_routes(message.routes)
            else:
                task = asyncio.create_task(self._answer(stream.stub, message))
                stream.tasks.add(task)
                task.add_done_callback(stream.tasks.discard)
                # Let the handler start, so that an order to shut down counts even if the stream ends next.
                await asyncio.sleep(0)

    async def _answer(self, stub: FleetServiceAsyncStub, message: fleet_pb2.ConnectResponse) -> None:
        """Run the handler of a request from the coordinator, and log its errors. A request without one is ignored."""
        kind = message.WhichOneof("message") or ""
        try:
            with translated():
                if kind in self._answers:
                    await self._answers[kind](stub, getattr(message, kind))
        except (KubefortError, OSError) as error:
            _log.warning("cannot answer the coordinator", request=kind, error=str(error))
        except Exception:  # noqa: BLE001 - the agent must keep managing the host
            _log.error("internal error in kubefort-agent", trace=traceback.format_exc())

    def _receive_spec(self, document: bytes) -> None:
        self.state.has_received_spec = False
        try:
            self._accept(decode(document, NodeSpec, "the spec from the coordinator"))
            self.state.has_received_spec = True
        except (InvalidInput, Refused) as error:
            _log.error("spec refused", error=str(error))
            self._report.event("SpecRefused", str(error), kind="Warning")

    async def _receive_routes(self, update: bytes) -> None:
        """Raise InvalidInput for an invalid update. That ends the stream, and the next hello gets a fitting update."""
        if self._routes is None:
            return
        is_applied = await self._routes.accept(update)
        if is_applied and self._routes.table is not None:
            self._unreported_routes_version = self._routes.table.version
            self._report.changed.set()

    def _held_routes(self) -> fleet_pb2.HeldRoutes | None:
        if self._routes is None:
            return None
        table = self._routes.table or RouteTable(0, "")
        return fleet_pb2.HeldRoutes(version=table.version, digest=table.digest)

    def _hello(self, trusted_ca_digest: str, ping_s: float) -> fleet_pb2.Hello:
        spec = self.state.stored_spec()
        hello = fleet_pb2.Hello(
            version=__version__,
            protocol=PROTOCOL,
            time=time.time(),
            machine_id=self._report.status().facts.machine_id,
            routes=self._held_routes(),
            trusts=trusted_ca_digest,
            ping_s=ping_s,
        )
        if spec is not None:
            hello.generation = spec.generation
            hello.term = spec.term
            hello.spec = encode(spec)
        return hello

    async def _requests(
        self, presented_certificate: object, trusted_ca_digest: str, ping_s: float
    ) -> AsyncIterator[Request]:
        """Yield what the agent sends: the hello, and then statuses, applied routes and events. End to reconnect."""
        report = self._report
        self._unreported_routes_version = None
        yield Request(hello=self._hello(trusted_ca_digest, ping_s))

        had_replicas = self._replicas_target() is not None
        while not self._must_reconnect(presented_certificate, had_replicas=had_replicas):
            report.changed.clear()
            status = report.status()
            if self._pace.record_if_due(status):
                yield Request(status=bounds.encode(status, bounds.MAX_STATUS_BYTES))
            if self._unreported_routes_version is not None:
                version = self._unreported_routes_version
                self._unreported_routes_version = None
                yield Request(routes_applied=version)
            while report.events:
                # An event leaves the queue only after it was sent. A full queue may have dropped it meanwhile.
                event = report.events[0]
                yield Request(event=bounds.encode(event, bounds.MAX_EVENT_BYTES))
                if report.events and report.events[0] is event:
                    report.events.popleft()
            with contextlib.suppress(TimeoutError):
                await within(STATUS_INTERVAL_S, report.changed.wait())
        self._left_on_purpose = True
        _log.info("reconnecting: the client certificate or the coordinators' addresses changed")

    def _must_reconnect(self, presented_certificate: object, *, had_replicas: bool) -> bool:
        """Return whether the client certificate or the coordinators' addresses have changed since the stream opened."""
        if self._reconnect_requested or fingerprint(self._certificate) != presented_certificate:
            return True
        return not had_replicas and self._replicas_target() is not None
