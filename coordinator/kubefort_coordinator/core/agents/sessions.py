"""Each agent's connection state and latest status. Kept in memory only, because agents resend it on connecting."""

import math
import time
from collections.abc import Callable, Set
from dataclasses import dataclass

import msgspec
from kubefort.model.hosts import reasons
from kubefort.model.hosts.status import Condition, Facts, NodeStatus
from kubefort.model.text import quoted

from kubefort_coordinator.core.agents.pacing import DEFAULT_PING_S, AgentPace
from kubefort_coordinator.core.util.notifier import Notifier

SILENT_S = 0.4
"""A host whose kernel is this late with an acknowledgement has missed a TCP keepalive."""
PLANNED_RECONNECT_S = 10.0
"""How long a health check waits for agents that the coordinator has made reconnect."""
NOTIFY_S_PER_HOST = 0.25 / 5000
"""In a large fleet, changes are announced together after this delay, because each waiter looks at every host."""
_JUST_DISCONNECTED_S = 1e-6
"""The least time that `disconnected_for` reports for a disconnected host, because 0 means connected."""
_MAX_LISTED_REASONS = 3


@dataclass(slots=True)
class AgentSession:
    """The latest information about a host's agent.

    Attributes:
        connected_at: When the agent last connected, in monotonic seconds.
        disconnected_at: When the agent last disconnected, in monotonic seconds.
        found_dead_at: When other hosts last agreed that the host is dead, in monotonic seconds.
        last_seen: When the agent last connected or reported, in seconds since 1970. See also `heard`.
        latest_time: The latest time that the host's clock has shown in a report; see lifecycle.certificates.clock.
        set_back_to: The time that the host's clock showed after it was last set back.
        source: The IP address from which the agent last connected.
        is_current: Whether `status` arrived after the agent last connected.
        refused: Why a client with this host's certificate was rejected; `refused_hint` says what to do.
        is_refusal_reported: Whether an event says why the agent's hello was refused.
        trusts: The digest of the CA bundle with which the agent last connected.
        paced: Whether the agent was told to report only changes.
        reports: How many statuses the agent has sent. Pings do not count.
        asked: How often the coordinator has asked for a status that was not due.
        drift_repairs: The number of DriftRepaired events that the agent sent to this coordinator.
        kernel_overdue_s: See Connection.kernel_overdue_s, for the agent's newest connection.
    """

    disconnected_at: float
    connected_at: float = -math.inf
    found_dead_at: float = -math.inf
    connections: int = 0
    last_seen: float = 0.0
    latest_time: float = 0.0
    set_back_to: float = 0.0
    status: NodeStatus | None = None
    source: str = ""
    is_current: bool = False
    refused: str = ""
    refused_hint: str = ""
    is_refusal_reported: bool = False
    trusts: str = ""
    paced: bool = False
    asked: int = 0
    reports: int = 0
    drift_repairs: int = 0
    kernel_overdue_s: Callable[[], float] = lambda: 0.0
    _seen_at: float = 0.0

    def saw(self, now: float) -> None:
        """Note that the agent has connected or reported at the Unix time `now`."""
        self.last_seen = now
        self._seen_at = time.monotonic()

    def heard(self, now: float) -> None:
        """Count a ping of an agent that reports only changes as a repetition of its status.

        The host's time advances too, so that its difference from `last_seen` remains the clock skew.
        """
        if self.status is None:
            return
        elapsed_s = time.monotonic() - self._seen_at
        if elapsed_s < DEFAULT_PING_S:
            return
        facts = self.status.facts
        if facts.time:
            facts = msgspec.structs.replace(facts, time=facts.time + elapsed_s)
        self.status = msgspec.structs.replace(self.status, facts=facts)
        self.saw(now)


def _stable_fields(status: NodeStatus) -> NodeStatus:
    """Return the status without the fields that change in most reports."""
    facts = msgspec.structs.replace(status.facts, time=0.0)
    return msgspec.structs.replace(status, facts=facts, vip={}, busy=False, etcd_free_mib=None)


def _describe_unconverged(name: str, status: NodeStatus) -> str:
    """List the first reasons why a host has not converged: its failing conditions, and then its pending resources."""
    failing = [f"{condition.name}: {condition.message}" for condition in status.conditions if not condition.ok]
    failing = failing[:_MAX_LISTED_REASONS]
    pending = status.pending[: _MAX_LISTED_REASONS - len(failing)]
    messages = failing + [entry.message for entry in pending]
    text = "; ".join(messages) or "to converge"
    # A diff can contain a secret. Marked as a quotation, it is shown only to an admin.
    has_diff = any(entry.reason not in (reasons.APPLYING, reasons.COMPARING) for entry in pending)
    return quoted(name, text) if has_diff else f"{name}: {text}"


