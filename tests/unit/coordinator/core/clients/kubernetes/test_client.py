"""Test how the client reads and classifies HTTP responses, against a local TLS server."""

import asyncio
import contextlib
import errno
import gc
import json
import os
import socket
import ssl
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest
from kubefort.errors import Unavailable
from kubefort.system.retry import within
from kubefort_coordinator.core.clients.kubernetes import http
from kubefort_coordinator.core.clients.kubernetes.client import ApiError, KubernetesClient, readiness

from tests.support.servers.ca import CertificateAuthority

Respond = Callable[[str, bytes], bytes]


@contextlib.asynccontextmanager
async def serving(
    directory: Path, respond: Respond, timeout: float = 20.0, address: str = "127.0.0.1"
) -> AsyncIterator[KubernetesClient]:
    """Yield a client for a server that sends `respond(head, body)` for each request, then closes the connection."""
    ca = CertificateAuthority()
    certificate, key = ca.issue("server").write(directory, "server")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_verify_locations(cadata=ca.certificate.decode())
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_cert_chain(certificate, key)

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        length = next((int(line[15:]) for line in head.split("\r\n") if line.startswith("Content-Length:")), 0)
        writer.write(respond(head, await reader.readexactly(length)))
        await writer.drain()
        writer.close()

    server = await asyncio.start_server(answer, address, 0, ssl=context)
    port = server.sockets[0].getsockname()[1]
    host = f"[{address}]" if ":" in address else address
    user = ca.issue("client")
    try:
        yield KubernetesClient([f"https://{host}:{port}"], ca.certificate, user.certificate, user.key, timeout)
    finally:
        server.close()


def json_response(code: int, document: object) -> bytes:
    body = json.dumps(document).encode()
    return f"HTTP/1.1 {code} X\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body


@pytest.mark.parametrize(
    ("raw", "body"),
    [
        (b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}", b"{}"),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\n{\r\n1;x=y\r\n}\r\n0\r\n\r\n", b"{}"),
        (b"HTTP/1.0 200 OK\r\nserver: x\r\n\r\n{}", b"{}"),
        (b"HTTP/1.1 204 No Content\r\nContent-Length: 0\r\n\r\n", b""),
    ],
)
async def test_response_body_is_read_with_any_framing(raw: bytes, body: bytes, tmp_path: Path) -> None:
    async with serving(tmp_path, lambda *_: raw) as client:
        answer = await http.request(client._context, client.servers[0], "GET", "/")
    assert answer.body == body


@pytest.mark.parametrize(
    "raw",
    [
        b"",
        b"SSH-2.0-OpenSSH\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 20\r\n\r\n{",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: -1\r\n\r\n",
        pytest.param(b"HTTP/1.1 200 OK\r\n" + b"a: b\r\n" * 50_000 + b"\r\n", id="oversized headers"),
        b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nnot",
        b"HTTP/1.1 503 Busy\r\nContent-Length: 3\r\n\r\nnot",
    ],
)
async def test_incomplete_or_invalid_response_raises_unavailable(raw: bytes, tmp_path: Path) -> None:
    async with serving(tmp_path, lambda *_: raw) as client:
        with pytest.raises(Unavailable):
            await client.get("Node", "m1")


@pytest.mark.parametrize("cancelled", [False, True])
async def test_a_stalled_tls_handshake_is_closed_on_timeout_and_on_cancellation(cancelled: bool) -> None:
    loop = asyncio.get_running_loop()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        server = f"https://127.0.0.1:{listener.getsockname()[1]}"
        timeout = 60 if cancelled else 2
        request = asyncio.create_task(http.request(ssl.create_default_context(), server, "GET", "/", timeout=timeout))
        connection, _ = await loop.sock_accept(listener)
        with connection:
            assert await loop.sock_recv(connection, 65536)  # the ClientHello
            if cancelled:
                request.cancel()
            with pytest.raises(asyncio.CancelledError if cancelled else Unavailable):
                await request
            assert connection.recv(1) == b""


