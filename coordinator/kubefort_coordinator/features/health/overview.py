"""Answer GetOverview with the health checks that the caller asks for."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from kubefort.diagnosis import host_rows
from kubefort.model import document
from kubefort.model.access import includes
from kubefort.model.reports import fleet
from kubefort.model.reports.health import ClusterHealth, Finding, HostHealth
from kubefort.model.reports.overview import HostOverview
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.system.reachability import is_reachable
from kubefort.v1 import control_pb2 as wire
from msgspec.structs import replace

from kubefort_coordinator.core.api.authorization import CALLER, role_of
from kubefort_coordinator.core.api.overview import PAGE_BYTES, Overviews, parse_query
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import controller
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.feature import installed_features
from kubefort_coordinator.core.util.background import Latest
from kubefort_coordinator.features.health.checker import LIVE_WORKERS, Checker
from kubefort_coordinator.features.health.cluster import with_edits
from kubefort_coordinator.features.health.connectivity import check as connectivity
from kubefort_coordinator.features.health.connectivity import reporting
from kubefort_coordinator.features.nodes import drain

PROBE_WAIT_S = 0.05
PROBE_MAX_AGE_S = 15.0
RECONNECT_POLL_S = 0.5


class CheckedOverviews(Overviews):
    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        super().__init__(coordinator, runner)
        self._checker = Checker(coordinator)
        self._unreachable: Latest[frozenset[str]] = Latest()

    async def get(self, request: wire.GetOverviewRequest, context: Any) -> wire.GetOverviewResponse:
        """Raises InvalidInput for a bad query. Only the roles operator and admin may start pods.

        A health check does not judge agents that reconnect as planned: it waits for them, or starts again.
        """
        query = parse_query(request)
        coordinator = self._coordinator
        while True:
            began = coordinator.sessions.reconnect_began
            while request.check_health and self._is_any_reconnecting():
                await coordinator.changed.wait(coordinator.changed.count, RECONNECT_POLL_S)
            response = await self._get(request, query)
            if not request.check_health or began == coordinator.sessions.reconnect_began:
                return response

    def _is_any_reconnecting(self) -> bool:
        return any(self._coordinator.sessions.is_reconnecting(row.name) for row in self._view.rows())

    async def _get(self, request: wire.GetOverviewRequest, query: fleet.HostQuery) -> wire.GetOverviewResponse:
        may_start_pods = includes(role_of(CALLER.get(), self._coordinator.records), "operator")
        rows = self._view.rows()
        answers = dict[str, HostHealth]()
        health = None
        probe = self._probe(rows)
        if request.check_health:
            checking = self._checker.check(rows, query, thorough=request.thorough)
            ((answers, health), risks, _), _ = await asyncio.gather(
                asyncio.gather(
                    checking, self._risks(rows, query, request.thorough), drain.abort_uncordoned(self._coordinator)
                ),
                self._start_pods(host_rows.matching(rows, query) if request.thorough and may_start_pods else []),
            )
            health = await self._with_connectivity(health, risks, thorough=request.thorough)
        if probe is not None:
            patient = request.check_health and (request.thorough or len(rows) <= LIVE_WORKERS)
            await asyncio.wait({probe}, timeout=None if patient else PROBE_WAIT_S)
        if request.check_health or probe is not None:
            rows = self._view.rows(answers)
        if health is not None:
            health = self._checker.with_reconnected(health, rows, answers)
        # Without an etcd quorum, the check takes longer than PROBE_MAX_AGE_S, and that is when the probe matters.
        probed = probe.result() if probe is not None and probe.done() else None
        unreachable = self._unreachable.result if self._unreachable.age < PROBE_MAX_AGE_S else probed

        def host(name: str) -> HostOverview:
            seen = self._view.host(name, answers.get(name))
            return (
                replace(seen, unreachable=True) if unreachable and name in unreachable and not seen.connected else seen
            )

        overview, remaining = self._build(rows, query, host, PAGE_BYTES, health)
        return wire.GetOverviewResponse(overview=document.encode(overview), remaining=remaining)

    async def _start_pods(self, rows: Sequence[host_rows.Row]) -> None:
        """Run a connectivity check on a sample of these hosts, unless there have been too many requests."""
        coordinator = self._coordinator
        selected = {row.name for row in rows}
        names = [name for name in connectivity.in_service(coordinator) if name in selected] if selected else []
        if names and not coordinator.connectivity.requests.delay() and not coordinator.records.is_unconfirmed():
            coordinator.connectivity.requests.charge(1)
            await connectivity.run(
                coordinator, await connectivity.suspects_first(coordinator, names), connectivity.QUICK
            )

    async def _with_connectivity(
        self, health: ClusterHealth, risks: Sequence[Finding], *, thorough: bool
    ) -> ClusterHealth:
        results = reporting.current(self._coordinator)
        now = self._coordinator.monotonic()
        newest = max((each.at for each in results.values()), default=now)
        found = (*health.problems, *reporting.problems(results, now, unchecked=thorough))
        return replace(
            health,
            problems=(*await with_edits(self._coordinator, found), *controller.problems(self._coordinator), *risks),
            with_pods=sum(each.at == newest and "start" in each.worked for each in results.values()),
            pods_age=round(now - newest),
        )

    async def _risks(self, rows: Sequence[host_rows.Row], query: fleet.HostQuery, thorough: bool) -> list[Finding]:
        """Return what would go wrong if a host died. Only `kfctl doctor` asks."""
        if not thorough:
            return []
        names = {row.name for row in host_rows.matching(rows, query)}
        found = await asyncio.gather(
            *(feature.findings(self._coordinator, names) for feature in installed_features(self._coordinator))
        )
        return [problem for problems in found for problem in problems]

    def _probe(self, rows: Sequence[host_rows.Row]) -> asyncio.Task[frozenset[str]] | None:
        """Start to find out whether the first few disconnected hosts respond on the network."""
        away = [row for row in rows if row.state in fleet.DISCONNECTED]
        planes = [row.name for row in away if row.traits.role == CONTROL_PLANE]
        names = dict.fromkeys((*planes, *(row.name for row in away[:LIVE_WORKERS])))
        addresses = [self._coordinator.records.require_host(name).address for name in names]

        async def probe() -> frozenset[str]:
            answers = await asyncio.gather(*map(is_reachable, addresses))
            return frozenset(name for name, answer in zip(names, answers, strict=True) if not answer)

        return self._unreachable.refresh(probe) if names else None
