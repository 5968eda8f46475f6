"""A moment in which no API server asks anything of etcd: the agents keep the requests waiting.

Nothing of it is recorded: a hold ends by itself after a second (kubefort_agent.host.hold).
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Callable, Iterable
from dataclasses import dataclass, field

from kubefort.errors import InvalidInput
from kubefort.system import log
from kubefort.system.retry import within

from kubefort_coordinator.util.notifier import Notifier

RESPONSE_TIMEOUT_S = 0.8
"""How long agents are waited for: the hold of the first must outlast the hand-over."""
UNDER_WAY_S = 0.1
"""What etcd had got before is answered by then."""

LOG = log.get("holds")


@dataclass
class _Hold:
    missing: set[str]
    begun: asyncio.Event = field(default_factory=asyncio.Event)
    over: asyncio.Event = field(default_factory=asyncio.Event)


class TrafficPauses:
    """Brings whoever needs that moment and the calls of agents together; `about` tells a host of it."""

    def __init__(self, about: Callable[[str], Notifier]) -> None:
        self._about = about
        self._holds: dict[str, _Hold] = {}

    def pending(self, host: str) -> list[str]:
        """Ids of those that wait for a host."""
        return [id for id, hold in self._holds.items() if host in hold.missing]

    @contextlib.asynccontextmanager
    async def pause(self, hosts: Iterable[str]) -> AsyncIterator[None]:
        """Requests of these hosts wait meanwhile. One that does not answer in time is done without."""
        id = secrets.token_hex(8)
        hold = self._holds[id] = _Hold({*hosts})
        try:
            if hold.missing:
                await self._begin(hold)
            yield
        finally:
            hold.over.set()
            del self._holds[id]

    async def _begin(self, hold: _Hold) -> None:
        for host in hold.missing:
            self._about(host).notify()
        try:
            await within(RESPONSE_TIMEOUT_S, hold.begun.wait())
        except TimeoutError:
            LOG.warning("requests to etcd are not held", hosts=sorted(hold.missing))
        await asyncio.sleep(UNDER_WAY_S)

    async def holding(self, host: str, id: str) -> None:
        """A host does as it was asked; returns when it may stop. Raises InvalidInput where it was not, or is late."""
        if id not in self.pending(host):
            raise InvalidInput("nobody waits for this hold (any more)")
        hold = self._holds[id]
        hold.missing.remove(host)
        if not hold.missing:
            hold.begun.set()
        await hold.over.wait()
