"""Serve the status socket: read one line with a VipRequest, write one line with a VipReply, close the connection."""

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
_REPLY_TIMEOUT_S = 0.05
_OWNER_ONLY_UMASK = 0o177

Handler = Callable[["StatusConnection", VipRequest], "VipReply | None"]


class StatusConnection:
    """One client connection. A handler that returns None must call `reply` later."""

    def __init__(self, connection: socket.socket, deadline: float) -> None:
        self.connection = connection
        self.deadline = deadline
        self.received = b""
        self.has_request = False

    @property
    def closed(self) -> bool:
        return self.connection.fileno() == -1

    def reply(self, reply: msgspec.Struct) -> None:
        """Send the reply and close the connection. A client that does not read it in time loses it."""
        with contextlib.suppress(OSError):
            self.connection.settimeout(_REPLY_TIMEOUT_S)
            self.connection.sendall(msgspec.json.encode(reply) + b"\n")
        self.connection.close()


class StatusServer:
    """A non-blocking server for the status socket. Call `step` with the file descriptors that are ready."""

    def __init__(self, path: Path, handler: Handler) -> None:
        self._path = path
        self._handler = handler
        self._clients: dict[int, StatusConnection] = {}
        # Listen under a temporary name and then rename, so that a client can connect as soon as the path exists.
        temporary_path = path.with_name(f".{path.name}.new")
        with contextlib.suppress(FileNotFoundError):
            temporary_path.unlink()
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
        self._listener.setblocking(False)  # noqa: FBT003
        previous_umask = os.umask(_OWNER_ONLY_UMASK)
        try:
            self._listener.bind(str(temporary_path))
        finally:
            os.umask(previous_umask)
        self._listener.listen(8)
        temporary_path.rename(path)

    def filenos(self) -> list[int]:
        """Return the descriptors to read: the listener, and the clients that have not sent their request yet."""
        descriptors = [self._listener.fileno()]
        for fd, client in self._clients.items():
            if not client.has_request and not client.closed:
                descriptors.append(fd)
        return descriptors

    def close(self) -> None:
        self._listener.close()
        for client in self._clients.values():
            client.connection.close()
        with contextlib.suppress(OSError):
            self._path.unlink()

    def step(self, now: float, ready: set[int]) -> None:
        for fd, client in list(self._clients.items()):
            if client.closed or now > client.deadline:
                client.connection.close()
                del self._clients[fd]
            elif fd in ready and not client.has_request:
                self._read_request(client)
        if self._listener.fileno() in ready:
            self._accept(now)

    def _accept(self, now: float) -> None:
        with contextlib.suppress(OSError):
            connection, _ = self._listener.accept()
            connection.setblocking(False)  # noqa: FBT003
            if len(self._clients) >= _MAX_CLIENTS:
                connection.close()
                return
            client = StatusConnection(connection, now + _CLIENT_TIMEOUT_S)
            self._clients[connection.fileno()] = client
            self._read_request(client)

    def _read_request(self, client: StatusConnection) -> None:
        """Read what the client has sent, and handle its request once the line is complete."""
        try:
            data = client.connection.recv(_MAX_BYTES)
        except BlockingIOError:
            return
        except OSError:
            client.connection.close()
            return
        client.received += data
        if not data or len(client.received) > _MAX_BYTES:
            client.connection.close()
            return
        line, newline, _ = client.received.partition(b"\n")
        if newline:
            client.has_request = True
            self._handle_request(client, line)

    def _handle_request(self, client: StatusConnection, line: bytes) -> None:
        try:
            request = msgspec.json.decode(line, type=VipRequest)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            client.reply(VipReply(ok=False, message=f"invalid request: {error}"))
            return
        reply = self._handler(client, request)
        if reply is not None:
            client.reply(reply)
