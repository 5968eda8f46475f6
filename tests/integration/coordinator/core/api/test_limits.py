"""The limits on connections, calls, bytes and time, against a real coordinator with real TLS."""

import asyncio
import contextlib
import gzip
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from pathlib import Path

import pytest
from kfctl.local import enrolment
from kubefort.errors import Unavailable
from kubefort.model import document
from kubefort.pki import identity
from kubefort.pki.identity import Identity
from kubefort.v1 import control_pb2
from kubefort.v1 import fleet_pb2 as wire
from kubefort_coordinator.core.api.transport.limits import KIB, MIB, Limits
from structlog.testing import capture_logs

from tests.support.coordinator.loopback import LONG, Loopback
from tests.support.fleet import cluster
from tests.support.hostile.http2 import Client, connect, framed, tls

ENROL, SECRET, REPORT = "EnrolmentService/Enrol", "FleetService/FetchSecret", "FleetService/ReportChecks"
LIMITS = Limits(slots=16, waiting=64, silent=64, turn_s=0.02, request_s=LONG, authenticate_s=LONG, crowded_s=LONG)


class Served(Loopback):
    worker: Identity

    def unauthenticated(self, source: str = "127.0.0.2") -> AbstractAsyncContextManager[Client]:
        return connect("127.0.0.1", self.enrolment_port, source, tls())

    def authenticated(self, who: Identity | None = None) -> AbstractAsyncContextManager[Client]:
        return connect("127.0.0.1", self.fleet_port, "127.0.0.3", tls(who or self.worker))

    async def serves_others(self) -> None:
        async with self.control() as stub:
            request = control_pb2.CreateTokenRequest(role="worker", host="honest")
            token = (await stub.CreateToken(request, timeout=LONG)).token
        await self.host("honest", "192.0.2.77").enrol(token)


Serve = Callable[[Limits], AbstractAsyncContextManager[Served]]


@pytest.fixture
def serve(tmp_path: Path) -> Serve:
    @contextlib.asynccontextmanager
    async def serving(limits: Limits) -> AsyncIterator[Served]:
        async with Served(tmp_path, limits) as loopback, asyncio.timeout(LONG):
            loopback.worker = cluster.populate(loopback.coordinator, tmp_path / "bundles", 4)["w-0001"]
            yield loopback

    return serving


async def flood(held: contextlib.ExitStack, port: int, source: str, count: int, data: bytes) -> list[socket.socket]:
    found = []
    for _ in range(count):
        each = held.enter_context(socket.create_connection(("127.0.0.1", port), source_address=(source, 0)))
        each.send(data)
        each.setblocking(False)
        found.append(each)
        await asyncio.sleep(0)
    return found


def is_open(client: socket.socket) -> bool:
    try:
        return client.recv(1) != b""
    except BlockingIOError:
        return True
    except OSError:
        return False


