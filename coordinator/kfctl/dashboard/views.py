"""Build the answer to the page's one request: the state of the connection, the verdict, and the data of one view."""

import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import msgspec
from kubefort import findings
from kubefort.errors import InvalidInput, KubefortError, Refused, Unavailable
from kubefort.model.hosts.status import Event
from kubefort.model.operations.operation import OperationState
from kubefort.model.reports import fleet, selector
from kubefort.model.reports.fleet import HostQuery
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import HostOverview, Overview
from kubefort.model.text import join_nonempty
from msgspec.structs import replace

from kfctl.api.client import UntrustedServer
from kfctl.api.version_skew import findings_of
from kfctl.cli import hints
from kfctl.dashboard import paging, rows, timeline
from kfctl.dashboard.events import matching_events, suggested_hosts
from kfctl.dashboard.paging import Data, Params
from kfctl.dashboard.source import IDLE_S, CachedAnswer, DashboardSource
from kfctl.output.formatting import with_defaults

STALE_S = 8.0
"""The age at which data no longer counts as live."""
BRIEF = 4
BRIEF_HOSTS = 8
"""How many rows a list has in the overview: BRIEF for most lists, and BRIEF_HOSTS for hosts, versions and events."""
MAX_FINDINGS = 200
MAX_SNAPSHOTS = 200


@dataclass(frozen=True)
class Picture:
    """What is known now.

    Attributes:
        overview: The last overview. It lists only some hosts of a large fleet, the least healthy first.
        findings: The coordinator's findings and advice, errors first.
        now: The Unix time on the coordinator's clock when the overview was made.
    """

    source: DashboardSource
    overview: Overview
    findings: Sequence[Finding]
    now: float


async def state(source: DashboardSource, params: Params) -> Data:
    """Return the data for the view that `params` names."""
    await source.refresh()
    if source.live.value is None:
        return {"connection": _connection(source), "cluster": None}
    picture = _picture(source, source.live.value)
    name = params.get("view", "")
    view = await _VIEWS[name](picture, params) if name in _VIEWS else {}
    overview = picture.overview
    cluster = overview.cluster
    host_counts = overview.summary.states
    return {
        "connection": _connection(source),
        "cluster": {
            "name": cluster.name if cluster else "",
            "kubernetes": cluster.kubernetes_version if cluster else "",
            "coordinator": overview.address,
            "kubefort": overview.version,
            "time": picture.now + source.live.age,
        },
        "verdict": _verdict(picture),
        "states": [(state, host_counts[state]) for state in fleet.STATES if state in host_counts],
        "running": [timeline.summary(operation, picture.now) for operation in overview.running[:BRIEF]],
        "viewName": name,
        "view": view,
    }


def _picture(source: DashboardSource, overview: Overview) -> Picture:
    diagnosis = hints.findings_with_cluster((*findings_of(overview), *overview.advice))
    errors_first = sorted(diagnosis, key=lambda finding: finding.severity != "error")
    return Picture(source, overview, findings=errors_first, now=overview.time)


def _connection(source: DashboardSource) -> Data:
    error = source.live.error
    failover = None
    if change := source.failover:
        failover = {"old": change.old, "new": change.new, "age": time.time() - change.seen_at}
    return {
        "state": _connection_state(source.live),
        "message": _message(error),
        "hint": error.hint if error else "",
        "age": source.live.age,
        "failover": failover,
    }


def _connection_state(live: CachedAnswer[Overview]) -> str:
    if isinstance(live.error, (Refused, UntrustedServer)):
        return "refused"
    if isinstance(live.error, Unavailable):
        return "unreachable"
    if live.error is not None:
        return "failed"
    if live.value is None:
        return "loading"
    return "slow" if live.age > STALE_S else "live"


def _verdict(picture: Picture) -> Data:
    """Return the page's overall verdict on the cluster, with the numbers of errors and warnings.

    Its kind is "empty" without a cluster, "unhealthy" with any error, and "healthy" only after a complete health
    check. Otherwise it is "unchecked" if the check is incomplete or could not run, and "checking" while its
    result is awaited.
    """
    check = picture.source.check
    has_check_result = picture.source.is_checked and picture.overview.health is not None
    errors = sum(finding.severity == "error" for finding in picture.findings)
    if picture.overview.cluster is None:
        kind = "empty"
    elif errors:
        kind = "unhealthy"
    elif any(finding.reason == findings.CHECK_PENDING.id for finding in picture.findings):
        kind = "unchecked"
    elif has_check_result:
        kind = "healthy"
    elif check.error:
        kind = "unchecked"
    else:
        kind = "checking"
    return {
        "kind": kind,
        "errors": errors,
        "warnings": len(picture.findings) - errors,
        "checkAge": check.age if has_check_result else None,
        "checkError": _message(check.error),
    }


