"""Watch for signs that applications do not work, and then start a connectivity check (docs/concepts/connectivity.md).

A sign is cheap and often wrong, so only the check decides. Each sign starts one check: an idle cluster starts no pods.
"""

import math
import time
from collections.abc import Hashable, Mapping
from typing import NamedTuple

from kubefort.model.hosts.connectivity import NAMESPACE

from kubefort_coordinator.core.agents.connectivity_results import NodeCheckResult
from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.lifecycle.addons.memory import CoreObjects
from kubefort_coordinator.lifecycle.health import cluster
from kubefort_coordinator.lifecycle.health.cluster import Background
from kubefort_coordinator.lifecycle.health.connectivity import check, objects, reporting
from kubefort_coordinator.lifecycle.rollout.cordon_record import CORDON, needed_steps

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
_EVENT_SELECTOR = ",".join(
    ("type=Warning", f"metadata.namespace!={NAMESPACE}", *(f"reason!={reason}" for reason in _FREQUENT))
)
_MAX_NODE_NAME = 253


class _Sign(NamedTuple):
    """A sign that pods may not work.

    Attributes:
        node: The node that it points to, or None if it may be any.
        identity: What tells it from other signs on that node. A sign with a new identity starts a new check.
    """

    node: str | None
    identity: Hashable


async def _nodes_with_failed_starts(api: KubernetesClient, since: float) -> set[str | None]:
    """Return the nodes of the Events about pods that did not start after the Unix time `since`.

    None stands for any node: an Event names none, or there is more than one page of Events.
    """
    since_timestamp = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(since))
    nodes: set[str | None] = set()
    is_first_page = True
    async for page in api.pages("Event", fields=_EVENT_SELECTOR):
        if not is_first_page:
            nodes.add(None)
            break
        is_first_page = False
        for event in page:
            if event.get("reason") in _NOT_STARTED and (event.get("lastTimestamp") or "") > since_timestamp:
                node = (event.get("source") or {}).get("host", "")
                nodes.add(node[:_MAX_NODE_NAME] or None)
    return nodes


