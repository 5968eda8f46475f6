"""What the coordinator is asking agents, apart from their specs. core.api.fleet sends it over their streams."""

import asyncio
import secrets
import time
from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass

from kubefort.errors import InvalidInput
from kubefort.model.hosts import connectivity
from kubefort.model.hosts.spec import HandBackSpec, Upgrade
from kubefort.model.hosts.status import Check
from kubefort.model.network.bgp import Bgp
from kubefort.model.network.policies import PolicyMode
from kubefort.model.network.service_addresses import ServiceLoadBalancer
from kubefort.model.reports.health import BUSY_GRACE_S, HostHealth, Life
from kubefort.model.settings.cluster import VirtualIP
from kubefort.system.retry import within
from kubefort.v1.fleet_pb2 import ProbeHost

from kubefort_coordinator.core.agents.log_relay import LogRelay
from kubefort_coordinator.core.agents.traffic_pause import TrafficPauses
from kubefort_coordinator.core.util import background, mappings
from kubefort_coordinator.core.util.notifier import Notifier


@dataclass(frozen=True)
class _OpenQuestion[Question, Answer]:
    """A question, and the future on which its caller waits."""

    id: str
    question: Question
    answer: asyncio.Future[Answer]


class RemoteChecks[Question, Answer]:
    """Matches check requests with agents' responses. `notifier` wakes a host's stream for a new request.

    No spec changes, and nothing is stored.

    Attributes:
        silent: Host → since when it has neither acknowledged nor answered any question, in monotonic seconds.
        unanswered: Host → since when it has answered no question, although it may have acknowledged them.
    """

    def __init__(self, notifier: Callable[[str], Notifier]) -> None:
        self._notifier = notifier
        self.silent: dict[str, float] = {}
        self.unanswered: dict[str, float] = {}
        # Host → ID → a question whose caller is waiting.
        self._open: dict[str, dict[str, _OpenQuestion[Question, Answer]]] = {}
        # Host → its first question that timed out and stays open; see `ask`.
        self._overdue: dict[str, _OpenQuestion[Question, Answer]] = {}

    def pending(self, host: str) -> dict[str, Question]:
        """Return the open questions for a host by their ID."""
        entries = list(self._open.get(host, {}).values())
        if host in self._overdue:
            entries.insert(0, self._overdue[host])
        return {entry.id: entry.question for entry in entries}

    async def ask(self, host: str, question: Question, timeout: float, if_silent: float | None = None) -> Answer:
        """Return the host's answer. Raises TimeoutError after `timeout` seconds.

        `if_silent` is a shorter timeout in seconds, so that a silent host delays one caller, and not all. With it, a
        question that times out stays open as the host's overdue question. Later calls with `if_silent` then use the
        shorter timeout, until the host answers any question.
        """
        answer: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        entry = _OpenQuestion(secrets.token_hex(8), question, answer)
        self._open.setdefault(host, {})[entry.id] = entry
        # The host counts as silent from now until it responds; `acknowledge` and `answer` remove these entries.
        self.silent.setdefault(host, time.monotonic())
        self.unanswered.setdefault(host, time.monotonic())
        self._notifier(host).notify()
        if if_silent is not None and host in self._overdue:
            timeout = if_silent
        try:
            return await within(timeout, answer)
        except TimeoutError:
            if if_silent is not None:
                self._overdue.setdefault(host, entry)
            raise
        finally:
            del self._open[host][entry.id]
            if not self._open[host]:
                del self._open[host]

    def acknowledge(self, host: str, id: str) -> None:
        """Note that a host has begun to work on an open question."""
        if id in self.pending(host):
            self.silent.pop(host, None)

    def answer(self, host: str, id: str, answer: Answer) -> None:
        """Deliver a host's answer. Raises InvalidInput if the host was not asked, or answers too late."""
        if id in self.pending(host):
            self.silent.pop(host, None)
            self.unanswered.pop(host, None)
        overdue = self._overdue.get(host)
        if overdue is not None and overdue.id == id:  # its caller no longer waits
            del self._overdue[host]
            return
        entry = self._open.get(host, {}).get(id)
        if entry is None or entry.answer.done():
            raise InvalidInput("this check request is unknown or no longer pending")
        self._overdue.pop(host, None)  # the host answers again, so later questions get their full timeout
        entry.answer.set_result(answer)

    def keep_only(self, hosts: Set[str]) -> None:
        """Forget the silence of all other hosts, unless a caller still waits for them."""
        mappings.keep_only(hosts | self._open.keys(), self.silent, self.unanswered, self._overdue)


class Questions:
    """The open requests of each kind. `notifier` returns what wakes a host's stream."""

    def __init__(self, notifier: Callable[[str], Notifier]) -> None:
        self.logs = LogRelay(notifier)
        self.holds = TrafficPauses(notifier)
        self.preflight: RemoteChecks[
            Upgrade | VirtualIP | Bgp | ServiceLoadBalancer | PolicyMode | HandBackSpec | tuple[str, ...],
            tuple[Check, ...],
        ] = RemoteChecks(notifier)
        self.health: RemoteChecks[None, HostHealth] = RemoteChecks(notifier)
        self.pods: RemoteChecks[connectivity.ConnectivityRequest, connectivity.ConnectivityAnswer] = RemoteChecks(
            notifier
        )
        self.probes: RemoteChecks[ProbeHost, tuple[Life, str]] = RemoteChecks(notifier)
        self.keys: RemoteChecks[tuple[str, ...], Sequence[tuple[str, bytes]]] = RemoteChecks(notifier)

    def keep_only(self, hosts: Set[str]) -> None:
        """Forget the unanswered questions of all other hosts."""
        for checks in (self.preflight, self.health, self.pods, self.probes, self.keys):
            checks.keep_only(hosts)

    async def ask_health(self, host: str) -> HostHealth:
        """Return a host's health now. Raises TimeoutError after BUSY_GRACE_S.

        The question stays open after a timeout or a cancellation, so that a late answer still ends the host's silence.
        """
        asking = background.start(self.health.ask(host, None, timeout=BUSY_GRACE_S, if_silent=BUSY_GRACE_S))
        return await asyncio.shield(asking)
