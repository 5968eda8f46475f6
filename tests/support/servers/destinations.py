"""A webhook and a mail server that keep what they receive."""

import contextlib
import email
import email.policy
import http.server
import json
import socket
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from email.message import EmailMessage
from typing import Any

from aiosmtpd.controller import Controller


@dataclass
class Destinations:
    """`posts` are the JSON bodies of POST requests, and `gets` the paths of the others. All get the HTTP `status`."""

    http_port: int = 0
    smtp_port: int = 0
    status: int = 200
    posts: list[Any] = field(default_factory=list)
    gets: list[str] = field(default_factory=list)
    mails: list[EmailMessage] = field(default_factory=list)

    async def handle_DATA(self, server: object, session: object, envelope: Any) -> str:
        self.mails.append(email.message_from_bytes(envelope.content, policy=email.policy.default))
        return "250 OK"


@contextlib.contextmanager
def serving_destinations(address: str = "127.0.0.1") -> Iterator[Destinations]:
    destinations = Destinations()

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            destinations.gets.append(self.path)
            self._respond()

        def do_POST(self) -> None:
            destinations.posts.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self._respond()

        def _respond(self) -> None:
            self.send_response(destinations.status)
            self.send_header("Content-Length", "2")
            self.end_headers()
            self.wfile.write(b"ok")

        def log_message(self, *_: object) -> None:
            pass

    webhook = http.server.ThreadingHTTPServer((address, 0), Handler)
    destinations.http_port = webhook.server_port
    threading.Thread(target=webhook.serve_forever, kwargs={"poll_interval": 0.02}, daemon=True).start()
    with socket.create_server((address, 0)) as unused:
        destinations.smtp_port = unused.getsockname()[1]
    mail_server = Controller(
        destinations, address, destinations.smtp_port, server_hostname="mail.test", ready_timeout=60
    )
    mail_server.start()
    try:
        yield destinations
    finally:
        mail_server.stop()
        webhook.shutdown()
        webhook.server_close()
