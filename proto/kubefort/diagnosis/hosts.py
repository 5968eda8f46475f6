"""Put the concerns of hosts into words. The same concern on many hosts is one finding."""

from __future__ import annotations

import time
from collections.abc import Iterator

from kubefort.diagnosis import bgp, power
from kubefort.kubeadm.addresses import is_host_address, network_of
from kubefort.kubeadm.names import unit_name
from kubefort.model import concerns, etcd_copies, fleet, reasons
from kubefort.model.cluster import Cluster
from kubefort.model.concerns import Concern, Evidence
from kubefort.model.crash_signatures import explain
from kubefort.model.disks import MissingData
from kubefort.model.health import Problem, Reason
from kubefort.model.overview import HostGroup, HostOverview, Overview
from kubefort.model.status import BgpSession, CertificateState, Check, Condition, Facts
from kubefort.model.text import duration
from kubefort.system.paths import ETCD_DATA

_Words = tuple[str, str, str]
"""The message, the detail and the command of a Problem."""
_ROTATING = (Reason.CERTIFICATE_EXPIRING, Reason.SERVED_CERTIFICATE_EXPIRING, Reason.CA_ROTATION_UNFINISHED)
_CHECK_AGENT = "on {0}: systemctl status kubefort-agent; journalctl -u kubefort-agent -n 50"
_OLD_DATA = f"on {{host}}: rm -r {ETCD_DATA}/NAME    # once the cluster is healthy and has the data you expect"
_FIXES = {
    # the check's name up to the first "-": one command per line
    "DiskSpace": "on {host}: df -h; df -i; du -xh --max-depth=3 /var | sort -h | tail    # find what uses the space",
    "FreeMemory": "on {host}: ps -eo rss,comm --sort=-rss | head    # find what uses the memory",
    "EtcdDisk": "on {host}: iostat -x 5    # check the disk's load; etcd needs a dedicated disk or an SSD",
    "EtcdSpace": (
        "kfctl etcd defrag\n"
        "if that does not help, delete unneeded objects or raise quota-backend-bytes in etcd's extraArgs"
    ),
    etcd_copies.FOUND: _OLD_DATA,
    etcd_copies.LIMIT_REACHED: _OLD_DATA,
    reasons.CONTAINERD_DAMAGED: (
        "on {host}: systemctl stop kubefort-agent kubelet containerd; "
        "cd /var/lib/containerd && mv io.containerd.* $(mktemp -d damaged.XXXX) && systemctl reboot"
        "    # all users of containerd then start without their images and containers"
    ),
    reasons.DOCKER_DAMAGED: (
        "on {host}: mv FILE FILE.damaged; systemctl restart docker"
        "    # for each damaged file; Docker forgets the networks, volume options, build cache or image names in it"
    ),
    reasons.RUNTIME_NEEDS_REBOOT: "on {host}: systemctl reboot    # the state is rebuilt when no container runs",
    reasons.IMAGE_DAMAGED: (
        "make the image's registry reachable from {host}; the agent tries again by itself\n"
        "if the image needs a pull secret or has no registry, "
        "delete its pods, run `ctr -n k8s.io images rm --sync NAMES` on {host}, and pull or import it again"
    ),
    reasons.IMAGE_DAMAGED_IN_USE: (
        "kfctl node drain {host}    # or remove what the finding names; the agent then repairs the image"
    ),
    reasons.DOCKER_IMAGE_DAMAGED: (
        "on {host}: docker rm -f CONTAINER, or docker rmi IMAGE    # what the finding names; the agent does the rest"
    ),
    "EtcdFounder": "kfctl restart etcd",
    "UnusedContainerd": "remove the package, or set containerRuntime.source to host or bundle and run `kfctl apply`",
    **{
        f"NeighborTableIPv{family}": (
            f"on {{host}}: sysctl -w net.ipv{family}.neigh.default.gc_thresh2=8192 "
            f"net.ipv{family}.neigh.default.gc_thresh3=16384 | tee -a /etc/sysctl.d/90-neighbors.conf"
        )
        for family in (4, 6)
    },
    "Port": "on {host}: ss -tulnp    # find the process that uses the port",
    "Swap": "on {host}: swapon --show",
    "TimeSync": "on {host}: timedatectl    # install an NTP client such as chrony",
    "Hostname": "on {host}: hostnamectl",
    "NumCPU": "add CPUs to {host}",
    "Mem": "add memory to {host}",
    "CRI": "on {host}: systemctl status containerd",
}
_OTHER = "on {host}: correct what the check found; the agent repeats the check by itself"


