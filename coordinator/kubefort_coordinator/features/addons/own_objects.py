"""Look after the objects that Kubefort itself creates: those of kube-proxy and CoreDNS, and kubeadm's RBAC rules.

Only an object that the cluster is known to have had can be missing, so an adopted cluster gets none that it lacked.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any

from kubefort import findings
from kubefort.errors import InvalidInput
from kubefort.kubeadm.names import PROXY, PROXY_PORTS
from kubefort.model.document import Object
from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import Fix
from kubefort.model.reports.health import Finding
from kubefort.model.settings.addons import Addon
from kubefort.model.settings.cluster import Cluster
from kubefort.model.text import format_names
from msgspec.structs import replace

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.clients.kubernetes.objects import addon_objects
from kubefort_coordinator.core.clients.kubernetes.objects.coredns import PLACEMENT
from kubefort_coordinator.core.clients.kubernetes.objects.rbac import rbac
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.features.addons import content, inventory
from kubefort_coordinator.features.addons.memory import CoreObjects
from kubefort_coordinator.features.addons.records import ADDON_TABLE, ObjectRef

DNS = "coredns"
COREFILE = ObjectRef("v1", "ConfigMap", DNS, "kube-system")
APPLY = "kfctl config view >current.yaml && kfctl apply -f current.yaml"

_AT_ONCE = 4
_DNS_FAILURES = (findings.DNS_TIMEOUT.id, findings.DNS_FAILED.id, findings.POD_DNS_FAILED.id)
_PROXY_FAILURES = (findings.SERVICE_UNREACHABLE.id, findings.NEW_SERVICE_UNREACHABLE.id, findings.PROXY_UNHEALTHY.id)
_OPT_OUT = {DNS: "dns: none", PROXY: "kubeProxy: {mode: none}"}
_EFFECTS = {
    # the name of a permission → what does not work without it, and whether applications notice
    "system:coredns": ("CoreDNS cannot follow changes to Services", True),
    DNS: ("CoreDNS cannot follow changes to Services or get new pods", True),
    "kubeadm:node-proxier": ("kube-proxy cannot follow changes to Services", True),
    f"ServiceAccount {PROXY}": ("kube-proxy cannot follow changes to Services or get new pods", True),
    "kubeadm:cluster-admins": ("admin.conf does not work", False),
    "kubeadm:apiserver-kubelet-client": ("kubectl logs and exec may be refused", False),
    "kubeadm:node-autoapprove-certificate-rotation": ("kubelets cannot renew their own certificates", False),
}
_OF_KUBEADM = ("`kubeadm join` does not work", False)


def ref_of(wanted: Object) -> ObjectRef:
    metadata = wanted["metadata"]
    return ObjectRef(wanted["apiVersion"], wanted["kind"], metadata["name"], metadata.get("namespace", ""))


def component_of(ref: ObjectRef) -> str:
    """Return DNS or PROXY, or "" for one of kubeadm's RBAC rules."""
    return DNS if "dns" in ref.name else PROXY if "prox" in ref.name else ""


def wanted(coordinator: Coordinator, cluster: Cluster | None = None) -> dict[ObjectRef, Object]:
    """Return the objects that cluster.yaml asks for, except those that one of its add-ons has taken over."""
    cluster = cluster or coordinator.records.require_cluster().in_effect
    found = list[Object]()
    with contextlib.suppress(InvalidInput):  # the bundle is missing
        found = addon_objects(cluster, coordinator.publisher.artifacts())
    found += rbac()
    taken = {ref.identity for each in ADDON_TABLE.all(coordinator.records) for ref in each.objects}
    return {ref: each for each in found if (ref := ref_of(each)).identity not in taken}


def displaces(coordinator: Coordinator, addon: Addon, components: Collection[str]) -> bool:
    """Return whether an add-on takes the name of DNS or PROXY in `components`, or a port of that PROXY."""
    texts = "\n".join(content.texts(coordinator, addon))
    if PROXY in components and any(re.search(rf":{port}\b", texts) for port in PROXY_PORTS):
        return True
    if addon.chart:
        names = [addon.name, *re.findall(r"fullnameOverride\W+([\w-]+)", texts)]
        return addon.namespace == "kube-system" and any(name in components for name in names)
    return any(
        each["metadata"]["name"] in components
        and (each["metadata"].get("namespace") or addon.namespace) == "kube-system"
        for each in content.objects(coordinator, addon)
        if each["kind"] in ("Deployment", "DaemonSet")
    )


