"""Serve the status socket: read one line with a VipRequest, write one line with a VipReply, close the connection."""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Callable
from pathlib import Path

import msgspec
from kubefort.model.network.vip import VipReply, VipRequest

_MAX_CLIENTS = 16
_MAX_BYTES = 4096
_CLIENT_TIMEOUT_S = 5.0

Handler = Callable[["StatusConnection", VipRequest], "VipReply | None"]


class StatusConnection:
    """One client connection. A handler that returns None must call `reply` later."""

    def __init__(self, connection: socket.socket, deadline: float) -> None:
        self.connection = connection
        self.deadline = deadline
        self.line = b""
        self.has_request = False

    def reply(self, reply: msgspec.Struct) -> None:
        with contextlib.suppress(OSError):
            self.connection.setblocking(True)
            self.connection.settimeout(0.05)
            self.connection.sendall(msgspec.json.encode(reply) + b"\n")
        self.connection.close()


class StatusServer:
    """A non-blocking server for the status socket. Call `step` with the file descriptors that are ready."""

    def __init__(self, path: Path, handler: Handler) -> None:
        self._path = path
        self._handler = handler
        self._clients: dict[int, StatusConnection] = {}
        # Listen under a temporary name and then rename, so that a client can connect as soon as the path exists.
        unready = path.with_name(f".{path.name}.new")
        with contextlib.suppress(FileNotFoundError):
            unready.unlink()
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
        self._listener.setblocking(False)
        previous = os.umask(0o177)
        try:
            self._listener.bind(str(unready))
        finally:
            os.umask(previous)
        self._listener.listen(8)
        unready.rename(path)

    def filenos(self) -> list[int]:
        waiting = [
            n for n, client in self._clients.items() if not client.has_request and client.connection.fileno() == n
        ]
        return [self._listener.fileno(), *waiting]

    def close(self) -> None:
        self._listener.close()
        for client in self._clients.values():
            client.connection.close()
        with contextlib.suppress(OSError):
            self._path.unlink()

    def step(self, now: float, ready: set[int]) -> None:
        for number, client in list(self._clients.items()):
            if client.connection.fileno() == -1 or now > client.deadline:
                client.connection.close()
                del self._clients[number]
            elif number in ready and not client.has_request:
                self._read(client)
        if self._listener.fileno() in ready:
            self._accept(now)

    def _accept(self, now: float) -> None:
        with contextlib.suppress(OSError):
            connection, _ = self._listener.accept()
            connection.setblocking(False)
            if len(self._clients) >= _MAX_CLIENTS:
                connection.close()
                return
            client = self._clients[connection.fileno()] = StatusConnection(connection, now + _CLIENT_TIMEOUT_S)
            self._read(client)

    def _read(self, client: StatusConnection) -> None:
        try:
            data = client.connection.recv(_MAX_BYTES)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        client.line += data
        if not data or len(client.line) > _MAX_BYTES:
            client.connection.close()
        elif b"\n" in client.line:
            client.has_request = True
            try:
                request = msgspec.json.decode(client.line.partition(b"\n")[0], type=VipRequest)
            except (msgspec.DecodeError, UnicodeDecodeError) as error:
                client.reply(VipReply(ok=False, message=f"invalid request: {error}"))
                return
            reply = self._handler(client, request)
            if reply is not None:
                client.reply(reply)
