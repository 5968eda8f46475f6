"""Look after the objects that Kubefort itself creates: those of its core components, and kubeadm's RBAC rules.

Only an object that the cluster is known to have had can be missing, so an adopted cluster gets none that it lacked.
"""

import asyncio
import contextlib
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from kubefort import findings
from kubefort.errors import InvalidInput
from kubefort.kubeadm.names import PROXY, PROXY_PORTS
from kubefort.model.document import Object
from kubefort.model.network.policies import WORKLOAD as ENFORCER
from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import Fix
from kubefort.model.reports.health import Finding
from kubefort.model.settings.addons import Addon
from kubefort.model.settings.cluster import Cluster
from kubefort.model.text import format_names
from msgspec.structs import replace

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.lifecycle.addons import content, inventory
from kubefort_coordinator.lifecycle.addons.memory import CoreObjects
from kubefort_coordinator.lifecycle.addons.records import ADDON_TABLE, ObjectIdentity, ObjectRef
from kubefort_coordinator.lifecycle.objects.manifests import addon_objects
from kubefort_coordinator.lifecycle.objects.manifests.coredns import PLACEMENT
from kubefort_coordinator.lifecycle.objects.manifests.rbac import rbac

DNS = "coredns"
COREFILE = ObjectRef("v1", "ConfigMap", DNS, "kube-system")
APPLY = "kfctl config view >current.yaml && kfctl apply -f current.yaml"

_CONCURRENT_READS = 4
_DNS_FAILURES = (findings.DNS_TIMEOUT.id, findings.DNS_FAILED.id, findings.POD_DNS_FAILED.id)
_PROXY_FAILURES = (findings.SERVICE_UNREACHABLE.id, findings.NEW_SERVICE_UNREACHABLE.id, findings.PROXY_UNHEALTHY.id)
_OPT_OUT_SETTINGS = {DNS: "dns: none", PROXY: "kubeProxy: {mode: none}", ENFORCER: "networkPolicies: ignored"}


class _PermissionEffect(NamedTuple):
    """What does not work without a permission. It is an error if applications notice, and otherwise a warning."""

    text: str
    is_error: bool = False


_EFFECTS = {
    "system:coredns": _PermissionEffect("CoreDNS cannot follow changes to Services", is_error=True),
    DNS: _PermissionEffect("CoreDNS cannot follow changes to Services or get new pods", is_error=True),
    "kubeadm:node-proxier": _PermissionEffect("kube-proxy cannot follow changes to Services", is_error=True),
    f"ServiceAccount {PROXY}": _PermissionEffect(
        "kube-proxy cannot follow changes to Services or get new pods", is_error=True
    ),
    ENFORCER: _PermissionEffect("network policies are not enforced for new pods and policies", is_error=True),
    "kubeadm:cluster-admins": _PermissionEffect("admin.conf does not work"),
    "kubeadm:apiserver-kubelet-client": _PermissionEffect("kubectl logs and exec may be refused"),
    "kubeadm:node-autoapprove-certificate-rotation": _PermissionEffect("kubelets cannot renew their own certificates"),
}
"""The effect of a missing permission, by its "KIND NAME" or else by its name."""
_DEFAULT_EFFECT = _PermissionEffect("`kubeadm join` does not work")


def ref_of(wanted: Object) -> ObjectRef:
    metadata = wanted["metadata"]
    return ObjectRef(wanted["apiVersion"], wanted["kind"], metadata["name"], metadata.get("namespace", ""))


def component_of(ref: ObjectRef) -> str | None:
    """Return the component that an object belongs to: DNS, PROXY or ENFORCER, or None for kubeadm's RBAC rules."""
    if ref.name == ENFORCER:
        return ENFORCER
    if "dns" in ref.name:
        return DNS
    if "prox" in ref.name:  # "kube-proxy" and "kubeadm:node-proxier"
        return PROXY
    return None


