"""Leave out the findings that only repeat another: one fault, one finding."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from kubefort import findings
from kubefort.model.reports.health import Problem, Reason

DOWN = (Reason.HOST_UNREACHABLE, Reason.HOST_OFF, Reason.HOST_FENCED, Reason.HOST_HELD_OFF)

Kind = tuple[Reason, str]
"""A reason with a subject, or with "" for any."""


def _any(*reasons: Reason) -> tuple[Kind, ...]:
    return tuple((reason, "") for reason in reasons)


def _addon(name: str) -> tuple[Kind, ...]:
    broken = (Reason.ADDON_MISSING, Reason.ADDON_MODIFIED, Reason.ADDON_CRASH_LOOP, Reason.ADDON_CANNOT_START)
    return tuple((each, name) for each in (*broken, Reason.ADDON_NOT_READY, Reason.PERMISSION_MISSING))


_AWAY = _any(*DOWN, Reason.HOST_REBOOTING)
_RUNTIME = tuple((Reason.COMPONENT_UNHEALTHY, each) for each in ("kubelet", "containerd"))
_NETWORK = _any(Reason.TUNNEL_BLOCKED, Reason.TUNNEL_MTU, Reason.POD_UNREACHABLE)
_PROXY = (*_addon("kube-proxy"), (Reason.PROXY_UNHEALTHY, ""), (Reason.COMPONENT_UNHEALTHY, "kube-proxy"))
_HOST_DNS = (*_addon("coredns"), *_NETWORK, *_any(Reason.POD_DNS_FAILED, Reason.NEW_SERVICE_UNREACHABLE))

CAUSES: Mapping[Kind, Sequence[Kind]] = {
    (Reason.NODE_NOT_READY, ""): (*_AWAY, *_RUNTIME),
    (Reason.NODE_CONDITION, ""): _AWAY,
    (Reason.COMPONENT_UNHEALTHY, ""): _AWAY,
    (Reason.NOT_CONVERGED, ""): _AWAY,
    (Reason.UNKNOWN, ""): _AWAY,
    (Reason.POD_NOT_CREATED, ""): _any(Reason.WEBHOOK_UNAVAILABLE),
    (Reason.POD_NOT_REPLACEABLE, "webhook"): _any(Reason.WEBHOOK_UNAVAILABLE, Reason.POD_NOT_CREATED),
    (Reason.POD_NOT_REPLACEABLE, "policy"): _any(Reason.PERMISSION_MISSING),
    (Reason.POD_CANNOT_START, ""): (*_RUNTIME, (Reason.NODE_CONDITION, "")),
    (Reason.KUBELET_UNREACHABLE, ""): ((Reason.COMPONENT_UNHEALTHY, "kubelet"),),
    (Reason.POD_UNREACHABLE, ""): _any(Reason.TUNNEL_BLOCKED, Reason.TUNNEL_MTU),
    (Reason.NEW_SERVICE_UNREACHABLE, ""): _PROXY,
    (Reason.POD_DNS_FAILED, ""): (*_addon("coredns"), (Reason.LOCAL_DNS_FAILED, "")),
    (Reason.DNS_TIMEOUT, ""): _HOST_DNS,
    (Reason.DNS_FAILED, ""): _HOST_DNS,
    (Reason.SERVICE_UNREACHABLE, ""): (*_PROXY, (Reason.NEW_SERVICE_UNREACHABLE, "")),
    (Reason.CONNECTIVITY_NOT_CHECKED, ""): (
        *_RUNTIME,
        *_PROXY,
        *_any(Reason.API_NOT_CHECKED, Reason.WEBHOOK_UNAVAILABLE),
    ),
    (Reason.ETCD_MEMBER_STOPPED, ""): _any(Reason.ETCD_QUORUM_LOST),
    (Reason.OPERATION_FAILED, "etcd-snapshot"): _any(Reason.ETCD_QUORUM_LOST),
    (Reason.WORKLOADS_NOT_CHECKED, ""): _any(Reason.API_NOT_CHECKED, Reason.WEBHOOK_UNAVAILABLE),
    (Reason.HOST_CHECK_FAILED, findings.DISK_SPACE.id): ((Reason.NODE_CONDITION, "DiskPressure"),),
    (Reason.HOST_CHECK_FAILED, findings.FREE_MEMORY.id): ((Reason.NODE_CONDITION, "MemoryPressure"),),
}
"""A symptom → the errors that explain it on their hosts. It has no cycle, so one error always remains."""

_QUOTED = (Reason.HOST_CHECK_FAILED,)
"""Symptoms that say more than their cause, which therefore quotes them."""


def without_symptoms(found: Sequence[Problem]) -> tuple[Problem, ...]:
    """Return the findings that no other explains on all of their hosts."""
    errors: dict[Reason, list[int]] = {}
    for index, each in enumerate(found):
        if each.severity == "error":
            errors.setdefault(each.reason, []).append(index)
    kept = dict(enumerate(found))
    for index, each in enumerate(found):
        kinds = CAUSES.get((each.reason, each.subject)) or CAUSES.get((each.reason, ""), ())
        causes = [
            at for reason, subject in kinds for at in errors.get(reason, ()) if subject in ("", found[at].subject)
        ]
        causes = [at for at in causes if not found[at].hosts or not set(each.hosts).isdisjoint(found[at].hosts)]
        covered = {host for at in causes for host in found[at].hosts or each.hosts}
        if causes and covered.issuperset(each.hosts):
            del kept[index]
            if each.reason in _QUOTED and (cause := kept.get(causes[0])) and cause.hosts == each.hosts:
                detail = "; ".join(filter(None, (cause.detail, each.message, each.detail)))
                kept[causes[0]] = replace(cause, detail=detail)
    return tuple(kept.values())
