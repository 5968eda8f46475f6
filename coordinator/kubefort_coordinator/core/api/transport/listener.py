"""Accept the connections of one port, and decide which of them reach gRPC.

gRPC can limit only the total of its connections, which lets one client lock out all others, and only the size of
each message, not their sum. So gRPC listens on a private Unix socket, and this listener relays to it.

    silent ──a first byte──▶ waiting ──a free slot──▶ unauthenticated ──a valid certificate──▶ authenticated
"""

from __future__ import annotations

import asyncio
import collections
import socket
from collections.abc import Callable

from kubefort.system import log

from kubefort_coordinator.core.api.transport.connection import Account, Connection
from kubefort_coordinator.core.api.transport.limits import BURST_S, Limits, Quota
from kubefort_coordinator.core.util.sampled_log import SampledLog

_ACCEPTS = 32
"""Connections to accept in one pass of the event loop."""


class FairListener:
    """Shares a port fairly among source addresses, and then among hosts and operators."""

    def __init__(self, listening: socket.socket, path: str, limits: Limits, is_worker: Callable[[str], bool]) -> None:
        """Take over a listening socket. `path` is gRPC's Unix socket. `is_worker` recognizes a worker's address."""
        self.limits = limits
        self._is_worker = is_worker
        self.port: int = listening.getsockname()[1]
        self.connections: dict[str, Connection] = {}
        self._socket = listening
        self._path = path
        self._loop = asyncio.get_running_loop()
        self._log = SampledLog(log.get("listener"))
        self._silent: dict[socket.socket, tuple[str, asyncio.TimerHandle]] = {}
        self._waiting: dict[str, collections.deque[socket.socket]] = {}
        self._waiting_count = 0
        self._ahead: dict[str, None] = {}  # the waiting addresses that are not a worker's
        self._admitting = False
        self._unauthenticated: dict[str, Account] = {}
        self._authenticated: dict[str, Account] = {}
        self._slots = 0

    def start(self) -> None:
        if self._socket.fileno() >= 0:
            self._socket.setblocking(False)
            self._loop.add_reader(self._socket.fileno(), self._accept)

    def stop_accepting(self) -> None:
        if self._socket.fileno() >= 0:
            self._loop.remove_reader(self._socket.fileno())
            self._socket.close()
        for client in list(self._silent):
            self._close_silent(client)
        self._ahead.clear()
        while self._waiting:
            for client in self._waiting.popitem()[1]:
                client.close()

    def close(self) -> None:
        self.stop_accepting()
        for connection in list(self.connections.values()):
            connection.close()

    def connections_of(self, name: str) -> list[Connection]:
        return list(self._authenticated[name].connections) if name in self._authenticated else []

    def recognise(self, connection: Connection, name: str, key: str, quota: Quota) -> None:
        """Charge a connection to the host or operator `name`. Closes it if that one has too many."""
        account = self._authenticated.get(name) or Account(name, quota)
        full = quota is self.limits.host and len(self.connections) - self._slots >= self.limits.host_connections
        if full or len(account.connections) >= quota.connections:
            self._drop(connection, f"{'the coordinator' if full else name} has too many connections")
            return
        self._authenticated[name] = account
        account.connections.append(connection)
        holder = connection.account
        connection.account = account
        connection.key = key
        connection.resume()
        self._vacate(connection, holder)

    def _accept(self) -> None:
        for _ in range(_ACCEPTS):
            try:
                client, peer = self._socket.accept()
            except BlockingIOError:
                break
            except OSError as error:
                self._log.warning("cannot accept a connection", "", port=self.port, error=error.strerror)
                self._loop.remove_reader(self._socket.fileno())
                self._loop.call_later(0.1, self.start)
                break
            address = peer[0].removeprefix("::ffff:").partition("%")[0]
            timer = self._loop.call_later(self.limits.authenticate_s, self._close_silent, client)
            self._silent[client] = address, timer
            self._loop.add_reader(client.fileno(), self._enqueue, client, address)
            if len(self._silent) > self.limits.silent:
                self._evict_silent()

    def _evict_silent(self) -> None:
        """Close the oldest silent connection of the busiest address, so that a flood spares a slow client."""
        ((busiest, _),) = collections.Counter(address for address, _ in self._silent.values()).most_common(1)
        self._close_silent(next(client for client, (address, _) in self._silent.items() if address == busiest))
        self._log.warning("too many connections send nothing", busiest, port=self.port)

    def _close_silent(self, client: socket.socket) -> None:
        self._silent.pop(client)[1].cancel()
        self._loop.remove_reader(client.fileno())
        client.close()

    def _enqueue(self, client: socket.socket, address: str) -> None:
        try:
            spoke = client.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
        except OSError:
            spoke = b""
        if not spoke:
            self._close_silent(client)
            return
        self._silent.pop(client)[1].cancel()
        self._loop.remove_reader(client.fileno())
        self._waiting.setdefault(address, collections.deque()).append(client)
        self._waiting_count += 1
        if not self._is_worker(address):
            self._ahead[address] = None
        if self._waiting_count > self.limits.waiting:
            busiest = self._busiest_waiting()
            self._dequeue(busiest, newest=False).close()
            self._log.warning("connection closed", busiest, port=self.port, reason="too many connections are waiting")
        self._admit()

    def _busiest_waiting(self) -> str:
        """Return the address with the most waiting connections, and of equals the one that has waited longest."""
        if len(self._waiting) == self._waiting_count:  # a whole fleet connects: do not scan it for each host
            return next(iter(self._waiting))
        return max(self._waiting, key=lambda each: len(self._waiting[each]))

    def _dequeue(self, address: str, *, newest: bool) -> socket.socket:
        """Return one of the address's waiting sockets, and move the address to the end of the line."""
        queue = self._waiting.pop(address)
        client = queue.pop() if newest else queue.popleft()
        self._waiting_count -= 1
        ahead = address in self._ahead
        self._ahead.pop(address, None)
        if queue:
            self._waiting[address] = queue
            if ahead:
                self._ahead[address] = None
        return client

    def _admit(self) -> None:
        """Admit one connection in each pass of the event loop, so that thousands of agents cannot make passes long."""
        if self._waiting and not self._admitting:
            self._admitting = True
            self._loop.call_soon(self._admit_one)

    def _admit_one(self) -> None:
        """Give a free slot to the waiting addresses in turn. If none is free, make one for an address without any.

        The first slot of an operator or a control-plane host goes before those of workers.
        """
        self._admitting = False
        if self._slots < self.limits.slots:
            most = self.limits.unauthenticated.connections
            ahead = (each for each in self._ahead if each not in self._unauthenticated)
            in_turn = (each for each in self._waiting if self._slots_of(each) < most)
            if (address := next(ahead, None) or next(in_turn, None)) is not None:
                self._open(address)
                self._admit()
            return
        newcomer = next((each for each in self._waiting if each not in self._unauthenticated), None)
        if newcomer is not None and len(self._unauthenticated) < self._slots:
            busiest = max(self._unauthenticated.values(), key=lambda each: len(each.connections))
            if len(busiest.connections) > 1:
                oldest = busiest.connections[0]
                self._drop(oldest, "another address needs the slot")
                self._vacate(oldest, busiest, refill=False)
                self._open(newcomer)
                self._admit()

    def _slots_of(self, address: str) -> int:
        return len(self._unauthenticated[address].connections) if address in self._unauthenticated else 0

    def _account_of(self, address: str) -> Account:
        return self._unauthenticated.get(address) or Account(address, self.limits.unauthenticated)

    def _open(self, address: str) -> None:
        client = self._dequeue(address, newest=True)  # the client of an old one has probably given up
        account = self._account_of(address)
        try:
            connection = Connection(client, address, account, self._changed)
        except OSError as error:
            client.close()
            self._log.warning("cannot accept a connection", address, port=self.port, error=error.strerror)
            return
        self.connections[connection.name] = connection
        self._occupy(connection, account)
        self._loop.call_later(self.limits.crowded_s, self._expire, connection.name)
        connection.start(self._path)

    def _occupy(self, connection: Connection, holder: Account) -> None:
        self._unauthenticated[holder.name] = holder
        holder.connections.append(connection)
        self._slots += 1

    def _vacate(self, connection: Connection, holder: Account, refill: bool = True) -> None:
        if connection in holder.connections:
            holder.connections.remove(connection)
            self._slots -= 1
            if not holder.connections:
                del self._unauthenticated[holder.name]
            if refill:
                self._admit()

    def _expire(self, name: str) -> None:
        connection = self.connections.get(name)
        if connection is None or connection.authenticated:
            return
        allowed = self.limits.crowded_s if connection.address in self._waiting else self.limits.authenticate_s
        if self._loop.time() - connection.opened < (self.limits.answer_s if connection.answering else allowed):
            self._loop.call_later(self.limits.turn_s, self._expire, name)
        else:
            self._drop(connection, "the client did not authenticate in time")

    def _changed(self, connection: Connection) -> None:
        account = connection.account
        if connection.closed:
            self._closed(connection)
        elif connection.authenticated and sum(each.buffered for each in account.connections) > account.quota.buffered:
            largest = max(account.connections, key=lambda each: each.buffered)
            self._drop(largest, f"{account.name} has more than {account.quota.buffered} bytes of unfinished messages")

    def _closed(self, connection: Connection) -> None:
        """Forget a connection. A short one takes up a slot for `turn_s`, unless it was an operator's."""
        del self.connections[connection.name]
        holder = connection.account
        left = connection.opened + self.limits.turn_s - self._loop.time()
        if connection.authenticated:
            account = connection.account
            account.connections.remove(connection)
            self._loop.call_later(account.budget.delay() + BURST_S, self._forget, account)
            if left <= 0 or account.quota is self.limits.operator:
                return
            holder = self._account_of(connection.address)
            self._occupy(connection, holder)
        self._loop.call_later(max(left, 0), self._vacate, connection, holder)

    def _forget(self, account: Account) -> None:
        """Drop an unused account. It outlives its connections, so that reconnecting does not clear a debt."""
        if not account.connections and not account.budget.delay() and self._authenticated.get(account.name) is account:
            del self._authenticated[account.name]

    def _drop(self, connection: Connection, reason: str) -> None:
        if not connection.closed:
            self._log.warning("connection closed", connection.address, port=self.port, reason=reason)
            connection.close()
