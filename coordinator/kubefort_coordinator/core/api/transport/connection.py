"""One client's connection, relayed to gRPC without decrypting it, and the account that it is charged to."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import socket
import struct
from collections.abc import Callable

from kubefort_coordinator.core.api.transport.limits import BURST_S, KIB, READ_COST, Quota
from kubefort_coordinator.core.util.budget import TokenBucket

_TCP_NOTSENT_LOWAT = 25
"""From linux/tcp.h. The package's Python was built without this constant."""
_INBOUND = 32 * KIB
_OUTBOUND = 256 * KIB
"""Bytes per read."""
_LAST_RECEIVED = struct.Struct("52x2I")
"""tcpi_last_data_recv and tcpi_last_ack_recv of struct tcp_info, in milliseconds (linux/tcp.h)."""
_KEEPALIVE_S = 10
_TCP_OPTIONS = (
    (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1),
    # Otherwise the kernel queues megabytes of a download, which delay the host's specs.
    (socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, 128 * KIB),
    # The kernel notices a dead host or a broken network after 15 seconds, at no cost to this process.
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_S),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1),
    (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 15_000),
)


class Account:
    """What one host or operator, or the unauthenticated clients at one address, are using."""

    def __init__(self, name: str, quota: Quota) -> None:
        self.name = name
        self.quota = quota
        self.connections: list[Connection] = []
        self.calls = 0
        self.downloads = asyncio.Semaphore(quota.downloads)
        self.budget = TokenBucket(quota.rate, BURST_S * quota.rate)

    def set_quota(self, quota: Quota) -> None:
        """Follow a change of an operator's role."""
        if quota is not self.quota:
            self.quota = quota
            self.budget = TokenBucket(quota.rate, BURST_S * quota.rate)


class Connection:
    """Copies bytes between a client and gRPC. Each direction holds at most one read.

    Attributes:
        name: The name of the socket to gRPC, which gRPC reports as the peer: the client's address, "_", and an ID.
        key: The hash of the client's public key once it has made a call with a valid certificate, and "" until then.
        buffered: An upper bound of the client's bytes that are still in memory.
        calls: Running calls.
        answering: Running calls whose request has arrived.
    """

    def __init__(
        self, client: socket.socket, address: str, account: Account, changed: Callable[[Connection], None]
    ) -> None:
        """`changed` is called after each read from the client, and when the connection closes."""
        self.address = address
        self.account = account
        self.name = f"{address}_{secrets.token_hex(8)}"
        self.key = ""
        self.closed = False
        self.buffered = self.calls = self.answering = 0
        self._loop = asyncio.get_running_loop()
        self.opened = self._last_read = self._loop.time()
        self._client = client
        self._changed = changed
        self._server = socket.socket(socket.AF_UNIX)
        self._unsent: dict[socket.socket, memoryview] = {}
        self._pause: asyncio.TimerHandle | None = None
        self._deadline: asyncio.TimerHandle | None = None
        self._heard: Callable[[], None] | None = None
        self._keepalive_s = _KEEPALIVE_S

    @property
    def authenticated(self) -> bool:
        return bool(self.key)

    def start(self, path: str) -> None:
        """Connect to gRPC's Unix socket."""
        try:
            self._client.setblocking(False)
            for option in _TCP_OPTIONS:
                self._client.setsockopt(*option)
            self._server.setblocking(False)
            self._server.bind(f"\0{self.name}")
            self._server.connect(path)
        except OSError:
            self.close()
            return
        self._listen(self._server)
        self.resume()

    def resume(self) -> None:
        """Read from the client again, if its account allows."""
        if self._pause is not None:
            self._pause.cancel()
        if not self.closed and self._server not in self._unsent:
            self._listen(self._client)

    def expect(self, silence_s: float, heard: Callable[[], None] | None) -> None:
        """Close the connection if the client sends nothing for `silence_s` seconds. Call `heard` after each read."""
        self._heard = heard
        if self._deadline is not None:
            self._deadline.cancel()
        if not self.closed:
            self._deadline = self._loop.call_at(self._last_read + silence_s, self._check_silence, silence_s)

    def keep_alive(self, interval_s: int) -> None:
        """Have the kernel ask the client's kernel for an acknowledgement after `interval_s` seconds of silence."""
        with contextlib.suppress(OSError):
            self._client.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, interval_s)
            self._keepalive_s = interval_s

    def kernel_overdue_s(self) -> float:
        """Return for how long an acknowledgement has been due; negative until then. No stalled process delays one."""
        try:
            info = self._client.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LAST_RECEIVED.size)
        except OSError:  # it has just been closed
            return 0.0
        return float(min(_LAST_RECEIVED.unpack(info))) / 1000 - self._keepalive_s

    def _check_silence(self, silence_s: float) -> None:
        with contextlib.suppress(OSError):  # unread bytes mean that the coordinator is slow, not the client
            if self._client.recv(1, socket.MSG_PEEK):
                self._last_read = self._loop.time()
        if self._loop.time() - self._last_read >= silence_s:
            self.close()
        else:
            self.expect(silence_s, self._heard)

    def close(self) -> None:
        if self.closed:
            return
        self.closed = True
        for timer in (self._pause, self._deadline):
            if timer is not None:
                timer.cancel()
        self._pause = self._deadline = None  # their contexts refer to this connection
        self._unsent.clear()
        for each in (self._client, self._server):
            self._loop.remove_reader(each.fileno())
            self._loop.remove_writer(each.fileno())
            each.close()
        self._changed(self)

    def _listen(self, source: socket.socket) -> None:
        self._loop.add_reader(source.fileno(), self._from_client if source is self._client else self._from_server)

    def _from_server(self) -> None:
        self._copy(self._server, self._client, _OUTBOUND)

    def _from_client(self) -> None:
        if not self.authenticated and self.buffered >= self.account.quota.buffered:
            self._loop.remove_reader(self._client.fileno())  # until its first call shows who it is
        elif delay := self.account.budget.delay():
            self._loop.remove_reader(self._client.fileno())
            self._pause = self._loop.call_later(max(delay, 0.02), self.resume)
        elif size := self._copy(self._client, self._server, _INBOUND):
            self.buffered += size
            self._last_read = self._loop.time()
            if self._heard is not None:
                self._heard()
            self.account.budget.charge(max(size, READ_COST))
            self._changed(self)

    def _copy(self, source: socket.socket, target: socket.socket, most: int) -> int:
        """Pass on one read. Return its size, or 0 if there was none or the connection has closed."""
        try:
            data = source.recv(most)
        except BlockingIOError:
            return 0
        except OSError:
            data = b""
        if not data:
            self.close()
        elif not self._send(target, memoryview(data)) and not self.closed:
            self._loop.remove_reader(source.fileno())
            self._loop.add_writer(target.fileno(), self._flush, source, target)
        return 0 if self.closed else len(data)

    def _flush(self, source: socket.socket, target: socket.socket) -> None:
        if self._send(target, self._unsent.pop(target)):
            self._loop.remove_writer(target.fileno())
            self._listen(source)

    def _send(self, target: socket.socket, data: memoryview) -> bool:
        """Return whether all of `data` was sent. The rest is kept."""
        try:
            data = data[target.send(data) :]
        except BlockingIOError:
            pass
        except OSError:
            self.close()
            return False
        if data:
            self._unsent[target] = data
        return not data