def fix_for(check: Check, host: str) -> str:
    """Return what to run for a failed check. The command never comes from the host."""
    return _FIXES.get(check.name.partition("-")[0], _OTHER).format(host=host)


def unhealthy(
    host: str, condition: Condition, run_mode: str, now: float, *, connected: bool, has_quorum: bool = True
) -> Problem:
    """Return the finding for a component that is not ok: duration, cause, and the command that shows its logs.

    If the agent is not `connected`, the command is one to run on the host itself.
    """
    component = condition.name
    if condition.unknown:
        what, why = f"the health of {component} is unknown", f"the host is busy; {condition.message}"
        return Problem(Reason.UNKNOWN, what, why, f"on {host}: uptime; top", (host,), "warning", component)
    logs = {
        "static-pod": f"crictl logs --tail 50 $(crictl ps --all --latest --quiet --name {component})",
        "docker": f"docker logs --tail 50 kubefort-{component}",
    }
    since = f" for {duration(now - condition.since)}" if condition.since else ""
    on_host = f"on {host}: {logs.get(run_mode, f'journalctl -u {unit_name(component)} -n 50')}"
    command = f"kfctl logs {component} --host {host} --tail 50" if connected and component != "docker" else on_host
    why, cause = condition.message, explain(component, condition.log)
    if cause is not None:
        why = f"{cause.summary}; {why}"
        command = f"{cause.command.format(host=host)}\n{command}" if has_quorum or not cause.unusable else command
    if condition.log:
        why = f"{why}; last log line: {condition.log[-1]}"
    what = f"{component} is unhealthy{since}"
    return Problem(Reason.COMPONENT_UNHEALTHY, what, why, command, (host,), subject=component)


def missing_data(host: str, missing: MissingData) -> Problem:
    """Return the finding for a directory whose disk is missing."""
    why = "the services that use the directory wait, and continue by themselves when the data is back"
    command = (
        f"on {host}: lsblk --fs; systemctl --failed; mount --all    # bring the disk back\n"
        f"kfctl accept-data {host}    # only if the data is lost{missing.blocker and f': {missing.blocker}'}"
    )
    return Problem(Reason.DATA_MISSING, missing.summary, why, command, (host,), subject=missing.directory)


def groups(overview: Overview) -> tuple[HostGroup, ...]:
    """Return the coordinator's groups of hosts. Without any, derive them from the hosts that the overview has."""
    rows = (fleet.row_of(host, overview.time, overview.version) for host in overview.known_hosts)
    return overview.groups or concerns.grouped((row.name, row.concerns) for row in rows)


def problems(overview: Overview) -> Iterator[Problem]:
    """Yield a finding for each large group of hosts, then those of single hosts."""
    # The cluster's judgement reports required reboots, and an operation may be replacing certificates.
    ignored = (Reason.REBOOT_REQUIRED, *(_ROTATING if overview.running else ()))
    single: dict[Concern, list[Problem]] = {}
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


def _of_group(group: HostGroup, examples: list[Problem]) -> Problem:
    names, more = group.hosts[: fleet.EXAMPLES], len(group.hosts) - fleet.EXAMPLES
    where = f"{len(group.hosts)} host(s) ({', '.join(names)}{f' and {more} more' if more > 0 else ''})"
    if examples:
        first = examples[0]
        what = "the agent is not connected" if group.reason == Reason.AGENT_DISCONNECTED else first.message
        why, command = f"on {first.host}: {first.detail}" if first.detail else "", first.command
    else:
        what, why, command = f"{group.reason} {group.subject}".strip(), "", f"kfctl nodes {names[0]} -o json"
    return Problem(group.reason, f"{where}: {what}", why, command, group.hosts, group.severity, group.subject)


