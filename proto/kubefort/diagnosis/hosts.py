"""Put the concerns of hosts into words. The same concern on many hosts is one finding."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence

from kubefort import findings
from kubefort.diagnosis import bgp, power
from kubefort.diagnosis.causes import DOWN
from kubefort.kubeadm.addresses import is_host_address, network_of
from kubefort.kubeadm.names import unit_name
from kubefort.model.hosts.disks import MissingData
from kubefort.model.hosts.status import BgpSession, CertificateState, Check, Condition, Facts
from kubefort.model.network.bgp import UNIT as BGP_UNIT
from kubefort.model.reports import concerns, fixes, fleet
from kubefort.model.reports.concerns import Concern, Evidence
from kubefort.model.reports.crash_signatures import explain
from kubefort.model.reports.fixes import Fixes
from kubefort.model.reports.health import Problem, Reason
from kubefort.model.reports.overview import HostGroup, HostOverview, Overview
from kubefort.model.settings.cluster import Cluster
from kubefort.model.text import duration

_Words = tuple[str, str, Fixes]
"""The message, the detail and the fixes of a Problem."""
_ROTATING = (Reason.CERTIFICATE_EXPIRING, Reason.SERVED_CERTIFICATE_EXPIRING, Reason.CA_ROTATION_UNFINISHED)
_BY_NAME: dict[Reason, Fixes] = {
    # The fixes that need only a host's name. The overview has no more than that of most hosts in a large group.
    Reason.HOST_PAUSED: (fixes.kfctl("node", "unpause", "{host}"),),
    Reason.HOST_DIVERGED: (fixes.kfctl("restore", "--sync", "{host}", destructive=True),),
    Reason.SERVED_CERTIFICATE_EXPIRING: (fixes.kfctl("certs", "renew", "--host", "{host}"),),
    Reason.HOST_OFF: (fixes.power_on("{host}", "power {host} on"),),
    Reason.AGENT_DISCONNECTED: (fixes.power_on("{host}", "power {host} on, if it is off"),),
}


def _by_name(reason: Reason, host: str) -> Fixes:
    return fixes.filled(_BY_NAME.get(reason, ()), host=host)


def unhealthy(
    host: str, condition: Condition, run_mode: str, now: float, *, connected: bool, has_quorum: bool = True
) -> Problem:
    """Return the finding for a component that is not ok: duration, cause, and the command that shows its logs.

    If the agent is not `connected`, the command is one to run on the host itself.
    """
    component = condition.name
    if condition.unknown:
        what = f"the health of {component} is unknown"
        why = f"the host is busy; {condition.message}"
        return Problem(Reason.UNKNOWN, what, why, findings.TIMED_OUT.fixes_for(host), (host,), "warning", component)
    logs = {
        "static-pod": f"crictl logs --tail 50 $(crictl ps --all --latest --quiet --name {component})",
        "docker": f"docker logs --tail 50 kubefort-{component}",
    }
    since = f" for {duration(now - condition.since)}" if condition.since else ""
    on_host = fixes.shell(logs[run_mode], host=host) if run_mode in logs else fixes.journal(unit_name(component), host)
    todo: Fixes = (fixes.logs(component, host) if connected and component != "docker" else on_host,)
    why = condition.message
    cause = explain(component, condition.log)
    if cause is not None:
        why = f"{cause.summary}; {why}"
        todo = (
            fixes.ordered((*fixes.filled(cause.fixes, host=host), *todo)) if has_quorum or not cause.unusable else todo
        )
    if condition.log:
        why = f"{why}; last log line: {condition.log[-1]}"
    what = f"{component} is unhealthy{since}"
    return Problem(Reason.COMPONENT_UNHEALTHY, what, why, todo, (host,), subject=component)


def missing_data(host: str, missing: MissingData) -> Problem:
    """Return the finding for a directory whose disk is missing."""
    why = "the services that use the directory wait, and continue by themselves when the data is back"
    lost = f"only if the data is lost{missing.blocker and f': {missing.blocker}'}"
    todo = (
        fixes.shell("lsblk --fs; systemctl --failed", "find the disk", host),
        fixes.run("mount", "--all", when="brings the disk back", host=host),
        fixes.kfctl("accept-data", host, when=lost, destructive=True),
    )
    return Problem(Reason.DATA_MISSING, missing.summary, why, todo, (host,), subject=missing.directory)


def groups(overview: Overview) -> tuple[HostGroup, ...]:
    """Return the coordinator's groups of hosts. Without any, derive them from the hosts that the overview has."""
    rows = (fleet.row_of(host, overview.time, overview.version) for host in overview.known_hosts)
    return overview.groups or concerns.grouped((row.name, row.concerns) for row in rows)


