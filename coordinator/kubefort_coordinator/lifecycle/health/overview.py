"""Answer GetOverview with the findings, after the checks that the caller asks for.

The response grows with what the caller selects, not with the fleet.
"""

import asyncio
import math
import time
from collections.abc import Sequence
from typing import Any

from kubefort.model import document
from kubefort.model.access import includes
from kubefort.model.operations.phases import summarized
from kubefort.model.reports import fleet, selector
from kubefort.model.reports.health import MAX_RESULT_AGE_S, ClusterHealth, Finding, HostHealth
from kubefort.model.reports.overview import HostOverview
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.system.reachability import is_reachable
from kubefort.v1 import control_pb2 as wire
from msgspec.structs import replace

from kubefort_coordinator.core.api.authorization import CALLER, role_of
from kubefort_coordinator.core.api.fleet_view import without_hosts
from kubefort_coordinator.core.api.requests import decode_request
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import controller
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.feature import installed_features
from kubefort_coordinator.core.util.background import Latest
from kubefort_coordinator.lifecycle.health.checker import LIVE_WORKERS, Checker
from kubefort_coordinator.lifecycle.health.cluster import with_edits
from kubefort_coordinator.lifecycle.health.connectivity import check as connectivity
from kubefort_coordinator.lifecycle.health.connectivity import reporting
from kubefort_coordinator.lifecycle.health.diagnosis import host_rows
from kubefort_coordinator.lifecycle.health.diagnosis.cluster import diagnose
from kubefort_coordinator.lifecycle.health.diagnosis.planned import PlannedChanges
from kubefort_coordinator.lifecycle.health.row_cache import RowCache

PAGE_BYTES = 1 << 20
"""The hosts of one response. The caller asks for the remaining ones by name."""
PROBE_WAIT_S = 0.05
PROBE_MAX_AGE_S = 15.0
RECONNECT_POLL_S = 0.5
HANDOVER_S = 30.0
HANDOVER_PROBES = 3
"""For HANDOVER_S, a new coordinator and its hosts are busy, so a host must miss this many probes to be unreachable."""