def _message(error: KubefortError | None) -> str:
    return error.message if error else ""


def _loading_state(answer: CachedAnswer[Any]) -> Data:
    """Tell the page whether a call has yet to answer, and its error ("" for none)."""
    error = _message(answer.error)
    is_slow = time.time() - answer.started > STALE_S
    is_from_before_a_pause = answer.value is not None and answer.age > IDLE_S  # as after a tab was hidden
    if answer.running and (is_slow or is_from_before_a_pause) and not error:
        error = "waiting for the coordinator"
    return {"loading": answer.value is None and answer.error is None, "error": error}


def _events(picture: Picture, events: Sequence[Event]) -> Data:
    source = picture.source
    shown = [rows.event(event, source.events[event]) for event in events]
    # The page already shows an error of the whole connection.
    error = None if source.live.error else source.event_stream.error
    return {"rows": shown, "error": _message(error)}


def _newest_events(picture: Picture) -> list[Event]:
    return sorted(picture.source.events, key=lambda event: event.time)[::-1]


def _newest_operations(picture: Picture) -> list[OperationState]:
    """Return the running operations and then the others, each newest first."""
    return sorted(
        picture.overview.operations, key=lambda operation: (operation.status == "running", operation.created)
    )[::-1]


async def _etcd_members(picture: Picture) -> Data:
    answer = await picture.source.etcd()
    return {"members": with_defaults(answer.value.members) if answer.value else [], **_loading_state(answer)}


async def _overview(picture: Picture, params: Params) -> Data:
    overview = picture.overview
    summary = picture.overview.summary
    return {
        "etcd": await _etcd_members(picture),
        "findings": rows.findings(picture.findings[: BRIEF + 1]),
        "findingsTotal": len(picture.findings),
        "hosts": [rows.host(host) for host in overview.hosts[:BRIEF_HOSTS]],
        "hostsTotal": summary.hosts,
        "kubernetesVersions": Counter(summary.kubernetes_versions).most_common(BRIEF_HOSTS),
        "agentVersions": Counter(summary.agent_versions).most_common(BRIEF_HOSTS),
        "components": [{"name": name, "modes": modes} for name, modes in sorted(summary.run_modes.items())],
        "operations": [timeline.summary(operation, picture.now) for operation in _newest_operations(picture)[:BRIEF]],
        "addresses": rows.addresses(overview)[:BRIEF],
        "certificates": rows.certificates(overview.known_hosts, overview)[:BRIEF],
        "events": _events(picture, _newest_events(picture)[:BRIEF_HOSTS]),
        **rows.snapshots(overview, BRIEF),
    }


async def _findings(picture: Picture, params: Params) -> Data:
    return {"findings": rows.findings(picture.findings[:MAX_FINDINGS]), "findingsTotal": len(picture.findings)}


class _HostSelection(NamedTuple):
    """The answer to a query for hosts.

    Attributes:
        hosts: The hosts of the requested page, or None until they arrive.
        matched: The number of matching hosts on all pages.
        loading_state: The state of the call to the coordinator.
    """

    hosts: Sequence[HostOverview] | None
    matched: int
    loading_state: Data


async def _select_hosts(picture: Picture, query: HostQuery) -> _HostSelection:
    """Return the hosts that the coordinator selects for a query."""
    answer = await picture.source.hosts(query)
    if answer.value is None:
        return _HostSelection(hosts=None, matched=0, loading_state=_loading_state(answer))
    return _HostSelection(answer.value.hosts, answer.value.summary.matched, _loading_state(answer))


async def _hosts(picture: Picture, params: Params) -> Data:
    wanted = {
        "contains": params.get("q", "").strip().lower(),
        "selector": params.get("selector", ""),
        "role": params.get("role", ""),
        "states": [params["state"]] if params.get("state") else [],
        "limit": paging.SIZE,
    }
    try:
        query = msgspec.convert(wanted, HostQuery)
        selector.parse(query.selector)  # only to validate it
    except (msgspec.ValidationError, InvalidInput) as error:
        return {"error": str(error)}
    wanted_page = paging.number(params)
    selection = await _select_hosts(picture, replace(query, offset=paging.offset(wanted_page)))
    page = paging.describe(wanted_page, selection.matched)  # the last page, if the wanted one does not exist
    is_past_last_page = page["number"] < wanted_page
    if selection.hosts is not None and is_past_last_page:
        selection = await _select_hosts(picture, replace(query, offset=paging.offset(page["number"])))
    if selection.hosts is None:
        return selection.loading_state
    return {"hosts": [rows.host(host) for host in selection.hosts], "page": page, **selection.loading_state}


