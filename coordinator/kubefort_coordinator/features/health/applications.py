"""Watch for signs that applications do not work, and then start a connectivity check (docs/concepts/connectivity.md).

A sign is cheap and often wrong, so only the check decides. Each sign starts one check: an idle cluster starts no pods.
"""

from __future__ import annotations

import math
import time
from collections.abc import Hashable

from kubefort.model.hosts.connectivity import NAMESPACE

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.features.addons.memory import CoreObjects
from kubefort_coordinator.features.health import cluster
from kubefort_coordinator.features.health.cluster import Background
from kubefort_coordinator.features.health.connectivity import check, reporting, objects

POLL_S = 3.0
READ_S = 45.0
HOSTS_PER_S = 100
"""Makes both intervals longer in a large cluster."""
LASTING_S = 12.0
"""An agent checks again within 10 s, so a sign that lasts this long was seen twice."""
MIN_PAUSE_S = 10.0
MAX_PAUSE_S = 60.0
MAX_BUSY_PAUSE_S = 300.0
"""Between checks. The pause doubles for as long as a node has a failure, or is too slow."""
EVENTS_S = 300.0
"""Any tenant can write Events, so they start at most one check of a node in this time."""
_NOT_STARTED = ("FailedCreate", "FailedCreatePodContainer", "FailedCreatePodSandBox", "NetworkNotReady", "Failed")
_FREQUENT = ("BackOff", "Unhealthy", "FailedScheduling", "FailedMount", "DNSConfigForming")
_EVENTS = ",".join(("type=Warning", f"metadata.namespace!={NAMESPACE}", *(f"reason!={each}" for each in _FREQUENT)))


async def _with_failed_starts(api: KubernetesClient, since: float) -> set[str]:
    """Return the nodes of the Events about pods that did not start. "" stands for any node, as for too many Events."""
    nodes: set[str] | None = None
    async for page in api.pages("Event", fields=_EVENTS):
        if nodes is not None:
            return {"", *nodes}
        start = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(since))
        recent = (
            each for each in page if each.get("reason") in _NOT_STARTED and (each.get("lastTimestamp") or "") > start
        )
        nodes = {(each.get("source") or {}).get("host", "")[:253] for each in recent}
    return nodes or set()


class Applications(Controller):
    name = "applications"
    delay_s = interval_s = POLL_S

    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        super().__init__(coordinator, runner)
        self._signs: dict[tuple[str, Hashable], float] = {}  # (node or "", sign) → since when; inf once checked
        self._too_slow_at: dict[str, float] = {}  # node → when it had not started the pod of a check
        self._from_api: set[tuple[str, Hashable]] = set()
        self._read_at = coordinator.monotonic() - READ_S + MIN_PAUSE_S
        self._checked_at = -math.inf
        self._pause = 0.0

    def forget(self) -> None:
        """Discard the signs, and read the API again. Its problems stay, because nothing shows that they are solved."""
        self._from_api = set()
        self._read_at = -math.inf

    async def check(self) -> None:
        """Read the API and check nodes, as far as each is due. Raises the client's errors."""
        coordinator = self._coordinator
        record = self._coordinator.records.cluster()
        if record is None or not record.bootstrapped or record.unconfirmed or record.data_problem:
            return
        self.interval_s = POLL_S + len(coordinator.records.hosts()) / HOSTS_PER_S / 5
        interval = READ_S + len(coordinator.records.hosts()) / HOSTS_PER_S
        if coordinator.monotonic() - self._read_at >= interval:
            self._read_at = coordinator.monotonic()
            await self._read_api(2 * interval)
        if names := self._due():
            results = await check.run(coordinator, names, check.BACKGROUND)
            for each in (sign for sign in self._signs if sign[0] in names or not sign[0]):
                if self._signs[each] == math.inf and not (each[0] in results if each[0] else results):
                    self._signs[each] = coordinator.monotonic()
            self._checked_at = coordinator.monotonic()
            for name, result in results.items():
                if any((fault.step, fault.kind) == ("start", "slow") for fault in result.faults):
                    self._too_slow_at[name] = self._checked_at
            kinds = {fault.kind for each in coordinator.connectivity.by_node.values() for fault in each.open}
            longest = MAX_PAUSE_S if "failed" in kinds else MAX_BUSY_PAUSE_S
            self._pause = min(max(MIN_PAUSE_S, 2 * self._pause), longest) if kinds else 0.0

    async def _read_api(self, recent_s: float) -> None:
        coordinator = self._coordinator
        results = self._coordinator.connectivity
        found = await cluster.check_api(coordinator, "background")
        coordinator.memory(Background).api_problems = found.problems
        edits = coordinator.memory(CoreObjects).edits
        period = coordinator.monotonic() // EVENTS_S
        nodes = await _with_failed_starts(coordinator.kubernetes(), coordinator.clock() - recent_s)
        known = {"", *check.in_service(coordinator)}
        self._from_api = {each for each in self._from_api if each[1] == period} | {
            (each, period) for each in nodes & known
        }
        self._from_api |= {("", edits)} if edits else set()
        if results.has_leftovers:
            await objects.delete(coordinator.kubernetes(), results.runs)
            results.has_leftovers = False

    def _overloaded(self, names: list[str], now: float) -> set[str]:
        """Return the busy nodes that may still be working on the pod of a check. Another would slow them further.

        A node is not among them if it needs a check to clear an error or a cordon.
        """
        coordinator = self._coordinator
        results = self._coordinator.connectivity
        self._too_slow_at = {name: at for name, at in self._too_slow_at.items() if now - at < MAX_BUSY_PAUSE_S}
        found = set()
        for name in results.not_started.intersection(self._too_slow_at, names, results.by_node):
            status = coordinator.sessions.session(name).status
            cordon = coordinator.records.require_host(name).cordon
            has_failed = any(fault.kind == "failed" for fault in results.by_node[name].faults)
            if status and status.busy and not has_failed and not (cordon and cordon.needs):
                found.add(name)
        return found

    def _due(self) -> list[str]:
        """Return the nodes to check now, the most suspect first."""
        coordinator = self._coordinator
        now = self._coordinator.monotonic()
        names = check.in_service(coordinator)
        results = reporting.current(coordinator)
        signs = set(self._from_api)
        for name in names:
            if (session := coordinator.sessions.session(name)).connections and (status := session.status):
                signs |= {(name, status.doubtful_since)} if status.doubtful_since else set()
                signs |= {(name, each.name) for each in status.checks or () if each.severity == "error"}
        self._signs = {sign: self._signs.get(sign, now - LASTING_S * (sign in self._from_api)) for sign in signs}
        overloaded = self._overloaded(names, now)
        names = [name for name in names if name not in overloaded]
        new = [each for each, since in self._signs.items() if now - since >= LASTING_S and each[0] not in overloaded]
        held = (host.name for host in coordinator.hosts.members() if host.cordon and host.cordon.needs)
        again = [
            *(name for name in held if name not in results),
            *(name for name in names if name in results and results[name].open),
        ]
        waited = now - self._checked_at
        if not (new and waited >= MAX_PAUSE_S / 2) and not (again and waited >= max(MIN_PAUSE_S, self._pause)):
            return []
        suspects = {name for name, _ in new}
        due = [
            *filter(suspects.__contains__, names),
            *again,
            *(check.by_age(coordinator, names) if "" in suspects else ()),
        ]
        due = list(dict.fromkeys(due))[: check.SAMPLE]
        self._signs |= {each: math.inf for each in new if each[0] in due or each[0] not in names}
        return due
