"""Answer GetOverview. The response grows with what the caller selects, not with the fleet."""

from collections.abc import Callable, Sequence

from kubefort.diagnosis import host_rows
from kubefort.model import document
from kubefort.model.operations.phases import summarized
from kubefort.model.reports import fleet, selector
from kubefort.model.reports.health import ClusterHealth
from kubefort.model.reports.overview import HostOverview, Overview
from kubefort.v1 import control_pb2 as wire
from msgspec.structs import replace

from kubefort_coordinator.core.api.fleet_view import FleetView, without_hosts
from kubefort_coordinator.core.api.requests import decode_request
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.runner import Runner

PAGE_BYTES = 1 << 20
"""The hosts of one response. The caller asks for the remaining ones by name."""


class Overviews:
    """Builds overviews, and keeps what makes the next one cheap."""

    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        self._coordinator = coordinator
        self._runner = runner
        self._view = FleetView(coordinator)

    def respond(self, request: wire.GetOverviewRequest) -> wire.GetOverviewResponse:
        """Answer from what the hosts have reported, and check nothing. Raises InvalidInput for a bad query."""
        overview, remaining = self._build(self._view.rows(), parse_query(request), self._view.host, PAGE_BYTES)
        return wire.GetOverviewResponse(overview=document.encode(overview), remaining=remaining)

    def overview(self) -> Overview:
        """Return the state of the cluster as one document."""
        overview, _ = self._build(self._view.rows(), fleet.ALL_HOSTS, self._view.host, page_bytes=None)
        return overview

    def _build(
        self,
        rows: Sequence[host_rows.Row],
        query: fleet.HostQuery,
        describe_host: Callable[[str], HostOverview],
        page_bytes: int | None,
        health: ClusterHealth | None = None,
    ) -> tuple[Overview, list[str]]:
        """Return the overview with the selected hosts, and the names of those that exceed `page_bytes` (None: no
        limit).
        """
        overview = without_hosts(self._coordinator, map(summarized, self._runner.states()))
        return host_rows.with_hosts(replace(overview, health=health), rows, query, describe_host, page_bytes)


def parse_query(request: wire.GetOverviewRequest) -> fleet.HostQuery:
    """Return the request's selection of hosts. Raises InvalidInput if the query or its selector is invalid."""
    query = decode_request(request.query or b"{}", fleet.HostQuery, "the host query")
    selector.parse(query.selector)
    return query
