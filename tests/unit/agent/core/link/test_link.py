import asyncio
import hashlib
import socket
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import grpc.aio
import msgspec
import pytest
from kubefort.errors import KubefortError, Unavailable
from kubefort.model.document import decode, encode
from kubefort.model.hosts import reasons
from kubefort.model.hosts.spec import Artifact, Node, NodeSpec
from kubefort.model.hosts.status import Event, NodeStatus
from kubefort.model.settings.cluster import Cluster
from kubefort.system.retry import within
from kubefort.v1 import fleet_pb2, fleet_pb2_grpc
from kubefort_agent.agent import control_planes
from kubefort_agent.core.link import coordinator_client, stream_state
from kubefort_agent.core.link import stream as link_module
from kubefort_agent.core.link.coordinator_client import CoordinatorClient
from kubefort_agent.core.link.pace import StatusPace
from kubefort_agent.core.link.stream import CoordinatorAddresses, CoordinatorLink
from kubefort_agent.core.link.stream_state import StreamState
from kubefort_agent.core.reconcile.converge import Outcome, converge
from kubefort_agent.core.reconcile.ledger import Ledger
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.resources.coordinator import BundleCopy
from kubefort_agent.system import Host

from tests.support.agent.specs import W1, make_spec

SPEC = NodeSpec(4, Cluster("v1.36.2"), Node("n1", "192.0.2.1", "worker"), "prepared")
HELD = msgspec.structs.replace(SPEC, generation=3, term=7)


class Coordinator(fleet_pb2_grpc.FleetServiceServicer):
    """A fake coordinator whose responses the tests control."""

    def __init__(self) -> None:
        self.content = b"0123456789" * 1000
        self.cut_after = 0
        self.silent = False
        self.streams_to_end = 0
        self.responds = True
        self.asked = asyncio.Event()
        self.offsets: list[int] = []
        self.received: asyncio.Queue[Any] = asyncio.Queue()

    async def Connect(self, requests: Any, context: Any) -> AsyncIterator[fleet_pb2.ConnectResponse]:
        hello = await requests.__anext__()
        self.received.put_nowait((hello.hello.term, hello.hello.generation))
        if self.responds:
            yield fleet_pb2.ConnectResponse(pace=fleet_pb2.Pace(report_s=300))
            yield fleet_pb2.ConnectResponse(spec=encode(SPEC))
        if self.streams_to_end:
            self.streams_to_end -= 1
            await requests.__anext__()
            return
        async for request in requests:
            if request.WhichOneof("message") == "status":
                self.received.put_nowait(decode(request.status, NodeStatus, "status"))
            else:
                self.received.put_nowait(decode(request.event, Event, "event"))

    async def FetchArtifact(self, request: Any, context: Any) -> AsyncIterator[fleet_pb2.FetchArtifactResponse]:
        self.offsets.append(request.offset)
        rest = self.content[request.offset :]
        if self.silent:
            self.asked.set()
            await asyncio.sleep(3600)
        if self.cut_after:
            yield fleet_pb2.FetchArtifactResponse(chunk=rest[: self.cut_after])
            self.cut_after = 0
            await context.abort(grpc.StatusCode.UNAVAILABLE, "going down")
        for start in range(0, len(rest), 4096):
            yield fleet_pb2.FetchArtifactResponse(chunk=rest[start : start + 4096])

    async def FetchSecret(self, request: Any, context: Any) -> fleet_pb2.FetchSecretResponse:
        if self.silent:
            self.asked.set()
            await asyncio.sleep(3600)
        await context.abort(grpc.StatusCode.PERMISSION_DENIED, f"{request.name} is not for you\nask an administrator")
        raise AssertionError

    async def SignCertificate(self, request: Any, context: Any) -> fleet_pb2.SignCertificateResponse:
        return fleet_pb2.SignCertificateResponse()

    async def Holding(self, request: Any, context: Any) -> fleet_pb2.HoldingResponse:
        return fleet_pb2.HoldingResponse()

    async def ReportProbe(self, request: Any, context: Any) -> Any:
        raise NotImplementedError

    async def AnnounceShutdown(self, request: Any, context: Any) -> Any:
        raise NotImplementedError

    async def ReportKeys(self, request: Any, context: Any) -> Any:
        raise NotImplementedError

    async def ReportChecks(self, request: Any, context: Any) -> fleet_pb2.ReportChecksResponse:
        return fleet_pb2.ReportChecksResponse()

    async def ReportHealth(self, request: Any, context: Any) -> fleet_pb2.ReportHealthResponse:
        return fleet_pb2.ReportHealthResponse()

    async def SendLog(self, requests: Any, context: Any) -> fleet_pb2.SendLogResponse:
        return fleet_pb2.SendLogResponse()

    async def GetTrust(self, request: Any, context: Any) -> fleet_pb2.GetTrustResponse:
        return fleet_pb2.GetTrustResponse()

    async def RenewIdentity(self, request: Any, context: Any) -> fleet_pb2.RenewIdentityResponse:
        return fleet_pb2.RenewIdentityResponse()

    async def WatchOwnOperation(self, request: Any, context: Any) -> AsyncIterator[fleet_pb2.WatchOwnOperationResponse]:
        yield fleet_pb2.WatchOwnOperationResponse()


