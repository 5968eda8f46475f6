"""Examine one host, from what the coordinator knows about it. Each check yields complete findings."""

import math
import time
from collections.abc import Iterator, Sequence

from kubefort import findings
from kubefort.diagnosis.on_host import missing_data, unhealthy
from kubefort.kubeadm.names import unit_name
from kubefort.model.hosts import reasons
from kubefort.model.hosts.status import Check, NodeStatus
from kubefort.model.reports import fixes
from kubefort.model.reports.crash_signatures import explain
from kubefort.model.reports.fixes import Fix, Fixes
from kubefort.model.reports.health import EXPIRES_SOON_S, MAX_CLOCK_SKEW_S, Finding
from kubefort.model.reports.overview import HostOverview, Overview
from kubefort.model.settings.host_files import unit_of
from kubefort.model.text import duration, quoted
from msgspec.structs import replace

from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.lifecycle.health.diagnosis import addresses, bgp
from kubefort_coordinator.lifecycle.health.diagnosis.causes import DOWN

DELIVERY_S = 60.0
"""How long a host may take to report that it has received a new spec."""
_PENDING_CHANGES_SHOWN = 3
_PROGRESS = (reasons.COMPARING, reasons.APPLYING, reasons.OUT_OF_SYNC, reasons.UNWANTED, reasons.POD_WILL_RESTART)
_END_OF_YEAR_9999 = 253402300799.0


def examine(host: HostOverview, overview: Overview, features: Sequence[Feature]) -> list[Finding]:
    """Return the findings about a host.

    Which findings it has must depend only on the host and on the overview's time and version, because they are cached
    with no more than that. The rest of the overview can refine the details and the fixes.
    """
    if host.contested:
        detail = f"{host.contested}; the key was stolen or the host was cloned, so its reports are ignored"
        return [findings.IDENTITY_CONTESTED.report(detail=detail, hosts=(host.name,))]
    own = list(_check_connection(host, overview))
    if host.status is not None:
        own += _check_status(host, host.status, overview)
    elif host.connected:
        own.append(findings.NO_STATUS.report(hosts=(host.name,)))
    problems: Sequence[Finding] = own
    for feature in features:
        problems = feature.examine_host(host, overview.time, problems)
    return [_with_removal_fix(finding, overview) for finding in problems]


def _check_status(host: HostOverview, status: NodeStatus, overview: Overview) -> Iterator[Finding]:
    for missing in status.missing_data:
        yield missing_data(host.name, missing)
    if status.missing_data and status.pending_with(reasons.DATA_MISSING):
        return  # the components wait, and the fixes for their symptoms would mislead
    for check in status.preflight or ():
        yield _from_preflight(check, host.name)
    yield from addresses.examine(host, overview)
    for check in status.warnings:
        yield _from_warning(check, host.name)
    yield from _check_clock(host, status, overview)
    yield from _check_components(host, status, overview)
    yield from _check_certificates(host.name, status, overview.time)
    if host.connected:
        yield from bgp.examine(host.name, status)
    yield from _check_convergence(host, status, overview.time)
    yield from _check_version(host.name, status.version, overview.version)


def next_change(host: HostOverview, now: float) -> float:
    """Return the Unix time at which the passing of time alone changes the host's findings or state, or infinity."""
    deadlines = [host.paused_until, host.published + DELIVERY_S]
    if host.status:
        for certificate in host.status.certificates:
            deadlines.append(certificate.not_after - EXPIRES_SOON_S)
            deadlines.append(certificate.served_not_after - EXPIRES_SOON_S)
    return min((deadline for deadline in deadlines if deadline >= now), default=math.inf)


def changed_at(host: HostOverview) -> float | None:
    """Return when the host got its spec, if applying that can explain all that is down there, and otherwise None."""
    if not host.published:
        return None
    status = host.status
    if status is None:
        return host.published
    if any(entry.reason not in _PROGRESS for entry in status.pending):
        return None
    for condition in status.conditions:
        crash = explain(condition.name, condition.log)
        has_crashed = crash is not None and not crash.indirect
        was_down_before = condition.failed and 0 < condition.since < host.published - MAX_CLOCK_SKEW_S
        if has_crashed or was_down_before:
            return None
    return host.published


