import datetime
import select
import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID
from kubefort.model.network.vip import VipHealth
from kubefort_agent.vip.health import HealthChecker, HealthCheckResult, HealthState, interpret_response, parse_response

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
NOT_READY = (
    b"HTTP/1.1 500 Internal Server Error\r\nContent-Length: 49\r\n\r\n"
    b"[+]ping ok\n[-]etcd failed: reason withheld\nfailed\n"
)


def states_after(state: HealthState, results: str) -> str:
    """Return the health state after each of `results`, with + for healthy and - for unhealthy."""
    causes = {
        "+": HealthCheckResult(None, ""),
        "-": HealthCheckResult("refused", "", conclusive=True),
        "?": HealthCheckResult("hung", ""),
    }
    states = ""
    for result in results:
        state.add(0.0, causes[result])
        states += "-" if state.down else "+"
    return states


@pytest.mark.parametrize(
    ("results", "expected"),
    [
        ("+", "+"),
        ("-", "-"),
        ("+-+-+-", "++++++"),
        ("+--", "++-"),
        ("+--+-++", "++----+"),
        ("-++", "--+"),
        ("+????", "+++++"),
        ("+--??+", "++----"),
    ],
)
def test_state_changes_after_two_consecutive_results(results: str, expected: str) -> None:
    assert states_after(HealthState(VipHealth(url="http://a")), results) == expected


def test_status_counts_checks_and_failures() -> None:
    state = HealthState(VipHealth(url="http://a"))
    states_after(state, "+--")
    status = state.status(0.0)
    assert (status.healthy, status.cause, status.checks, status.failures) == (False, "refused", 3, 2)


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (OK, (200, "ok", True)),
        (OK[:-1], None),
        (b"HTTP/1.1 200 OK\r\nContent-Le", None),
        (b"HTTP/1.1 403 Forbidden\r\nConnection: close\r\nContent-Length: 0\r\n\r\n", (403, "", False)),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n", None),
        (b"HTTP/1.1 500 X\r\nTransfer-Encoding: chunked\r\n\r\n1\r\no\r\n1\r\nk\r\n0\r\n\r\n", (500, "ok", True)),
        (b"garbage\r\n\r\n", (0, "", False)),
    ],
)
def test_parse_response(data: bytes, expected: tuple[int, str, bool] | None) -> None:
    assert parse_response(data) == expected


def test_the_end_of_the_connection_completes_only_a_response_without_a_length() -> None:
    without_length = b"HTTP/1.0 200 OK\r\n\r\nok"
    assert parse_response(without_length) is None
    assert parse_response(without_length, closed=True) == (200, "ok", False)
    assert [parse_response(data, closed=True) for data in (b"", OK[:10], OK[:-1])] == [None, None, None]


def test_result_explains_the_readyz_response() -> None:
    assert interpret_response(200, "ok") == HealthCheckResult(None, "HTTP 200")
    assert (
        "etcd"
        in interpret_response(500, "[+]ping ok\n[-]etcd failed: reason withheld\n[-]poststarthook/x failed\n").reason
    )
    assert "anonymous" in interpret_response(401, "").reason
    assert interpret_response(503, "").cause == "http"


@pytest.mark.parametrize(
    ("code", "body", "conclusive"),
    [
        (500, "[-]etcd failed\n[-]etcd-readiness failed\n", False),
        (500, "[-]kms-providers failed\n", False),
        (429, "", False),
        (500, "[-]etcd failed\n[-]shutdown failed\n", True),
        (500, "[-]poststarthook/rbac/bootstrap-roles failed\n", True),
    ],
)
def test_only_a_server_that_stops_or_starts_fails_conclusively(code: int, body: str, conclusive: bool) -> None:
    assert interpret_response(code, body).conclusive == conclusive


@contextmanager
def server(handle: Callable[[socket.socket], None]) -> Iterator[int]:
    """Run a TCP server that passes each connection to `answer`, and yield its port."""
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def serve() -> None:
            while True:
                try:
                    connection, _ = listener.accept()
                except OSError:
                    return
                with connection:
                    handle(connection)

        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        yield listener.getsockname()[1]
        listener.shutdown(socket.SHUT_RDWR)


