"""Logs on their way from a host to an operator. Nothing is kept here: the next portion is taken from the agent when the
operator has the one before."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from dataclasses import dataclass, field

from kubefort.errors import InvalidInput, KubefortError, Unavailable
from kubefort.model import document
from kubefort.model.log import LogQuery
from kubefort.system.retry import within
from kubefort.v1.fleet_pb2 import ReadLog, SendLogRequest

from kubefort_coordinator.util.notifier import Notifier

RESPONSE_TIMEOUT_S = 30.0
"""How long an agent may take to begin."""


@dataclass(eq=False)
class LogRequest:
    """One question, and where its answer comes from once the agent has called."""

    host: str
    query: LogQuery
    id: str = field(default_factory=lambda: secrets.token_hex(8))
    source: asyncio.Future[AsyncIterator[SendLogRequest]] = field(
        default_factory=lambda: asyncio.get_running_loop().create_future()
    )
    over: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def question(self) -> ReadLog:
        return ReadLog(id=self.id, query=document.encode(self.query))


class LogRelay:
    """Brings the questions of operators and the calls of agents together; `about` tells a host of a new one."""

    def __init__(self, about: Callable[[str], Notifier]) -> None:
        self._about = about
        self._relays: dict[str, LogRequest] = {}

    def pending(self, host: str) -> list[LogRequest]:
        """Those to a host that it has not taken up."""
        return [each for each in self._relays.values() if each.host == host and not each.source.done()]

    async def read(self, host: str, query: LogQuery) -> AsyncGenerator[bytes, None]:
        """Portions of lines, as the agent encodes them. Raises what the agent says, Unavailable where it goes away."""
        relay = LogRequest(host, query)
        self._relays[relay.id] = relay
        self._about(host).notify()
        try:
            async for message in await _begun(relay):
                if message.lines:
                    yield message.lines
                if message.error:
                    raise KubefortError(message.error, message.hint)
                if message.done:
                    return
            raise Unavailable(f"the agent of {host} went away while it sent the log", "try again")
        finally:
            relay.over.set()
            del self._relays[relay.id]

    async def take(self, host: str, messages: AsyncIterator[SendLogRequest]) -> None:
        """Let a question's reader have what the agent of a host sends; returns when he wants no more of it."""
        first = await anext(messages, None)
        relay = self._relays.get(first.id) if first is not None else None
        if relay is None or relay.host != host or relay.source.done():
            raise InvalidInput("nobody waits for this log (any more)")
        relay.source.set_result(messages)
        await relay.over.wait()


async def _begun(relay: LogRequest) -> AsyncIterator[SendLogRequest]:
    try:
        return await within(RESPONSE_TIMEOUT_S, relay.source)
    except TimeoutError as error:
        raise Unavailable(
            f"the agent of {relay.host} did not answer within {RESPONSE_TIMEOUT_S:.0f} s",
            f"look at it: `systemctl status kubefort-agent` on {relay.host}",
        ) from error
