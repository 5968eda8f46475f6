"""Briefly pause all requests from the API servers to etcd. The agents hold the traffic back.

Nothing is stored, because a pause ends by itself after one second (kubefort_agent.system.network.loopback_delay).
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

from kubefort_coordinator.core.util.notifier import Notifier

RESPONSE_TIMEOUT_S = 0.8
"""Seconds to wait for the agents. The first agent's pause must outlast the etcd leader transfer."""
UNDER_WAY_S = 0.1
"""Seconds for etcd to answer the requests that are already in flight."""

LOG = log.get("holds")


@dataclass
class _Hold:
    missing: set[str]
    begun: asyncio.Event = field(default_factory=asyncio.Event)
    over: asyncio.Event = field(default_factory=asyncio.Event)


class TrafficPauses:
    """Coordinates a traffic pause across agents. `notifier` wakes a host's stream for a new pause."""

    def __init__(self, notifier: Callable[[str], Notifier]) -> None:
        self._notifier = notifier
        self._holds: dict[str, _Hold] = {}

    def pending(self, host: str) -> list[str]:
        """Return the IDs of the pauses that a host has not yet confirmed."""
        return [id for id, hold in self._holds.items() if host in hold.missing]

    @contextlib.asynccontextmanager
    async def pause(self, hosts: Iterable[str]) -> AsyncIterator[None]:
        """Pause these hosts' requests to etcd inside the block. Proceed without any host that responds too late."""
        id = secrets.token_hex(8)
        hold = self._holds[id] = _Hold(set(hosts))
        try:
            if hold.missing:
                await self._begin(hold)
            yield
        finally:
            hold.over.set()
            del self._holds[id]

    async def _begin(self, hold: _Hold) -> None:
        for host in hold.missing:
            self._notifier(host).notify()
        try:
            await within(RESPONSE_TIMEOUT_S, hold.begun.wait())
        except TimeoutError:
            LOG.warning("hosts did not pause their traffic to etcd", hosts=sorted(hold.missing))
        await asyncio.sleep(UNDER_WAY_S)

    async def holding(self, host: str, id: str) -> None:
        """Confirm a host's pause and return when it may end. Raises InvalidInput if the pause is not pending."""
        if id not in self.pending(host):
            raise InvalidInput("this traffic pause is unknown or no longer pending")
        hold = self._holds[id]
        hold.missing.remove(host)
        if not hold.missing:
            hold.begun.set()
        await hold.over.wait()