@pytest.mark.parametrize(
    ("sources", "data", "crowded_s"),
    [
        pytest.param(["127.0.0.1"], b"", LONG, id="silent, from the honest clients' address"),
        pytest.param(["127.0.0.1"], b"\x16", 1.0, id="stalled, from the honest clients' address"),
        pytest.param(["127.0.0.2", "127.0.0.3", "127.0.0.4"], b"\x16", LONG, id="stalled, in all slots"),
    ],
)
async def test_idle_connections_are_bounded_and_do_not_lock_out_others(
    serve: Serve, sources: list[str], data: bytes, crowded_s: float
) -> None:
    async with serve(replace(LIMITS, crowded_s=crowded_s)) as loopback:
        with contextlib.ExitStack() as held:
            ports: dict[int, list[socket.socket]] = {loopback.enrolment_port: [], loopback.fleet_port: []}
            for port, clients in ports.items():
                for source in sources:
                    clients += await flood(held, port, source, 300 // len(sources), data)
            await loopback.serves_others()
            for clients in ports.values():
                assert 0 < sum(map(is_open, clients)) <= 16 + 64


async def test_flood_of_silent_connections_spares_a_slow_client_at_another_address(serve: Serve) -> None:
    async with serve(LIMITS) as loopback:
        with contextlib.ExitStack() as held:
            (slow,) = await flood(held, loopback.fleet_port, "127.0.0.1", 1, b"")
            idle = await flood(held, loopback.fleet_port, "127.0.0.2", 3 * LIMITS.silent, b"")
            await loopback.until(lambda: not is_open(idle[LIMITS.silent]))
            assert is_open(slow)


async def test_only_an_unauthenticated_client_is_disconnected_in_time(serve: Serve) -> None:
    async with (
        serve(replace(LIMITS, authenticate_s=1.0, crowded_s=1.0)) as loopback,
        loopback.authenticated() as authenticated,
    ):
        await authenticated.call(SECRET, framed(b""))
        async with loopback.unauthenticated() as unauthenticated:
            unauthenticated.open(ENROL)
            await unauthenticated.until_closed()
        await authenticated.call(SECRET, framed(b""))


async def test_unauthenticated_client_cannot_make_the_coordinator_buffer_a_large_message(serve: Serve) -> None:
    async with (
        serve(replace(LIMITS, authenticate_s=1.0, crowded_s=1.0)) as loopback,
        loopback.unauthenticated() as unauthenticated,
    ):
        sending = asyncio.create_task(
            unauthenticated.send(unauthenticated.open(ENROL), framed(bytes(32 * MIB), claimed=1 << 30))
        )
        most = 0
        while not sending.done():
            connections = loopback.server._enrolment.listener.connections.values()
            most = max([most, *(each.buffered for each in connections)])
            await asyncio.sleep(0.01)
        sending.exception()
        assert 0 < most <= 128 * KIB


async def test_host_with_too_many_unfinished_bytes_is_disconnected(serve: Serve) -> None:
    async with serve(LIMITS) as loopback, loopback.authenticated() as authenticated:
        with contextlib.suppress(OSError):
            for _ in range(5):
                await authenticated.send(authenticated.open(REPORT), framed(bytes(MIB), claimed=MIB + 1))
        await authenticated.until_closed()
        assert authenticated.sent > 3 * MIB


async def test_finished_calls_free_their_bytes(serve: Serve) -> None:
    request = framed(wire.FetchSecretRequest(name="x" * 1000).SerializeToString() * 60)
    async with (
        serve(replace(LIMITS, host=replace(LIMITS.host, buffered=128 * KIB))) as loopback,
        loopback.authenticated() as authenticated,
    ):
        authenticated.open(REPORT)  # another call stays open, as an agent's session does
        for _ in range(10):
            await authenticated.call(SECRET, request)
        assert not authenticated.closed


async def test_calls_of_a_host_are_bounded_in_number_and_time(serve: Serve) -> None:
    limits = replace(LIMITS, host=replace(LIMITS.host, calls=3), request_s=2.0)
    async with serve(limits) as loopback, loopback.authenticated() as authenticated:
        streams = [authenticated.open(REPORT) for _ in range(4)]
        while not any(each.ended for each in streams):
            await asyncio.sleep(0.01)
        assert sum(each.ended for each in streams) == 1
        for each in streams:
            await authenticated.answer(each)


async def test_connections_of_a_host_are_bounded_and_a_revoked_key_loses_them(serve: Serve) -> None:
    async with serve(LIMITS) as loopback, contextlib.AsyncExitStack() as held:
        stolen = [await held.enter_async_context(loopback.authenticated()) for _ in range(8)]
        for each in stolen:
            await each.call(SECRET, framed(b""))
        async with loopback.authenticated() as ninth:
            ninth.open(SECRET)
            await ninth.until_closed()
        key, ca = identity.new_key(), loopback.coordinator.pki.fleet_ca
        certificate = ca.sign(identity.new_csr(key, "w-0001"), "w-0001", (identity.AGENTS,))
        loopback.coordinator.publisher.update_host("w-0001", key_hashes=(identity.certificate_hash(certificate),))
        async with loopback.authenticated(Identity(key, certificate, ca.certificate)) as owner:
            await owner.call(SECRET, framed(b""))
            await stolen[0].until_closed()
            assert not owner.closed


async def test_compressed_messages_and_large_metadata_are_refused(serve: Serve) -> None:
    method = "ControlService/ListTokens"
    async with serve(LIMITS) as loopback, loopback.authenticated(loopback.operator) as client:
        assert await client.call(method, framed(b""))
        assert not await client.call(method, framed(gzip.compress(b""), compressed=True), {"grpc-encoding": "gzip"})
        assert not await client.call(method, framed(b""), {"x": "x" * 5000})


async def test_operator_can_send_a_large_first_request(serve: Serve) -> None:
    padding = b"\xfa\x7f\x80\x80\x80\x04" + bytes(8 * MIB)  # an unknown field
    async with serve(LIMITS) as loopback, loopback.control() as stub:
        await stub.ListTokens(control_pb2.ListTokensRequest.FromString(padding), timeout=LONG)


async def test_wrong_tokens_are_logged_with_their_source_and_without_the_secret(serve: Serve) -> None:
    csr, secret = identity.new_csr(identity.new_key(), "x"), "s3cr3ts3cr3ts3cr"
    async with serve(LIMITS) as loopback, loopback.unauthenticated("127.0.0.9") as unauthenticated:
        facts = document.encode(loopback.host("x").facts)
        with capture_logs() as entries:
            for token in [f"abcdef.{secret}", secret] * 15:
                request = wire.EnrolRequest(token=token, csr=csr, facts=facts)
                assert not await unauthenticated.call(ENROL, framed(request.SerializeToString()))
    logged = [(each["source"], each["token_id"]) for each in entries if "token_id" in each]
    assert logged == [("127.0.0.9", "abcdef"), ("127.0.0.9", "")] * 5
    assert secret not in repr(entries)


@pytest.mark.slow
async def test_hundred_joins_from_one_address_all_succeed(serve: Serve) -> None:
    async with serve(Limits()) as loopback:
        address = loopback.enrolment_address

        async def join(number: int) -> None:
            facts = loopback.host(f"n{number}").facts
            token = loopback.coordinator.tokens.create("worker", host=facts.hostname)
            csr = identity.new_csr(identity.new_key(), "x")
            request = wire.EnrolRequest(token=token, csr=csr, facts=document.encode(facts))
            ca = await enrolment._retry_while_busy(lambda: asyncio.to_thread(identity.fetch_ca, address, loopback.pin))
            await enrolment._retry_while_busy(lambda: enrolment._send(request, address, ca))

        await asyncio.gather(*map(join, range(100)))
        assert len(loopback.coordinator.records.hosts()) == 104


@pytest.mark.parametrize(
    "answer", [None, b"", b"\x15\3\3\0\2\1\0"], ids=["at once", "after the hello", "with an alert"]
)
async def test_join_retries_a_dropped_connection_but_not_a_closed_port(answer: bytes | None) -> None:
    attempts = 0

    async def drop(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if answer is not None:
            await reader.read(1 << 16)
            writer.write(answer)
        writer.close()

    async def fetch(port: int) -> str:
        nonlocal attempts
        attempts += 1
        return "ca" if attempts == 2 else await asyncio.to_thread(identity.fetch_ca, f"127.0.0.1:{port}", "sha256:0")

    async with await asyncio.start_server(drop, "127.0.0.1") as busy:
        port = busy.sockets[0].getsockname()[1]
        assert await enrolment._retry_while_busy(lambda: fetch(port)) == "ca"
    with pytest.raises(Unavailable):
        await enrolment._retry_while_busy(lambda: fetch(port))
    assert attempts == 3
