"""An admission webhook on loopback."""

import contextlib
import json
import ssl
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from tests.support.servers.ca import CertificateAuthority


@contextlib.contextmanager
def webhook(directory: Path, ca: CertificateAuthority, denial: Callable[[dict[str, Any]], int]) -> Iterator[str]:
    """Serve for the duration of the block, and yield the URL. `denial` returns a request's code, or 0 to allow it."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            request = review.pop("request")
            code = denial(request)
            response = {"uid": request["uid"], "allowed": not code, "status": {"code": code, "message": "not now"}}
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(review | {"response": response}).encode())

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*ca.issue("webhook").write(directory, "webhook"))
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"https://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