def problems(overview: Overview) -> Iterator[Problem]:
    """Yield a finding for each large group of hosts, then those of single hosts."""
    # The cluster's judgement reports required reboots, and an operation may be replacing certificates.
    ignored = (Reason.REBOOT_REQUIRED, *(_ROTATING if overview.running else ()))
    single: dict[Concern, list[Problem]] = {}
    by_cause: dict[Concern, dict[str, Problem]] = {}
    by_concern = {Concern(each.reason, each.subject, each.severity): each for each in groups(overview)}
    for host in overview.known_hosts:
        for concern, evidence in concerns.of_host(host, overview.time, overview.version):
            merged = concern._replace(subject="")
            key = merged if concern not in by_concern and merged in by_concern else concern
            if concern.reason not in ignored:
                single.setdefault(key, []).append(problem := _finding(concern, evidence, host, overview))
                by_cause.setdefault(key, {}).setdefault(concerns.cause(concern, evidence, host), problem)
    for concern, group in by_concern.items():
        described = {each.host for each in single.get(concern, ())}
        if group.reason not in ignored and (len(group.hosts) > fleet.EXAMPLES or not described >= set(group.hosts)):
            yield _of_group(group, single.pop(concern, []), list(by_cause.get(concern, {}).values()))
    order = {host.name: position for position, host in enumerate(overview.known_hosts)}
    yield from sorted((each for found in single.values() for each in found), key=lambda each: order[each.host])


def _of_group(group: HostGroup, examples: list[Problem], differing: list[Problem]) -> Problem:
    """Join the findings of the `examples`. `differing` has the first of them for each cause."""
    names = group.hosts[: fleet.EXAMPLES]
    more = len(group.hosts) - fleet.EXAMPLES
    where = f"{len(group.hosts)} host(s) ({', '.join(names)}{f' and {more} more' if more > 0 else ''})"
    if examples:
        first = examples[0]
        what = "the agent is not connected" if group.reason == Reason.AGENT_DISCONNECTED else first.message
        why = f"on {first.host}: {first.detail}" if first.detail else ""
        reported = [(each.host, "; ".join(filter(None, (each.message, each.detail)))) for each in differing]
        why = "\n".join(filter(None, (why, *_other_messages(reported))))
    else:
        what = f"{group.reason} {group.subject}".strip()
        why = ""
    described = {example.host for example in examples}
    others = (_by_name(group.reason, name) for name in group.hosts[: fixes.MAX_HOSTS] if name not in described)
    todo = fixes.merged([*(example.fixes for example in examples), *others]) or _details(names[0])
    is_unknown = examples and all(example.reason == Reason.UNKNOWN_FINDING for example in examples)
    reason = Reason.UNKNOWN_FINDING if is_unknown else group.reason
    return Problem(reason, f"{where}: {what}", why, todo, group.hosts, group.severity, group.subject)


def each_cause(reported: Sequence[tuple[str, str]]) -> str:
    """Return the one message in these pairs of a host and a message, or a line with a host for each different one."""
    (host, first), others = reported[0], _other_messages(reported)
    return "\n".join((f"on {host}: {first}", *others)) if others else first


def _other_messages(reported: Sequence[tuple[str, str]]) -> list[str]:
    """Return a line for each message that differs from the first."""
    hosts = {message: host for host, message in reported}
    lines = [f"on {host}: {message}" for message, host in hosts.items()][1:]
    more = "other hosts report other details; see `kfctl nodes HOST -o json`"
    return lines if len(lines) < fleet.MAX_MESSAGES else [*lines[: fleet.MAX_MESSAGES - 1], more]


def _details(name: str) -> Fixes:
    return (fixes.inspect("kfctl", "nodes", name, "-o", "json"),)


