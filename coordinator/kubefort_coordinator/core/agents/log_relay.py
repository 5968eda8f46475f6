"""Relay logs from an agent to an operator. There is no buffer: a chunk is read once the previous one is delivered."""

import asyncio
import secrets
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from dataclasses import dataclass, field

from kubefort.errors import InvalidInput, KubefortError, Unavailable
from kubefort.model import document
from kubefort.model.hosts.log import LogQuery
from kubefort.model.text import one_line
from kubefort.system.retry import within
from kubefort.v1.fleet_pb2 import ReadLog, SendLogRequest

from kubefort_coordinator.core.util.notifier import Notifier

RESPONSE_TIMEOUT_S = 30.0
"""Seconds that an agent may take to start sending."""


@dataclass(eq=False)
class LogRequest:
    """One request for logs.

    Attributes:
        source: Resolves to the agent's stream once the agent responds.
        over: Set when the reader is done, which ends the agent's call.
    """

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
    """Matches operators' log requests with agents' streams. `notifier` wakes a host's stream for a new request."""

    def __init__(self, notifier: Callable[[str], Notifier]) -> None:
        self._notifier = notifier
        self._requests: dict[str, LogRequest] = {}

    def pending(self, host: str) -> list[LogRequest]:
        """Return the requests that a host has not yet responded to."""
        return [request for request in self._requests.values() if request.host == host and not request.source.done()]

    async def read(self, host: str, query: LogQuery) -> AsyncGenerator[bytes]:
        """Yield chunks of encoded log lines. Raises the agent's error, or Unavailable if the agent disconnects."""
        request = LogRequest(host, query)
        self._requests[request.id] = request
        self._notifier(host).notify()
        try:
            async for message in await _wait_for_stream(request):
                if message.lines:
                    yield message.lines
                if message.error:
                    reason = f"{message.error}; {message.hint}" if message.hint else message.error
                    raise KubefortError(
                        f'the agent on {host} cannot read the log: "{one_line(reason)}"',
                        f"run `journalctl -u kubefort-agent` on {host}",
                    )
                if message.done:
                    return
            raise Unavailable(f"the agent on {host} disconnected while sending logs", "try again")
        finally:
            request.over.set()
            del self._requests[request.id]

    async def take(self, host: str, messages: AsyncIterator[SendLogRequest]) -> None:
        """Pass an agent's stream to the reader that requested it. Return when the reader is done."""
        first_message = await anext(messages, None)
        request = self._requests.get(first_message.id) if first_message is not None else None
        if request is None or request.host != host or request.source.done():
            raise InvalidInput("this log request is unknown or no longer pending")
        request.source.set_result(messages)
        await request.over.wait()


async def _wait_for_stream(request: LogRequest) -> AsyncIterator[SendLogRequest]:
    try:
        return await within(RESPONSE_TIMEOUT_S, request.source)
    except TimeoutError as error:
        raise Unavailable(
            f"the agent on {request.host} did not respond within {RESPONSE_TIMEOUT_S:.0f} s",
            f"run `systemctl status kubefort-agent` on {request.host}",
        ) from error