async def test_the_deadline_covers_a_response_that_keeps_trickling_in(tmp_path: Path) -> None:
    ca = CertificateAuthority()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*ca.issue("server").write(tmp_path, "server"))
    user, closed = ca.issue("client"), asyncio.Event()

    async def trickle(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        while not writer.is_closing():
            writer.write(b" ")
            await asyncio.sleep(0.05)
        closed.set()

    async with await asyncio.start_server(trickle, "127.0.0.1", 0, ssl=context) as listener:
        server = f"https://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        with pytest.raises(Unavailable) as error:
            await KubernetesClient([server], ca.certificate, user.certificate, user.key, timeout=2).version()
        assert isinstance(error.value.__cause__, TimeoutError)
        await within(10, closed.wait())


@pytest.mark.parametrize(
    "framing",
    [
        b"Content-Length: 10\r\n\r\n%s%s",
        b"Transfer-Encoding: chunked\r\n\r\n5\r\n%s\r\n5\r\n%s\r\n0\r\n\r\n",
        b"\r\n%s%s",
    ],
)
async def test_the_size_limit_applies_to_the_whole_body(
    framing: bytes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(tmp_path, lambda *_: b"HTTP/1.1 200 OK\r\n" + framing % (b"01234", b"56789")) as client:
        monkeypatch.setattr(http, "MAX_RESPONSE_BYTES", 10)
        assert await client.metrics() == "0123456789"
        monkeypatch.setattr(http, "MAX_RESPONSE_BYTES", 9)
        with pytest.raises(Unavailable, match="9 bytes"):
            await client.metrics()


async def test_an_untrusted_certificate_is_rejected_even_if_the_environment_trusts_its_ca(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(tmp_path, lambda *_: json_response(200, {})) as client:
        (ca,) = client._context.get_ca_certs(binary_form=True)
        (tmp_path / "trusted.pem").write_text(ssl.DER_cert_to_PEM_cert(ca))
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "trusted.pem"))
        other = CertificateAuthority("other")
        user = other.issue("client")
        with pytest.raises(Unavailable, match="certificate"):
            await KubernetesClient(client.servers, other.certificate, user.certificate, user.key).version()


async def test_proxies_in_the_environment_are_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("https_proxy", "all_proxy"):
        monkeypatch.setenv(name, "http://127.0.0.1:9")
    monkeypatch.setenv("no_proxy", "")
    async with serving(tmp_path, lambda *_: json_response(200, {"gitVersion": "v1.36.2"})) as client:
        assert await client.version() == "v1.36.2"


async def test_requests_are_not_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    async with serving(tmp_path, lambda *_: json_response(200, {})) as client:
        await client.get("Node", "m1")
    assert not caplog.records


async def test_a_refused_connection_names_the_server_and_the_socket_error() -> None:
    with pytest.raises(Unavailable, match=rf"127\.0\.0\.1:9 .*{os.strerror(errno.ECONNREFUSED)}"):
        await http.request(ssl.create_default_context(), "https://127.0.0.1:9", "GET", "/")


async def test_a_server_is_reached_over_ipv6(tmp_path: Path) -> None:
    async with serving(tmp_path, lambda head, _: json_response(200, {"head": head}), address="::1") as client:
        assert "\r\nHost: [::1]:" in (await client.request("GET", "/"))["head"]


@pytest.mark.parametrize("raw", [b"", b"HTTP/1.1 307 X\r\nLocation: /elsewhere\r\nContent-Length: 0\r\n\r\n"])
async def test_a_request_is_sent_once_with_its_path_unchanged(raw: bytes, tmp_path: Path) -> None:
    seen: list[str] = []

    def respond(head: str, _: bytes) -> bytes:
        seen.append(head.splitlines()[0])
        return raw

    async with serving(tmp_path, respond) as client:
        with contextlib.suppress(Unavailable):
            await client.delete("Pod", "..", "shop")
    assert seen == ["DELETE /api/v1/namespaces/shop/pods/.. HTTP/1.1"]


class KeepAlive:
    """A server that keeps connections open, and answers each request with the number of its connection.

    Attributes:
        forgotten: Connections that it drops at their next request, as a host does that has restarted.
    """

    def __init__(self) -> None:
        self.ca, self.connections = CertificateAuthority(), http.Connections()
        self.user, self.url = self.ca.issue("client"), ""
        self.writers: list[asyncio.StreamWriter] = []
        self.forgotten: set[int] = set()
        self.closed = asyncio.Event()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.writers.append(writer)
        number = len(self.writers)
        with contextlib.suppress(asyncio.IncompleteReadError, OSError):
            while await reader.readuntil(b"\r\n\r\n") and number not in self.forgotten:
                writer.write(json_response(200, {"connection": number}))
        writer.transport.abort()
        self.closed.set()

    async def ask(self) -> int:
        pems = self.ca.certificate, self.user.certificate, self.user.key
        client = KubernetesClient([self.url], *pems, connections=self.connections)
        return int((await client.request("POST", "/"))["connection"])


@pytest.fixture
async def keep_alive(tmp_path: Path) -> AsyncIterator[KeepAlive]:
    server, context = KeepAlive(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*server.ca.issue("server").write(tmp_path, "server"))
    with contextlib.closing(await asyncio.start_server(server.serve, "127.0.0.1", 0, ssl=context)) as listener:
        server.url = f"https://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        yield server
    for each in server.writers:
        each.transport.abort()


async def test_clients_share_a_connection_until_the_credentials_change(keep_alive: KeepAlive) -> None:
    assert [await keep_alive.ask() for _ in range(3)] == [1, 1, 1]
    assert sorted(await asyncio.gather(keep_alive.ask(), keep_alive.ask())) == [1, 2]
    keep_alive.user = keep_alive.ca.issue("renewed")
    assert await keep_alive.ask() == 3


async def test_a_connection_that_the_server_closed_or_forgot_fails_no_request(keep_alive: KeepAlive) -> None:
    assert await keep_alive.ask() == 1
    keep_alive.writers[0].close()
    assert await keep_alive.ask() == 2
    keep_alive.forgotten.add(2)
    assert await keep_alive.ask() == 3


async def test_no_request_fails_after_a_restart_has_made_all_idle_connections_stale(keep_alive: KeepAlive) -> None:
    keep_alive.forgotten.update(await asyncio.gather(*(keep_alive.ask() for _ in range(3))))
    assert keep_alive.forgotten == {1, 2, 3}
    assert [await keep_alive.ask() for _ in range(5)] == [4, 5, 6, 7, 7]


async def test_a_connection_that_was_idle_for_long_is_closed_instead_of_used(
    keep_alive: KeepAlive, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http, "IDLE_S", 0.0)
    assert [await keep_alive.ask() for _ in range(2)] == [1, 2]
    await within(20, keep_alive.closed.wait())


@pytest.mark.filterwarnings("ignore::ResourceWarning")
async def test_the_connections_of_old_credentials_do_not_stay_open(keep_alive: KeepAlive) -> None:
    for name in ("first", "second", "third"):
        keep_alive.user = keep_alive.ca.issue(name)
        await keep_alive.ask()
    gc.collect()
    await within(20, keep_alive.closed.wait())


async def test_a_cookie_is_not_sent_back(tmp_path: Path) -> None:
    heads: list[str] = []

    def respond(head: str, _: bytes) -> bytes:
        heads.append(head.lower())
        return b"HTTP/1.1 200 OK\r\nSet-Cookie: a=b\r\nConnection: close\r\n\r\n{}"

    async with serving(tmp_path, respond) as client:
        for _ in range(2):
            await client.get("Node", "m1")
    assert ["cookie" in head for head in heads] == [False, False]


async def test_a_watch_yields_lines_that_span_chunks(tmp_path: Path) -> None:
    raw = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\na\nb\r\n2\r\nc\n\r\n"
    async with serving(tmp_path, lambda *_: raw) as client:
        lines = client.lines(client.servers[0], "/")
        assert [await anext(lines), await anext(lines)] == [b"a", b"bc"]
        with pytest.raises(Unavailable):  # the last chunk is missing
            await anext(lines)


async def test_refusals_carry_code_and_reason(tmp_path: Path) -> None:
    status = {"kind": "Status", "reason": "Forbidden", "message": "no", "code": 403}
    async with serving(tmp_path, lambda *_: json_response(403, status)) as client:
        with pytest.raises(ApiError, match="no") as error:
            await client.get("Node", "m1")
    assert (error.value.code, error.value.reason) == (403, "Forbidden")


async def test_not_found_is_none(tmp_path: Path) -> None:
    async with serving(tmp_path, lambda *_: json_response(404, {"reason": "NotFound"})) as client:
        assert await client.get("Node", "m1") is None
        assert not await client.delete("Node", "m1")


async def test_missing_namespace_raises_unavailable(tmp_path: Path) -> None:
    status = {"reason": "NotFound", "message": 'namespaces "kube-public" not found'}
    wanted = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "x", "namespace": "kube-public"}}
    async with serving(tmp_path, lambda *_: json_response(404, status)) as client:
        with pytest.raises(Unavailable, match="kube-public"):
            await client.apply(wanted)
        with pytest.raises(Unavailable, match="kube-public"):
            await client.create_if_missing(wanted)


