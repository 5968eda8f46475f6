"""Reset the clients' connections after an unplanned move, so that a watch does not wait for data that never comes.

The holder tells the backups its connections (flow_messages.py). A new holder tickles their clients (tickle.py), and a
former holder that is alive aborts its sockets. Nothing is reset until it is certain that the address has moved.

During an open-ended drain (drain.py), the former holder tells the holder at every poll that it still serves. When it
stops doing so, for whatever reason, the holder stops forwarding and tickles the clients.

A new holder has "settled" once a competing holder has had time to advertise. Only then does it tickle any client.

The sockets are polled when the event loop is awake anyway. Long work is done in "jobs": generators that run for a few
milliseconds at a time, so that no advertisement is late.
"""

import contextlib
import itertools
import os
import time
from collections.abc import Callable, Collection, Generator
from typing import Literal

import msgspec
from kubefort.model.network.vip import CONNECTIONS_PORT, ConnectionStatus, VipFile

from kubefort_agent.vip import tcp_table, tickle
from kubefort_agent.vip.codec import IPV6_SIZE, format_address, pack_address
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
from kubefort_agent.vip.realtime import IMMEDIATELY, NEVER, log_warning, monotonic

# A poll shares the wakeup of an advertisement, if that comes between these two times after the last poll.
_POLL_EARLIEST_S = 0.08
_POLL_LATEST_S = 0.15
_READ_LIMIT = 512
# The CPU time that the jobs get at once, and the pause before they get more.
_JOB_SLICE_S = 0.004
_JOB_PAUSE_S = 0.001
# How long a former holder may keep the address so that its resets get out. The new holder resets the rest.
_LAST_RESETS_S = 0.03
# If another holder is alive, its next advertisement arrives within this time.
_SETTLE_INTERVALS = 1.2
_MAX_SETTLE_S = 0.6
# Linux answers one tickle per connection in 500 ms. The kernel of a frozen holder keeps the address for up to 2 s.
_TICKLE_DELAYS_S = (0.0, 0.55, 1.1, 2.2, 5.0)
_RENEW_SUBSCRIPTION_S = 2.0
_SILENCE_S = 15.0
_REMEMBER_FLOWS_S = 60.0
_LIST_EVERY_S = 10.0
_LIST_AT_MOST_EVERY_S = 0.3
_EARLY_LIST_AFTER_S = 2.0
_MAX_SUBSCRIBERS = 16
# About a second. Polls are counted instead of seconds, so that a stall of this host is not blamed on the other.
_MAX_POLLS_WITHOUT_SERVING = 10
_IDLE_CHECK_EVERY_S = 1.0
_IPV6_LINK_LOCAL_PREFIX = b"\xfe\x80"

_JobName = Literal["list", "tickle", "reset"]

_FAILURES = {
    "listen": f"cannot listen on UDP port {CONNECTIONS_PORT}",
    "watch": "cannot watch for new connections",
    "list": "cannot list the connections",
    "reset": "cannot reset the connections of this host, which needs a kernel with CONFIG_INET_DIAG_DESTROY",
}


class _Subscriber(msgspec.Struct, frozen=True):
    session: bytes
    heard_at: float