def wanted(coordinator: Coordinator, cluster: Cluster | None = None) -> dict[ObjectRef, Object]:
    """Return the objects that cluster.yaml asks for, except those that one of its add-ons has taken over."""
    cluster = cluster or coordinator.records.require_cluster().in_effect
    objects: list[Object] = []
    with contextlib.suppress(InvalidInput):  # the bundle is missing
        objects = addon_objects(cluster, coordinator.publisher.artifacts())
    objects += rbac()

    taken_over: set[ObjectIdentity] = set()
    for record in ADDON_TABLE.all(coordinator.records):
        taken_over.update(ref.identity for ref in record.objects)
    by_ref = {ref_of(object_): object_ for object_ in objects}
    return {ref: object_ for ref, object_ in by_ref.items() if ref.identity not in taken_over}


def displaces(coordinator: Coordinator, addon: Addon, components: Collection[str]) -> bool:
    """Return whether an add-on conflicts with one of `components`, which are DNS, PROXY or both.

    It does if it has a workload of the same name in kube-system, or if it uses a port of kube-proxy.
    """
    text = "\n".join(content.texts(coordinator, addon))
    if PROXY in components and any(re.search(rf":{port}\b", text) for port in PROXY_PORTS):
        return True
    if addon.chart:
        # The chart is not rendered. Charts usually name their workloads after the release, or `fullnameOverride`.
        names = [addon.name, *re.findall(r"fullnameOverride\W+([\w-]+)", text)]
        return addon.namespace == "kube-system" and any(name in components for name in names)
    for object_ in content.objects(coordinator, addon):
        if object_["kind"] in ("Deployment", "DaemonSet"):
            namespace = object_["metadata"].get("namespace") or addon.namespace
            if namespace == "kube-system" and object_["metadata"]["name"] in components:
                return True
    return False


def remember(coordinator: Coordinator, present: Iterable[ObjectRef]) -> None:
    """Record that the cluster has these objects, and forget those that it no longer needs."""
    recorded = set(coordinator.records.require_cluster().core_objects)
    recorded.update(str(ref) for ref in present)
    needed = {str(ref) for ref in wanted(coordinator)}
    coordinator.publisher.update_cluster(core_objects=tuple(sorted(recorded & needed)))


async def check(coordinator: Coordinator, api: KubernetesClient, *, permissions: bool = True) -> None:
    """Read the objects, and note in CoreObjects which are missing or have changed. Raises the client's errors.

    It also adds newly seen objects to the cluster's record, and keeps a copy of CoreDNS's Corefile for
    `put_back`.

    If `permissions` is false, skip the objects that grant permissions, unless they were missing in the last
    check.
    """
    state = coordinator.memory(CoreObjects)
    refs = list(wanted(coordinator))
    if not permissions:
        refs = [ref for ref in refs if not inventory.grants_permissions(ref) or ref in state.missing]
    live_metadata = await _read_metadata(api, refs)
    existing = {ref: live for ref, live in live_metadata.items() if live}

    # An object counts as missing only if it is recorded, which shows that it has existed.
    recorded = coordinator.records.require_cluster().core_objects
    unrecorded = [ref for ref in existing if str(ref) not in recorded]
    if unrecorded:
        remember(coordinator, unrecorded)
    state.missing = tuple(ref for ref in refs if live_metadata[ref] is None and str(ref) in recorded)

    versions = {ref: live.get("generation") or live.get("resourceVersion") for ref, live in existing.items()}
    is_corefile_new_or_changed = COREFILE in versions and versions[COREFILE] != state.versions.get(COREFILE)
    if is_corefile_new_or_changed:
        config_map = await api.get(COREFILE.kind, COREFILE.name, COREFILE.namespace)
        if config_map and config_map.get("data"):
            state.corefile = config_map["data"]
    was_any_edited = any(ref in state.versions and state.versions[ref] != version for ref, version in versions.items())
    if was_any_edited:
        state.edits += 1
    state.versions.update(versions)


async def _read_metadata(api: KubernetesClient, refs: Sequence[ObjectRef]) -> dict[ObjectRef, Object | None]:
    """Return the metadata of each object, or None if it does not exist."""
    limit = asyncio.Semaphore(_CONCURRENT_READS)

    async def read(ref: ObjectRef) -> Object | None:
        async with limit:
            return await api.metadata(ref.kind, ref.name, ref.namespace, ref.api_version)

    results = await asyncio.gather(*(read(ref) for ref in refs))
    return dict(zip(refs, results, strict=True))


