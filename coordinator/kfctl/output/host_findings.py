"""Put the concerns of hosts into words. The same concern on many hosts is one finding. Does no I/O."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Literal

from kubefort.kubeadm.names import unit_name
from kubefort.model import concerns, fleet
from kubefort.model.concerns import Concern, Evidence
from kubefort.model.crash_signatures import explain
from kubefort.model.health import UNKNOWN
from kubefort.model.overview import HostGroup, HostOverview, Overview
from kubefort.model.status import CertificateState, Check, Condition

from kfctl.output.check_fixes import fix_for, quoted_hint
from kfctl.output.formatting import duration

CERTIFICATE_REASONS = ("CertificateExpiring", "ServedCertificateExpiring", "CARotationUnfinished")
_CHECK_AGENT = "on {0}: systemctl status kubefort-agent; journalctl -u kubefort-agent -n 50"


@dataclass(frozen=True)
class Finding:
    """A problem that `status` and `doctor` report. `command` is the fix, with one step per line.

    `reason` is a CamelCase identifier for scripts (docs/concepts/health.md), or empty if the finding has none yet.
    `hosts` lists all affected hosts, and `host` is set if there is exactly one.
    """

    summary: str
    detail: str = ""
    command: str = ""
    host: str = ""
    severity: Literal["error", "warning"] = "error"
    reason: str = ""
    hosts: tuple[str, ...] = ()


def unhealthy(host: str, condition: Condition, run_mode: str, now: float, *, connected: bool) -> Finding:
    """Return the finding for a component that is not ok: duration, cause, and the command that shows its logs.

    If the agent is not `connected`, the command is one to run on the host itself.
    """
    component = condition.name
    if condition.unknown:
        what, why = f"the health of {component} is unknown", f"the host is busy; {condition.message}"
        return Finding(what, why, f"on {host}: uptime; top", host, "warning", UNKNOWN, (host,))
    logs = {
        "static-pod": f"crictl logs --tail 50 $(crictl ps --all --latest --quiet --name {component})",
        "docker": f"docker logs --tail 50 kubefort-{component}",
    }
    since = f" for {duration(now - condition.since)}" if condition.since else ""
    on_host = f"on {host}: {logs.get(run_mode, f'journalctl -u {unit_name(component)} -n 50')}"
    command = f"kfctl logs {component} --host {host} --tail 50" if connected and component != "docker" else on_host
    why, cause = condition.message, explain(component, condition.log)
    if cause is not None:
        why, command = f"{cause.summary}; {why}", f"{cause.command.format(host=host)}\n{command}"
    elif condition.log:
        why = f"{why}; last log line: {condition.log[-1]}"
    return Finding(f"{component} is unhealthy{since}", why, command, host, reason="ComponentUnhealthy", hosts=(host,))


def groups(overview: Overview) -> tuple[HostGroup, ...]:
    """Return the coordinator's groups of hosts. Without any, derive them from the hosts that the overview has."""
    rows = (fleet.row_of(host, overview.time, overview.version) for host in overview.known_hosts)
    return overview.groups or concerns.grouped((row.name, row.concerns) for row in rows)


def of_hosts(overview: Overview, ignored: Collection[str] = ()) -> Iterator[Finding]:
    """Yield a finding for each large group of hosts, then those of single hosts. Skip the `ignored` reasons."""
    single: dict[Concern, list[Finding]] = {}
    by_concern = {Concern(each.reason, each.subject, each.severity): each for each in groups(overview)}
    for host in overview.known_hosts:
        for concern, evidence in concerns.of_host(host, overview.time, overview.version):
            merged = concern._replace(subject="")
            key = merged if concern not in by_concern and merged in by_concern else concern
            if concern.reason not in ignored:
                single.setdefault(key, []).append(_finding(concern, evidence, host, overview))
    for concern, group in by_concern.items():
        described = {each.host for each in single.get(concern, ())}
        if group.reason not in ignored and (len(group.hosts) > fleet.EXAMPLES or not described >= {*group.hosts}):
            yield _of_group(group, single.pop(concern, []))
    order = {host.name: position for position, host in enumerate(overview.known_hosts)}
    yield from sorted((each for found in single.values() for each in found), key=lambda each: order[each.host])


def _of_group(group: HostGroup, examples: list[Finding]) -> Finding:
    names, more = group.hosts[: fleet.EXAMPLES], len(group.hosts) - fleet.EXAMPLES
    where = f"{len(group.hosts)} host(s) ({', '.join(names)}{f' and {more} more' if more > 0 else ''})"
    if examples:
        first = examples[0]
        what = "the agent is not connected" if group.reason == concerns.DISCONNECTED.reason else first.summary
        why, command = f"on {first.host}: {first.detail}" if first.detail else "", first.command
    else:
        what, why, command = f"{group.reason} {group.subject}".strip(), "", f"kfctl nodes {names[0]} -o json"
    host = names[0] if len(names) == 1 else ""
    return Finding(f"{where}: {what}", why, command, host, group.severity, group.reason, group.hosts)