@pytest.fixture
async def coordinator(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[tuple[Coordinator, str]]:
    service = Coordinator()
    server = grpc.aio.server()
    fleet_pb2_grpc.add_FleetServiceServicer_to_server(service, server)  # type: ignore[no-untyped-call,unused-ignore]
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    monkeypatch.setattr(link_module, "channel", lambda address, *_: grpc.aio.insecure_channel(address))
    monkeypatch.setattr("kubefort.pki.identity.Identity.load", lambda directory: None)
    yield service, f"127.0.0.1:{port}"
    await server.stop(None)


async def running(
    addresses: tuple[str, ...], report: StatusReporter, directory: Path, accept: Callable[[NodeSpec], None]
) -> CoordinatorLink:
    (directory / "tls.crt").write_text("x")
    return CoordinatorLink(
        CoordinatorAddresses(lambda: addresses),
        directory,
        report,
        state=StreamState(lambda: HELD),
        accept=accept,
        answers={},
    )


async def test_hello_spec_status_and_events(coordinator: tuple[Coordinator, str], tmp_path: Path) -> None:
    service, address = coordinator
    report, specs = StatusReporter("n1", tmp_path), asyncio.Queue[NodeSpec]()
    link = await running(("127.0.0.1:1", address), report, tmp_path, specs.put_nowait)
    task = asyncio.ensure_future(link.run())
    try:
        assert await within(20, specs.get()) == SPEC
        assert await within(20, service.received.get()) == (7, 3)
        assert isinstance(await within(20, service.received.get()), NodeStatus)
        report.event("DriftRepaired", "a file")
        received = await within(20, service.received.get())
        while isinstance(received, NodeStatus):
            received = await within(20, service.received.get())
        assert received.message == "a file"
        assert link.state.stub() is not None
    finally:
        task.cancel()
        await asyncio.wait({task})
    assert link.state.stub() is None


async def test_changed_client_certificate_causes_a_reconnect(
    coordinator: tuple[Coordinator, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    service, address = coordinator
    report = StatusReporter("n1", tmp_path)
    link = await running((address,), report, tmp_path, lambda spec: None)
    task = asyncio.ensure_future(link.run())
    try:
        assert await within(20, service.received.get()) == (7, 3)
        (tmp_path / "tls.crt").write_text("another")
        report.changed.set()
        while await within(20, service.received.get()) != (7, 3):
            pass
    finally:
        task.cancel()
        await asyncio.wait({task})


async def test_a_stream_that_the_coordinator_ended_leaves_no_sender_that_takes_later_statuses(
    coordinator: tuple[Coordinator, str], tmp_path: Path
) -> None:
    service, address = coordinator
    service.streams_to_end, report = 1, StatusReporter("n1", tmp_path)
    link = await running((address,), report, tmp_path, lambda spec: None)
    task = asyncio.ensure_future(link.run())
    try:
        while not isinstance(await within(20, service.received.get()), NodeStatus):
            pass
        await asyncio.sleep(0.1)  # until the sender has seen the pace
        report.publish(checks=())
        while (await within(20, service.received.get())).checks != ():
            pass
    finally:
        task.cancel()
        await asyncio.wait({task})


@pytest.mark.parametrize(
    ("responds", "accept_s", "sent"), [(True, 3600, True), (False, 3600, False), (False, 0.1, True)]
)
async def test_the_first_status_waits_for_a_possible_refusal(
    coordinator: tuple[Coordinator, str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    responds: bool,
    accept_s: float,
    sent: bool,
) -> None:
    service, address = coordinator
    service.responds = responds
    monkeypatch.setattr(link_module, "ACCEPT_S", accept_s)
    link = await running((address,), StatusReporter("n1", tmp_path), tmp_path, lambda spec: None)
    task = asyncio.ensure_future(link.run())
    try:
        assert await within(20, service.received.get()) == (7, 3)
        if sent:
            assert isinstance(await within(20, service.received.get()), NodeStatus)
        else:
            with pytest.raises(TimeoutError):
                await within(0.3, service.received.get())
    finally:
        task.cancel()
        await asyncio.wait({task})


async def test_an_error_while_building_the_status_causes_a_reconnect(
    coordinator: tuple[Coordinator, str], tmp_path: Path
) -> None:
    class FailsOnce(StatusReporter):
        calls = 0

        def status(self) -> NodeStatus:
            self.calls += 1
            if self.calls == 2:
                raise OSError("too many open files")
            return super().status()

    service, address = coordinator
    link = await running((address,), FailsOnce("n1", tmp_path), tmp_path, lambda spec: None)
    task = asyncio.ensure_future(link.run())
    try:
        assert [await within(20, service.received.get()) for _ in range(2)] == [(7, 3), (7, 3)]
        assert isinstance(await within(20, service.received.get()), NodeStatus)
    finally:
        task.cancel()
        await asyncio.wait({task})


@pytest.mark.parametrize("what", ["secret", "artifact"])
async def test_call_during_a_disconnect_raises_unavailable_without_cancelling_the_caller(
    coordinator: tuple[Coordinator, str], tmp_path: Path, what: str
) -> None:
    service, address = coordinator
    service.silent = True
    report, specs = StatusReporter("n1", tmp_path), asyncio.Queue[NodeSpec]()
    link = await running((address,), report, tmp_path, specs.put_nowait)
    task = asyncio.ensure_future(link.run())
    try:
        await within(20, specs.get())
        source = CoordinatorClient(link.state.stub, tmp_path / "artifacts")
        work = source.secret("x") if what == "secret" else source.artifact(artifact_of(service.content))
        asking = asyncio.ensure_future(work)
        await within(20, service.asked.wait())
        (tmp_path / "tls.crt").write_text("another")
        report.changed.set()
        with pytest.raises(Unavailable, match="closed"):
            await asking
    finally:
        task.cancel()
        await asyncio.wait({task})


async def test_download_continues_after_a_reconnect(
    coordinator: tuple[Coordinator, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream_state, "RECONNECT_S", 3600.0)
    service, address = coordinator
    service.silent = True
    report, specs = StatusReporter("n1", tmp_path), asyncio.Queue[NodeSpec]()
    link = await running((address,), report, tmp_path, specs.put_nowait)
    assert not link.state.is_reconnecting(), "an agent that starts without a coordinator must not wait"
    task = asyncio.ensure_future(link.run())
    try:
        await within(20, specs.get())
        source = CoordinatorClient(link.state.stub, tmp_path / "artifacts", is_reconnecting=link.state.is_reconnecting)
        asking = asyncio.ensure_future(source.artifact(artifact_of(service.content)))
        await within(20, service.asked.wait())
        service.silent = False
        (tmp_path / "tls.crt").write_text("another")
        report.changed.set()
        assert (await within(20, asking)).read_bytes() == service.content
        assert service.offsets == [0, 0]
    finally:
        task.cancel()
        await asyncio.wait({task})


async def test_copy_of_a_bundle_is_an_error_only_while_it_makes_no_progress(
    coordinator: tuple[Coordinator, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    service, report = coordinator[0], StatusReporter("n1", tmp_path)
    copy = BundleCopy("v1.36.2", (artifact_of(service.content),))

    async def attempt() -> Outcome:
        ledger = Ledger(tmp_path / "ledger.json")
        return await converge(host, [copy], ledger, report.in_progress, is_due=lambda _: True, repair=False)

    async with grpc.aio.insecure_channel(coordinator[1]) as channel:
        stub: Any = fleet_pb2_grpc.FleetServiceStub(channel)
        host = Host(tmp_path, CoordinatorClient(lambda: stub, tmp_path / "a", on_progress=report.download_progressed))
        report.begin(SPEC)
        service.silent = True
        with monkeypatch.context() as patch:
            patch.setattr(coordinator_client, "CHUNK_TIMEOUT", 0.01)
            report.record_outcome(SPEC, await attempt(), None)
            await attempt()  # a retry alone withdraws nothing
        stalled = report.status().pending[0]
        assert (stalled.reason, "no data" in stalled.message) == (reasons.RECONCILE_FAILED, True)

        service.silent, service.content, intact = False, b"x" * len(service.content), service.content
        damaged = await attempt()
        assert {each.reason for each in report.status().pending} <= {reasons.COMPARING, reasons.APPLYING}

        report.record_outcome(SPEC, damaged, None)
        service.content = intact
        finished = await attempt()
        assert report.status().pending[0] == damaged.error, "data does not show that the digest is right this time"
        assert finished.in_sync


@pytest.fixture
async def source(coordinator: tuple[Coordinator, str], tmp_path: Path) -> AsyncIterator[CoordinatorClient]:
    async with grpc.aio.insecure_channel(coordinator[1]) as channel:
        stub: Any = fleet_pb2_grpc.FleetServiceStub(channel)
        yield CoordinatorClient(lambda: stub, tmp_path / "artifacts")


def artifact_of(content: bytes) -> Artifact:
    return Artifact("binary", "kubelet", hashlib.sha256(content).hexdigest(), len(content))


async def test_artifact_is_downloaded_once_and_resumes_after_an_interruption(
    coordinator: tuple[Coordinator, str], source: CoordinatorClient
) -> None:
    service, _ = coordinator
    wanted = artifact_of(service.content)
    service.cut_after = 1234
    with pytest.raises(Unavailable, match="going down"):
        await source.artifact(wanted)
    path = await source.artifact(wanted)
    assert path.read_bytes() == service.content
    assert await source.artifact(wanted) == path
    assert service.offsets == [0, 1234]


async def test_artifact_with_a_wrong_digest_is_reported_and_deleted(
    coordinator: tuple[Coordinator, str], source: CoordinatorClient, tmp_path: Path
) -> None:
    service, _ = coordinator
    wanted = artifact_of(service.content)
    service.content = service.content.replace(b"0", b"1")
    found = hashlib.sha256(service.content).hexdigest()
    with pytest.raises(KubefortError, match=found):
        await source.artifact(wanted)
    assert list((tmp_path / "artifacts").iterdir()) == []


async def test_refusal_keeps_its_message_and_hint(source: CoordinatorClient) -> None:
    with pytest.raises(KubefortError) as caught:
        await source.secret("pki/ca.key")
    assert (caught.value.message, caught.value.hint) == ("pki/ca.key is not for you", "ask an administrator")


async def test_call_while_disconnected_names_what_is_needed(tmp_path: Path) -> None:
    with pytest.raises(Unavailable, match="secret x"):
        await CoordinatorClient(lambda: None, tmp_path).secret("x")


async def test_corrupt_stored_artifact_is_downloaded_again(
    coordinator: tuple[Coordinator, str], source: CoordinatorClient
) -> None:
    service, _ = coordinator
    path = await source.artifact(artifact_of(service.content))
    path.write_bytes(b"damaged")
    assert (await source.artifact(artifact_of(service.content))).read_bytes() == service.content
    assert service.offsets == [0, 0]


async def test_stalled_download_times_out(
    coordinator: tuple[Coordinator, str], source: CoordinatorClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    service, _ = coordinator
    monkeypatch.setattr("kubefort_agent.core.link.coordinator_client.CHUNK_TIMEOUT", 0.05)
    service.silent = True
    with pytest.raises(Unavailable, match=r"no data .* kubelet"):
        await source.artifact(artifact_of(service.content))


async def test_restored_coordinator_is_found_on_a_control_plane_host(
    coordinator: tuple[Coordinator, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(link_module, "TIMEOUT", 3600.0)  # a restarted agent does not wait for this
    service, address = coordinator
    (tmp_path / "tls.crt").write_text("x")
    known, report = ("127.0.0.1:1",), StatusReporter("n1")
    link = CoordinatorLink(
        CoordinatorAddresses(lambda: known, lambda: (address,)),
        tmp_path,
        report,
        state=StreamState(lambda: HELD),
        accept=lambda _: None,
        answers={},
    )
    task = asyncio.create_task(link.run())
    try:
        assert await within(60, service.received.get()) == (7, 3)
    finally:
        task.cancel()


async def test_after_the_leader_has_died_the_next_attempt_starts_when_its_successor_listens(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(link_module, "TIMEOUT", 3600.0)
    monkeypatch.setattr(link_module, "FIRST_RETRY_S", 0.001)
    attempts: asyncio.Queue[str] = asyncio.Queue()

    async def failing_stream(address: str) -> None:
        attempts.put_nowait(address)
        raise Unavailable("no coordinator answers")

    # Like a dead host, a socket whose queue is full does not answer. One that is only bound refuses connections.
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as dead,
        socket.socket() as successor,
        socket.socket() as filler,
    ):
        filler.connect(dead.getsockname())
        successor.bind(("127.0.0.1", 0))
        addresses = tuple(f"127.0.0.1:{server.getsockname()[1]}" for server in (dead, successor))
        state = StreamState(lambda: msgspec.structs.replace(HELD, store_epoch=1))
        state.last_address = ",".join(addresses)
        coordinators = CoordinatorAddresses(tuple, lambda: addresses)
        report = StatusReporter("n1")
        link = CoordinatorLink(coordinators, tmp_path, report, state=state, accept=lambda _: None, answers={})
        monkeypatch.setattr(link, "_stream", failing_stream)
        task = asyncio.create_task(link.run())
        try:
            await within(60, attempts.get())
            with pytest.raises(TimeoutError):
                await within(0.5, attempts.get())
            successor.listen()
            assert await within(60, attempts.get()) == state.last_address
        finally:
            task.cancel()


@pytest.mark.parametrize(("spread_s", "expected"), [(0.0, 2), (100.0, 1)])
async def test_large_fleet_rarely_looks_up_the_coordinator(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, spread_s: float, expected: int
) -> None:
    lookups, tried, pace = list[None](), list[str](), StatusPace()
    pace.spread_s = spread_s

    async def announced() -> tuple[str, ...]:
        lookups.append(None)
        return ("10.0.0.5:7444",)

    async def stream(address: str) -> None:
        tried.append(address)

    monkeypatch.setattr("kubefort_agent.core.link.stream.TIMEOUT", -1.0)
    link = CoordinatorLink(
        CoordinatorAddresses(tuple, announced=announced),
        tmp_path,
        StatusReporter("n1"),
        state=StreamState(lambda: HELD),
        accept=lambda _: None,
        answers={},
        pace=pace,
    )
    monkeypatch.setattr(link, "_stream", stream)
    await link._try_addresses()
    await link._try_addresses()
    assert (len(lookups), tried) == (expected, ["10.0.0.5:7444"] * 2)


def test_fallback_addresses_are_the_control_plane_hosts() -> None:
    assert control_planes(make_spec(node=W1)) == ("10.30.0.11:7444", "10.30.0.12:7444")
    assert control_planes(None) == ()
