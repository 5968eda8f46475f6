"""Build the answer to the page's one request: the state of the connection, the verdict, and the data of one view."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec
from kubefort import findings
from kubefort.diagnosis import host_rows
from kubefort.diagnosis.cluster import diagnose
from kubefort.errors import InvalidInput, KubefortError, Refused, Unavailable
from kubefort.model.hosts.status import Event
from kubefort.model.operations.operation import OperationState
from kubefort.model.reports import fleet, selector
from kubefort.model.reports.fleet import HostQuery
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import HostOverview, Overview
from msgspec.structs import replace

from kfctl.api.client import UntrustedServer
from kfctl.dashboard import paging, rows, timeline
from kfctl.dashboard.paging import Data, Params
from kfctl.dashboard.source import CachedAnswer, DashboardSource
from kfctl.output.formatting import with_defaults

STALE_S = 8.0
"""The age at which data no longer counts as live."""
BRIEF = 4
BRIEF_HOSTS = 8
MAX_FINDINGS = 200
MAX_SNAPSHOTS = 200


@dataclass(frozen=True)
class Picture:
    """What is known now.

    Attributes:
        overview: The last overview with the last health check. It lists only some hosts of a large fleet.
        flagged: The hosts whose agents report Ready, but for which the health check found an error.
        now: The Unix time on the coordinator's clock when the overview was made.
    """

    source: DashboardSource
    overview: Overview
    flagged: dict[str, HostOverview]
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
    cluster = picture.overview.cluster
    states = Counter(overview.summary.states) + Counter(each.state for each in picture.flagged.values())
    states["Ready"] -= len(picture.flagged)
    if picture.flagged and (checked := source.current_check) and checked.summary.matched > len(checked.hosts):
        states = Counter(checked.summary.states)  # more hosts are flagged than were fetched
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
        "states": [(state, states[state]) for state in fleet.STATES if states[state] > 0],
        "running": [timeline.summary(each, picture.now) for each in overview.running[:BRIEF]],
        "viewName": name,
        "view": view,
    }


def _picture(source: DashboardSource, live: Overview) -> Picture:
    checked = source.current_check
    listed = {host.name: host for host in live.known_hosts}
    for each in checked.hosts if checked else ():
        if host_rows.host_state(each, live.time) == "Ready":  # any other host is among the live ones, or has recovered
            listed.setdefault(each.name, replace(each, state="Ready"))
    health = checked.health if checked else None
    judged = host_rows.with_problems([host_rows.row_of(each, live.time) for each in listed.values()], health)
    flagged = {
        row.name: replace(listed[row.name], state=row.state)
        for row in judged
        if listed[row.name].state == "Ready" != row.state
    }
    overview = replace(live, hosts=tuple((listed | flagged).values()), other_hosts=(), health=health)
    found = sorted(diagnose(overview, advice=True), key=lambda f: f.severity != "error")
    return Picture(source, overview, flagged, found, live.time)


def _connection(source: DashboardSource) -> Data:
    live = source.live
    error = source.live.error
    if error is None:
        kind = "loading" if live.value is None else "slow" if live.age > STALE_S else "live"
    elif isinstance(error, (Refused, UntrustedServer)):
        kind = "refused"
    else:
        kind = "unreachable" if isinstance(error, Unavailable) else "failed"
    old, new, seen = source.failover or ("", "", 0.0)
    return {
        "state": kind,
        "message": _message(error),
        "hint": error.hint if error else "",
        "age": live.age,
        "failover": {"old": old, "new": new, "age": time.time() - seen} if seen else None,
    }


def _verdict(picture: Picture) -> Data:
    check = picture.source.check
    checked = picture.overview.health is not None
    errors = sum(finding.severity == "error" for finding in picture.findings)
    if picture.overview.cluster is None:
        kind = "empty"
    elif errors:
        kind = "unhealthy"
    elif any(finding.reason == findings.CHECK_PENDING.id for finding in picture.findings):
        kind = "unchecked"
    else:
        kind = "healthy" if checked else "unchecked" if check.error else "checking"
    return {
        "kind": kind,
        "errors": errors,
        "warnings": len(picture.findings) - errors,
        "checkAge": check.age if checked else None,
        "checkError": _message(check.error),
    }


def _message(error: KubefortError | None) -> str:
    return error.message if error else ""


def _progress(answer: CachedAnswer[Any]) -> Data:
    late = answer.running and time.time() - answer.started > STALE_S
    return {
        "loading": answer.value is None and answer.error is None,
        "error": _message(answer.error) or ("waiting for the coordinator" if late else ""),
    }


def _events(picture: Picture, events: Sequence[Event]) -> Data:
    source = picture.source
    shown = [rows.event(event, source.events[event]) for event in events]
    return {"rows": shown, "error": "" if source.live.error else _message(source.event_stream.error)}


def _newest_events(picture: Picture) -> list[Event]:
    return sorted(picture.source.events, key=lambda each: each.time)[::-1]


def _newest_operations(picture: Picture) -> list[OperationState]:
    return sorted(picture.overview.operations, key=lambda each: (each.status == "running", each.created))[::-1]


async def _members(picture: Picture) -> Data:
    answer = await picture.source.etcd()
    return {"members": with_defaults(answer.value.members) if answer.value else [], **_progress(answer)}


async def _overview(picture: Picture, params: Params) -> Data:
    overview = picture.overview
    summary = picture.overview.summary
    return {
        "etcd": await _members(picture),
        "findings": rows.findings(picture.findings[: BRIEF + 1]),
        "findingsTotal": len(picture.findings),
        "hosts": [rows.host(host) for host in host_rows.queried(overview, HostQuery(limit=BRIEF_HOSTS)).hosts],
        "hostsTotal": summary.hosts,
        "kubernetesVersions": Counter(summary.kubernetes_versions).most_common(BRIEF_HOSTS),
        "agentVersions": Counter(summary.agent_versions).most_common(BRIEF_HOSTS),
        "components": [{"name": name, "modes": modes} for name, modes in sorted(summary.run_modes.items())],
        "operations": [timeline.summary(operation, picture.now) for operation in _newest_operations(picture)[:BRIEF]],
        "addresses": rows.addresses(overview)[:BRIEF],
        "certificates": rows.certificates(overview.hosts, overview)[:BRIEF],
        "events": _events(picture, _newest_events(picture)[:BRIEF_HOSTS]),
        **rows.snapshots(overview, BRIEF),
    }


async def _findings(picture: Picture, params: Params) -> Data:
    return {"findings": rows.findings(picture.findings[:MAX_FINDINGS]), "findingsTotal": len(picture.findings)}


async def _select(picture: Picture, query: HostQuery) -> tuple[Sequence[HostOverview] | None, int, Data]:
    """Return the hosts of a query (None until they arrive), how many match, and the progress of the call."""
    overview = picture.overview
    source = picture.source
    if source.live.value is not None and len(source.live.value.hosts) >= overview.summary.hosts:
        found = host_rows.queried(overview, query)
        return found.hosts, found.summary.matched, {}
    answer = await source.hosts(query)
    if answer.value is None:
        return None, 0, _progress(answer)
    # The coordinator selects by what agents report. The flagged hosts go on top of the first page.
    flagged = host_rows.queried(
        replace(overview, hosts=tuple(picture.flagged.values())), replace(query, offset=0)
    ).hosts
    first = () if query.offset else flagged
    listed = {each.name for each in flagged} if not query.states else picture.flagged
    hosts = [*first, *(host for host in answer.value.hosts if host.name not in listed)]
    return hosts, max(answer.value.summary.matched, len(hosts)), _progress(answer)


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
        selector.parse(query.selector)
    except (msgspec.ValidationError, InvalidInput) as error:
        return {"error": str(error)}
    number = paging.number(params)
    hosts, matched, progress = await _select(picture, replace(query, offset=(number - 1) * paging.SIZE))
    page = paging.describe(number, matched)
    if hosts is not None and page["number"] < number:
        hosts, _, progress = await _select(picture, replace(query, offset=(page["number"] - 1) * paging.SIZE))
    return progress if hosts is None else {"hosts": [rows.host(host) for host in hosts], "page": page, **progress}


async def _host(picture: Picture, params: Params) -> Data:
    name = params.get("name", "")
    hosts, _, progress = await _select(picture, HostQuery(names=(name,)))
    if not hosts:
        return progress
    return {
        **rows.host_details(hosts[0]),
        **progress,
        "findings": rows.findings([finding for finding in picture.findings if name in finding.hosts][:MAX_FINDINGS]),
        "certificates": rows.certificates(hosts),
        "events": _events(picture, [event for event in _newest_events(picture) if event.host == name][:BRIEF_HOSTS]),
    }


async def _operations(picture: Picture, params: Params) -> Data:
    found = [
        operation
        for operation in _newest_operations(picture)
        if paging.matches(params, operation.title, operation.id, operation.status)
    ]
    shown, page = paging.cut(found, paging.number(params))
    return {"operations": [timeline.summary(each, picture.now) for each in shown], "page": page}


async def _operation(picture: Picture, params: Params) -> Data:
    listed = next((operation for operation in picture.overview.operations if operation.id == params.get("id")), None)
    if listed is None:
        return {}
    answer = await picture.source.operation(listed)
    if answer.value is None:
        return _progress(answer)
    now = picture.now + answer.received - picture.source.live.received
    summary = timeline.summary(answer.value, now)
    shown = timeline.timeline(answer.value, now, params)
    return {"operation": summary, "timeline": shown, **_progress(answer)}


async def _addresses(picture: Picture, params: Params) -> Data:
    found = [
        r for r in rows.addresses(picture.overview) if paging.matches(params, r["address"], r["service"], *r["holders"])
    ]
    shown, page = paging.cut(found, paging.number(params))
    return {"addresses": shown, "page": page}


async def _etcd(picture: Picture, params: Params) -> Data:
    return {"etcd": await _members(picture), **rows.snapshots(picture.overview, MAX_SNAPSHOTS)}


async def _certificates(picture: Picture, params: Params) -> Data:
    overview = picture.overview
    found = [r for r in rows.certificates(overview.hosts, overview) if paging.matches(params, r["name"], r["host"])]
    shown, page = paging.cut(found, paging.number(params))
    counts = {"hostsListed": len(overview.hosts), "hostsTotal": overview.summary.hosts}
    return {"certificates": shown, "page": page, **counts}


async def _event_list(picture: Picture, params: Params) -> Data:
    found = [
        event
        for event in _newest_events(picture)
        if params.get("kind", "") in ("", event.kind)
        and params.get("reason", "") in ("", event.reason)
        and paging.matches(params, event.host, event.reason, event.message)
    ]
    shown, page = paging.cut(found, paging.number(params))
    return {"events": _events(picture, shown), "page": page}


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