def _finding(concern: Concern, evidence: Evidence, host: HostOverview, overview: Overview) -> Problem:
    name, now = host.name, overview.time
    if isinstance(evidence, Condition):
        return unhealthy(name, evidence, host.run_modes.get(evidence.name, ""), now, connected=host.connected)
    if isinstance(evidence, MissingData):
        return missing_data(name, evidence)
    if isinstance(evidence, Check):
        words = _check(concern.reason, evidence, name)
    elif isinstance(evidence, BgpSession):
        words = bgp.words(evidence, name, host.address)
    elif isinstance(evidence, CertificateState):
        words = _certificate(concern.reason, evidence, name, now)
    else:
        words = (
            power.words(concern.reason, host, now)
            or _connection(concern.reason, host, overview)
            or _state(concern.reason, host, overview)
        )
    reason = Reason.HOST_UNREACHABLE if concern == concerns.DISCONNECTED and host.unreachable else concern.reason
    return Problem(reason, *words, (name,), concern.severity, concern.subject)


def _check(reason: Reason, check: Check, name: str) -> _Words:
    prefix = f"preflight {check.name}: " if reason == Reason.PREFLIGHT_FAILED else ""
    repeats_fix = check.hint in _FIXES.get(check.name.partition("-")[0], "")
    return prefix + check.message, "" if repeats_fix else f'the host suggests: "{check.hint}"', fix_for(check, name)


def _utc(seconds: float) -> str:
    """Format a Unix time. It is limited to the years that have four digits, because it may come from a host."""
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(min(max(seconds, 0.0), 253402300799.0)))


def _certificate(reason: Reason, each: CertificateState, name: str, now: float) -> _Words:
    if reason == Reason.CLOCK_SKEW:
        what = f"the clock shows {_utc(now)}, but the cluster's CA is not valid before {_utc(each.not_before)}"
        why = "the clock is behind, or was ahead when the CA was created"
        return what, why, f"on {name}: timedatectl    # correct the clock"
    if reason == Reason.CERTIFICATE_EXPIRING:
        left = f"{duration(each.not_after - now)} left" if each.not_after > now else "already expired"
        why = f"{left}; it should have been renewed automatically in the last third of its lifetime"
        return f"certificate {each.name} expires soon", why, f"on {name}: journalctl -u kubefort-agent -n 50"
    if reason == Reason.SERVED_CERTIFICATE_EXPIRING:
        what = f"the served certificate {each.name} is outdated and expires soon"
        why = "the component has not loaded the newer certificate from disk"
        return what, why, f"kfctl certs renew --host {name}"
    what = f"two CAs are trusted for {each.bundled_with}"
    return what, "the CA rotation is not finished", "kfctl certs rotate ca"


def _connection(reason: Reason, host: HostOverview, overview: Overview) -> _Words | None:
    name, now = host.name, overview.time
    if reason == Reason.IDENTITY_CONTESTED:
        why = f"{host.contested}; the key was stolen or the host was cloned, so its reports are ignored"
        command = f"kfctl node revoke {name}\nkfctl node readmit {name}    # only if the host itself is not compromised"
        return "two machines use this host's client certificate", why, command
    if reason == Reason.HOST_REFUSED:
        what = "a machine that uses this host's client certificate was rejected"
        return what, host.refusal, host.refused_hint
    if reason == Reason.IDENTITY_INVALID:
        command = f"kfctl node readmit {name}\non {name}, as root: run the printed command; the node is preserved"
        state = "has expired" if host.identity == "expired" else "was revoked"
        return f"the agent's client certificate {state}", "", command
    if reason == Reason.NO_STATUS:
        return "the agent has not reported yet", "", _CHECK_AGENT.format(name)
    if reason != Reason.AGENT_DISCONNECTED:
        return None
    ago = (
        f"last seen {duration(now - host.last_seen)} ago"
        if host.last_seen
        else "not seen since the coordinator started"
    )
    ago = "; ".join((ago, *(power.evidence(host.power, now) if host.power else ())))
    may_be_lost = overview.moved and not host.last_seen
    reconnect = (
        f"on {name}: kfctl address reconnect {overview.address}    # the coordinator has a new address\n" * may_be_lost
    )
    if not host.unreachable:
        return "the agent is not connected", ago, reconnect + _CHECK_AGENT.format(name)
    why = f"{ago}; connections from the coordinator to {host.address} are neither accepted nor refused"
    command = "check the host's power, network interface and cable, and any firewall between the hosts"
    if host.power:
        command += f"\nkfctl node fence {name}    # if it hangs: powers it off, and moves its pods and volumes"
    return "the host is unreachable", why, reconnect + command


