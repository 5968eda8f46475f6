"""One client's connection, relayed to gRPC without decrypting it, and the account that it is charged to."""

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
_INBOUND_READ_BYTES = 32 * KIB
_OUTBOUND_READ_BYTES = 256 * KIB
_MIN_PAUSE_S = 0.02
"""The shortest time for which a client that is over its rate is not read."""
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
        key: The hash of the client's public key once it has made a call with a valid certificate, else None.
        buffered: An upper bound of the client's bytes that are still in memory.
        calls: Running calls.
        answering: Running calls whose request has arrived.
    """

    def __init__(
        self, client: socket.socket, address: str, account: Account, on_change: Callable[[Connection], None]
    ) -> None:
        """`on_change` is called after each read from the client, and when the connection closes."""
        self.address = address
        self.account = account
        self.name = f"{address}_{secrets.token_hex(8)}"
        self.key: str | None = None
        self.closed = False
        self.buffered = 0
        self.calls = 0
        self.answering = 0
        self._loop = asyncio.get_running_loop()
        self.opened = self._loop.time()
        self._last_read = self.opened
        self._client = client
        self._on_change = on_change
        self._server = socket.socket(socket.AF_UNIX)
        self._unsent: dict[socket.socket, memoryview] = {}  # by the socket that has yet to take the bytes
        self._resume_timer: asyncio.TimerHandle | None = None
        self._silence_timer: asyncio.TimerHandle | None = None
        self._on_read: Callable[[], None] | None = None
        self._keepalive_s = _KEEPALIVE_S

    @property
    def authenticated(self) -> bool:
        return self.key is not None

    def start(self, path: str) -> None:
        """Connect to gRPC's Unix socket."""
        try:
            self._client.setblocking(False)  # noqa: FBT003
            for option in _TCP_OPTIONS:
                self._client.setsockopt(*option)
            self._server.setblocking(False)  # noqa: FBT003
            self._server.bind(f"\0{self.name}")  # an abstract socket name
            self._server.connect(path)
        except OSError:
            self.close()
            return
        self._start_reading(self._server)
        self.resume()

    def resume(self) -> None:
        """Read from the client again, if its account allows."""
        if self._resume_timer is not None:
            self._resume_timer.cancel()
        if not self.closed and self._server not in self._unsent:
            self._start_reading(self._client)

    def expect(self, silence_s: float, on_read: Callable[[], None] | None) -> None:
        """Close the connection if the client sends nothing for `silence_s` seconds. Call `on_read` after each read."""
        self._on_read = on_read
        if self._silence_timer is not None:
            self._silence_timer.cancel()
        if not self.closed:
            self._silence_timer = self._loop.call_at(self._last_read + silence_s, self._check_silence, silence_s)

    def keep_alive(self, interval_s: int) -> None:
        """Have the kernel ask the client's kernel for an acknowledgement after `interval_s` seconds of silence."""
        with contextlib.suppress(OSError):
            self._client.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, interval_s)
            self._keepalive_s = interval_s

    def kernel_overdue_s(self) -> float:
        """Return the seconds by which the client's kernel is late with a keepalive acknowledgement; negative if not.

        The two kernels exchange these by themselves, so a stalled process on either side does not delay one.
        """
        try:
            info = self._client.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LAST_RECEIVED.size)
        except OSError:  # it has just been closed
            return 0.0
        since_data_ms, since_ack_ms = _LAST_RECEIVED.unpack(info)
        silent_s: float = min(since_data_ms, since_ack_ms) / 1000
        return silent_s - self._keepalive_s

    def _check_silence(self, silence_s: float) -> None:
        with contextlib.suppress(OSError):  # unread bytes mean that the coordinator is slow, not the client
            if self._client.recv(1, socket.MSG_PEEK):
                self._last_read = self._loop.time()
        if self._loop.time() - self._last_read >= silence_s:
            self.close()
        else:
            self.expect(silence_s, self._on_read)

    def close(self) -> None:
        if self.closed:
            return
        self.closed = True
        for timer in (self._resume_timer, self._silence_timer):
            if timer is not None:
                timer.cancel()
        # The timers' contexts refer to this connection, and would keep it in memory.
        self._resume_timer = None
        self._silence_timer = None
        self._unsent.clear()
        for sock in (self._client, self._server):
            self._loop.remove_reader(sock.fileno())
            self._loop.remove_writer(sock.fileno())
            sock.close()
        self._on_change(self)

    def _start_reading(self, source: socket.socket) -> None:
        self._loop.add_reader(source.fileno(), self._from_client if source is self._client else self._from_server)

    def _from_server(self) -> None:
        self._copy(self._server, self._client, _OUTBOUND_READ_BYTES)

    def _from_client(self) -> None:
        """Pass one read from the client on to gRPC, or stop reading if the client is over its quota."""
        if not self.authenticated and self.buffered >= self.account.quota.buffered:
            self._loop.remove_reader(self._client.fileno())  # until its first call shows who it is
            return
        if delay := self.account.budget.delay():
            self._loop.remove_reader(self._client.fileno())
            self._resume_timer = self._loop.call_later(max(delay, _MIN_PAUSE_S), self.resume)
            return
        size = self._copy(self._client, self._server, _INBOUND_READ_BYTES)
        if size == 0:
            return
        self.buffered += size
        self._last_read = self._loop.time()
        if self._on_read is not None:
            self._on_read()
        self.account.budget.charge(max(size, READ_COST))
        self._on_change(self)

    def _copy(self, source: socket.socket, target: socket.socket, max_bytes: int) -> int:
        """Pass on one read. Return its size, or 0 if there was none or the connection has closed."""
        try:
            data = source.recv(max_bytes)
        except BlockingIOError:
            return 0
        except OSError:
            data = b""
        if not data:
            self.close()
            return 0
        is_sent = self._send(target, memoryview(data))
        if self.closed:
            return 0
        if not is_sent:  # read no more until the target has taken the rest
            self._loop.remove_reader(source.fileno())
            self._loop.add_writer(target.fileno(), self._flush, source, target)
        return len(data)

    def _flush(self, source: socket.socket, target: socket.socket) -> None:
        if self._send(target, self._unsent.pop(target)):
            self._loop.remove_writer(target.fileno())
            self._start_reading(source)

    def _send(self, target: socket.socket, data: memoryview) -> bool:
        """Send what `target` takes, and keep the rest. Return whether all was sent. An error closes the connection."""
        try:
            sent_bytes = target.send(data)
        except BlockingIOError:
            sent_bytes = 0
        except OSError:
            self.close()
            return False
        if sent_bytes < len(data):
            self._unsent[target] = data[sent_bytes:]
            return False
        return True
