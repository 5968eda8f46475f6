"""What agents said last, and whether they are connected; in memory only, because every agent says it again."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass

import msgspec
from kubefort.model.status import NodeStatus
from kubefort.system.retry import within

from kubefort_coordinator.util.notifier import Notifier

KUBELET_PORT = 10250
TIMEOUT_S = 0.5
"""On a network of one's own a machine that is there says something at once."""


@dataclass
class AgentSession:
    """The last that was heard of a host: `seen` in seconds since 1970; `left`, when it disconnected, is monotonic.

    refused  why somebody who shows its identity is not let in; `refused_hint` says what to do
    holds    its agent can keep requests to etcd waiting
    checks   and run the preflight checks of a member
    checks_health   its agent runs a health check on request
    """

    disconnected_at: float
    connections: int = 0
    last_seen: float = 0.0
    status: NodeStatus | None = None
    refused: str = ""
    refused_hint: str = ""
    holds: bool = False
    checks: bool = False
    checks_health: bool = False


async def is_reachable(address: str) -> bool:
    """Whether a machine is there: it takes a connection to kubelet's port, or refuses it."""
    try:
        _, writer = await within(TIMEOUT_S, asyncio.open_connection(address, KUBELET_PORT))
    except ConnectionRefusedError:
        return True
    except (OSError, TimeoutError):
        return False
    writer.close()
    return True


def _lasting(status: NodeStatus) -> NodeStatus:
    """The status without what is another at each look."""
    return msgspec.structs.replace(status, facts=msgspec.structs.replace(status.facts, time=0.0), vip={})


class AgentSessions:
    """Keeps a Sight per host and tells `changed` of every news."""

    def __init__(self, changed: Notifier, clock: Callable[[], float] = time.time) -> None:
        self._changed = changed
        self._clock = clock
        self._began = time.monotonic()
        self._hosts: dict[str, AgentSession] = {}

    def session(self, host: str) -> AgentSession:
        return self._hosts.setdefault(host, AgentSession(self._began))

    @property
    def connected_count(self) -> int:
        """How many hosts are connected."""
        return sum(session.connections > 0 for session in self._hosts.values())

    def disconnected_for(self, host: str) -> float:
        """For how many seconds a host has not been connected, as far as this observer knows."""
        session = self.session(host)
        return 0.0 if session.connections else time.monotonic() - session.disconnected_at

    def connected(self, host: str) -> AgentSession:
        """Count a connection; what is returned is for `disconnected`."""
        session = self.session(host)
        session.connections += 1
        session.last_seen = self._clock()
        self._changed.notify()
        return session

    def disconnected(self, host: str, counted: AgentSession | None = None) -> None:
        """Where it was `counted`: a host that was forgotten and came back is not charged for its earlier connection."""
        session = counted or self.session(host)
        session.connections -= 1
        session.disconnected_at = time.monotonic()
        self._changed.notify()

    def status(self, host: str, status: NodeStatus) -> None:
        """Take a status; only one that says something else wakes those who wait, for most say the same again."""
        session = self.session(host)
        news = session.status is None or _lasting(status) != _lasting(session.status)
        session.status, session.last_seen = status, self._clock()
        if news:
            self._changed.notify()

    def forget(self, host: str) -> None:
        self._hosts.pop(host, None)
        self._changed.notify()

    def not_converged(self, name: str, generation: int) -> str:
        """ "" when the host is as its spec of that generation wants it, else what it is waited for, without "waiting
        for"."""
        session = self.session(name)
        status = session.status
        if status is None:
            return f"{name} to report"
        if status.observed_generation > generation:
            return f"{name} to take up generation {generation}: it has {status.observed_generation}, a newer one"
        if status.observed_generation < generation:
            return f"{name} to take up generation {generation}" + ("" if session.connections else " (not connected)")
        if status.converged:
            return ""
        bad = [f"{each.name}: {each.message}" for each in status.conditions if not each.ok]
        return f"{name}: {'; '.join((*bad, *(each.message for each in status.pending))[:3]) or 'to converge'}"