def _check_connection(host: HostOverview, overview: Overview) -> Iterator[Finding]:
    """Report why the agent is rejected or not connected."""
    if host.refusal:
        todo = fixes.hinted(host.refused_hint) or findings.HOST_REFUSED.fixes_for(host.name)
        yield findings.HOST_REFUSED.report(detail=host.refusal, fixes=todo, hosts=(host.name,), variant=host.refusal)
    if host.identity != "valid":
        state = "has expired" if host.identity == "expired" else "was revoked"
        message = f"the agent's client certificate {state}"
        yield findings.IDENTITY_INVALID.report(message, hosts=(host.name,), subject=host.identity)
    elif not host.connected:
        yield _disconnected(host, overview)


def _disconnected(host: HostOverview, overview: Overview) -> Finding:
    """Return the finding for an agent that is not connected."""
    name = host.name
    if host.last_seen:
        evidence = [f"last seen {duration(overview.time - host.last_seen)} ago"]
    else:
        evidence = ["not seen since the coordinator started"]

    reconnect: Fixes = ()
    if overview.moved and not host.last_seen:
        when = "the coordinator has a new address"
        reconnect = (fixes.kfctl("address", "reconnect", overview.address, when=when, host=name),)

    if not host.unreachable:
        todo = (*reconnect, *fixes.of_silent_agent(name))
        return findings.AGENT_DISCONNECTED.report(detail="; ".join(evidence), fixes=todo, hosts=(name,))

    evidence.append(f"connections from the coordinator to {host.address} are neither accepted nor refused")
    advice = f"power {name} on, or check its network interface and cable, and any firewall between the hosts"
    todo = (fixes.power_on(name, advice), *reconnect)
    detail = "; ".join(evidence)
    return findings.HOST_UNREACHABLE.report(detail=detail, fixes=todo, hosts=(name,), variant="unreachable")


def _with_removal_fix(finding: Finding, overview: Overview) -> Finding:
    """Offer to remove a host that is down, as the last resort. A removal needs a working API server."""
    if finding.reason not in DOWN or not _is_healthy_anywhere(overview, "kube-apiserver"):
        return finding
    when = "only if the host can never start again"
    remove = fixes.kfctl("node", "remove", finding.host, "--force", "--no-drain", when=when, destructive=True)
    return replace(finding, fixes=(*finding.fixes, remove))


def _is_healthy_anywhere(overview: Overview, component: str) -> bool:
    """Return whether a component of the control plane is healthy on any connected host."""
    for host in overview.control_planes:
        if host.connected and host.status:
            condition = host.status.condition(component)
            if condition is not None and condition.ok:
                return True
    return False


def _from_preflight(check: Check, host: str) -> Finding:
    declared = findings.of(check)
    if check.hint or declared is findings.UNKNOWN_FINDING:
        declared = findings.PREFLIGHT_FAILED
    message = f"preflight {check.name}: {check.message}"
    return _from_check(findings.PREFLIGHT_FAILED, check, host, message, declared.fixes_for(host, check.parameter))


def _from_warning(check: Check, host: str) -> Finding:
    declared = findings.of(check)
    todo = declared.fixes_for(host, check.parameter)
    if declared is findings.UNKNOWN_FINDING:
        return _from_check(declared, check, host, f"unknown finding {check.name}: {check.message}", todo)
    return _from_check(findings.HOST_CHECK_FAILED, check, host, check.message, todo)


def _from_check(shown_as: findings.FindingType, check: Check, host: str, message: str, todo: Fixes) -> Finding:
    """Return the finding for what an agent has reported. The host's hint is only quoted, and never becomes a fix."""
    detail = f'the host suggests: "{check.hint}"' if check.hint else ""
    return shown_as.report(
        message, detail, fixes=todo, hosts=(host,), severity=check.severity, subject=check.name, variant=check.message
    )