def repairable(coordinator: Coordinator) -> list[ObjectRef]:
    """Return the missing objects that may be put back without asking. Uses the result of the last `check`."""
    return [ref for ref in coordinator.memory(CoreObjects).missing if not inventory.grants_permissions(ref)]


async def put_back(coordinator: Coordinator, refs: Collection[ObjectRef]) -> None:
    """Create these objects. CoreDNS's ConfigMap gets the Corefile that it last had, with the owner's edits.

    If DNS fails and that ConfigMap is CoreDNS's only deleted object, it gets Kubefort's Corefile instead: deleting it
    is how an operator gives up the edits.
    """
    state = coordinator.memory(CoreObjects)
    dns_refs = [ref for ref in refs if component_of(ref) == DNS]
    resets_corefile = _is_dns_failing(coordinator) and dns_refs == [COREFILE]
    for ref, object_ in wanted(coordinator).items():
        if ref not in refs:
            continue
        if ref == COREFILE and state.corefile and not resets_corefile:
            await coordinator.kubernetes().create_if_missing({**object_, "data": state.corefile})
        else:
            await coordinator.kubernetes().create_if_missing(object_)
    state.missing = tuple(ref for ref in state.missing if ref not in refs)


def _is_dns_failing(coordinator: Coordinator) -> bool:
    """Return whether a control-plane host or a connectivity check reports that DNS fails."""
    for host in coordinator.hosts.control_planes():
        status = coordinator.sessions.session(host.name).status
        if status and status.checks and any(host_check.name in _DNS_FAILURES for host_check in status.checks):
            return True
    for result in coordinator.connectivity.by_node.values():
        if any(fault.step == "dns" and fault.kind == "failed" for fault in result.faults):
            return True
    return False


def problems(missing: Sequence[ObjectRef]) -> Iterator[Finding]:
    """Yield a finding for each component that lacks objects, and for each effect of missing permissions."""
    permissions = [ref for ref in missing if inventory.grants_permissions(ref)]
    other_objects = [ref for ref in missing if not inventory.grants_permissions(ref)]
    for component in (DNS, PROXY, ENFORCER):
        names = [str(ref) for ref in other_objects if component_of(ref) == component]
        if names:
            yield _missing_objects_finding(component, names)

    refs_by_effect: dict[_PermissionEffect, list[ObjectRef]] = {}
    for ref in permissions:
        refs_by_effect.setdefault(_effect_of(ref), []).append(ref)
    for effect, refs in refs_by_effect.items():
        yield _missing_permissions_finding(effect, refs)


def _missing_objects_finding(component: str, names: list[str]) -> Finding:
    verb = "does" if len(names) == 1 else "do"
    message = f"{format_names(names)} {verb} not exist"
    setting = _OPT_OUT_SETTINGS[component]
    detail = f"Kubefort puts back what is deleted within a minute, unless cluster.yaml has `{setting}`"
    fix = fixes.run(*fixes.script(APPLY), when="puts it back now")
    return findings.ADDON_MISSING.report(message, detail, fixes=(fix,), subject=component)


def _effect_of(permission: ObjectRef) -> _PermissionEffect:
    kind_and_name = f"{permission.kind} {permission.name}"
    if kind_and_name in _EFFECTS:
        return _EFFECTS[kind_and_name]
    return _EFFECTS.get(permission.name, _DEFAULT_EFFECT)


def _missing_permissions_finding(effect: _PermissionEffect, refs: Sequence[ObjectRef]) -> Finding:
    command = APPLY
    if effect.is_error:
        # The pods have tokens of the old ServiceAccount, or wait long before they try again.
        command += f" && {_restart_command(refs[0])}"
    names = format_names([str(ref) for ref in refs])
    return findings.PERMISSION_MISSING.report(
        f"{effect.text} without {names}",
        "it was deleted, and Kubefort never grants permissions again by itself",
        fixes=(fixes.run(*fixes.script(command), when="grants the permissions again"),),
        severity="error" if effect.is_error else "warning",
        subject=component_of(refs[0]) or "",
    )


