"""Leave out the findings that are only symptoms of another, so that one fault gives one finding."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from kubefort import findings
from kubefort.findings import FindingType
from kubefort.model.reports.health import Finding
from kubefort.model.text import join_nonempty
from msgspec.structs import replace

DOWN = (findings.HOST_UNREACHABLE.id, findings.HOST_OFF.id, findings.HOST_FENCED.id, findings.HOST_HELD_OFF.id)
"""The reasons which say that a host is down, and not only its agent."""


class FindingPattern(NamedTuple):
    """Matches the findings that have this reason and, unless it is None, this subject."""

    reason: str
    subject: str | None = None


def _with_subject(declared: FindingType, subject: str) -> FindingPattern:
    return FindingPattern(declared.id, subject)


def _any(declared: FindingType) -> FindingPattern:
    return FindingPattern(declared.id)


def _broken_addon(name: str) -> tuple[FindingPattern, ...]:
    faults = (
        findings.ADDON_MISSING,
        findings.ADDON_MODIFIED,
        findings.ADDON_CRASH_LOOP,
        findings.ADDON_CANNOT_START,
        findings.ADDON_NOT_READY,
        findings.PERMISSION_MISSING,
    )
    return tuple(_with_subject(fault, name) for fault in faults)


_HOST_AWAY = tuple(FindingPattern(reason) for reason in (*DOWN, findings.HOST_REBOOTING.id))
_EXPIRED_AGENT = _with_subject(findings.IDENTITY_INVALID, "expired")
"""Such an agent cannot renew the kubelet's certificates, which are as old as its own."""
_BROKEN_KUBELET = _with_subject(findings.COMPONENT_UNHEALTHY, "kubelet")
_BROKEN_RUNTIME = (_BROKEN_KUBELET, _with_subject(findings.COMPONENT_UNHEALTHY, "containerd"))
_BROKEN_TUNNEL = (_any(findings.TUNNEL_BLOCKED), _any(findings.TUNNEL_MTU))
_BROKEN_PROXY = (
    *_broken_addon("kube-proxy"),
    _any(findings.PROXY_UNHEALTHY),
    _with_subject(findings.COMPONENT_UNHEALTHY, "kube-proxy"),
)
_BROKEN_DNS = (
    *_broken_addon("coredns"),
    *_BROKEN_TUNNEL,
    _any(findings.POD_UNREACHABLE),
    _any(findings.POD_DNS_FAILED),
    _any(findings.NEW_SERVICE_UNREACHABLE),
)
_BROKEN_WEBHOOK = _any(findings.WEBHOOK_UNAVAILABLE)
_BROKEN_API = (_any(findings.API_NOT_CHECKED), _BROKEN_WEBHOOK)
_NO_QUORUM = (_any(findings.ETCD_QUORUM_LOST),)
_FULL_ETCD = _any(findings.ETCD_FULL)