class RouterConnections:
    """The connections of one virtual router. Tell it what the router does, and call `timer` whenever the loop wakes.

    `holder_forwards` is whether the holder's last message said that it may forward connections to a former holder.
    """

    def __init__(self, config: VipFile, drain: ConnectionDrain, next_sequence_number: Callable[[], int]) -> None:
        self._channel = FlowChannel(config, next_sequence_number)
        self._held = False
        self._polled_at = 0.0
        self._jobs: dict[_JobName, Generator[None]] = {}
        self._jobs_ran_at = 0.0
        # By the keys of _FAILURES.
        self._problems: dict[str, str] = {}

        # As the holder: sharing the connections with the backups.
        self._subscribers: dict[bytes, _Subscriber] = {}
        self._syn_watches: list[tcp_table.NewConnections] = []
        self._list_id = int.from_bytes(os.urandom(3))
        self._list_at = NEVER
        self._listed_at = 0.0
        self._flows_in_list = 0
        self._flows_added_to_list = 0

        # As a new holder: tickling the clients of the former holder, or forwarding to it.
        self._settle_at: float | None = None
        self._tickler = tickle.Tickler()
        self._tickle_times: list[float] = []
        self._tickle_after_forwarding = False
        self._tickle_count = 0
        # The polls since the former holder last said that it still serves, or None if it has not said so.
        self._polls_without_serving: int | None = None

        # As a backup: receiving the holder's connections.
        self._known_flows = KnownFlows()
        self._holder: bytes | None = None
        self._holder_advertised_at = 0.0
        self._holder_answered_at = 0.0
        self._subscribed_at: float | None = None
        self.holder_forwards = False

        # As a former holder. At first, assume that a killed process has left connections behind.
        self._may_have_connections = True
        self._idle_check_at = IMMEDIATELY
        self._reset_count = 0
        self.configure(config, drain)

    def configure(self, config: VipFile, drain: ConnectionDrain) -> None:
        self._config = config
        self._channel.config = config
        self._drain = drain
        addresses = [pack_address(address) for address in config.all_addresses]
        self._addresses = [address for address in addresses if not _is_ipv6_link_local(address)]

    @property
    def deadline(self) -> float:
        """Return the latest time at which `timer` must be called."""
        if self._jobs:
            return self._jobs_ran_at + _JOB_PAUSE_S
        deadline = self._polled_at + _POLL_LATEST_S
        if self._settle_at is not None:
            deadline = min(deadline, self._settle_at)
        if self._tickle_times:
            deadline = min(deadline, self._tickle_times[0])
        return deadline

    def close(self) -> None:
        """Close the sockets when the router leaves the group. They are opened again when they are needed."""
        if self._drain.open_ended:
            self.end_drain()
        self.on_release(reset=False)
        self._channel.close()

    def on_claimed(self, now: float) -> None:
        """Handle that this host has added and announced the address."""
        self._held = True
        self._may_have_connections = True
        self._holder = None
        self._polls_without_serving = None
        self._jobs.pop("reset", None)
        self._start_settling(now)

    def on_contested(self, now: float) -> None:
        """Handle that another router also held the address, and that this host has announced it again."""
        if self._settle_at is None and not self._drain.forwarding:
            self._start_settling(now)

    def on_release(self, *, reset: bool) -> None:
        """Handle that this host is about to give up the address. With `reset`, first reset its connections."""
        if reset:
            self._reset_before_release()
        self._held = False
        self._tickle_after_forwarding = False
        self._tickle_times = []
        self._polls_without_serving = None
        self._settle_at = None
        self._list_at = NEVER
        self._jobs.pop("tickle", None)
        self._tickler.close()
        # Tell the next holder about the connections that have begun since the last poll.
        while self._syn_watches:
            with contextlib.closing(self._syn_watches.pop()) as watch:
                self._share_new_flows(watch.read(_READ_LIMIT))

    def on_advertisement(self, now: float, source: bytes) -> None:
        """Handle that the router `source` holds the address. Call this after the state machine's actions."""
        is_new_holder = source != self._holder or now - self._holder_advertised_at > _SILENCE_S
        if is_new_holder:
            self._holder = source
            self._holder_answered_at = now
            self._subscribed_at = None
            self.holder_forwards = False
        self._holder_advertised_at = now

        if self._subscribed_at is None:
            self._subscribe(now, source, SUBSCRIBE)
        elif now - self._subscribed_at >= _RENEW_SUBSCRIPTION_S:
            self._subscribe(now, source, RENEW)

        if self._may_have_connections and not self._held and not self._drain.serves(now):
            # The address has certainly moved, so the connections that this host still has are dead.
            self._may_have_connections = False
            self._jobs["reset"] = self._reset_job()

    def reset_all_except(self, kept_addresses: Collection[bytes]) -> None:
        """Reset the connections to the addresses that a new configuration removes. Call `configure` next."""
        self._addresses = [address for address in self._addresses if address not in kept_addresses]
        self._reset_before_release()

    def end_drain(self) -> None:
        """Reset the connections that this former holder still serves, so that their clients go to the holder."""
        self._reset_before_release()
        self._drain.stop_serving()

    def end_drain_if_idle(self, now: float) -> None:
        """End the drain if no connection is established. Those of the new holder's own clients never finish closing."""
        if now < self._idle_check_at:
            return
        self._idle_check_at = now + _POLL_EARLIEST_S
        with self._warn_on_failure("list"):
            if not any(tcp_table.in_use(address, tcp_table.ESTABLISHED) for address in self._addresses):
                self.end_drain()

    def timer(self, now: float) -> None:
        """Do whatever is due: settle, poll the sockets, start to tickle, and continue the jobs."""
        if self._settle_at is not None and now >= self._settle_at:
            self._settle(now)
        if now - self._polled_at >= _POLL_EARLIEST_S:
            self._poll(now)
        if self._tickle_after_forwarding and not self._drain.forwarding:
            # The former holder resets what is left after a drain, but it may have failed. Skip the immediate round,
            # because nft needs a moment to remove the forwarding rules.
            self._tickle_after_forwarding = False
            self._tickle_times = [now + delay for delay in _TICKLE_DELAYS_S[1:]]
        if self._tickle_times and now >= self._tickle_times[0] and "tickle" not in self._jobs:
            self._start_tickle_round()
        if self._jobs and now >= self._jobs_ran_at + _JOB_PAUSE_S:
            cpu_deadline = time.thread_time() + _JOB_SLICE_S
            for name in list(self._jobs):
                self._run_job(name, cpu_deadline)
            self._jobs_ran_at = monotonic()

    def status(self) -> ConnectionStatus:
        return ConnectionStatus(
            known=self._flows_in_list if self._held else self._known_flows.count(),
            subscribers=len(self._subscribers) if self._held else 0,
            tickles=self._tickle_count,
            resets=self._reset_count,
            rejected=self._channel.rejected,
        )

    def warnings(self, now: float) -> list[str]:
        warnings = list(self._problems.values())
        holder_is_alive = now - self._holder_advertised_at < _RENEW_SUBSCRIPTION_S
        holder_ignores_subscription = now - self._holder_answered_at > _SILENCE_S
        if self._holder is not None and holder_is_alive and holder_ignores_subscription:
            warnings.append(
                f"{format_address(self._holder)} does not share its connections, so clients will hang if it fails: "
                f"allow UDP port {CONNECTIONS_PORT} between the control-plane hosts"
            )
        return warnings

    def _subscribe(self, now: float, holder: bytes, kind: int) -> None:
        self._open_channel()
        self._channel.send(Message(kind, self._channel.codec.session), holder)
        self._subscribed_at = now

    def _open_channel(self) -> None:
        with self._warn_on_failure("listen"):
            self._channel.open()

    def _start_settling(self, now: float) -> None:
        self._settle_at = now + min(_SETTLE_INTERVALS * self._config.interval_ms / 1000, _MAX_SETTLE_S)

    def _is_settled_holder(self) -> bool:
        return self._held and self._settle_at is None

    def _settle(self, now: float) -> None:
        """Act as the only holder: start to share this host's connections, and schedule the tickles."""
        self._settle_at = None
        self._list_at = now
        self._open_channel()
        if not self._syn_watches:
            with self._warn_on_failure("watch"):
                for address in self._addresses:
                    self._syn_watches.append(tcp_table.NewConnections(address))
        self._poll(now)

        self._tickle_after_forwarding = self._drain.forwarding
        if self._drain.forwarding:
            # One round is for the clients on this host, whose connections cannot be forwarded.
            self._tickle_times = [now]
        else:
            self._tickle_times = [now + delay for delay in _TICKLE_DELAYS_S]

    def _poll(self, now: float) -> None:
        """Read the other routers' messages, forget what has expired, and share this host's connections."""
        self._polled_at = now
        for sender, message in self._channel.receive(_READ_LIMIT):
            if message.kind in (SUBSCRIBE, RENEW):
                self._on_subscription(now, sender, message)
            elif message.kind == SERVING:
                self._on_still_serving(now, sender)
            else:
                self._on_flows(now, sender, message)
        self._stop_forwarding_if_unanswered()
        self._continue_open_ended_drain(now)

        self._known_flows.forget(before=now - _REMEMBER_FLOWS_S - self._config.drain_s)
        self._subscribers = {
            address: subscriber
            for address, subscriber in self._subscribers.items()
            if now - subscriber.heard_at < _SILENCE_S
        }
        self._share_connections(now)

    def _share_connections(self, now: float) -> None:
        """Add the new connections to the subscribers' current list, and start a new list if one is due."""
        for watch in self._syn_watches:
            new_flows = watch.read(_READ_LIMIT)
            self._share_new_flows(new_flows)
            self._flows_added_to_list += len(new_flows)
            may_have_missed_some = len(new_flows) == _READ_LIMIT
            if may_have_missed_some or self._flows_added_to_list > MAX_ADDED:
                # Bring the next list forward, because it replaces the current one.
                self._list_at = min(self._list_at, self._listed_at + _EARLY_LIST_AFTER_S)

        list_is_due = now >= self._list_at and now >= self._listed_at + _LIST_AT_MOST_EVERY_S
        if list_is_due and "list" not in self._jobs:
            self._listed_at = now
            self._list_at = now + _LIST_EVERY_S if self._held else NEVER
            self._jobs["list"] = self._list_job()

    def _on_still_serving(self, now: float, sender: bytes) -> None:
        """On the holder, keep forwarding to the former holder, which says that it still serves connections."""
        if self._held and sender == self._drain.old_master:
            self._polls_without_serving = 0
            self._drain.keep_forwarding(now)
            self._known_flows.keep(now, sender)

    def _stop_forwarding_if_unanswered(self) -> None:
        """On the holder, count this poll, and end an open-ended drain if the former holder has gone silent."""
        if self._polls_without_serving is None:
            return
        self._polls_without_serving += 1
        if self._polls_without_serving > _MAX_POLLS_WITHOUT_SERVING:
            self._polls_without_serving = None
            self._drain.stop_forwarding()

    def _continue_open_ended_drain(self, now: float) -> None:
        """On the former holder, ask the holder to keep forwarding, and stop serving when no connection is left."""
        if not self._drain.open_ended or self._holder is None:
            return
        self._channel.send(Message(SERVING, self._channel.codec.session), self._holder)
        if now >= self._idle_check_at:
            self._idle_check_at = now + _IDLE_CHECK_EVERY_S
            with self._warn_on_failure("list"):
                if not any(tcp_table.in_use(address) for address in self._addresses):
                    self._drain.stop_serving()

    def _on_subscription(self, now: float, sender: bytes, message: Message) -> None:
        """Record a subscriber. If this host serves connections, answer it, and send a new subscriber a whole list."""
        previous = self._subscribers.get(sender)
        if previous is None and len(self._subscribers) >= _MAX_SUBSCRIBERS:
            return
        self._subscribers[sender] = _Subscriber(message.session, now)
        if not self._is_settled_holder() and not self._drain.serves(now):
            return
        is_new_process = previous is None or previous.session != message.session
        if message.kind == SUBSCRIBE or is_new_process:
            self._list_at = now
        # A message without flows shows the subscriber that its subscription has arrived.
        self._channel.send(Message(self._flows_message_kind(), message.session, self._list_id), sender)

    def _on_flows(self, now: float, sender: bytes, message: Message) -> None:
        """Store another router's connections. From the holder, also learn whether it forwards any."""
        self._known_flows.add(now, sender, message)
        if sender != self._holder:
            return
        self._holder_answered_at = now
        self.holder_forwards = message.kind == FLOWS
        if not self.holder_forwards and not self._held and self._drain.serves(now):
            # No packet of the drained connections will arrive. This was no planned move, but for example the end of a
            # network partition.
            self.end_drain()

    def _flows_message_kind(self) -> int:
        """Return ONLY_FLOWS if it is certain that this host forwards no connections, and otherwise FLOWS."""
        if self._is_settled_holder() and not self._drain.forwarding:
            return ONLY_FLOWS
        return FLOWS

    def _share_new_flows(self, flows: list[bytes]) -> None:
        """Add flows, which all have the same size, to the current list, in as many messages as they need."""
        if not flows:
            return
        flow_size = len(flows[0])
        flows_per_message = MAX_PAYLOAD // flow_size
        for start in range(0, len(flows), flows_per_message):
            self._send_to_subscribers(flows[start : start + flows_per_message], flow_size)

    def _send_to_subscribers(self, flows: list[bytes], flow_size: int) -> None:
        """Send one message with these flows to each subscriber."""
        self._flows_in_list += len(flows)
        payload = b"".join(flows)
        for address, subscriber in self._subscribers.items():
            message = Message(self._flows_message_kind(), subscriber.session, self._list_id, flow_size, payload)
            self._channel.send(message, address)

    def _list_job(self) -> Generator[None]:
        """Send the subscribers a new list with all connections of this host, one message in each step."""
        self._list_id = (self._list_id + 1) % (1 << 32)
        self._flows_in_list = 0
        self._flows_added_to_list = 0
        listed = 0
        with self._warn_on_failure("list"):
            for address in self._addresses:
                flow_size = tickle.flow_size(address)
                flows_per_message = MAX_PAYLOAD // flow_size
                flows = tcp_table.flows(address)
                while listed < MAX_LISTED:
                    batch = list(itertools.islice(flows, flows_per_message))
                    # Also send an empty batch, so that an empty list replaces the previous one.
                    self._send_to_subscribers(batch, flow_size)
                    listed += len(batch)
                    yield
                    if len(batch) < flows_per_message:
                        break
        if listed >= MAX_LISTED:
            self._problems["list"] = f"more than {MAX_LISTED} connections: the others are not reset if this host fails"

    def _start_tickle_round(self) -> None:
        # The first round is the one that clients wait for, so it sends half as many packets.
        is_first_round = len(self._tickle_times) == len(_TICKLE_DELAYS_S)
        del self._tickle_times[0]
        self._jobs["tickle"] = self._tickle_job(only_local=self._drain.forwarding, quick=is_first_round)

    def _tickle_job(self, *, only_local: bool, quick: bool) -> Generator[None]:
        """Tickle the known clients. During a drain, only those on this host have lost their connections."""
        local_address = pack_address(self._config.source)
        for flow in self._known_flows:
            server, client = tickle.addresses(flow)
            if server in self._addresses and (client == local_address or not only_local):
                sent = self._tickler.send(flow, quick=quick)
                if sent:
                    self._tickle_count += 1
            yield

    def _reset_job(self) -> Generator[None]:
        """Abort the connections of this host, one in each step."""
        with self._warn_on_failure("reset"):
            for address in self._addresses:
                for existed in tcp_table.reset(address):
                    if existed:
                        self._reset_count += 1
                    yield

    def _reset_before_release(self) -> None:
        """Abort this host's connections while it still has the address, without which no reset can be sent."""
        self._jobs["reset"] = self._reset_job()
        self._run_job("reset", cpu_deadline=time.thread_time() + _LAST_RESETS_S)
        self._jobs.pop("reset", None)

    def _run_job(self, name: _JobName, cpu_deadline: float) -> None:
        """Run a job until it has finished, or until this thread's CPU time reaches `cpu_deadline`."""
        for _ in self._jobs[name]:
            if time.thread_time() >= cpu_deadline:
                return
        del self._jobs[name]

    @contextlib.contextmanager
    def _warn_on_failure(self, task: str) -> Generator[None]:
        """Turn an OSError into a warning, which stays until the task (a key of _FAILURES) succeeds."""
        try:
            yield
        except OSError as error:
            problem = f"{_FAILURES[task]} ({error.strerror}): clients may hang after a failover"
            if self._problems.get(task) != problem:
                log_warning(problem)
            self._problems[task] = problem
        else:
            self._problems.pop(task, None)


def _is_ipv6_link_local(address: bytes) -> bool:
    return len(address) == IPV6_SIZE and address.startswith(_IPV6_LINK_LOCAL_PREFIX)
