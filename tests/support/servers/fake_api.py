"""Fake API servers for load balancer tests. They serve TLS and /readyz, and respond with their own address."""

import http.client
import http.server
import ssl
import threading
import time
from dataclasses import dataclass, field
from pathlib import Path

from kubefort.kubeadm.addresses import API_PORT
from kubefort.pki import identity
from kubefort.pki.ca import CertificateAuthority


def ca(directory: Path) -> CertificateAuthority:
    """Return the cluster CA, and create it if needed. Its certificate is world-readable, as on a host."""
    certificate, key = directory / "ca.crt", directory / "ca.key"
    if not certificate.exists():
        made = CertificateAuthority.from_key(identity.new_key(), "kubernetes")
        certificate.write_text(made.certificate)
        key.write_text(made.key)
    return CertificateAuthority(certificate.read_text(), key.read_text())


class Server(http.server.ThreadingHTTPServer):
    """A server at `address`. If `ready` is false, /readyz returns 500 but other requests still succeed.

    `failing` is the check that it then names. If `frozen` is true, it accepts connections but responds to no request.
    """

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, address: str, directory: Path) -> None:
        super().__init__((address, API_PORT), Handler)
        self.ready = True
        self.failing = "shutdown"
        self.frozen = False
        self.address = address
        signer = ca(directory)
        key = identity.new_key()
        request = identity.new_csr(key, "kube-apiserver")
        signed = signer.sign(
            request, "kube-apiserver", usages=("server",), dns_names=["kubernetes"], ip_addresses=[address]
        )
        pair = directory / f"{address}.pem"
        pair.write_text(str(key) + signed)
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._context.load_cert_chain(pair)
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def stop(self) -> None:
        """Stop listening. Accepted connections are still served."""
        self.shutdown()
        self.server_close()

    def finish_request(self, request: object, client_address: object) -> None:
        """Do the TLS handshake in the connection's own thread, so that a slow client does not block the others."""
        wrapped = self._context.wrap_socket(request, server_side=True)  # type: ignore[arg-type]
        super().finish_request(wrapped, client_address)

    def handle_error(self, request: object, client_address: object) -> None:
        """Ignore errors, because health checks close their connections abruptly."""


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Server

    def do_GET(self) -> None:
        while self.server.frozen:
            time.sleep(0.05)
        good = self.server.ready or self.path != "/readyz"
        body = (self.server.address if good else f"[+]ping ok\n[-]{self.server.failing} failed\n").encode()
        self.send_response(200 if good else 500)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


def connect(port: int, directory: Path) -> http.client.HTTPSConnection:
    """Return a connection to 127.0.0.1 that trusts the cluster CA."""
    context = ssl.create_default_context(cafile=str(directory / "ca.crt"))
    context.check_hostname = False
    return http.client.HTTPSConnection("127.0.0.1", port, timeout=10, context=context)


def who(connection: http.client.HTTPSConnection) -> str:
    """Return the address of the server that responds."""
    connection.request("GET", "/")
    return connection.getresponse().read().decode()


@dataclass
class Crowd:
    """A context manager that keeps sending requests, each on a new connection."""

    port: int
    directory: Path
    answers: list[str] = field(default_factory=list)
    failed: list[str] = field(default_factory=list)

    def __enter__(self) -> Crowd:
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=self._send_requests, daemon=True) for _ in range(4)]
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join(20)

    def only(self, *addresses: str) -> bool:
        """Return whether the next requests are served by exactly these servers."""
        begun = len(self.answers)
        end = time.monotonic() + 20
        while len(self.answers) < begun + 30 and time.monotonic() < end:
            time.sleep(0.05)
        return set(self.answers[begun + 4 :]) == {*addresses}

    def _send_requests(self) -> None:
        while not self._stop.wait(0.01):
            connection = connect(self.port, self.directory)
            try:
                self.answers.append(who(connection))
            except (OSError, http.client.HTTPException) as error:
                self.failed.append(f"{type(error).__name__}: {error}")
            finally:
                connection.close()