def check(probe: HealthChecker, now: float) -> HealthCheckResult:
    """Run one check to completion. The clock stays at `now`, so the check cannot time out."""
    probe.deadline = min(probe.deadline, now)
    result = probe.step(now, ready=False)
    while result is None:
        if (fd := probe.fileno()) is not None:
            reads, writes = ([], [fd]) if probe.wants_write else ([fd], [])
            select.select(reads, writes, [], 10)
        result = probe.step(now, ready=True)
    return result


def probe_for(port: int) -> HealthChecker:
    return HealthChecker(VipHealth(url=f"http://127.0.0.1:{port}/readyz"), 0.0)


def test_connection_is_reused_until_a_check_fails() -> None:
    replies = [(OK, OK, NOT_READY), (OK,)]

    def handle(connection: socket.socket) -> None:
        for reply in replies.pop(0):
            connection.recv(1000)
            connection.sendall(reply)

    with server(handle) as port:
        probe = probe_for(port)
        results = [check(probe, now).cause for now in (0.0, 1.0, 2.0, 3.0)]
    assert results == [None, None, "http", None]
    assert replies == []


def test_closed_idle_connection_is_not_a_failure() -> None:
    def handle(connection: socket.socket) -> None:
        connection.recv(1000)
        connection.sendall(OK)

    with server(handle) as port:
        probe = probe_for(port)
        assert [check(probe, now).cause for now in (0.0, 1.0, 2.0)] == [None, None, None]


def test_refused_connection_and_timeout_have_different_causes() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        hung = probe_for(port)
        assert hung.step(0.0, ready=False) is None
        fd = hung.fileno()
        assert fd is not None
        select.select([], [fd], [], 10)
        assert hung.step(0.1, ready=True) is None
        result = hung.step(5.0, ready=False)
    assert result is not None
    assert (result.cause, "response" in result.reason) == ("hung", True)
    assert check(probe_for(port), 0.0).cause == "refused"


def test_error_is_conclusive_if_the_local_etcd_is_dead() -> None:
    def handle(connection: socket.socket) -> None:
        connection.recv(1000)
        connection.sendall(NOT_READY)

    with server(handle) as port:
        with socket.create_server(("127.0.0.1", 0)) as etcd:
            probe = HealthChecker(VipHealth(url=f"http://127.0.0.1:{port}/readyz", etcd=etcd.getsockname()), 0.0)
            assert (check(probe, 0.0).conclusive, probe.responded) == (False, True)
        assert check(probe, 1.0).conclusive


@pytest.mark.parametrize("url", ["https://", "https://a b/", "http://host:port/"])
def test_invalid_url_is_rejected(url: str) -> None:
    with pytest.raises(ValueError, match=url):
        HealthChecker(VipHealth(url=url), 0.0)


def certificate(directory: Path, name: str) -> tuple[Path, Path]:
    """Create a self-signed certificate for `name`, and return the paths of the certificate and the key."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    now = datetime.datetime.now(datetime.UTC)
    built = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(now - datetime.timedelta(days=1))
        .not_valid_after(now + datetime.timedelta(days=1))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
    )
    paths = directory / f"{name}.crt", directory / f"{name}.key"
    paths[0].write_bytes(built.public_bytes(serialization.Encoding.PEM))
    paths[1].write_bytes(
        key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )
    return paths


@pytest.mark.parametrize(
    ("trusted", "name", "cause"),
    [
        ("kubernetes", "kubernetes", None),
        ("kubernetes", "other", "tls"),
        ("other", "kubernetes", "tls"),
        ("", "", None),
    ],
)
def test_tls_is_verified_with_the_given_ca_and_name(tmp_path: Path, trusted: str, name: str, cause: str | None) -> None:
    own, key = certificate(tmp_path, "kubernetes")
    certificate(tmp_path, "other")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(own, key)

    def handle(connection: socket.socket) -> None:
        try:
            with context.wrap_socket(connection, server_side=True) as encrypted:
                for _ in range(2):
                    encrypted.recv(1000)
                    encrypted.sendall(OK)
        except OSError:
            return

    with server(handle) as port:
        settings = VipHealth(
            url=f"https://127.0.0.1:{port}/readyz",
            ca_file=str(tmp_path / f"{trusted}.crt") if trusted else "",
            server_name=name,
        )
        probe = HealthChecker(settings, 0.0)
        results = [check(probe, now) for now in (0.0, 1.0)]
    assert [result.cause for result in results] == [cause, cause], results
