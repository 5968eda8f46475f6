"""Accept the connections of one port, and decide which of them reach gRPC.

gRPC can limit only the total of its connections, which lets one client lock out all others, and only the size of
each message, not their sum. So gRPC listens on a private Unix socket, and this listener relays to it.

    silent ──a first byte──▶ waiting ──a free slot──▶ unauthenticated ──a valid certificate──▶ authenticated
"""

import asyncio
import collections
import socket
from collections.abc import Callable
from typing import NamedTuple

from kubefort.system import log

from kubefort_coordinator.core.api.transport.connection import Account, Connection
from kubefort_coordinator.core.api.transport.limits import BURST_S, Limits, Quota
from kubefort_coordinator.core.util.sampled_log import SampledLog

_ACCEPTS_PER_PASS = 32
"""Connections to accept in one pass of the event loop."""
_ACCEPT_RETRY_S = 0.1


class _SilentClient(NamedTuple):
    """A client that has not sent a byte yet. `timer` closes its connection."""

    address: str
    timer: asyncio.TimerHandle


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
        self._silent: dict[socket.socket, _SilentClient] = {}
        # Address → its waiting sockets, oldest first. The addresses are served in the order of this dictionary.
        self._waiting: dict[str, collections.deque[socket.socket]] = {}
        self._waiting_count = 0
        self._priority_addresses: dict[str, None] = {}  # an ordered set: the waiting addresses that are not a worker's
        self._is_admission_scheduled = False
        self._unauthenticated: dict[str, Account] = {}  # by address, only while the address has a slot
        self._authenticated: dict[str, Account] = {}  # by the name of the account
        self._used_slots = 0

    def start(self) -> None:
        if self._socket.fileno() >= 0:
            self._socket.setblocking(False)  # noqa: FBT003
            self._loop.add_reader(self._socket.fileno(), self._accept)

    def stop_accepting(self) -> None:
        if self._socket.fileno() >= 0:
            self._loop.remove_reader(self._socket.fileno())
            self._socket.close()
        for client in list(self._silent):
            self._close_silent(client)
        self._priority_addresses.clear()
        while self._waiting:
            _, clients = self._waiting.popitem()
            for client in clients:
                client.close()

    def close(self) -> None:
        self.stop_accepting()
        for connection in list(self.connections.values()):
            connection.close()

    def connections_of(self, name: str) -> list[Connection]:
        return list(self._authenticated[name].connections) if name in self._authenticated else []

    def recognise(self, connection: Connection, name: str, key: str, quota: Quota) -> None:
        """Move a connection from its slot to the account `name`, or close it if there are too many connections."""
        account = self._authenticated.get(name) or Account(name, quota)
        authenticated_count = len(self.connections) - self._used_slots
        is_host = quota is self.limits.host  # the limit on the total does not apply to operators
        if is_host and authenticated_count >= self.limits.host_connections:
            self._drop(connection, "the coordinator has too many connections")
            return
        if len(account.connections) >= quota.connections:
            self._drop(connection, f"{name} has too many connections")
            return
        self._authenticated[name] = account
        account.connections.append(connection)
        address_account = connection.account
        connection.account = account
        connection.key = key
        connection.resume()
        self._free_slot(connection, address_account)

    def _accept(self) -> None:
        """Accept new connections. They count as silent until their first byte arrives."""
        for _ in range(_ACCEPTS_PER_PASS):
            try:
                client, peer = self._socket.accept()
            except BlockingIOError:
                break
            except OSError as error:
                self._log.warning("cannot accept a connection", "", port=self.port, error=error.strerror)
                self._loop.remove_reader(self._socket.fileno())
                self._loop.call_later(_ACCEPT_RETRY_S, self.start)
                break
            # Remove the prefix of an IPv4-mapped address, and the zone of an IPv6 address.
            address = peer[0].removeprefix("::ffff:").partition("%")[0]
            timer = self._loop.call_later(self.limits.authenticate_s, self._close_silent, client)
            self._silent[client] = _SilentClient(address, timer)
            self._loop.add_reader(client.fileno(), self._enqueue, client, address)
            if len(self._silent) > self.limits.silent:
                self._evict_silent()

    def _evict_silent(self) -> None:
        """Close the oldest silent connection of the busiest address, so that a flood spares a slow client."""
        counts = collections.Counter(silent.address for silent in self._silent.values())
        busiest = max(counts, key=lambda address: counts[address])
        oldest = next(client for client, silent in self._silent.items() if silent.address == busiest)
        self._close_silent(oldest)
        self._log.warning("too many connections send nothing", busiest, port=self.port)

    def _close_silent(self, client: socket.socket) -> None:
        self._stop_watching_silent(client)
        client.close()

    def _stop_watching_silent(self, client: socket.socket) -> None:
        self._silent.pop(client).timer.cancel()
        self._loop.remove_reader(client.fileno())

    def _enqueue(self, client: socket.socket, address: str) -> None:
        """Let a silent client wait for a slot now that its socket is readable, or close it if it has hung up."""
        try:
            first_byte = client.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
        except OSError:
            first_byte = b""
        if not first_byte:
            self._close_silent(client)
            return
        self._stop_watching_silent(client)
        self._waiting.setdefault(address, collections.deque()).append(client)
        self._waiting_count += 1
        if not self._is_worker(address):
            self._priority_addresses[address] = None
        if self._waiting_count > self.limits.waiting:
            busiest = self._busiest_waiting()
            self._dequeue(busiest, newest=False).close()
            self._log.warning("connection closed", busiest, port=self.port, reason="too many connections are waiting")
        self._schedule_admission()

    def _busiest_waiting(self) -> str:
        """Return the address with the most waiting connections, and of equals the one that has waited longest."""
        if len(self._waiting) == self._waiting_count:  # a whole fleet connects: do not scan it for each host
            return next(iter(self._waiting))
        return max(self._waiting, key=lambda address: len(self._waiting[address]))

    def _dequeue(self, address: str, *, newest: bool) -> socket.socket:
        """Return one of the address's waiting sockets, and move the address to the end of the line."""
        queue = self._waiting.pop(address)
        client = queue.pop() if newest else queue.popleft()
        self._waiting_count -= 1
        has_priority = address in self._priority_addresses
        self._priority_addresses.pop(address, None)
        if queue:
            self._waiting[address] = queue
            if has_priority:
                self._priority_addresses[address] = None
        return client

    def _schedule_admission(self) -> None:
        """Admit one connection in each pass of the event loop, so that thousands of agents cannot make passes long."""
        if self._waiting and not self._is_admission_scheduled:
            self._is_admission_scheduled = True
            self._loop.call_soon(self._admit_one)

    def _admit_one(self) -> None:
        """Give a free slot to the next waiting address. If none is free, make one for an address without any."""
        self._is_admission_scheduled = False
        if self._used_slots < self.limits.slots:
            address = self._next_in_line()
        else:
            address = self._free_slot_for_newcomer()
        if address is not None:
            self._open(address)
            self._schedule_admission()

    def _next_in_line(self) -> str | None:
        """Return the address that gets a free slot, or None if all waiting addresses have as many as they may.

        The first slot of an operator or a control-plane host goes before those of workers.
        """
        for address in self._priority_addresses:
            if self._slots_of(address) == 0:
                return address
        for address in self._waiting:
            if self._slots_of(address) < self.limits.unauthenticated.connections:
                return address
        return None

    def _free_slot_for_newcomer(self) -> str | None:
        """Take a slot from the address with the most, for a waiting address that has none, and return the latter.

        Return None if there is no such address, or no address has more than one slot.
        """
        newcomer = next((address for address in self._waiting if address not in self._unauthenticated), None)
        is_one_slot_per_address = len(self._unauthenticated) >= self._used_slots
        if newcomer is None or is_one_slot_per_address:
            return None
        busiest = max(self._unauthenticated.values(), key=lambda account: len(account.connections))
        if len(busiest.connections) <= 1:
            return None
        oldest = busiest.connections[0]
        self._drop(oldest, "another address needs the slot")
        self._free_slot(oldest, busiest, refill=False)
        return newcomer

    def _slots_of(self, address: str) -> int:
        return len(self._unauthenticated[address].connections) if address in self._unauthenticated else 0

    def _account_of(self, address: str) -> Account:
        return self._unauthenticated.get(address) or Account(address, self.limits.unauthenticated)

    def _open(self, address: str) -> None:
        """Give a slot to the newest waiting connection of an address, and start to relay it to gRPC."""
        client = self._dequeue(address, newest=True)  # the client of an old one has probably given up
        account = self._account_of(address)
        try:
            connection = Connection(client, address, account, self._on_change)
        except OSError as error:
            client.close()
            self._log.warning("cannot accept a connection", address, port=self.port, error=error.strerror)
            return
        self.connections[connection.name] = connection
        self._occupy_slot(connection, account)
        self._loop.call_later(self.limits.crowded_s, self._check_authentication_deadline, connection.name)
        connection.start(self._path)

    def _occupy_slot(self, connection: Connection, address_account: Account) -> None:
        self._unauthenticated[address_account.name] = address_account
        address_account.connections.append(connection)
        self._used_slots += 1

    def _free_slot(self, connection: Connection, address_account: Account, *, refill: bool = True) -> None:
        """Free the connection's slot, if it still has one. With `refill`, admit a waiting connection to it."""
        if connection not in address_account.connections:
            return
        address_account.connections.remove(connection)
        self._used_slots -= 1
        if not address_account.connections:
            del self._unauthenticated[address_account.name]
        if refill:
            self._schedule_admission()

    def _check_authentication_deadline(self, name: str) -> None:
        """Close a connection that has been unauthenticated for too long, or else check it again later."""
        connection = self.connections.get(name)
        if connection is None or connection.authenticated:
            return
        if connection.answering:  # its request has arrived and is being handled
            allowed_s = self.limits.answer_s
        elif connection.address in self._waiting:  # other connections from its address wait for a slot
            allowed_s = self.limits.crowded_s
        else:
            allowed_s = self.limits.authenticate_s
        if self._loop.time() - connection.opened < allowed_s:
            self._loop.call_later(self.limits.turn_s, self._check_authentication_deadline, name)
        else:
            self._drop(connection, "the client did not authenticate in time")

    def _on_change(self, connection: Connection) -> None:
        """Handle a connection that has closed or has read more bytes."""
        if connection.closed:
            self._on_close(connection)
        elif connection.authenticated:
            self._limit_buffered_bytes(connection.account)

    def _limit_buffered_bytes(self, account: Account) -> None:
        """Close the connection with the most bytes in memory if the account exceeds its quota of them."""
        if sum(connection.buffered for connection in account.connections) > account.quota.buffered:
            largest = max(account.connections, key=lambda connection: connection.buffered)
            self._drop(largest, f"{account.name} has more than {account.quota.buffered} bytes of unfinished messages")

    def _on_close(self, connection: Connection) -> None:
        """Forget a closed connection.

        To bound the rate of TLS handshakes, the connection takes up a slot until `turn_s` after it opened, even
        though it is closed. An operator's connection is exempt.
        """
        del self.connections[connection.name]
        account = connection.account
        remaining_s = connection.opened + self.limits.turn_s - self._loop.time()
        if not connection.authenticated:  # it still has its slot
            self._loop.call_later(max(remaining_s, 0), self._free_slot, connection, account)
            return
        account.connections.remove(connection)
        # Keep the account for a while, so that reconnecting does not clear a debt in its budget.
        self._loop.call_later(account.budget.delay() + BURST_S, self._forget_if_unused, account)
        if remaining_s > 0 and account.quota is not self.limits.operator:
            # The connection gave up its slot when it authenticated, so it takes one again for the remaining time.
            address_account = self._account_of(connection.address)
            self._occupy_slot(connection, address_account)
            self._loop.call_later(remaining_s, self._free_slot, connection, address_account)

    def _forget_if_unused(self, account: Account) -> None:
        """Drop an unused account. It outlives its connections, so that reconnecting does not clear a debt."""
        if not account.connections and not account.budget.delay() and self._authenticated.get(account.name) is account:
            del self._authenticated[account.name]

    def _drop(self, connection: Connection, reason: str) -> None:
        if not connection.closed:
            self._log.warning("connection closed", connection.address, port=self.port, reason=reason)
            connection.close()