def _address_lost(host: HostOverview, facts: Facts, cluster: Cluster | None) -> _Words:
    subnet = network_of(host.address, facts.networks)
    own = [each for each in facts.addresses if cluster is None or is_host_address(cluster, each)]
    likely = [
        each for each in own if (":" in each) == (":" in host.address) and (not subnet or network_of(each, [subnet]))
    ]
    command = f"kfctl address set {host.name} {likely[0] if len(likely) == 1 else 'ADDRESS'}"
    return (
        f"the host no longer has its address {host.address}",
        f"the host has {', '.join(own) or 'no other address'}; assign the old one again, or switch to a new one",
        command if subnet else f"{command}    # if all hosts were moved to another network: kfctl address relocate",
    )


def _state(reason: Reason, host: HostOverview, overview: Overview) -> _Words:
    name, status = host.name, host.status
    assert status is not None
    pending = "; ".join(each.message for each in status.pending[:3])
    match reason:
        case Reason.ADDRESS_LOST:
            return _address_lost(host, status.facts, overview.cluster)
        case Reason.CLOCK_SKEW:
            ahead = concerns.clock_ahead(host)
            what = f"the clock is {duration(abs(ahead))} {'ahead of' if ahead > 0 else 'behind'} the coordinator's"
            why = f"the coordinator's clock shows {_utc(overview.time)}; certificates and leases need equal clocks"
            other = overview.address or "the coordinator's host"
            return what, why, f"on {name}: timedatectl\non {other}: timedatectl    # correct the clock that is wrong"
        case Reason.UNKNOWN:
            return "the state of BGP is unknown", "BIRD did not answer in time", f"on {name}: uptime; top"
        case Reason.BGP_NOT_RESPONDING:
            return "BIRD is not responding, or has no peers", "", f"on {name}: {bgp.LOGS}"
        case Reason.HOST_PAUSED:
            what = f"the host is paused for another {duration(host.paused_until - overview.time)}"
            return what, f"pending changes: {pending}" if pending else "", f"kfctl node unpause {name}"
        case Reason.HOST_DIVERGED:
            what, kept = "the host has diverged from the restored coordinator state", ", ".join(host.diverged)
            why = f"the host changed after the backup was made, and keeps its own {kept}"
            return what, why, f"kfctl restore --sync {name}"
        case Reason.CONVERGING:
            why = pending or f"the agent has not reported generation {host.generation} yet"
            return "the host is applying a change", why, "kfctl plan"
        case Reason.NOT_CONVERGED:
            why = pending or "the agent reports no pending changes"
            if status.observed_generation != host.generation:
                why = f"generation {status.observed_generation}, want {host.generation}"
            return "the host has not converged", why, "kfctl plan"
        case Reason.VERSION_MISMATCH:
            why = f"the agent has {status.version}, the coordinator {overview.version}"
            return "the agent runs a different Kubefort version", why, "install the same version on both hosts"
        case Reason.REBOOT_UNRESOLVED:
            why = "check the boot loader's default entry; the schedule does not reboot for this again"
            what, command = "a reboot is still required after the last one", f"on {name}: uname -r; ls /boot"
            return what, f"{', '.join(status.reboot_required or ())}; {why}", command
    return reason, "", f"kfctl nodes {name} -o json"