def _check_clock(host: HostOverview, status: NodeStatus, overview: Overview) -> Iterator[Finding]:
    if not host.connected:
        return
    now = overview.time
    ahead_s = host.clock_ahead_s
    if abs(ahead_s) > MAX_CLOCK_SKEW_S:
        direction = "ahead of" if ahead_s > 0 else "behind"
        advice = f"compare it with {overview.address or 'the coordinator'}, and correct the clock that is wrong"
        yield findings.CLOCK_SKEW.report(
            f"the clock is {duration(abs(ahead_s))} {direction} the coordinator's",
            f"the coordinator's clock shows {_format_utc(now)}; certificates and leases need equal clocks",
            fixes=(fixes.shell("timedatectl", advice, host.name),),
            hosts=(host.name,),
        )
        return

    # All clocks can be equally wrong. The CA shows that, if it is not valid yet.
    ca = next((certificate for certificate in status.certificates if certificate.name == "ca"), None)
    # A time of 0 means that the host has not reported its clock.
    if ca is not None and 0 < status.facts.time < ca.not_before:
        valid_from = _format_utc(ca.not_before)
        yield findings.CLOCK_SKEW.report(
            f"the clock shows {_format_utc(now)}, but the cluster's CA is not valid before {valid_from}",
            "the clock is behind, or was ahead when the CA was created",
            hosts=(host.name,),
            subject=ca.name,
        )


def _format_utc(seconds: float) -> str:
    """Format a Unix time. It is limited to the years that have four digits, because it may come from a host."""
    seconds = min(max(seconds, 0.0), _END_OF_YEAR_9999)
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(seconds))


def _check_components(host: HostOverview, status: NodeStatus, overview: Overview) -> Iterator[Finding]:
    for condition in status.conditions:
        if condition.failed or condition.unknown:
            run_mode = host.run_modes.get(condition.name)
            has_quorum = _is_healthy_anywhere(overview, "etcd")
            finding = unhealthy(
                host.name, condition, run_mode, overview.time, connected=host.connected, has_quorum=has_quorum
            )
            yield _with_unit_files(finding, status)


def _with_unit_files(finding: Finding, status: NodeStatus) -> Finding:
    """Add the files from `files` that the unit of an unhealthy component has, because they are the likely cause."""
    unit = f"{unit_name(finding.subject)}.service"
    for check in status.warnings:
        if check.name == findings.UNIT_FILE_FAILING.id and unit_of(check.parameter) == unit:
            todo = findings.UNIT_FILE_FAILING.fixes_for(finding.host, check.parameter)
            finding = replace(
                finding,
                detail=f"{finding.detail}; {check.message}",
                fixes=fixes.ordered((*todo, *finding.fixes)),
                variant=f"{finding.variant} {check.parameter}",
            )
    return finding


def _check_certificates(host: str, status: NodeStatus, now: float) -> Iterator[Finding]:
    """Report certificates that expire soon, on disk or as a component serves them, and unfinished CA rotations."""
    soon = now + EXPIRES_SOON_S
    for certificate in status.certificates:
        name = certificate.name
        if 0 < certificate.not_after < soon:
            seconds_left = certificate.not_after - now
            time_left = f"{duration(seconds_left)} left" if seconds_left > 0 else "already expired"
            yield findings.CERTIFICATE_EXPIRING.report(
                f"certificate {name} expires soon",
                f"{time_left}; it should have been renewed automatically in the last third of its lifetime",
                hosts=(host,),
                subject=name,
            )
        serves_other_than_file = certificate.served == "another"
        if serves_other_than_file and 0 < certificate.served_not_after < soon:
            yield findings.SERVED_CERTIFICATE_EXPIRING.report(
                f"the served certificate {name} is outdated and expires soon",
                "the component has not loaded the newer certificate from disk",
                hosts=(host,),
                subject=name,
            )
        if certificate.bundled_with:
            yield findings.CA_ROTATION_UNFINISHED.report(
                f"two CAs are trusted for {certificate.bundled_with}",
                "the CA rotation is not finished",
                hosts=(host,),
                subject=certificate.bundled_with,
            )