def remember(coordinator: Coordinator, present: Iterable[ObjectRef]) -> None:
    """Record that the cluster has these objects, and forget those that it no longer needs."""
    known = {*coordinator.records.require_cluster().core_objects, *map(str, present)}
    coordinator.publisher.update_cluster(core_objects=tuple(sorted(known & set(map(str, wanted(coordinator))))))


async def check(coordinator: Coordinator, api: KubernetesClient, *, permissions: bool = True) -> None:
    """Update CoreObjects. Without `permissions`, read only the missing ones. Raises the client's errors."""
    state = coordinator.memory(CoreObjects)
    limit = asyncio.Semaphore(_AT_ONCE)
    refs = [ref for ref in wanted(coordinator) if permissions or not inventory.grants(ref) or ref in state.missing]

    async def read(ref: ObjectRef) -> Object | None:
        async with limit:
            return await api.metadata(ref.kind, ref.name, ref.namespace, ref.api_version)

    found = dict(zip(refs, await asyncio.gather(*map(read, refs)), strict=True))
    known = coordinator.records.require_cluster().core_objects
    if new := [ref for ref, live in found.items() if live and str(ref) not in known]:
        remember(coordinator, new)
    state.missing = tuple(ref for ref, live in found.items() if live is None and str(ref) in known)
    versions = {ref: live.get("generation") or live.get("resourceVersion") for ref, live in found.items() if live}
    if COREFILE in versions and versions[COREFILE] != state.versions.get(COREFILE):
        state.corefile = (await api.get(COREFILE.kind, DNS, COREFILE.namespace) or {}).get("data") or state.corefile
    state.edits += any(state.versions.get(ref, version) != version for ref, version in versions.items())
    state.versions |= versions


def repairable(coordinator: Coordinator) -> list[ObjectRef]:
    """Return the missing objects that may be put back without asking. Uses the result of the last `check`."""
    return [ref for ref in coordinator.memory(CoreObjects).missing if not inventory.grants(ref)]


async def put_back(coordinator: Coordinator, refs: Collection[ObjectRef]) -> None:
    """Create these objects. The Corefile returns as it was, unless it alone was deleted because DNS fails."""
    statuses = (coordinator.sessions.session(host.name).status for host in coordinator.hosts.control_planes())
    dns_fails = any(each.name in _DNS_FAILURES for status in statuses if status for each in status.checks or ())
    faults = (fault for each in coordinator.connectivity.by_node.values() for fault in each.faults)
    dns_fails |= any((fault.step, fault.kind) == ("dns", "failed") for fault in faults)
    starts_again = dns_fails and [ref for ref in refs if component_of(ref) == DNS] == [COREFILE]
    for ref, found in wanted(coordinator).items():
        if ref == COREFILE and coordinator.memory(CoreObjects).corefile and not starts_again:
            found = {**found, "data": coordinator.memory(CoreObjects).corefile}
        if ref in refs:
            await coordinator.kubernetes().create_if_missing(found)
    coordinator.memory(CoreObjects).missing = tuple(
        ref for ref in coordinator.memory(CoreObjects).missing if ref not in refs
    )