class AgentSessions:
    """Keeps an AgentSession per host, and notifies `changed` of every change."""

    def __init__(
        self,
        changed: Notifier,
        clock: Callable[[], float] = time.time,
        pace: Callable[[str], AgentPace] = lambda _: AgentPace(),
    ) -> None:
        self._changed = changed
        self._pace = pace
        self._clock = clock
        self._started = time.monotonic()
        self._sessions: dict[str, AgentSession] = {}
        self.reconnect_began = -math.inf
        # The hosts that have disconnected, or reported an unhealthy component, since their last healthy status.
        self.troubled: set[str] = set()

    def session(self, host: str) -> AgentSession:
        """Return a host's session. A host that has never connected counts as disconnected since this process began."""
        if host not in self._sessions:
            self._sessions[host] = AgentSession(disconnected_at=self._started)
        return self._sessions[host]

    def _notify(self, host: str) -> None:
        is_worker_of_large_fleet = self._pace(host).spread_s > 0
        if is_worker_of_large_fleet:
            self._changed.notify_within(NOTIFY_S_PER_HOST * len(self._sessions))
        else:
            self._changed.notify()

    @property
    def connected_count(self) -> int:
        """The number of connected hosts."""
        return sum(session.connections > 0 for session in self._sessions.values())

    def disconnected_for(self, host: str) -> float:
        """Return the seconds since a host disconnected, at most since this coordinator started. 0 if connected.

        The time for which a worker of a large fleet may wait before it reconnects does not count.
        """
        if self.session(host).connections:
            return 0.0
        return max(self._overdue_s(host), _JUST_DISCONNECTED_S)

    def expect_reconnect(self) -> None:
        """Note that all agents reconnect, as they do when the leader or the number of coordinators changes."""
        self.reconnect_began = time.monotonic()

    def found_dead(self, host: str) -> None:
        """Note that other hosts agree that a host is dead, so that nothing waits for its agent to reconnect."""
        self.session(host).found_dead_at = time.monotonic()

    def is_reconnecting(self, host: str) -> bool:
        """Return whether an agent has yet to report after `expect_reconnect`, for at most PLANNED_RECONNECT_S."""
        session = self.session(host)
        if session.found_dead_at > self.reconnect_began:
            return False
        is_back = session.connected_at >= self.reconnect_began and session.is_current
        return not is_back and time.monotonic() - self.reconnect_began < PLANNED_RECONNECT_S

    def is_overdue(self, host: str) -> bool:
        """Return whether a host is disconnected, and is not just a large fleet's worker that waits to reconnect."""
        if self.session(host).connections:
            return False
        waits_before_reconnecting = self._pace(host).spread_s > 0
        return not waits_before_reconnecting or self._overdue_s(host) > 0

    def answers(self, host: str) -> bool:
        """Return whether a host is connected, and its kernel has acknowledged the last TCP keepalive."""
        session = self.session(host)
        return session.connections > 0 and session.kernel_overdue_s() < SILENT_S

    def _overdue_s(self, host: str) -> float:
        """Return the seconds since a disconnected host should have reconnected; negative while it still has time."""
        session = self.session(host)
        pace = self._pace(host)
        allowed_s = pace.spread_s
        if not session.last_seen:  # it may still be waiting for a leader that has died, until its next ping
            allowed_s += pace.ping_s
        return time.monotonic() - session.disconnected_at - allowed_s

    def connected(self, host: str) -> AgentSession:
        """Count a connection. Pass the returned session to `disconnected`."""
        session = self.session(host)
        session.connections += 1
        session.connected_at = time.monotonic()
        session.is_current = False
        session.saw(self._clock())
        self._notify(host)
        return session

    def disconnected(self, host: str, session: AgentSession | None = None) -> None:
        """Count a disconnect. Pass the `session` from `connected`: a host that has rejoined since has a new one."""
        if session is None:
            session = self.session(host)
        session.connections -= 1
        session.disconnected_at = time.monotonic()
        self.troubled.add(host)
        self._notify(host)

    def status(self, host: str, status: NodeStatus) -> None:
        """Store a status. Notify only if it changed, because most reports repeat the previous one."""
        session = self.session(host)
        previous = session.status
        has_changed = previous is None or not session.is_current or _stable_fields(status) != _stable_fields(previous)
        was_clock_set_back = previous is not None and status.facts.time < previous.facts.time
        if was_clock_set_back:
            session.set_back_to = status.facts.time
        session.status = status
        session.reports += 1
        session.is_current = True
        session.latest_time = max(session.latest_time, status.facts.time)
        session.saw(self._clock())
        if status.healthy:
            self.troubled.discard(host)
        else:
            self.troubled.add(host)
        if has_changed:
            self._notify(host)

    def status_of(self, host: str) -> NodeStatus | None:
        """Return the last status of a host, or None if its agent is not connected or has not reported."""
        session = self.session(host)
        return session.status if session.connections else None

    def condition_of(self, host: str, component: str) -> Condition | None:
        """Return the condition of a component, or None unless a connected agent has reported it."""
        status = self.status_of(host)
        return status.condition(component) if status else None

    def version_of(self, host: str) -> str:
        """Return the version that a host's agent last reported, or "" if it has not reported."""
        status = self.session(host).status
        return status.version if status else ""

    def facts_of(self, host: str) -> Facts | None:
        """Return the facts of a connected host, or None if its addresses are unknown."""
        session = self.session(host)
        if not session.connections or not session.is_current or session.status is None:
            return None
        facts = session.status.facts
        return facts if facts.addresses else None

    def forget(self, host: str) -> None:
        self._sessions.pop(host, None)
        self.troubled.discard(host)
        self._changed.notify()

    def keep_only(self, hosts: Set[str]) -> None:
        """Forget the sessions of all other hosts, once they have disconnected."""
        for name in self._sessions.keys() - hosts:
            if not self._sessions[name].connections:
                del self._sessions[name]
        self.troubled &= hosts

    def not_converged(self, name: str, generation: int) -> str | None:
        """Return None if the host has converged to this generation, otherwise a text that completes "waiting for"."""
        session = self.session(name)
        status = session.status
        if status is None:
            return f"{name} to report"
        if status.observed_generation > generation:
            return f"{name} to apply generation {generation} (it reports the newer {status.observed_generation})"
        if status.observed_generation < generation:
            note = "" if session.connections else " (not connected)"
            return f"{name} to apply generation {generation}{note}"
        if status.converged:
            return None
        return _describe_unconverged(name, status)
