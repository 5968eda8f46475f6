"""Briefly pause all requests from the API servers to etcd. The agents hold the traffic back.

Nothing is stored, because a pause ends by itself after one second (kubefort_agent.system.network.loopback_delay).
"""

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
class _TrafficPause:
    """One pause. `begun` is set once no host is left in `unconfirmed`, and `over` when the traffic may resume."""

    unconfirmed: set[str]
    begun: asyncio.Event = field(default_factory=asyncio.Event)
    over: asyncio.Event = field(default_factory=asyncio.Event)


class TrafficPauses:
    """Coordinates a traffic pause across agents. `notifier` wakes a host's stream for a new pause."""

    def __init__(self, notifier: Callable[[str], Notifier]) -> None:
        self._notifier = notifier
        self._pauses: dict[str, _TrafficPause] = {}

    def pending(self, host: str) -> list[str]:
        """Return the IDs of the pauses that a host has not yet confirmed."""
        return [id for id, pause in self._pauses.items() if host in pause.unconfirmed]

    @contextlib.asynccontextmanager
    async def pause(self, hosts: Iterable[str]) -> AsyncIterator[None]:
        """Pause these hosts' requests to etcd inside the block. Proceed without any host that responds too late."""
        id = secrets.token_hex(8)
        pause = _TrafficPause(unconfirmed=set(hosts))
        self._pauses[id] = pause
        try:
            if pause.unconfirmed:
                await self._begin(pause)
            yield
        finally:
            pause.over.set()
            del self._pauses[id]

    async def _begin(self, pause: _TrafficPause) -> None:
        for host in pause.unconfirmed:
            self._notifier(host).notify()
        try:
            await within(RESPONSE_TIMEOUT_S, pause.begun.wait())
        except TimeoutError:
            LOG.warning("hosts did not pause their traffic to etcd", hosts=sorted(pause.unconfirmed))
        await asyncio.sleep(UNDER_WAY_S)

    async def holding(self, host: str, id: str) -> None:
        """Confirm a host's pause and return when it may end. Raises InvalidInput if the pause is not pending."""
        if id not in self.pending(host):
            raise InvalidInput("this traffic pause is unknown or no longer pending")
        pause = self._pauses[id]
        pause.unconfirmed.remove(host)
        if not pause.unconfirmed:
            pause.begun.set()
        await pause.over.wait()