async def with_edits(coordinator: Coordinator, api: KubernetesClient, reported: Sequence[Finding]) -> list[Finding]:
    """Add to each failure of DNS or Services the edited objects that may explain it. Raises the client's errors."""
    is_single_node = len(coordinator.hosts.members()) == 1
    edits_by_component: dict[str, dict[ObjectRef, list[str]]] = {}
    explained: list[Finding] = []
    for finding in reported:
        component = _suspected_component(finding, is_single_node=is_single_node)
        if component is None:
            explained.append(finding)
            continue
        if component not in edits_by_component:
            edits_by_component[component] = await _find_edits(coordinator, api, component)
        explained.append(_explain_by_edits(finding, edits_by_component[component]))
    return explained


def _suspected_component(finding: Finding, *, is_single_node: bool) -> str | None:
    """Return DNS or PROXY if an edit of that component's objects can explain an error, and otherwise None."""
    if finding.severity != "error":
        return None
    # An edit of CoreDNS would not affect only one of several hosts.
    if finding.reason in _DNS_FAILURES and (is_single_node or len(finding.hosts) > 1):
        return DNS
    if finding.reason in _PROXY_FAILURES:
        return PROXY
    return None


def _explain_by_edits(finding: Finding, edited_paths: Mapping[ObjectRef, list[str]]) -> Finding:
    """Return the finding with the edited objects in its detail, and with fixes that undo the edits."""
    if not edited_paths:
        return finding
    edits = ", ".join(f"{ref} ({format_names(paths)})" for ref, paths in edited_paths.items())
    undo_fixes: list[Fix] = []
    for ref in edited_paths:
        undo_fixes += _undo_fixes(ref)
    return replace(
        finding,
        detail=f"edited since Kubefort installed it: {edits}; {finding.detail}",
        fixes=fixes.ordered((*undo_fixes, *finding.fixes)),
    )


def _undo_fixes(ref: ObjectRef) -> Iterator[Fix]:
    """Yield the ways to undo an edit: by hand, or by deleting the object if Kubefort then puts it back."""
    then_restart = f" && {_restart_command(ref)}" if ref.kind == "ConfigMap" else ""
    edit = fixes.script(inventory.kubectl("edit", ref) + then_restart)
    yield fixes.by_hand("if the edit is the cause, undo it", *edit)
    if not inventory.grants_permissions(ref):
        delete = fixes.script(inventory.kubectl("delete", ref) + then_restart)
        yield fixes.run(*delete, when="gives up all edits, and Kubefort puts back its own", destructive=True)


def _restart_command(ref: ObjectRef) -> str:
    """Return the command that restarts the component to which the object belongs."""
    component = component_of(ref) or PROXY
    workload = f"deployment/{DNS}" if component == DNS else f"daemonset/{component}"
    return f"kubectl -n kube-system rollout restart {workload}"


async def _find_edits(coordinator: Coordinator, api: KubernetesClient, component: str) -> dict[ObjectRef, list[str]]:
    """Return the edited objects of a component, each with the paths of the fields that differ from Kubefort's."""
    edited_paths: dict[ObjectRef, list[str]] = {}
    for ref, expected in wanted(coordinator).items():
        if component_of(ref) != component:
            continue
        live = await api.get(ref.kind, ref.name, ref.namespace, ref.api_version)
        if not live:
            continue
        # The owner is free to change these fields.
        ignored = ["metadata", "replicas"]
        if component == DNS:
            ignored += PLACEMENT
        elif ref.kind == "DaemonSet":
            ignored.append("resources")
        if paths := list(differences(expected, live, ignored)):
            edited_paths[ref] = paths
    return edited_paths


def differences(expected: Any, live: Any, ignored: Collection[str], path: str = "") -> Iterator[str]:
    """Yield the paths, such as "spec.ports[0].name", at which `live` differs from `expected`.

    `live` may have further fields, except in a selector. Keys in `ignored` are skipped at any depth, and all empty
    values count as equal. `path` is the location of the two values.
    """
    is_selector = path.lower().endswith("selector")
    if isinstance(expected, Mapping) and isinstance(live, Mapping) and not is_selector:
        for key in expected:
            if key not in ignored:
                yield from differences(expected[key], live.get(key), ignored, f"{path}.{key}".lstrip("."))
    elif isinstance(expected, list) and isinstance(live, list) and len(expected) == len(live):
        for index, expected_item in enumerate(expected):
            yield from differences(expected_item, live[index], ignored, f"{path}[{index}]")
    else:
        both_are_empty = not expected and not live
        if expected != live and not both_are_empty:
            yield path