CAUSES: Mapping[FindingPattern, Sequence[FindingPattern]] = {
    _any(findings.NODE_NOT_READY): (*_HOST_AWAY, _EXPIRED_AGENT, *_BROKEN_RUNTIME),
    _any(findings.NODE_CONDITION): _HOST_AWAY,
    _any(findings.COMPONENT_UNHEALTHY): _HOST_AWAY,
    _with_subject(findings.COMPONENT_UNHEALTHY, "etcd"): (*_HOST_AWAY, _FULL_ETCD),
    _with_subject(findings.COMPONENT_UNHEALTHY, "kube-apiserver"): (*_HOST_AWAY, _FULL_ETCD),
    _with_subject(findings.COMPONENT_UNHEALTHY, "kube-controller-manager"): (*_HOST_AWAY, _FULL_ETCD),
    _with_subject(findings.COMPONENT_UNHEALTHY, "kube-scheduler"): (*_HOST_AWAY, _FULL_ETCD),
    _any(findings.NOT_CONVERGED): _HOST_AWAY,
    _any(findings.HEALTH_UNKNOWN): _HOST_AWAY,
    _any(findings.AGENT_TIMEOUT): _HOST_AWAY,
    _any(findings.POD_NOT_CREATED): (_BROKEN_WEBHOOK,),
    _with_subject(findings.POD_NOT_REPLACEABLE, "webhook"): (_BROKEN_WEBHOOK, _any(findings.POD_NOT_CREATED)),
    _with_subject(findings.POD_NOT_REPLACEABLE, "policy"): (_any(findings.PERMISSION_MISSING),),
    _any(findings.POD_CANNOT_START): (*_BROKEN_RUNTIME, _any(findings.NODE_CONDITION)),
    _any(findings.KUBELET_UNREACHABLE): (_BROKEN_KUBELET,),
    _any(findings.POD_UNREACHABLE): _BROKEN_TUNNEL,
    _any(findings.NEW_SERVICE_UNREACHABLE): _BROKEN_PROXY,
    _any(findings.POD_DNS_FAILED): (*_broken_addon("coredns"), _any(findings.LOCAL_DNS_FAILED)),
    _any(findings.DNS_TIMEOUT): _BROKEN_DNS,
    _any(findings.DNS_FAILED): _BROKEN_DNS,
    _any(findings.SERVICE_UNREACHABLE): (*_BROKEN_PROXY, _any(findings.NEW_SERVICE_UNREACHABLE)),
    _any(findings.CONNECTIVITY_NOT_CHECKED): (*_BROKEN_RUNTIME, *_BROKEN_PROXY, *_BROKEN_API),
    _any(findings.ETCD_MEMBER_STOPPED): _NO_QUORUM,
    _with_subject(findings.OPERATION_FAILED, "etcd-snapshot"): _NO_QUORUM,
    _any(findings.WORKLOADS_NOT_CHECKED): _BROKEN_API,
    _with_subject(findings.HOST_CHECK_FAILED, findings.DISK_SPACE.id): (
        _with_subject(findings.NODE_CONDITION, "DiskPressure"),
    ),
    _with_subject(findings.HOST_CHECK_FAILED, findings.FREE_MEMORY.id): (
        _with_subject(findings.NODE_CONDITION, "MemoryPressure"),
    ),
}
"""A symptom → the errors that explain it on their hosts. It has no cycle, so one error always remains."""


def without_symptoms(problems: Sequence[Finding]) -> tuple[Finding, ...]:
    """Return the findings, in order, except for those that errors explain on all of their hosts."""
    errors_by_reason: dict[str, dict[int, Finding]] = {}
    for position, finding in enumerate(problems):
        if finding.severity == "error":
            errors_by_reason.setdefault(finding.reason, {})[position] = finding

    kept_by_position = dict(enumerate(problems))
    for position, finding in enumerate(problems):
        cause_positions = _find_causes(finding, errors_by_reason)
        if not _is_explained(finding, [problems[index] for index in cause_positions]):
            continue
        del kept_by_position[position]

        # An agent's warning says more than its cause, such as which disk is full, so the cause quotes it.
        # Only the first cause does, and it is None here if it was itself left out as a symptom.
        cause = kept_by_position.get(cause_positions[0])
        if finding.reason == findings.HOST_CHECK_FAILED.id and cause is not None and cause.hosts == finding.hosts:
            detail = join_nonempty("; ", cause.detail, finding.message, finding.detail)
            kept_by_position[cause_positions[0]] = replace(cause, detail=detail)
    return tuple(kept_by_position.values())


def _find_causes(symptom: Finding, errors_by_reason: Mapping[str, Mapping[int, Finding]]) -> list[int]:
    """Return the positions of the errors that explain a symptom on at least one of its hosts.

    `errors_by_reason` maps a reason to its errors, by their position in the list of findings.
    """
    patterns = CAUSES.get(FindingPattern(symptom.reason, symptom.subject))
    if patterns is None:
        patterns = CAUSES.get(FindingPattern(symptom.reason), ())
    positions = []
    for pattern in patterns:
        for position, error in errors_by_reason.get(pattern.reason, {}).items():
            has_subject = pattern.subject is None or pattern.subject == error.subject
            is_cluster_wide = not error.hosts
            if has_subject and (is_cluster_wide or set(error.hosts).intersection(symptom.hosts)):
                positions.append(position)
    return positions


def _is_explained(symptom: Finding, causes: Sequence[Finding]) -> bool:
    """Return whether the causes together cover all hosts of a symptom. A cause without hosts covers the cluster."""
    if not causes:
        return False
    unexplained_hosts = set(symptom.hosts)
    for cause in causes:
        if not cause.hosts:
            return True
        unexplained_hosts.difference_update(cause.hosts)
    return not unexplained_hosts