async def _host(picture: Picture, params: Params) -> Data:
    name = params.get("name", "")
    selection = await _select_hosts(picture, HostQuery(names=(name,)))
    if not selection.hosts:
        return selection.loading_state
    host_findings = [finding for finding in picture.findings if name in finding.hosts]
    host_events = [event for event in _newest_events(picture) if event.host == name]
    return {
        **rows.host_details(selection.hosts[0]),
        **selection.loading_state,
        "findings": rows.findings(host_findings[:MAX_FINDINGS]),
        "certificates": rows.certificates(selection.hosts),
        "events": _events(picture, host_events[:BRIEF_HOSTS]),
    }


async def _operations(picture: Picture, params: Params) -> Data:
    matching = [
        operation
        for operation in _newest_operations(picture)
        if paging.matches(params, operation.title, operation.id, operation.status)
    ]
    shown, page = paging.cut(matching, paging.number(params))
    return {"operations": [timeline.summary(operation, picture.now) for operation in shown], "page": page}


async def _operation(picture: Picture, params: Params) -> Data:
    listed = next((operation for operation in picture.overview.operations if operation.id == params.get("id")), None)
    if listed is None:
        return {}
    answer = await picture.source.operation(listed)
    if answer.value is None:
        return _loading_state(answer)
    # The time on the coordinator's clock at which the operation was fetched.
    now = picture.now + answer.received - picture.source.live.received
    operation = _with_outcome(answer.value, listed, picture.overview)
    shown = timeline.timeline(operation, now, params)
    if operation.status != "running":
        _mark_as_stopped(shown["rows"], operation.status)
    return {"operation": timeline.summary(operation, now), "timeline": shown, **_loading_state(answer)}


def _with_outcome(operation: OperationState, listed: OperationState, overview: Overview) -> OperationState:
    """Return a stopped operation with what has become of it, which only its `listed` state in the overview says."""
    if not listed.resumable or listed.superseded_by:
        operation = replace(operation, hint="")  # it says how to resume
    successor = next((later for later in overview.operations if later.id == listed.superseded_by), None)
    if successor is None:
        return operation
    outcome = f"it was superseded by {successor.title} ({successor.id})"
    return replace(operation, error=join_nonempty("\n", operation.error, outcome))


def _mark_as_stopped(timeline_rows: Sequence[Data], status: str) -> None:
    """Give an operation's `status` to the phase in which it has stopped. The journal keeps that one as running."""
    for row in timeline_rows:
        for item in (row, *row["phases"]):
            if item["status"] == "running":
                item["status"] = status


async def _addresses(picture: Picture, params: Params) -> Data:
    matching = [
        row
        for row in rows.addresses(picture.overview)
        if paging.matches(params, row["address"], row["service"], *row["holders"])
    ]
    shown, page = paging.cut(matching, paging.number(params))
    return {"addresses": shown, "page": page}


async def _etcd(picture: Picture, params: Params) -> Data:
    return {"etcd": await _etcd_members(picture), **rows.snapshots(picture.overview, MAX_SNAPSHOTS)}


async def _certificates(picture: Picture, params: Params) -> Data:
    overview = picture.overview
    matching = [
        row
        for row in rows.certificates(overview.known_hosts, overview)
        if paging.matches(params, row["name"], row["host"])
    ]
    shown, page = paging.cut(matching, paging.number(params))
    counts = {"hostsListed": len(overview.known_hosts), "hostsTotal": overview.summary.hosts}
    return {"certificates": shown, "page": page, **counts}


async def _event_list(picture: Picture, params: Params) -> Data:
    newest = _newest_events(picture)
    shown, page = paging.cut(matching_events(newest, params), paging.number(params))
    return {"events": _events(picture, shown), "page": page, "hosts": suggested_hosts(newest, params)}


_VIEWS: dict[str, Callable[[Picture, Params], Awaitable[Data]]] = {
    "overview": _overview,
    "findings": _findings,
    "hosts": _hosts,
    "host": _host,
    "operations": _operations,
    "operation": _operation,
    "addresses": _addresses,
    "etcd": _etcd,
    "certificates": _certificates,
    "events": _event_list,
}
