"""Notice when two machines use the client certificate of one host, and then believe neither.

An agent closes its stream before it opens the next. The coordinator can still see both for some seconds, after a power
loss or a network failure, so an overlap alone proves nothing: it only delays the host's status. These are proof:

- The older stream answers a question that it got after the newer one opened.
- The older stream outlasts the time in which a dead connection is closed.
- The host has so many streams, connections or calls that its quota admits no further stream.
- A key that a renewal has replaced opens a stream, or the host asks for a new key outside a rotation of the fleet CA.

The finding is stored, and only revoking the host clears it, because the copy of the key still exists.
"""

import asyncio
import contextlib
import secrets
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from kubefort.model.hosts.status import NodeStatus

from kubefort_coordinator.core.agents.pacing import silence_limit
from kubefort_coordinator.core.api.authorization import Caller
from kubefort_coordinator.core.api.transport.connection import Connection
from kubefort_coordinator.core.api.transport.metering import CONNECTION
from kubefort_coordinator.core.context import Coordinator

MAX_STREAMS = 4
MARGIN_S = 5.0
TICK_S = 1.0


def mark(coordinator: Coordinator, name: str, evidence: str) -> None:
    """Record that a host's identity is contested, unless that is known or the host was revoked."""
    host = coordinator.records.host(name)
    if host is not None and host.key_hashes and not host.contested:
        coordinator.sessions.session(name).status = None
        coordinator.publisher.update_host(name, contested=evidence)
        message = f"two machines use the client certificate of {name}: {evidence}; run `kfctl node revoke {name}`"
        coordinator.events.record(name, "IdentityContested", message, warning=True)


def turned_away(coordinator: Coordinator, caller: Caller) -> None:
    """Mark a host as contested if the refusal of its agent's stream proves that a second machine has its key."""
    host = coordinator.records.host(caller.name)
    if host is None:
        return
    if caller.key in host.key_hashes:  # the key is valid, so the host's quota was used up
        mark(coordinator, host.name, f"other connections or calls locked out the agent at {caller.address}")
    elif caller.key in host.replaced_keys:
        mark(coordinator, host.name, f"a renewal replaced the key that the agent at {caller.address} still uses")


@dataclass(eq=False, slots=True)
class Stream:
    """An open Connect call.

    Attributes:
        ping_s: The interval at which the agent pings, from its hello.
        challenge: The ID of a health check that only this stream is asked for, while a newer one is open.
        held_status: The last status that it sent while another stream was open.
    """

    connection: Connection
    ping_s: float
    challenge: str | None = None
    held_status: NodeStatus | None = None


class Streams:
    """The open streams of each host, oldest first. `accept` gets each status that can be believed."""

    def __init__(self, coordinator: Coordinator, accept: Callable[[str, NodeStatus], None]) -> None:
        self._coordinator = coordinator
        self._accept = accept
        self._open: dict[str, list[Stream]] = {}

    @contextlib.contextmanager
    def track(self, host: str, ping_s: float) -> Iterator[Stream]:
        """Register the caller's stream for the duration of the block, and test whether older ones are still alive.

        An agent has one stream, so an older one that is alive belongs to a second machine. The host is marked as
        contested if an older stream answers a challenge or stays open too long, or if there are too many.
        """
        new_stream = Stream(CONNECTION.get(), ping_s)
        streams = self._open.setdefault(host, [])
        older_streams = [stream for stream in streams if not stream.connection.closed]
        timeout_task = None
        if older_streams:
            timeout_task = asyncio.create_task(self._mark_if_still_open(host, older_streams[-1], new_stream))
        streams.append(new_stream)
        try:
            self._challenge(host, older_streams)
            if len(older_streams) >= MAX_STREAMS:
                oldest = older_streams[0]
                self._mark(host, oldest, new_stream)
                oldest.connection.close()  # so that the newcomer, which may be the real agent, is served
            yield new_stream
        finally:
            if timeout_task is not None:
                timeout_task.cancel()
            self._remove(host, new_stream)

    def _challenge(self, host: str, streams: list[Stream]) -> None:
        """Have each of these streams send a health check. Only an agent that is still there can answer it."""
        for stream in streams:
            if stream.challenge is None:
                stream.challenge = secrets.token_hex(8)
            self._coordinator.publisher.notifier(host).notify()

    def _remove(self, host: str, stream: Stream) -> None:
        streams = self._open[host]
        streams.remove(stream)
        if not streams:
            del self._open[host]
        elif len(streams) == 1:
            # Not at once, because the remaining stream may be ending too.
            asyncio.get_running_loop().call_soon(self._accept_held_status, host, streams[0])

    def status(self, host: str, stream: Stream, status: NodeStatus) -> None:
        """Accept a status, or hold it until its stream is the only one."""
        stream.held_status = status
        self._accept_held_status(host, stream)

    def check_answer(self, host: str, question_id: str) -> None:
        """Mark the host as contested if it answers the challenge of a stream that should be dead."""
        streams = self._open.get(host, [])
        for older_stream in streams[:-1]:
            if question_id == older_stream.challenge:
                self._mark(host, older_stream, streams[-1])

    def _accept_held_status(self, host: str, stream: Stream) -> None:
        """Pass on the stream's status, if the host has no other stream and is neither revoked nor contested."""
        is_only_stream = self._open.get(host) == [stream]
        if not is_only_stream:
            return
        status = stream.held_status
        stream.held_status = None
        stream.challenge = None
        record = self._coordinator.records.host(host)
        if status is None or record is None:
            return
        if stream.connection.key in record.key_hashes and not record.contested:
            self._accept(host, status)

    async def _mark_if_still_open(self, host: str, older: Stream, newer: Stream) -> None:
        """Mark the host as contested if the older stream outlasts the time in which a dead connection is closed."""
        for _ in range(round(silence_limit(older.ping_s) + MARGIN_S)):
            await asyncio.sleep(TICK_S)  # in steps, so that a stall of the coordinator counts as only one
        if older in self._open[host] and not older.connection.closed:
            self._mark(host, older, newer)

    def _mark(self, host: str, older: Stream, newer: Stream) -> None:
        addresses = f"{older.connection.address} and {newer.connection.address}"
        mark(self._coordinator, host, f"agents at {addresses} were connected at the same time")