class Overviews:
    """Builds overviews, and keeps what makes the next one cheap."""

    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        self._coordinator = coordinator
        self._runner = runner
        self._rows = RowCache(coordinator)
        self._last_check: ClusterHealth | None = None
        self._last_check_at = -math.inf
        self._checker = Checker(coordinator)
        self._unreachable: Latest[frozenset[str]] = Latest()

    async def get(self, request: wire.GetOverviewRequest, context: Any) -> wire.GetOverviewResponse:
        """Return the overview, with the checks that the request asks for. Raises InvalidInput for a bad query.

        A health check does not judge agents that reconnect as planned: it waits for them, or starts again.
        """
        query = decode_request(request.query or b"{}", fleet.HostQuery, "the host query")
        selector.parse(query.selector)  # only to validate it
        coordinator = self._coordinator
        while True:
            last_reconnect = coordinator.sessions.reconnect_began
            while request.check_health and self._is_any_reconnecting():
                await coordinator.changed.wait(coordinator.changed.count, RECONNECT_POLL_S)
            response = await self._get(request, query)
            has_reconnect_begun = coordinator.sessions.reconnect_began != last_reconnect
            if not request.check_health or not has_reconnect_begun:
                return response

    def _is_any_reconnecting(self) -> bool:
        return any(self._coordinator.sessions.is_reconnecting(row.name) for row in self._rows.rows())

    async def _get(self, request: wire.GetOverviewRequest, query: fleet.HostQuery) -> wire.GetOverviewResponse:
        """Build one response: run the requested health checks, and meanwhile probe the disconnected hosts.

        The probe tells a host that is unreachable from one whose agent is down. Only a health check that is
        thorough, or of a small cluster, waits for it to end. Other requests may use the result of an earlier
        probe.
        """
        may_start_pods = includes(role_of(CALLER.get(), self._coordinator.records), "operator")
        rows = self._rows.rows()
        probe = self._start_reachability_probe(rows)
        answers: dict[str, HostHealth] = {}
        health = None
        if request.check_health:
            answers, health = await self._check_health(
                rows, query, thorough=request.thorough, may_start_pods=may_start_pods
            )
        if request.check_health and self._has_lost_host_since(rows):
            # A host that has died during the check would look like one whose agent has stopped.
            probe = self._start_reachability_probe(self._rows.rows(answers), share=False)
        if probe is not None:
            waits_for_probe = request.check_health and (request.thorough or len(rows) <= LIVE_WORKERS)
            await asyncio.wait({probe}, timeout=None if waits_for_probe else PROBE_WAIT_S)
        # The hosts may have changed during those waits.
        if request.check_health or probe is not None:
            rows = self._rows.rows(answers)
        operations = self._runner.states()
        features = installed_features(self._coordinator)
        planned = PlannedChanges(operations, rows, self._coordinator.clock(), features)
        if health is not None:
            health = self._checker.with_reconnected(health, rows, answers)
            if not request.thorough:
                # What an operation explains now would look like a fault once that has moved on.
                self._last_check = replace(health, problems=tuple(planned.unexpected(health.problems)))
                self._last_check_at = self._coordinator.monotonic()
        elif request.with_last_check and self._coordinator.monotonic() - self._last_check_at < MAX_RESULT_AGE_S:
            health = self._last_check
        unreachable = self._unreachable_hosts(probe)

        def describe_host(name: str) -> HostOverview:
            host = self._rows.host(name, answers.get(name))
            if name in unreachable and not host.connected:
                return replace(host, unreachable=True)
            return host

        overview = replace(without_hosts(self._coordinator, map(summarized, operations)), health=health)
        overview, remaining = host_rows.with_hosts(
            overview, rows, query, describe_host, page_bytes=PAGE_BYTES, changing=planned
        )
        overview = diagnose(overview, rows, describe_host, features, planned)
        return wire.GetOverviewResponse(overview=document.encode(overview), remaining=remaining)

    async def _check_health(
        self, rows: Sequence[host_rows.Row], query: fleet.HostQuery, *, thorough: bool, may_start_pods: bool
    ) -> tuple[dict[str, HostHealth], ClusterHealth]:
        """Run all checks concurrently. Return the agents' answers by host, and the problems."""
        rows_for_pods = host_rows.matching(rows, query) if thorough and may_start_pods else []
        (answers, health), risks, _ = await asyncio.gather(
            self._checker.check(rows, query, thorough=thorough),
            self._risks(rows, query, thorough=thorough),
            self._start_pods(rows_for_pods),
        )
        return answers, await self._with_connectivity(health, risks, thorough=thorough)

    def _has_lost_host_since(self, earlier: Sequence[host_rows.Row]) -> bool:
        connected = {row.name for row in earlier if row.state not in fleet.DISCONNECTED}
        return any(row.name in connected and row.state in fleet.DISCONNECTED for row in self._rows.rows())

    def _unreachable_hosts(self, probe: asyncio.Task[frozenset[str]] | None) -> frozenset[str]:
        """Return the hosts that did not respond to the latest probe if that is recent, or else to this request's."""
        own_result: frozenset[str] = frozenset()
        if probe is not None and probe.done():
            own_result = probe.result()
        if self._unreachable.age < PROBE_MAX_AGE_S:
            return self._unreachable.result or frozenset()
        # Without an etcd quorum, the check takes longer than PROBE_MAX_AGE_S, and that is when the probe matters.
        return own_result

    async def _start_pods(self, rows: Sequence[host_rows.Row]) -> None:
        """Run a connectivity check on a sample of these hosts, unless there have been too many requests."""
        if not rows:
            return
        coordinator = self._coordinator
        selected = {row.name for row in rows}
        names = [name for name in connectivity.in_service(coordinator) if name in selected]
        # `delay` is above 0 while the rate limit for such requests is exceeded.
        if not names or coordinator.connectivity.requests.delay() or coordinator.records.is_unconfirmed():
            return
        coordinator.connectivity.requests.charge(1)
        ordered = await connectivity.suspects_first(coordinator, names)
        await connectivity.run(coordinator, ordered, connectivity.QUICK)

    async def _with_connectivity(
        self, health: ClusterHealth, risks: Sequence[Finding], *, thorough: bool
    ) -> ClusterHealth:
        """Add the stored results of connectivity checks, the failing controllers and the `risks` to `health`."""
        results = reporting.current(self._coordinator)
        now = self._coordinator.monotonic()
        last_check_at = max((result.at for result in results.values()), default=now)
        problems = (*health.problems, *reporting.problems(results, now, unchecked=thorough))
        explained = await with_edits(self._coordinator, problems)
        in_last_check = [result for result in results.values() if result.at == last_check_at]
        return replace(
            health,
            problems=(*explained, *controller.problems(self._coordinator), *risks),
            with_pods=sum("start" in result.worked for result in in_last_check),
            pods_age=round(now - last_check_at),
        )

    async def _risks(self, rows: Sequence[host_rows.Row], query: fleet.HostQuery, *, thorough: bool) -> list[Finding]:
        """Return the features' findings, such as what would go wrong if a host died. Only `kfctl doctor` asks."""
        if not thorough:
            return []
        names = {row.name for row in host_rows.matching(rows, query)}
        features = installed_features(self._coordinator)
        risks: list[Finding] = []
        for problems in await asyncio.gather(*(feature.findings(self._coordinator, names) for feature in features)):
            risks += problems
        return risks

    def _start_reachability_probe(
        self, rows: Sequence[host_rows.Row], *, share: bool = True
    ) -> asyncio.Task[frozenset[str]] | None:
        """Start to find out whether the first few disconnected hosts respond on the network.

        With `share`, a probe that is under way is used instead.
        """
        disconnected = [row for row in rows if row.state in fleet.DISCONNECTED]
        control_planes = [row.name for row in disconnected if row.traits.role == CONTROL_PLANE]
        names = dict.fromkeys((*control_planes, *(row.name for row in disconnected[:LIVE_WORKERS])))
        addresses = [self._coordinator.records.require_host(name).address for name in names]

        is_handover = time.monotonic() - self._coordinator.sessions.reconnect_began < HANDOVER_S
        attempts = HANDOVER_PROBES if is_handover else 1

        async def responds(address: str) -> bool:
            for _ in range(attempts):
                if await is_reachable(address):
                    return True
            return False

        async def probe() -> frozenset[str]:
            answers = await asyncio.gather(*map(responds, addresses))
            return frozenset(name for name, answer in zip(names, answers, strict=True) if not answer)

        return self._unreachable.refresh(probe, share=share) if names else None