def problems(missing: Sequence[ObjectRef]) -> Iterator[Finding]:
    """Yield a finding for each component that lacks objects, and for each effect of missing permissions."""
    for component, setting in _OPT_OUT.items():
        if names := [str(ref) for ref in missing if component_of(ref) == component and not inventory.grants(ref)]:
            why = f"Kubefort puts back what is deleted within a minute, unless cluster.yaml has `{setting}`"
            what = f"{format_names(names)} {'does' if len(names) == 1 else 'do'} not exist"
            apply = fixes.run(*fixes.script(APPLY), when="puts it back now")
            yield findings.ADDON_MISSING.report(what, why, fixes=(apply,), subject=component)
    effects: dict[tuple[str, bool], list[ObjectRef]] = {}
    for ref in filter(inventory.grants, missing):
        effects.setdefault(_EFFECTS.get(f"{ref.kind} {ref.name}") or _EFFECTS.get(ref.name, _OF_KUBEADM), []).append(
            ref
        )
    for (effect, is_error), refs in effects.items():
        component = component_of(refs[0])
        line = APPLY
        if is_error:  # the pods have tokens of the old ServiceAccount, or wait long before they try again
            line += f" && {_restart(component)}"
        grant = fixes.run(*fixes.script(line), when="grants the permissions again")
        what = f"{effect} without {format_names(list(map(str, refs)))}"
        why = "it was deleted, and Kubefort never grants permissions again by itself"
        yield findings.PERMISSION_MISSING.report(
            what, why, fixes=(grant,), severity="error" if is_error else "warning", subject=component
        )


async def with_edits(coordinator: Coordinator, api: KubernetesClient, found: Sequence[Finding]) -> list[Finding]:
    """Add to each failure of DNS or Services the edited objects that may explain it. Raises the client's errors."""
    is_alone = len(coordinator.hosts.members()) == 1
    edits = dict[str, dict[ObjectRef, list[str]]]()

    async def explained(problem: Finding) -> Finding:
        is_of_dns = problem.reason in _DNS_FAILURES and (is_alone or len(problem.hosts) > 1)
        component = DNS if is_of_dns else PROXY if problem.reason in _PROXY_FAILURES else ""
        if not component or problem.severity != "error":
            return problem
        if component not in edits:
            edits[component] = await _edits(coordinator, api, component)
        names = ", ".join(f"{ref} ({format_names(paths)})" for ref, paths in edits[component].items())
        todo = fixes.ordered((*(fix for ref in edits[component] for fix in _undo(ref)), *problem.fixes))
        detail = f"edited since Kubefort installed it: {names}; {problem.detail}"
        return replace(problem, detail=detail, fixes=todo) if names else problem

    return [await explained(each) for each in found]


def _undo(ref: ObjectRef) -> Iterator[Fix]:
    then = [_restart(component_of(ref))] if ref.kind == "ConfigMap" else []
    edit, delete = (fixes.script(" && ".join((inventory.kubectl(verb, ref), *then))) for verb in ("edit", "delete"))
    yield fixes.by_hand("if the edit is the cause, undo it", *edit)
    if not inventory.grants(ref):
        yield fixes.run(*delete, when="gives up all edits, and Kubefort puts back its own", destructive=True)


def _restart(component: str) -> str:
    return f"kubectl -n kube-system rollout restart {'deployment' if component == DNS else 'daemonset'}/{component}"


async def _edits(coordinator: Coordinator, api: KubernetesClient, component: str) -> dict[ObjectRef, list[str]]:
    found = {}
    for ref, own in wanted(coordinator).items():
        if component_of(ref) == component and (
            live := await api.get(ref.kind, ref.name, ref.namespace, ref.api_version)
        ):
            owned = PLACEMENT if component == DNS else ("resources",) if ref.kind == "DaemonSet" else ()
            found[ref] = list(differences(own, live, ("metadata", "replicas", *owned)))
    return {ref: paths for ref, paths in found.items() if paths}


def differences(own: Any, live: Any, ignored: Collection[str], path: str = "") -> Iterator[str]:
    """Yield the paths at which `live` has other values. It may have further fields, except in a selector."""
    if isinstance(own, Mapping) and isinstance(live, Mapping) and not path.lower().endswith("selector"):
        for key in (key for key in own if key not in ignored):
            yield from differences(own[key], live.get(key), ignored, f"{path}.{key}".lstrip("."))
    elif isinstance(own, list) and isinstance(live, list) and len(own) == len(live):
        for index, pair in enumerate(zip(own, live, strict=True)):
            yield from differences(*pair, ignored, f"{path}[{index}]")
    elif own != live and (own or live):
        yield path