def _divergence_fixes(host: HostOverview) -> tuple[Fix, ...]:
    """Return how to give the coordinator what a diverged host has, and then the sync, which discards the rest."""
    todo = []
    if "routes" in host.diverged or "peers" in host.diverged:
        description = "first add each host that joined after the backup, with its own role: run on it what this prints"
        todo.append(fixes.by_hand(description, "kfctl", "token", "create", "--host", "HOST", "--role", "worker"))
    if "cluster" in host.diverged:
        todo.append(fixes.by_hand("first apply your current cluster.yaml", "kfctl", "apply", "-f", "FILE"))
    return (*todo, *fixes.filled(findings.HOST_DIVERGED.fixes, host=host.name))


def _check_convergence(host: HostOverview, status: NodeStatus, now: float) -> Iterator[Finding]:
    """Report why a host does not match its spec, or is kept from doing so."""
    hosts = (host.name,)
    pending = _describe_pending(status)
    has_current_spec = status.observed_generation == host.generation
    if host.paused_until > now:
        message = f"the host is paused for another {duration(host.paused_until - now)}"
        yield findings.HOST_PAUSED.report(message, pending, hosts=hosts)
    elif host.diverged:
        detail = f"the host changed after the backup was made, and keeps its own {', '.join(host.diverged)}"
        yield findings.HOST_DIVERGED.report(detail=detail, fixes=_divergence_fixes(host), hosts=hosts, variant=detail)
    elif status.converged and has_current_spec:
        return
    elif _is_applying_change(host, status, now):
        detail = pending or f"the agent has not reported generation {host.generation} yet"
        yield findings.CONVERGING.report(detail=detail, hosts=hosts)
    else:
        detail = pending or "the agent reports no pending changes"
        if not has_current_spec:
            detail = f"generation {status.observed_generation}, want {host.generation}"
        variant = status.pending[0].message if status.pending else ""
        yield findings.NOT_CONVERGED.report(detail=detail, hosts=hosts, variant=variant)


def _describe_pending(status: NodeStatus) -> str:
    """Return the first pending changes, or "". They are a quotation, because a diff can contain a secret."""
    changes = "; ".join(change.message for change in status.pending[:_PENDING_CHANGES_SHOWN])
    return quoted("pending changes", changes) if changes else ""


def _is_applying_change(host: HostOverview, status: NodeStatus, now: float) -> bool:
    """Return whether a host that has not converged is making progress, for example by copying a bundle.

    No component may have failed, and one of these must hold: the agent is applying a resource; it is comparing
    the host with a spec; or it had converged, and a new spec was published less than DELIVERY_S ago. A spec's
    generation rises with each change, and `observed_generation` is the one that the agent works on.

    This cannot last, because each step of an agent has a timeout, and a download fails if it receives no data.
    """
    if not host.connected or any(condition.failed for condition in status.conditions):
        return False
    step = status.pending[0].reason if status.pending else None
    agent_is_ahead = status.observed_generation > host.generation
    agent_is_behind = status.observed_generation < host.generation
    if step == reasons.APPLYING and not agent_is_ahead:
        return True  # the agent takes a newer spec only after this step
    # A host that has finished joining should report components. Only one that is still joining may have none.
    if host.stage == "node" and not status.conditions:
        return False
    if agent_is_ahead:
        return False
    if agent_is_behind:
        is_spec_on_its_way = 0 <= now - host.published < DELIVERY_S
        return is_spec_on_its_way and (status.converged or step == reasons.COMPARING)
    return step == reasons.COMPARING


def _check_version(host: str, agent_version: str, coordinator_version: str) -> Iterator[Finding]:
    if agent_version and coordinator_version and agent_version != coordinator_version:
        detail = f"the agent has {agent_version}, the coordinator {coordinator_version}"
        yield findings.VERSION_MISMATCH.report(detail=detail, hosts=(host,), variant=agent_version)