async def test_concurrent_modification_raises_unavailable(tmp_path: Path) -> None:
    status = {"reason": "Conflict", "message": "the object has been modified; please apply your changes to the latest"}
    wanted = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "x", "namespace": "kube-system"}}
    async with serving(tmp_path, lambda *_: json_response(409, status)) as client:
        with pytest.raises(Unavailable, match="has been modified"):
            await client.apply(wanted)


async def test_apply_is_forced_with_kubefort_field_manager(tmp_path: Path) -> None:
    seen: list[tuple[str, bytes]] = []

    def respond(head: str, body: bytes) -> bytes:
        seen.append((head, body))
        return json_response(200, json.loads(body))

    wanted = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "x:y", "namespace": "kube-system"}}
    async with serving(tmp_path, respond) as client:
        assert await client.apply(wanted) == wanted
    head, body = seen[0]
    path = "/api/v1/namespaces/kube-system/configmaps/x%3Ay?fieldManager=kubefort&force=true"
    assert head.startswith(f"PATCH {path} HTTP/1.1\r\n")
    assert "Content-Type: application/apply-patch+yaml\r\n" in head
    assert json.loads(body) == wanted


async def test_long_lists_are_read_page_by_page(tmp_path: Path) -> None:
    def respond(head: str, _: bytes) -> bytes:
        if "continue=next" in head:
            return json_response(200, {"items": [{"a": 2}], "metadata": {}})
        return json_response(200, {"items": [{"a": 1}], "metadata": {"continue": "next"}})

    async with serving(tmp_path, respond) as client:
        assert await client.list("Pod") == [{"a": 1}, {"a": 2}]


async def test_readyz_names_the_checks_that_fail(tmp_path: Path) -> None:
    body = b"[+]ping ok\n[-]etcd failed: reason withheld\nreadyz check failed\n"
    raw = f"HTTP/1.1 500 X\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body
    async with serving(tmp_path, lambda *_: raw) as client:
        assert await client.ready() == (False, f"{client.servers[0]} is not ready: etcd")


@pytest.mark.parametrize(
    ("conditions", "ready", "why"),
    [
        ([], False, "the kubelet of m1 has not reported yet"),
        ([{"type": "Ready", "status": "True"}], True, ""),
        ([{"type": "Ready", "status": "False", "message": "no CNI"}], False, "the node m1 is not Ready: no CNI"),
        ([{"type": "Ready", "status": "Unknown", "reason": "Lost"}], False, "the node m1 is not Ready: Lost"),
    ],
)
def test_readiness_of_a_node(conditions: list[dict[str, str]], ready: bool, why: str) -> None:
    assert readiness({"metadata": {"name": "m1"}, "status": {"conditions": conditions}}) == (ready, why)
