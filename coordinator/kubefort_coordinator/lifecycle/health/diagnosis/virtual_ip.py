"""Judge the virtual IP from what the control-plane hosts report."""

from collections.abc import Iterator

from kubefort import findings
from kubefort.diagnosis.vip import VipCandidate, conflicting_routers, holder_fault, members, why_not_announced
from kubefort.model.hosts.status import Severity
from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import Fixes
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import Overview

_SHOW_LOG = "journalctl -u kubefort-vip -n 50"


def problems(overview: Overview) -> Iterator[Finding]:
    """Yield the findings about the virtual IP."""
    cluster = overview.cluster
    candidates = members(overview)
    if cluster is None or cluster.vip is None or not candidates:
        return
    # An operation may move the address or restart kubefort-vip, so nothing is an error meanwhile.
    if any(operation.kind != "etcd-snapshot" for operation in overview.running):
        yield from _check_holders(candidates, cluster.vip.address, "warning")
    else:
        yield from _check_candidates(candidates, cluster.vip.address)
        yield from _check_holders(candidates, cluster.vip.address, "error")


def _check_candidates(candidates: tuple[VipCandidate, ...], address: str) -> Iterator[Finding]:
    """Report the hosts that could not take the virtual IP, or that see a foreign router."""
    is_served = any(candidate.holds and candidate.known for candidate in candidates)
    for candidate in candidates:
        hosts = (candidate.name,)
        conflicts = conflicting_routers(candidate.status) if candidate.status else ()
        lacks_bgp_peer = candidate.known and candidate.anycast and candidate.bgp is None
        if candidate.known and not candidate.answers:
            yield findings.VIP_NOT_RESPONDING.report(hosts=hosts)
        elif conflicts:
            yield findings.VIP_ROUTER_CONFLICT.report(detail="; ".join(conflicts), hosts=hosts)
        elif lacks_bgp_peer and is_served:  # if no host serves it, _check_holders gives the reason for each
            yield findings.VIP_NOT_ANNOUNCED.report(
                f"the host cannot announce the virtual IP {address}",
                why_not_announced(candidate),
                fixes=(fixes.by_hand("add a peer for the host to bgp.peers in cluster.yaml, and run `kfctl apply`"),),
                hosts=hosts,
                severity="warning",
            )


def _check_holders(candidates: tuple[VipCandidate, ...], address: str, severity: Severity) -> Iterator[Finding]:
    """Report a virtual IP that has no holder, or too many."""
    fault = holder_fault(candidates)
    if fault == findings.HEALTH_UNKNOWN.id:
        silent_hosts = [candidate.name for candidate in candidates if not candidate.known]
        yield findings.HEALTH_UNKNOWN.report(
            f"the holder of the virtual IP {address} is unknown",
            f"no current report from {', '.join(silent_hosts)}",
            fixes=(fixes.inspect("kfctl", "vip", "status"),),
        )
    elif fault == findings.VIP_NOT_HELD.id:
        line = f"systemctl status kubefort-vip; {_SHOW_LOG}"
        todo: Fixes = (fixes.shell(line, "or on another control-plane host", candidates[0].name),)
        yield findings.VIP_NOT_HELD.report(f"no host holds the virtual IP {address}", fixes=todo, severity=severity)
    elif fault == findings.VIP_NOT_ANNOUNCED.id:
        detail = "; ".join(f"{candidate.name}: {why_not_announced(candidate)}" for candidate in candidates)
        yield findings.VIP_NOT_ANNOUNCED.report(
            f"no host announces the virtual IP {address}", detail, severity=severity
        )
    elif fault == findings.VIP_HELD_TWICE.id:
        names = [candidate.name for candidate in candidates if candidate.holds and candidate.known]
        todo = tuple(fixes.shell(f"ip address show to {address}; {_SHOW_LOG}", host=name) for name in names)
        yield findings.VIP_HELD_TWICE.report(
            f"more than one host holds the virtual IP {address}",
            f"{', '.join(names)} each reported holding it; check that VRRP advertisements pass between them",
            fixes=todo,
            severity=severity,
        )