class Applications(Controller):
    name = "applications"
    delay_s = POLL_S
    interval_s = POLL_S

    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        super().__init__(coordinator, runner)
        # Each current sign → since when it has waited for a check, or None if it has had its check.
        self._signs: dict[_Sign, float | None] = {}
        # Node → when it last failed to start the pod of a check in time.
        self._too_slow_at: dict[str, float] = {}
        self._api_signs: set[_Sign] = set()
        # The API is first read after MIN_PAUSE_S.
        self._read_at = coordinator.monotonic() - READ_S + MIN_PAUSE_S
        self._checked_at = -math.inf
        self._pause_s = 0.0

    def forget(self) -> None:
        """Discard the signs, and read the API again. Its problems stay, because nothing shows that they are solved."""
        self._api_signs = set()
        self._read_at = -math.inf

    async def check(self) -> None:
        """Read the API and check nodes, as far as each is due. Raises the client's errors."""
        coordinator = self._coordinator
        record = coordinator.records.cluster()
        if record is None or not record.bootstrapped or record.unconfirmed or record.data_problem:
            return
        # Both intervals grow with the number of hosts, that of this check a fifth as much as that of the API.
        extra_s = len(coordinator.records.hosts()) / HOSTS_PER_S
        self.interval_s = POLL_S + extra_s / 5
        read_interval_s = READ_S + extra_s
        if coordinator.monotonic() - self._read_at >= read_interval_s:
            self._read_at = coordinator.monotonic()
            await self._read_api(max_event_age_s=2 * read_interval_s)
        if names := self._choose_due_nodes():
            results = await check.run(coordinator, names, check.BACKGROUND)
            self._reopen_unanswered_signs(names, results)
            self._schedule_next_check(results)

    def _reopen_unanswered_signs(self, names: list[str], results: Mapping[str, NodeCheckResult]) -> None:
        """Let a sign wait for another check if the check of the nodes `names` has given no result for it."""
        for sign, waiting_since in self._signs.items():
            is_marked_as_checked = waiting_since is None
            if not is_marked_as_checked:
                continue
            if sign.node is None:
                is_unanswered = not results
            else:
                is_unanswered = sign.node in names and sign.node not in results
            if is_unanswered:
                self._signs[sign] = self._coordinator.monotonic()

    def _schedule_next_check(self, results: Mapping[str, NodeCheckResult]) -> None:
        """Note the nodes that were too slow, and double the pause while any node has an open fault.

        The pause grows to MAX_PAUSE_S if a check has failed, and to the longer MAX_BUSY_PAUSE_S if none has, as
        when nodes are only slow. Without an open fault, it starts again from 0.
        """
        self._checked_at = self._coordinator.monotonic()
        for name, result in results.items():
            if any(fault.step == "start" and fault.kind == "slow" for fault in result.faults):
                self._too_slow_at[name] = self._checked_at
        open_kinds: set[str] = set()
        for result in self._coordinator.connectivity.by_node.values():
            open_kinds.update(fault.kind for fault in result.open)
        if open_kinds:
            longest_s = MAX_PAUSE_S if "failed" in open_kinds else MAX_BUSY_PAUSE_S
            self._pause_s = min(max(MIN_PAUSE_S, 2 * self._pause_s), longest_s)
        else:
            self._pause_s = 0.0

    async def _read_api(self, max_event_age_s: float) -> None:
        """Update the API's problems and signs, and delete the objects that earlier checks have left."""
        coordinator = self._coordinator
        api_result = await cluster.check_api(coordinator, "background")
        coordinator.memory(Background).api_problems = api_result.problems
        edit_count = coordinator.memory(CoreObjects).edits

        # All Events of a node in one period are the same sign, which stays until the period ends.
        period = coordinator.monotonic() // EVENTS_S
        nodes = await _nodes_with_failed_starts(coordinator.kubernetes(), coordinator.clock() - max_event_age_s)
        in_service = set(check.in_service(coordinator))
        signs = {sign for sign in self._api_signs if sign.identity == period}
        signs.update(_Sign(node, period) for node in nodes if node is None or node in in_service)
        # Each edit of Kubefort's own objects raises the count, which makes it a new sign for any node.
        if edit_count:
            signs.add(_Sign(node=None, identity=edit_count))
        self._api_signs = signs

        connectivity = coordinator.connectivity
        if connectivity.has_leftovers:
            await objects.delete(coordinator.kubernetes(), kept=connectivity.runs)
            connectivity.has_leftovers = False
        if connectivity.has_events:
            await objects.delete_normal_events(coordinator.kubernetes())
            connectivity.has_events = False

    def _overloaded(self, names: list[str], now: float) -> set[str]:
        """Return the busy nodes that may still be working on the pod of a check. Another would slow them further.

        A node is not among them if it needs a check to clear an error or a cordon.
        """
        coordinator = self._coordinator
        connectivity = coordinator.connectivity
        self._too_slow_at = {name: at for name, at in self._too_slow_at.items() if now - at < MAX_BUSY_PAUSE_S}
        # Of `names`, those that were too slow recently, did not start their last pod in time, and have a stored result.
        recently_too_slow = connectivity.not_started.intersection(self._too_slow_at, names, connectivity.by_node)
        overloaded = set()
        for name in recently_too_slow:
            status = coordinator.sessions.session(name).status
            cordon = CORDON.of(coordinator.records.require_host(name))
            has_failed = any(fault.kind == "failed" for fault in connectivity.by_node[name].faults)
            needs_check = has_failed or bool(cordon and cordon.needs)
            if status and status.busy and not needs_check:
                overloaded.add(name)
        return overloaded

    def _update_signs(self, names: list[str], now: float) -> None:
        """Keep the signs that the API or the agents of these nodes still give, and add the new ones."""
        current = set(self._api_signs)
        for name in names:
            session = self._coordinator.sessions.session(name)
            status = session.status
            if not session.connections or not status:
                continue
            if status.doubtful_since:
                current.add(_Sign(name, status.doubtful_since))
            current.update(_Sign(name, failed.name) for failed in status.checks or () if failed.severity == "error")

        previous = self._signs
        self._signs = {}
        for sign in current:
            if sign in previous:
                self._signs[sign] = previous[sign]
            elif sign in self._api_signs:
                self._signs[sign] = now - LASTING_S  # it need not last, and counts at once
            else:
                self._signs[sign] = now

    def _nodes_to_check_again(self, names: list[str], results: Mapping[str, NodeCheckResult]) -> list[str]:
        """Return the nodes that stay cordoned until a check passes but have no result, and those with an open fault."""
        cordoned = [host.name for host in self._coordinator.hosts.members() if needed_steps(host)]
        without_result = [name for name in cordoned if name not in results]
        with_open_fault = [name for name in names if name in results and results[name].open]
        return without_result + with_open_fault

    def _choose_due_nodes(self) -> list[str]:
        """Return the nodes to check now, the most suspect first, and mark their signs as checked.

        A check is due for a sign that has lasted LASTING_S, or to repeat an earlier check, each after its own
        pause. In `_signs`, a sign has the time since which it has waited, or None once it has been checked.
        """
        coordinator = self._coordinator
        now = coordinator.monotonic()
        in_service = check.in_service(coordinator)
        results = reporting.current(coordinator)
        self._update_signs(in_service, now)
        overloaded = self._overloaded(in_service, now)
        eligible = [name for name in in_service if name not in overloaded]

        lasting_signs = []
        for sign, waiting_since in self._signs.items():
            if waiting_since is not None and now - waiting_since >= LASTING_S and sign.node not in overloaded:
                lasting_signs.append(sign)
        to_repeat = self._nodes_to_check_again(eligible, results)
        since_last_check_s = now - self._checked_at
        is_sign_due = bool(lasting_signs) and since_last_check_s >= MAX_PAUSE_S / 2
        is_repeat_due = bool(to_repeat) and since_last_check_s >= max(MIN_PAUSE_S, self._pause_s)
        if not is_sign_due and not is_repeat_due:
            return []

        suspects = {sign.node for sign in lasting_signs}
        candidates = [name for name in eligible if name in suspects] + to_repeat
        if None in suspects:  # a sign that may point to any node
            candidates += check.by_age(coordinator, eligible)
        due = list(dict.fromkeys(candidates))[: check.SAMPLE]
        for sign in lasting_signs:
            is_left_out_of_sample = sign.node not in due and sign.node in eligible
            if not is_left_out_of_sample:
                self._signs[sign] = None
        return due
