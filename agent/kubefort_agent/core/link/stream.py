"""The stream to the coordinator: it sends status and events, receives specs and requests, and always reconnects."""

from __future__ import annotations

import asyncio
import contextlib
import time
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from kubefort import __version__
from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.model import bounds
from kubefort.model.document import decode, encode
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.network.routes import RouteTable
from kubefort.system import log
from kubefort.system.retry import backoff, within
from kubefort.v1 import fleet_pb2

from kubefort_agent.core.link.coordinator_client import translated
from kubefort_agent.core.link.identity import validity_error
from kubefort_agent.core.link.pace import StatusPace
from kubefort_agent.core.link.stream_state import StreamState
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.system.fingerprint import fingerprint

if TYPE_CHECKING:
    from grpc.aio import StreamStreamCall
    from kubefort.v1.fleet_pb2_grpc import FleetServiceAsyncStub

ACCEPT_S = 1.0
"""How long the first status waits for a response to the hello. A coordinator may have nothing to send."""
PROTOCOL = 1
STATUS_INTERVAL_S = 10.0
STABLE_AFTER_S = 30.0
"""After a stream has lasted this many seconds, the reconnect backoff is reset."""
TIMEOUT = 30.0
"""Seconds without a coordinator before the fallback addresses are tried. Each dead address takes as long to fail."""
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
        elsewhere: The fallback addresses, at which a coordinator restored from a backup may run.
        announced: Looks up further fallback addresses, which takes a request.
    """

    known: Callable[[], tuple[str, ...]]
    elsewhere: Callable[[], tuple[str, ...]] = tuple
    announced: Callable[[], Awaitable[tuple[str, ...]]] | None = None


async def _send(
    call: StreamStreamCall[Request, fleet_pb2.ConnectResponse],
    requests: AsyncIterator[Request],
    accepted: asyncio.Event,
) -> None:
    """Write the requests, and then close the stream. The reader of the call reports why it has ended.

    gRPC can do this itself, but keeps iterating after the server has ended the call. That iterator would take a status
    that is meant for the next stream.
    """
    from grpc.aio import AioRpcError, InternalError

    try:
        await call.wait_for_connection()  # otherwise the time in a queue would look like clock skew
        await call.write(await anext(requests))
        # If a write meets a refusal, gRPC replaces the coordinator's reason with "Internal error from Core".
        with contextlib.suppress(TimeoutError):
            await within(ACCEPT_S, accepted.wait())
        async for request in requests:
            await call.write(request)
    except (AioRpcError, asyncio.InvalidStateError):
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
        self._found: tuple[str, ...] = ()
        self._next_lookup = 0.0
        self._routes_applied: int | None = None
        self._pace = pace or StatusPace()
        self._left = False
        self._outdated = False

    def reconnect(self) -> None:
        """Leave the stream and forget its address, which the coordinator's host is about to lose."""
        self.state.last_address = None
        self._outdated = True
        self._report.changed.set()

    async def run(self) -> None:
        """Connect and reconnect until cancelled."""
        pauses = backoff(0.5, 10.0)
        while True:
            started = time.monotonic()
            await self._try_addresses()
            if time.monotonic() - started > STABLE_AFTER_S:
                pauses = backoff(0.5, 10.0)
            soon = self._replicas() and self.state.seconds_since_contact() < TIMEOUT
            pause = min(next(pauses), 1.0) if soon else next(pauses)
            await asyncio.sleep(min(pause, 1.0) if self._left else self._pace.pause(pause))

    def _replicas(self) -> str:
        """Return the comma-separated addresses of all coordinator replicas, or "" if there is a single coordinator."""
        spec = self.state.stored_spec()
        return ",".join(self._coordinators.elsewhere()) if spec is not None and spec.store_epoch else ""

    async def _try_addresses(self) -> None:
        """Try each address once."""
        try:
            known = dict.fromkeys(filter(None, (self.state.last_address, *self._coordinators.known())))
            # A restarted agent has forgotten which host answered last, and the coordinator may have moved there.
            if not self.state.last_address or self.state.seconds_since_contact() > TIMEOUT:
                known |= dict.fromkeys(self._coordinators.elsewhere())
            elif self._replicas():
                known = {}
            if self._coordinators.announced is not None and self.state.seconds_since_contact() > TIMEOUT:
                if time.monotonic() >= self._next_lookup:
                    self._found = await self._coordinators.announced()
                    self._next_lookup = time.monotonic() + LOOKUP_SPREADS * self._pace.spread_s
                known |= dict.fromkeys(self._found)
            known = dict.fromkeys(filter(None, (self._replicas(), *known)))
        except (KubefortError, OSError) as error:
            _log.error("cannot determine the coordinator's address", error=str(error))
            return
        for address in known:
            presented = fingerprint(self._identity / "tls.crt")
            contact = self.state.last_contact
            self._left = False
            try:
                await self._stream(address)
                _log.info("disconnected from the coordinator", address=address)
            except KubefortError as error:
                why = validity_error(self._identity / "tls.crt") or ": ".join(filter(None, (error.message, error.hint)))
                _log.warning("cannot connect to the coordinator", address=address, error=why)
                if isinstance(error, Refused) and fingerprint(self._identity / "tls.crt") == presented:
                    self._refused()
            except Exception:  # noqa: BLE001 - the agent must keep managing the host
                _log.error("internal error in kubefort-agent", trace=traceback.format_exc())
            if self._left or (self._pace.spread_s and self.state.last_contact != contact):
                return  # the whole fleet may have lost this stream, and must not try the next address at once

    async def _stream(self, address: str) -> None:
        """Run one stream until it closes or fails, or the client certificate on disk changes."""
        from kubefort.pki import fleet_ca
        from kubefort.pki.identity import Identity, channel, ping_interval
        from kubefort.v1.fleet_pb2_grpc import FleetServiceStub

        presented = fingerprint(self._identity / "tls.crt")
        who = Identity.load(self._identity)
        trusts = fleet_ca.digest(who.ca) if "trust" in self._answers else ""
        ping_s = max(self._pace.ping_s, ping_interval(address))
        self._pace.begin_stream()
        self._outdated = False
        async with channel(address, who, ping_s) as open_channel:
            stub: FleetServiceAsyncStub = FleetServiceStub(open_channel)
            with translated():
                call = stub.Connect()  # type: ignore[call-arg, unused-ignore]
                accepted = asyncio.Event()
                tasks = {asyncio.create_task(_send(call, self._requests(presented, trusts, ping_s), accepted))}
                try:
                    async for answer in call:
                        accepted.set()
                        if answer.HasField("pace"):
                            self._pace.follow(answer.pace)
                            self._report.changed.set()
                            if self.state.open_stub is None and self._pace.needs_new_channel(
                                ping_s, ping_interval(address)
                            ):
                                self._left = True
                                self.state.last_address = address
                                return
                            continue
                        if self.state.open_stub is None:
                            _log.info("connected", address=address)
                            self.state.open_stub = stub
                            self.state.last_address = address
                        if answer.HasField("spec"):
                            self._receive_spec(answer.spec)
                        elif answer.HasField("routes"):
                            await self._receive_routes(answer.routes)
                        else:
                            task = asyncio.create_task(self._answer(stub, answer))
                            tasks.add(task)
                            task.add_done_callback(tasks.discard)
                            await asyncio.sleep(0)  # an order to shut down counts even if the stream ends next
                finally:
                    self.state.record_end()
                    call.cancel()
                    for task in tasks:
                        task.cancel()

    async def _answer(self, stub: FleetServiceAsyncStub, message: fleet_pb2.ConnectResponse) -> None:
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
        if self._routes is not None and await self._routes.accept(update) and self._routes.table is not None:
            self._routes_applied = self._routes.table.version
            self._report.changed.set()

    def _held_routes(self) -> fleet_pb2.HeldRoutes | None:
        if self._routes is None:
            return None
        table = self._routes.table or RouteTable(0, "")
        return fleet_pb2.HeldRoutes(version=table.version, digest=table.digest)

    async def _requests(self, identity: object, trusts: str = "", ping_s: float = 0.0) -> AsyncIterator[Request]:
        """Yield the hello, then the status on every change and at the pace, and the events."""
        report = self._report
        held = self.state.stored_spec()
        self._routes_applied = None
        yield Request(
            hello=fleet_pb2.Hello(
                version=__version__,
                protocol=PROTOCOL,
                generation=held.generation if held else 0,
                term=held.term if held else 0,
                time=time.time(),
                machine_id=report.status().facts.machine_id,
                spec=encode(held) if held else b"",
                routes=self._held_routes(),
                trusts=trusts,
                ping_s=ping_s,
            )
        )
        alone = not self._replicas()
        while not (
            self._outdated or fingerprint(self._identity / "tls.crt") != identity or (alone and self._replicas())
        ):
            report.changed.clear()
            if self._pace.take_turn(status := report.status()):
                yield Request(status=bounds.encode(status, bounds.MAX_STATUS_BYTES))
            if self._routes_applied is not None:
                applied = self._routes_applied
                self._routes_applied = None
                yield Request(routes_applied=applied)
            while report.events:
                event = report.events[0]
                yield Request(event=bounds.encode(event, bounds.MAX_EVENT_BYTES))
                if report.events and report.events[0] is event:
                    report.events.popleft()
            with contextlib.suppress(TimeoutError):
                await within(STATUS_INTERVAL_S, report.changed.wait())
        self._left = True
        _log.info("reconnecting: the client certificate or the coordinators' addresses changed")
