"""Reset the clients' connections after an unplanned move, so that a watch does not wait for data that never comes.

The holder tells the backups its connections (flow_messages.py). A new holder tickles their clients (tickle.py), and a
former holder that is alive aborts its sockets. Nothing is reset until it is certain that the address has moved.

During an open-ended drain (drain.py), the former holder tells the holder at every poll that it still serves. When it
stops doing so, for whatever reason, the holder stops forwarding and tickles the clients.

The sockets are polled when the event loop is awake anyway. Generators do long work a few milliseconds at a time.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import time
from collections.abc import Callable, Collection, Generator

import msgspec
from kubefort.model.network.vip import CONNECTIONS_PORT, ConnectionStatus, VipFile

from kubefort_agent.vip import tcp_table, tickle
from kubefort_agent.vip.codec import pack, text
from kubefort_agent.vip.drain import ConnectionDrain
from kubefort_agent.vip.flow_channel import FlowChannel
from kubefort_agent.vip.flow_messages import (
    FLOWS,
    MAX_ADDED,
    MAX_LISTED,
    MAX_PAYLOAD,
    ONLY_FLOWS,
    RENEW,
    SERVING,
    SUBSCRIBE,
    KnownFlows,
    Message,
)
from kubefort_agent.vip.realtime import log, monotonic

# Polls follow advertisements if these come between the two times.
_POLL_EARLIEST_S = 0.08
_POLL_LATEST_S = 0.15
_READ_LIMIT = 512
_SLICE_S = 0.004
_PAUSE_S = 0.001
# How long a former holder may keep the address so that its resets get out. The new holder resets the rest.
_LAST_RESETS_S = 0.03
# Linux answers one tickle per connection in 500 ms. The kernel of a frozen holder keeps the address for up to 2 s.
_ROUNDS_S = (0.0, 0.55, 1.1, 2.2, 5.0)
_RENEW_S = 2.0
_SILENCE_S = 15.0
_REMEMBER_S = 60.0
_LIST_EVERY_S = 10.0
_LIST_AT_MOST_EVERY_S = 0.3
_MAX_SUBSCRIBERS = 16
# About a second. Polls are counted instead of seconds, so that a stall of this host is not blamed on the other.
_SILENT_POLLS = 10
_IN_USE_EVERY_S = 1.0
_FAILURES = {
    "listen": f"cannot listen on UDP port {CONNECTIONS_PORT}",
    "watch": "cannot watch for new connections",
    "list": "cannot list the connections",
    "reset": "cannot reset the connections of this host, which needs a kernel with CONFIG_INET_DIAG_DESTROY",
}


class _Subscriber(msgspec.Struct, frozen=True):
    session: bytes
    heard: float


class RouterConnections:
    """The connections of one virtual router. Tell it what the router does, and call `timer` whenever the loop wakes."""

    def __init__(self, config: VipFile, drain: ConnectionDrain, sequence: Callable[[], int]) -> None:
        self._channel = FlowChannel(config, sequence)
        self._known = KnownFlows()
        self._tickler = tickle.Tickler()
        self._subscribers: dict[bytes, _Subscriber] = {}
        self._watches: list[tcp_table.NewConnections] = []
        self._jobs: dict[str, Generator[object]] = {}
        self._problems: dict[str, str] = {}
        self._rounds: list[float] = []
        self._held = self._forwarding = False
        self._silent_polls: int | None = None
        self._in_use_at = 0.0
        self.holder_forwards = False
        # A killed process may have left sockets behind.
        self._has_sockets = True
        self._followed = b""
        self._settle_at = self._list_at = math.inf
        self._polled = self._listed = self._worked = self._renewed = self._advertised = self._answered = 0.0
        self._list_id = int.from_bytes(os.urandom(3))
        self._shared = self._added = self._tickles = self._resets = 0
        self.configure(config, drain)

    def configure(self, config: VipFile, drain: ConnectionDrain) -> None:
        self._config = self._channel.config = config
        self._drain = drain
        everything = map(pack, (*config.addresses, *config.extra_addresses))
        self._addresses = [address for address in everything if len(address) == 4 or address[:2] != b"\xfe\x80"]

    @property
    def deadline(self) -> float:
        if self._jobs:
            return self._worked + _PAUSE_S
        return min(self._polled + _POLL_LATEST_S, self._settle_at, *self._rounds[:1])

    def close(self) -> None:
        """Close the sockets when the router leaves the group. They are opened again when they are needed."""
        if self._drain.open_ended:
            self.end_drain()
        self.released()
        self._channel.close()

    def claimed(self, now: float) -> None:
        """Note that this host has added and announced the address."""
        self._held = self._has_sockets = True
        self._followed = b""
        self._silent_polls = None
        self._jobs.pop("reset", None)
        self._reconsider(now)

    def contested(self, now: float) -> None:
        """Note that another router also held the address, and that this host has announced it again."""
        if self._settle_at == math.inf and self._drain.state(now) != "forwarding":
            self._reconsider(now)

    def released(self, reset: bool = False) -> None:
        """Note that this host is about to give up the address. With `reset`, another router has taken it."""
        if reset:
            self._reset_before_release()
        self._held = False
        self._forwarding = False
        self._rounds = []
        self._silent_polls = None
        self._settle_at = self._list_at = math.inf
        self._jobs.pop("tickle", None)
        self._tickler.close()
        while self._watches:
            with contextlib.closing(self._watches.pop()) as watch:
                self._share(watch.read(_READ_LIMIT))

    def dropping(self, kept: Collection[bytes]) -> None:
        """Reset the connections to all but the `kept` addresses, which no host will serve. Call `configure` next."""
        self._addresses = [address for address in self._addresses if address not in kept]
        self._reset_before_release()

    def end_drain(self) -> None:
        """Reset the connections that this former holder still serves, so that their clients go to the holder."""
        self._reset_before_release()
        self._drain.stop_serving()

    def end_finished_drain(self, now: float) -> None:
        """End the drain if no connection is established. Those of the new holder's own clients never finish closing."""
        if now >= self._in_use_at:
            self._in_use_at = now + _POLL_EARLIEST_S
            with self._reporting("list"):
                if not any(tcp_table.in_use(address, tcp_table.ESTABLISHED) for address in self._addresses):
                    self.end_drain()

    def _reset_before_release(self) -> None:
        """Abort this host's connections while it still has the address, without which no reset can be sent."""
        self._jobs["reset"] = self._reset()
        self._work("reset", time.thread_time() + _LAST_RESETS_S)
        self._jobs.pop("reset", None)

    def advertised(self, now: float, source: bytes) -> None:
        """Note that the router `source` holds the address. Call this after the state machine's actions."""
        if source != self._followed or now - self._advertised > _SILENCE_S:
            self._followed = source
            self._answered = now
            self._renewed = 0.0
            self.holder_forwards = False
        if now - self._renewed >= _RENEW_S:
            self._listen()
            self._channel.send(Message(RENEW if self._renewed else SUBSCRIBE, self._channel.codec.session), source)
            self._renewed = now
        self._advertised = now
        if self._has_sockets and not self._held and not self._drain.serves(now):
            self._has_sockets = False
            self._jobs["reset"] = self._reset()

    def timer(self, now: float) -> None:
        if now >= self._settle_at:
            self._settle(now)
        if now - self._polled >= _POLL_EARLIEST_S:
            self._poll(now)
        if self._forwarding and self._drain.deadline is None:
            # The former holder resets what is left after a drain, but it may have failed. nft needs a moment.
            self._forwarding = False
            self._rounds = [now + delay for delay in _ROUNDS_S[1:]]
        if self._rounds and now >= self._rounds[0] and "tickle" not in self._jobs:
            # The first round is the one that clients wait for, so it sends half as many packets.
            quick = len(self._rounds) == len(_ROUNDS_S)
            del self._rounds[0]
            self._jobs["tickle"] = self._tickle(only_local=self._drain.state(now) == "forwarding", quick=quick)
        if self._jobs and now >= self._worked + _PAUSE_S:
            end = time.thread_time() + _SLICE_S
            for name in list(self._jobs):
                self._work(name, end)
            self._worked = monotonic()

    def status(self) -> ConnectionStatus:
        return ConnectionStatus(
            known=self._shared if self._held else self._known.count(),
            subscribers=len(self._subscribers) if self._held else 0,
            tickles=self._tickles,
            resets=self._resets,
            rejected=self._channel.rejected,
        )

    def warnings(self, now: float) -> list[str]:
        found = list(self._problems.values())
        if self._followed and now - self._advertised < _RENEW_S and now - self._answered > _SILENCE_S:
            found.append(
                f"{text(self._followed)} does not share its connections, so clients will hang if it fails: "
                f"allow UDP port {CONNECTIONS_PORT} between the control-plane hosts"
            )
        return found

    def _reconsider(self, now: float) -> None:
        # If the real holder is alive, its next advertisement arrives before this time.
        self._settle_at = now + min(1.2 * self._config.interval_ms / 1000, 0.6)

    def _settle(self, now: float) -> None:
        self._settle_at = math.inf
        self._list_at = now
        self._listen()
        if not self._watches:
            with self._reporting("watch"):
                self._watches.extend(map(tcp_table.NewConnections, self._addresses))
        self._poll(now)
        self._forwarding = self._drain.deadline is not None
        self._rounds = [now] if self._forwarding else [now + delay for delay in _ROUNDS_S]

    def _listen(self) -> None:
        with self._reporting("listen"):
            self._channel.open()

    def _poll(self, now: float) -> None:
        self._polled = now
        for sender, message in self._channel.receive(_READ_LIMIT):
            if message.kind in (SUBSCRIBE, RENEW):
                self._on_subscription(now, sender, message)
            elif message.kind != SERVING:
                self._on_flows(now, sender, message)
            elif self._held and sender == self._drain.old_master:
                self._silent_polls = 0
                self._drain.keep_forwarding(now)
                self._known.keep(now, sender)
        self._poll_drain(now)
        self._known.forget(now - _REMEMBER_S - self._config.drain_s)
        self._subscribers = {at: each for at, each in self._subscribers.items() if now - each.heard < _SILENCE_S}
        for watch in self._watches:
            begun = watch.read(_READ_LIMIT)
            self._share(begun)
            self._added += len(begun)
            if len(begun) == _READ_LIMIT or self._added > MAX_ADDED:
                self._list_at = min(self._list_at, self._listed + _RENEW_S)
        if now >= max(self._list_at, self._listed + _LIST_AT_MOST_EVERY_S) and "list" not in self._jobs:
            self._listed, self._list_at = now, now + _LIST_EVERY_S if self._held else math.inf
            self._jobs["list"] = self._list()

    def _poll_drain(self, now: float) -> None:
        """Continue or end this host's side of an open-ended drain."""
        if self._silent_polls is not None:
            self._silent_polls += 1
            if self._silent_polls > _SILENT_POLLS:
                self._silent_polls = None
                self._drain.stop_forwarding()
        if not self._drain.open_ended or not self._followed:
            return
        self._channel.send(Message(SERVING, self._channel.codec.session), self._followed)
        if now >= self._in_use_at:
            self._in_use_at = now + _IN_USE_EVERY_S
            with self._reporting("list"):
                if not any(map(tcp_table.in_use, self._addresses)):
                    self._drain.stop_serving()

    def _on_subscription(self, now: float, sender: bytes, message: Message) -> None:
        before = self._subscribers.get(sender)
        if before is None and len(self._subscribers) >= _MAX_SUBSCRIBERS:
            return
        self._subscribers[sender] = _Subscriber(message.session, now)
        if not self._is_settled() and not self._drain.serves(now):
            return
        if message.kind == SUBSCRIBE or before is None or before.session != message.session:
            self._list_at = now
        self._channel.send(Message(self._kind(), message.session, self._list_id), sender)

    def _on_flows(self, now: float, sender: bytes, message: Message) -> None:
        self._known.add(now, sender, message)
        if sender != self._followed:
            return
        self._answered = now
        self.holder_forwards = message.kind == FLOWS
        if message.kind == ONLY_FLOWS and not self._held and self._drain.serves(now):
            # This was no planned move, but for example the end of a network partition.
            self.end_drain()

    def _is_settled(self) -> bool:
        return self._held and self._settle_at == math.inf

    def _kind(self) -> int:
        return ONLY_FLOWS if self._is_settled() and self._drain.deadline is None else FLOWS

    def _share(self, flows: list[bytes], size: int = 0) -> None:
        """Send flows of one size to the subscribers. With `size`, send a message even if there are none."""
        self._shared += len(flows)
        data = b"".join(flows)
        for at in range(0, len(data) or size, MAX_PAYLOAD):
            for address, subscriber in self._subscribers.items():
                part = (size or len(flows[0]), data[at : at + MAX_PAYLOAD])
                self._channel.send(Message(self._kind(), subscriber.session, self._list_id, *part), address)

    def _list(self) -> Generator[None]:
        self._list_id = (self._list_id + 1) % (1 << 32)
        self._shared = self._added = listed = 0
        with self._reporting("list"):
            for address in self._addresses:
                size = 2 * len(address) + 4
                flows = tcp_table.flows(address)
                count = MAX_PAYLOAD // size
                while listed < MAX_LISTED:
                    part = list(itertools.islice(flows, count))
                    self._share(part, size)
                    listed += len(part)
                    yield
                    if len(part) < count:
                        break
        if listed >= MAX_LISTED:
            self._problems["list"] = f"more than {MAX_LISTED} connections: the others are not reset if this host fails"

    def _tickle(self, only_local: bool, quick: bool) -> Generator[None]:
        """Tickle the known clients. During a drain, only those on this host have lost their connections."""
        source = pack(self._config.source)
        for flow in self._known:
            server, client = tickle.addresses(flow)
            if server in self._addresses and (client == source or not only_local):
                self._tickles += self._tickler.send(flow, quick)
            yield

    def _reset(self) -> Generator[None]:
        with self._reporting("reset"):
            for address in self._addresses:
                for existed in tcp_table.reset(address):
                    self._resets += existed
                    yield

    def _work(self, name: str, end: float) -> None:
        """Run a job until the CPU time `end`. Time in which this process was not scheduled does not count."""
        for _ in self._jobs[name]:
            if time.thread_time() >= end:
                return
        del self._jobs[name]

    @contextlib.contextmanager
    def _reporting(self, task: str) -> Generator[None]:
        """Turn an OSError into a warning, which stays until the task succeeds."""
        try:
            yield
        except OSError as error:
            problem = f"{_FAILURES[task]} ({error.strerror}): clients may hang after a failover"
            if self._problems.get(task) != problem:
                log(4, problem)
            self._problems[task] = problem
        else:
            self._problems.pop(task, None)