def _finding(concern: Concern, evidence: Evidence, host: HostOverview, overview: Overview) -> Problem:
    name = host.name
    now = overview.time
    if isinstance(evidence, Condition):
        mode = host.run_modes.get(evidence.name, "")
        has_quorum = _works(overview, "etcd")
        return unhealthy(name, evidence, mode, now, connected=host.connected, has_quorum=has_quorum)
    if isinstance(evidence, MissingData):
        return missing_data(name, evidence)
    if isinstance(evidence, Check):
        return _check(concern.reason, evidence, name)
    if isinstance(evidence, BgpSession):
        words = bgp.words(evidence, name)
    elif isinstance(evidence, CertificateState):
        words = _certificate(concern.reason, evidence, name, now)
    else:
        words = (
            power.words(concern.reason, host, now)
            or _connection(concern.reason, host, overview)
            or _state(concern.reason, host, overview)
        )
    reason = Reason.HOST_UNREACHABLE if concern == concerns.DISCONNECTED and host.unreachable else concern.reason
    what, why, todo = words
    if reason in DOWN and _works(overview, "kube-apiserver"):  # a removal needs the API
        when = "only if the host can never start again"
        todo = (*todo, fixes.kfctl("node", "remove", name, "--force", "--no-drain", when=when, destructive=True))
    return Problem(reason, what, why, todo, (name,), concern.severity, concern.subject)


def _works(overview: Overview, component: str) -> bool:
    """Return whether a component of the control plane is healthy on any host."""
    statuses = (plane.status for plane in overview.control_planes if plane.connected and plane.status)
    return any((found := status.condition(component)) is not None and found.ok for status in statuses)


def _check(reason: Reason, check: Check, host: str) -> Problem:
    finding = findings.of(check)
    what = check.message
    if reason == Reason.PREFLIGHT_FAILED:
        what = f"preflight {check.name}: {what}"
        finding = findings.PREFLIGHT_FAILED if check.hint or finding is findings.UNDECLARED else finding
    elif finding is findings.UNDECLARED:
        reason = finding.reason
        what = f"unknown finding {check.name}: {what}"
    why = f'the host suggests: "{check.hint}"' if check.hint else ""
    return Problem(reason, what, why, finding.fixes_for(host, check.parameter), (host,), check.severity, check.name)


def _utc(seconds: float) -> str:
    """Format a Unix time. It is limited to the years that have four digits, because it may come from a host."""
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(min(max(seconds, 0.0), 253402300799.0)))


def _certificate(reason: Reason, each: CertificateState, name: str, now: float) -> _Words:
    if reason == Reason.CLOCK_SKEW:
        what = f"the clock shows {_utc(now)}, but the cluster's CA is not valid before {_utc(each.not_before)}"
        why = "the clock is behind, or was ahead when the CA was created"
        return what, why, (fixes.shell("timedatectl", "correct the clock", name),)
    if reason == Reason.CERTIFICATE_EXPIRING:
        left = f"{duration(each.not_after - now)} left" if each.not_after > now else "already expired"
        why = f"{left}; it should have been renewed automatically in the last third of its lifetime"
        return f"certificate {each.name} expires soon", why, (fixes.journal("kubefort-agent", name),)
    if reason == Reason.SERVED_CERTIFICATE_EXPIRING:
        what = f"the served certificate {each.name} is outdated and expires soon"
        why = "the component has not loaded the newer certificate from disk"
        return what, why, _by_name(reason, name)
    what = f"two CAs are trusted for {each.bundled_with}"
    return what, "the CA rotation is not finished", (fixes.kfctl("certs", "rotate", "ca"),)


def _connection(reason: Reason, host: HostOverview, overview: Overview) -> _Words | None:
    name = host.name
    now = overview.time
    if reason == Reason.IDENTITY_CONTESTED:
        why = f"{host.contested}; the key was stolen or the host was cloned, so its reports are ignored"
        when = "readmit the host afterwards only if it is not compromised itself"
        revoke = fixes.kfctl("node", "revoke", name, when=when, destructive=True)
        return "two machines use this host's client certificate", why, (revoke,)
    if reason == Reason.HOST_REFUSED:
        what = "a machine that uses this host's client certificate was rejected"
        return what, host.refusal, fixes.hinted(host.refused_hint) or _details(name)
    if reason == Reason.IDENTITY_INVALID:
        state = "has expired" if host.identity == "expired" else "was revoked"
        return f"the agent's client certificate {state}", "", (fixes.readmit(name),)
    if reason == Reason.NO_STATUS:
        return "the agent has not reported yet", "", fixes.of_silent_agent(name)
    if reason != Reason.AGENT_DISCONNECTED:
        return None
    ago = (
        f"last seen {duration(now - host.last_seen)} ago"
        if host.last_seen
        else "not seen since the coordinator started"
    )
    ago = "; ".join((ago, *(power.evidence(host.power, now) if host.power else ())))
    reconnect: Fixes = ()
    if overview.moved and not host.last_seen:
        when = "the coordinator has a new address"
        reconnect = (fixes.kfctl("address", "reconnect", overview.address, when=when, host=name),)
    if not host.unreachable:
        return "the agent is not connected", ago, (*reconnect, *fixes.of_silent_agent(name))
    why = f"{ago}; connections from the coordinator to {host.address} are neither accepted nor refused"
    on = f"power {name} on, or check its network interface and cable, and any firewall between the hosts"
    todo = (fixes.power_on(name, on), *reconnect)
    if host.power:
        todo += (power.fence_fix(name, host.power, "if it hangs: powers it off, and moves its pods and volumes"),)
    return "the host is unreachable", why, todo


