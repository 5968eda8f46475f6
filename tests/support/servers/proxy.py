"""An HTTP proxy that requires credentials and connects every CONNECT request to one local port."""

import base64
import contextlib
import http.server
import select
import socket
import threading
from collections.abc import Iterator


@contextlib.contextmanager
def tunnelling(address: str, login: str, port: int) -> Iterator[tuple[str, list[str]]]:
    """Listen on `address`. Yield the proxy's URL and the list of requested host:port. `login` is user:password."""
    requested: list[str] = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_CONNECT(self) -> None:
            if self.headers["Proxy-Authorization"] != f"Basic {base64.b64encode(login.encode()).decode()}":
                self.send_error(407)
                return
            requested.append(self.path)
            with socket.create_connection(("127.0.0.1", port)) as server, contextlib.suppress(OSError):
                self.send_response(200)
                self.end_headers()
                other = {server: self.connection, self.connection: server}
                while (ready := select.select([*other], [], [], 10)[0]) and (data := ready[0].recv(65536)):
                    other[ready[0]].sendall(data)

        def log_message(self, *_: object) -> None:
            pass

    with http.server.ThreadingHTTPServer((address, 0), Handler) as listener:
        threading.Thread(target=listener.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://{address}:{listener.server_port}", requested
        finally:
            listener.shutdown()