def _finding(concern: Concern, evidence: Evidence, host: HostOverview, overview: Overview) -> Finding:
    name, now = host.name, overview.time
    if isinstance(evidence, Condition):
        return unhealthy(name, evidence, host.run_modes.get(evidence.name, ""), now, connected=host.connected)
    if isinstance(evidence, Check):
        prefix = f"preflight {evidence.name}: " if concern.reason == "PreflightFailed" else ""
        found = Finding(prefix + evidence.message, quoted_hint(evidence), fix_for(evidence, name))
    elif isinstance(evidence, CertificateState):
        found = _certificate(concern.reason, evidence, name, now)
    else:
        found = _connection(concern.reason, host, now) or _state(concern.reason, host, overview)
    reason = found.reason or concern.reason
    return dataclasses.replace(found, host=name, hosts=(name,), severity=concern.severity, reason=reason)


def _certificate(reason: str, each: CertificateState, name: str, now: float) -> Finding:
    if reason == "CertificateExpiring":
        left = f"{duration(each.not_after - now)} left" if each.not_after > now else "already expired"
        why = f"{left}; it should have been renewed automatically in the last third of its lifetime"
        return Finding(f"certificate {each.name} expires soon", why, f"on {name}: journalctl -u kubefort-agent -n 50")
    if reason == "ServedCertificateExpiring":
        what = f"the served certificate {each.name} is outdated and expires soon"
        why = "the component has not loaded the newer certificate from disk"
        return Finding(what, why, f"kfctl certs renew --host {name}")
    what = f"two CAs are trusted for {each.bundled_with}"
    return Finding(what, "the CA rotation is not finished", "kfctl certs rotate-ca")


def _connection(reason: str, host: HostOverview, now: float) -> Finding | None:
    name = host.name
    if reason == "IdentityContested":
        why = f"{host.contested}; the key was stolen or the host was cloned, so its reports are ignored"
        command = f"kfctl node revoke {name}\nkfctl node readmit {name}    # only if the host itself is not compromised"
        return Finding("two machines use this host's client certificate", why, command)
    if reason == "HostRefused":
        what = "a machine that uses this host's client certificate was rejected"
        return Finding(what, host.refusal, host.refused_hint)
    if reason == "IdentityInvalid":
        command = f"kfctl node readmit {name}\non {name}, as root: run the printed command; the node is preserved"
        state = "has expired" if host.identity == "expired" else "was revoked"
        return Finding(f"the agent's client certificate {state}", "", command)
    if reason == "NoStatus":
        return Finding("the agent has not reported yet", "", _CHECK_AGENT.format(name))
    if reason != concerns.DISCONNECTED.reason:
        return None
    ago = (
        f"last seen {duration(now - host.last_seen)} ago"
        if host.last_seen
        else "not seen since the coordinator started"
    )
    if not host.unreachable:
        return Finding("the agent is not connected", ago, _CHECK_AGENT.format(name))
    why = f"{ago}; connections from the coordinator to {host.address} are neither accepted nor refused"
    command = "check the host's power, network interface and cable, and any firewall between the hosts"
    return Finding("the host is unreachable", why, command, reason="HostUnreachable")


def _state(reason: str, host: HostOverview, overview: Overview) -> Finding:
    name, status = host.name, host.status
    assert status is not None
    pending = "; ".join(each.message for each in status.pending[:3])
    match reason:
        case "AddressLost":
            has = ", ".join(status.facts.addresses)
            return Finding(
                f"the host no longer has its address {host.address}",
                f"the host has {has}; certificates, etcd and other hosts use the old address",
                f"on {name}: ip address    # assign {host.address} permanently, for example to a replaced interface",
            )
        case "ClockSkew":
            ahead = concerns.clock_ahead(host)
            what = f"the clock is {duration(abs(ahead))} {'ahead of' if ahead > 0 else 'behind'} the coordinator's"
            why = "certificates, leases and VRRP advertisements require synchronized clocks"
            return Finding(what, why, f"on {name}: timedatectl    # compare with the coordinator's host")
        case "HostPaused":
            what = f"the host is paused for another {duration(host.paused_until - overview.time)}"
            return Finding(what, f"pending changes: {pending}" if pending else "", f"kfctl node unpause {name}")
        case "HostDiverged":
            what, kept = "the host has diverged from the restored coordinator state", ", ".join(host.diverged)
            why = f"the host changed after the coordinator backup was made, and keeps its own {kept}"
            return Finding(what, why, f"kfctl coordinator force-sync {name}")
        case "Converging":
            why = pending or f"the agent has not reported generation {host.generation} yet"
            return Finding("the host is applying a change", why, "kfctl plan")
        case "NotConverged":
            why = pending or "the agent reports no pending changes"
            if status.observed_generation != host.generation:
                why = f"generation {status.observed_generation}, want {host.generation}"
            return Finding("the host has not converged", why, "kfctl plan")
        case "VersionMismatch":
            why = f"the agent has {status.version}, the coordinator {overview.version}"
            return Finding("the agent runs a different Kubefort version", why, "install the same version on both hosts")
        case "RebootUnresolved":
            why = "check the boot loader's default entry; the schedule does not reboot for this again"
            what, command = "a reboot is still required after the last one", f"on {name}: uname -r; ls /boot"
            return Finding(what, f"{', '.join(status.reboot_required or ())}; {why}", command)
    return Finding(reason, command=f"kfctl nodes {name} -o json")