def _address_lost(host: HostOverview, facts: Facts, cluster: Cluster | None) -> _Words:
    subnet = network_of(host.address, facts.networks)
    own = [address for address in facts.addresses if cluster is None or is_host_address(cluster, address)]
    likely = [
        each for each in own if (":" in each) == (":" in host.address) and (not subnet or network_of(each, [subnet]))
    ]
    fix = fixes.by_hand("", "kfctl", "address", "set", host.name, "ADDRESS")
    if len(likely) == 1:  # the coordinator has checked that a host's addresses are IP addresses
        fix = fixes.kfctl("address", "set", host.name, likely[0])
    relocate = fixes.by_hand("if all hosts were moved to another network", "kfctl", "address", "relocate")
    return (
        f"the host no longer has its address {host.address}",
        f"the host has {', '.join(own) or 'no other address'}; assign the old one again, or switch to a new one",
        (fix,) if subnet else (fix, relocate),
    )


def _state(reason: Reason, host: HostOverview, overview: Overview) -> _Words:
    name = host.name
    status = host.status
    assert status is not None
    pending = "; ".join(each.message for each in status.pending[:3])
    plan = fixes.inspect("kfctl", "plan")
    match reason:
        case Reason.ADDRESS_LOST:
            return _address_lost(host, status.facts, overview.cluster)
        case Reason.CLOCK_SKEW:
            ahead = concerns.clock_ahead(host)
            what = f"the clock is {duration(abs(ahead))} {'ahead of' if ahead > 0 else 'behind'} the coordinator's"
            why = f"the coordinator's clock shows {_utc(overview.time)}; certificates and leases need equal clocks"
            other = f"compare it with {overview.address or 'the coordinator'}, and correct the clock that is wrong"
            return what, why, (fixes.shell("timedatectl", other, name),)
        case Reason.UNKNOWN:
            return "the state of BGP is unknown", "BIRD did not answer in time", findings.TIMED_OUT.fixes_for(name)
        case Reason.BGP_NOT_RESPONDING:
            return "BIRD is not responding, or has no peers", "", (fixes.journal(BGP_UNIT, name),)
        case Reason.BGP_UNREADABLE:
            what = "the agent cannot parse BIRD's reply, so what the host announces is unknown"
            todo = (fixes.shell("bird --version", host=name), fixes.by_hand("install BIRD 2.0.8 to 3.1"))
            return what, status.bgp.unreadable if status.bgp else "", todo
        case Reason.HOST_PAUSED:
            what = f"the host is paused for another {duration(host.paused_until - overview.time)}"
            return what, f"pending changes: {pending}" if pending else "", _by_name(reason, name)
        case Reason.HOST_DIVERGED:
            what = "the host has diverged from the restored coordinator state"
            kept = ", ".join(host.diverged)
            why = f"the host changed after the backup was made, and keeps its own {kept}"
            return what, why, _by_name(reason, name)
        case Reason.CONVERGING:
            why = pending or f"the agent has not reported generation {host.generation} yet"
            return "the host is applying a change", why, (fixes.wait("wait for the agent to finish"), plan)
        case Reason.NOT_CONVERGED:
            why = pending or "the agent reports no pending changes"
            if status.observed_generation != host.generation:
                why = f"generation {status.observed_generation}, want {host.generation}"
            return "the host has not converged", why, (plan,)
        case Reason.VERSION_MISMATCH:
            why = f"the agent has {status.version}, the coordinator {overview.version}"
            install = fixes.by_hand("install the same version on both hosts")
            return "the agent runs a different Kubefort version", why, (install,)
        case Reason.REBOOT_UNRESOLVED:
            why = "check the boot loader's default entry; the schedule does not reboot for this again"
            what = "a reboot is still required after the last one"
            look = fixes.shell("uname -r; ls /boot", host=name)
            return what, f"{', '.join(status.reboot_required or ())}; {why}", (look,)
    return reason, "", _details(name)
