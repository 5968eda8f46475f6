"""Servers on loopback for download tests: Debian's docker-registry, and HTTP servers that record their requests."""

import base64
import contextlib
import http.server
import json
import re
import shutil
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from email.message import Message
from pathlib import Path
from typing import Any

import pytest

from tests.support.netns.hosts import wait_for
from tests.support.servers.processes import run_process


@dataclass(frozen=True)
class Request:
    """An HTTP request; `path` includes the query."""

    method: str
    path: str
    headers: Message
    body: bytes = b""


@dataclass(frozen=True)
class Reply:
    code: int = 200
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes = b""


def redirect(location: str, code: int = 307) -> Reply:
    return Reply(code, {"Location": location})


@dataclass
class Server:
    """An HTTP server at `url` that replies with `handle(request)`."""

    handle: Callable[[Request], Reply]
    url: str = ""
    requests: list[Request] = field(default_factory=list)

    def received(self, header: str) -> list[str | None]:
        """Return the value of `header` in each request so far."""
        return [request.headers.get(header) for request in self.requests]


@dataclass(frozen=True)
class KeyPair:
    """A self-signed certificate for 127.0.0.1 and its RSA key. It serves TLS and signs registry tokens."""

    certificate: Path
    key: Path

    @classmethod
    def generate(cls, directory: Path) -> KeyPair:
        pair = cls(directory / "tls.crt", directory / "tls.key")
        subject = ("-subj", "/CN=test", "-addext", "subjectAltName=IP:127.0.0.1")
        files = ("-out", str(pair.certificate), "-keyout", str(pair.key))
        _openssl("req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "1", *subject, *files)
        return pair

    def token(self, service: str, repository: str) -> str:
        """Return a JWT that allows pulls from `repository` (the distribution project's token specification)."""
        der = base64.b64encode(ssl.PEM_cert_to_DER_cert(self.certificate.read_text())).decode()
        access = [{"type": "repository", "name": repository, "actions": ["pull"]}]
        claims = {"iss": "test", "aud": service, "exp": int(time.time()) + 300, "access": access}
        signed = b".".join(_base64url(json.dumps(part).encode()) for part in ({"alg": "RS256", "x5c": [der]}, claims))
        signature = _openssl("dgst", "-sha256", "-sign", str(self.key), stdin=signed)
        return (signed + b"." + _base64url(signature)).decode()


def _openssl(*arguments: str, stdin: bytes = b"") -> bytes:
    return subprocess.run(["openssl", *arguments], input=stdin, check=True, capture_output=True).stdout


def _base64url(data: bytes) -> bytes:
    return base64.urlsafe_b64encode(data).rstrip(b"=")


class _Listener(http.server.ThreadingHTTPServer):
    request_queue_size = 128

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Print an error, unless the client has only gone away, as a health check does."""
        if not isinstance(sys.exception(), OSError):
            super().handle_error(request, client_address)


@contextlib.contextmanager
def serving(
    handle: Callable[[Request], Reply], tls: KeyPair | None = None, address: str = "127.0.0.1", port: int = 0
) -> Iterator[Server]:
    """Run an HTTP server, or with `tls` an HTTPS server, until the block ends. Port 0 is a free one."""
    server = Server(handle)

    class Handler(http.server.BaseHTTPRequestHandler):
        def reply(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            request = Request(self.command, self.path, self.headers, body)
            server.requests.append(request)
            reply = server.handle(request)
            self.send_response(reply.code)
            for name, value in {"Content-Length": str(len(reply.body)), **reply.headers}.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(reply.body)

        do_GET = do_POST = do_PUT = do_DELETE = reply

        def log_message(self, *_: object) -> None:
            pass

    with _Listener((address, port), Handler) as listener:
        if tls:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(tls.certificate, tls.key)
            # The handshake is left to the connection's own thread, so that a slow client does not block the others.
            listener.socket = context.wrap_socket(listener.socket, server_side=True, do_handshake_on_connect=False)
        server.url = f"{'https' if tls else 'http'}://{address}:{listener.server_port}"
        thread = threading.Thread(target=listener.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield server
        finally:
            listener.shutdown()
            thread.join()


@contextlib.contextmanager
def token_registry(directory: Path, storage: Path, keys: KeyPair, login: str, repository: str) -> Iterator[str]:
    """Run a registry like Harbor, whose token server gives `login` (user:password) access to `repository`."""

    def issue(request: Request) -> Reply:
        if request.method != "GET":
            return Reply(404)
        if request.headers["Authorization"] != f"Basic {base64.b64encode(login.encode()).decode()}":
            return Reply(401)
        return Reply(body=json.dumps({"token": keys.token("backend", repository)}).encode())

    with serving(issue) as issuer:
        token = {"realm": issuer.url, "service": "backend", "issuer": "test", "rootcertbundle": str(keys.certificate)}
        with docker_registry(directory, storage, auth={"token": token}) as url:
            yield url


@contextlib.contextmanager
def docker_registry(directory: Path, storage: Path, **settings: Any) -> Iterator[str]:
    """Run a private docker-registry on a free port and yield its URL. `settings` are sections of its config.yml."""
    if shutil.which("docker-registry") is None:
        pytest.fail("docker-registry is not installed: run `make apt-test`")
    base = {
        "version": "0.1",
        "log": {"accesslog": {"disabled": True}},
        "http": {"addr": "127.0.0.1:0"},
        "storage": {"filesystem": {"rootdirectory": str(storage)}},
    }
    config = directory / "config.yml"
    config.write_text(json.dumps(base | settings))
    with run_process(directory / "log", "docker-registry", "serve", str(config)) as process:

        def address() -> list[str]:
            assert process.running, process.log
            return re.findall(r'listening on ([\d.]+:\d+)[",]', process.log)

        yield f"http://{wait_for(address, 'docker-registry listens')[0]}"
