"""The stream to the coordinator: status and events up, specs and questions down. Dialled again for ever."""

from __future__ import annotations

import asyncio
import contextlib
import time
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING

from kubefort import __version__
from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.model.document import decode, encode
from kubefort.model.health import HostHealth
from kubefort.model.spec import NodeSpec, Upgrade
from kubefort.model.status import Check
from kubefort.system import log
from kubefort.system.retry import backoff, within
from kubefort.v1 import fleet_pb2

from kubefort_agent.host.digest import fingerprint
from kubefort_agent.reconcile.report import Report
from kubefort_agent.service import logs
from kubefort_agent.service.coordinator_client import translated
from kubefort_agent.service.identity import validity_error
from kubefort_agent.service.logs import Read

if TYPE_CHECKING:
    from kubefort.v1.fleet_pb2_grpc import FleetServiceAsyncStub

PROTOCOL = 1
STATUS_INTERVAL_S = 10.0
STABLE_AFTER_S = 30.0
"""A stream that lived this long (seconds) was a good one: the next pause is a short one again."""
TIMEOUT = 30.0
"""After so many seconds without a coordinator it is looked for elsewhere: each address that is dead takes as long."""

_log = log.get("link")

Request = fleet_pb2.ConnectRequest


class Link:
    """Keeps one stream open to the first coordinator that answers, the last one first. `stub`: the service while it is.

    held        the spec that the host has
    read_log    what answers the coordinator's questions
    refused     is called where a coordinator does not want the identity that is on disk
    elsewhere   where it may be when it was lost, and restored from a backup
    hold        keeps the API server's requests to etcd waiting
    check       runs the preflight checks for another version
    health      checks the host's health now
    """

    def __init__(
        self,
        addresses: Callable[[], tuple[str, ...]],
        identity: Path,
        report: Report,
        accept: Callable[[NodeSpec], None],
        held: Callable[[], NodeSpec | None],
        read_log: Read,
        refused: Callable[[], None] = lambda: None,
        elsewhere: Callable[[], tuple[str, ...]] = lambda: (),
        hold: Callable[[], contextlib.AbstractAsyncContextManager[None]] | None = None,
        check: Callable[[Upgrade], Awaitable[tuple[Check, ...]]] | None = None,
        health: Callable[[], Awaitable[HostHealth]] | None = None,
    ) -> None:
        self._addresses, self._identity, self._report = addresses, identity, report
        self._accept, self._held, self._read_log = accept, held, read_log
        self._refused, self._elsewhere, self._hold, self._check = refused, elsewhere, hold, check
        self._health = health
        self._stub: FleetServiceAsyncStub | None = None
        self._last, self._heard = "", time.monotonic()

    def stub(self) -> FleetServiceAsyncStub | None:
        return self._stub

    async def run(self) -> None:
        """For ever."""
        pauses = backoff(0.5, 10.0)
        while True:
            began = time.monotonic()
            await self._round()
            if time.monotonic() - began > STABLE_AFTER_S:
                pauses = backoff(0.5, 10.0)
            soon = self._several() and time.monotonic() - self._heard < TIMEOUT
            await asyncio.sleep(min(next(pauses), 1.0) if soon else next(pauses))

    def _several(self) -> str:
        """The addresses of all coordinators as one, where each control plane has one."""
        spec = self._held()
        return ",".join(self._elsewhere()) if spec is not None and spec.store_epoch else ""

    async def _round(self) -> None:
        """Every address in turn."""
        try:
            known = dict.fromkeys(filter(None, (self._last, *self._addresses())))
            if time.monotonic() - self._heard > TIMEOUT:
                known |= dict.fromkeys(self._elsewhere())
            elif self._several():
                known = {}
            known = dict.fromkeys(filter(None, (self._several(), *known)))
        except (KubefortError, OSError) as error:
            _log.error("no address of a coordinator", error=str(error))
            return
        for address in known:
            shown = fingerprint(self._identity / "tls.crt")
            try:
                await self._stream(address)
                _log.info("the stream to the coordinator ended", address=address)
            except KubefortError as error:
                why = validity_error(self._identity / "tls.crt") or ": ".join(filter(None, (error.message, error.hint)))
                _log.warning("no stream to the coordinator", address=address, error=why)
                if isinstance(error, Refused) and fingerprint(self._identity / "tls.crt") == shown:
                    self._refused()
            except Exception:  # noqa: BLE001 - the host must stay looked after
                _log.error("a fault of kubefort-agent itself", trace=traceback.format_exc())

    async def _stream(self, address: str) -> None:
        """One stream, until it ends, fails, or our identity on disk is another one."""
        from kubefort.pki.identity import Identity, channel
        from kubefort.v1.fleet_pb2_grpc import FleetServiceStub

        print_ = fingerprint(self._identity / "tls.crt")
        async with channel(address, Identity.load(self._identity)) as open_channel:
            stub: FleetServiceAsyncStub = FleetServiceStub(open_channel)
            answers: set[asyncio.Task[None]] = set()
            with translated():
                call = stub.Connect(self._requests(print_))
                try:
                    async for answer in call:
                        if self._stub is None:
                            _log.info("connected", address=address)
                            self._stub, self._last = stub, address
                        if answer.HasField("spec"):
                            self._take(answer.spec)
                        else:
                            task = asyncio.create_task(self._answer(stub, answer))
                            answers.add(task)
                            task.add_done_callback(answers.discard)
                finally:
                    if self._stub is not None:
                        self._heard = time.monotonic()
                    self._stub = None
                    call.cancel()
                    for task in answers:
                        task.cancel()

    async def _answer(self, stub: FleetServiceAsyncStub, asked: fleet_pb2.ConnectResponse) -> None:
        if asked.HasField("log"):
            await logs.answer(stub, asked.log, self._read_log)
        elif asked.HasField("hold") and self._hold is not None:
            try:
                async with self._hold():
                    with translated():
                        await stub.Holding(fleet_pb2.HoldingRequest(id=asked.hold.id), timeout=TIMEOUT)
            except KubefortError as error:
                _log.warning("requests to etcd were not held while its leader handed over", error=str(error))
        elif asked.HasField("checks") and self._check is not None:
            try:
                found = await self._check(decode(asked.checks.upgrade, Upgrade, "the question for checks"))
                request = fleet_pb2.ReportChecksRequest(id=asked.checks.id, checks=encode(found))
                with translated():
                    await stub.ReportChecks(request, timeout=TIMEOUT)
            except KubefortError as error:
                _log.warning("preflight checks were not reported", error=str(error))
        elif asked.HasField("health") and self._health is not None:
            try:
                result = fleet_pb2.ReportHealthRequest(id=asked.health.id, health=encode(await self._health()))
                with translated():
                    await stub.ReportHealth(result, timeout=TIMEOUT)
            except KubefortError as error:
                _log.warning("failed to report the result of a health check", error=str(error))

    def _take(self, document: bytes) -> None:
        try:
            self._accept(decode(document, NodeSpec, "the spec from the coordinator"))
        except (InvalidInput, Refused) as error:
            _log.error("spec refused", error=str(error))
            self._report.event("SpecRefused", str(error), kind="Warning")

    async def _requests(self, identity: object) -> AsyncIterator[Request]:
        """What we say: hello, then the status whenever it changes and every ten seconds, and events."""
        report, held = self._report, self._held()
        yield Request(
            hello=fleet_pb2.Hello(
                version=__version__,
                protocol=PROTOCOL,
                generation=held.generation if held else 0,
                term=held.term if held else 0,
                time=time.time(),
                machine_id=report.status().facts.machine_id,
                spec=encode(held) if held else b"",
                holds=self._hold is not None,
                checks=self._check is not None,
                checks_health=self._health is not None,
            )
        )
        alone = not self._several()
        while fingerprint(self._identity / "tls.crt") == identity and not (alone and self._several()):
            report.changed.clear()
            yield Request(status=encode(report.status()))
            while report.events:
                event = report.events[0]
                yield Request(event=encode(event))
                if report.events and report.events[0] is event:
                    report.events.popleft()
            with contextlib.suppress(TimeoutError):
                await within(STATUS_INTERVAL_S, report.changed.wait())
        _log.info("another identity, or more coordinators: connecting anew")
