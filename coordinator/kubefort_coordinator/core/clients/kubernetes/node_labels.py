"""Set node labels, taints, annotations and pod CIDRs as kubeadm does (phases/markcontrolplane, patchnode)."""

from __future__ import annotations

from kubefort.model.document import Object
from kubefort.model.hosts.spec import Node
from kubefort.model.hosts.status import CONTAINERD_SOCKET, NodeStatus
from kubefort.model.operations.operation import NodeChange
from kubefort.model.settings.cluster import CONTROL_PLANE, Cluster, Taint
from kubefort.model.versions import FORMER_ROLE_KEY, NO_BALANCERS, ROLE_KEY, parse, rules

from kubefort_coordinator.core.clients.kubernetes import out_of_service

CRI_SOCKET = "kubeadm.alpha.kubernetes.io/cri-socket"
_ROLE_TAINT = Taint(ROLE_KEY, "NoSchedule")


def label_change_patch(current: Object, change: NodeChange) -> Object:
    """Return the merge patch that applies an operator's change to the node `current`. See `node_patch`."""
    present = current["metadata"].get("labels") or {}
    labels = {key: value for key, value in change.labels.items() if present.get(key) != value}
    taints = list((current.get("spec") or {}).get("taints") or [])
    fenced = [taint for taint in taints if out_of_service.is_own(taint)]
    remaining = [
        taint for taint in taints if taint in fenced or not _named(taint["key"], taint["effect"], change.untaint)
    ]
    merged = merge_taints(merge_taints(remaining, [_object(taint) for taint in change.taints]), fenced)
    return _patch(current, {"labels": labels} if labels else {}, {"taints": merged} if merged != taints else {})


def apply_label_change(
    labels: dict[str, str], taints: tuple[Taint, ...], change: NodeChange
) -> tuple[dict[str, str], tuple[Taint, ...]]:
    """Return the labels and taints that result from a change."""
    changed = {key: value for key, value in (labels | change.labels).items() if value is not None}
    kept = {(t.key, t.effect): t for t in taints if not _named(t.key, t.effect, change.untaint)}
    return changed, tuple((kept | {(t.key, t.effect): t for t in change.taints}).values())


def _named(key: str, effect: str, names: tuple[str, ...]) -> bool:
    return key in names or f"{key}:{effect}" in names


def _object(taint: Taint) -> Object:
    return {"key": taint.key, "effect": taint.effect} | ({"value": taint.value} if taint.value else {})


def workloads_change(cluster: Cluster, own: tuple[Taint, ...]) -> NodeChange:
    """Return the change that makes a control-plane node follow `controlPlaneWorkloads`. Its `own` taints stay."""
    if cluster.control_plane_workloads:
        keys = (ROLE_KEY, FORMER_ROLE_KEY)  # an adopted node can still have the former taint
        kept = tuple(each for each in own if each.key in keys)
        return NodeChange({NO_BALANCERS: None}, kept, tuple(f"{key}:NoSchedule" for key in keys))
    return NodeChange({ROLE_KEY: "", NO_BALANCERS: ""}, (_ROLE_TAINT,))


def is_untainted(before: bool, change: NodeChange) -> bool:
    """Return whether an operator has removed the control-plane taint, and not set it again, after this change."""
    removes = _named(ROLE_KEY, "NoSchedule", change.untaint)
    return (before or removes) and not any(is_role_taint(_object(taint)) for taint in change.taints)


def is_role_taint(taint: Object) -> bool:
    """Return whether this is the taint that keeps ordinary pods off a control-plane node."""
    return (taint["key"], taint["effect"]) == (_ROLE_TAINT.key, _ROLE_TAINT.effect)


def lost_role_taint(node: Object) -> bool:
    """Return whether this is a control-plane node without its taint."""
    labels = node["metadata"].get("labels") or {}
    taints = (node.get("spec") or {}).get("taints") or ()
    return ROLE_KEY in labels and not any(map(is_role_taint, taints))


def node_patch(
    current: Object, node: Node, cluster: Cluster, status: NodeStatus | None = None, *, registering: bool = True
) -> Object:
    """Return a merge patch for KubernetesClient.patch_node, or {} if the node object `current` is up to date.

    Labels and taints from other sources are kept. The patch includes the resourceVersion: if the node has changed
    meanwhile, patch_node raises Unavailable, and the caller must read the node and try again.
    `status` is the last report of the host's agent.

    What an operator removed stays removed: a node gets the control-plane taint and NO_BALANCERS only together with its
    role label, and its own taints only while `registering`, which means that it joins or was restored from a snapshot.
    """
    table = rules(parse(cluster.kubernetes_version))
    is_control_plane = node.role == CONTROL_PLANE
    present = current["metadata"].get("labels") or {}
    is_new = is_control_plane and registering and ROLE_KEY not in present
    reserve = is_new and not cluster.control_plane_workloads
    labels = {key: "" for key in (ROLE_KEY, NO_BALANCERS) if is_control_plane and (reserve or key == ROLE_KEY)}
    socket = status.facts.cri_socket if status else CONTAINERD_SOCKET
    annotations = {CRI_SOCKET: f"unix://{socket}"} if table.cri_socket_annotation else {}
    metadata: Object = {}
    for key, wanted in (("labels", labels | node.labels), ("annotations", annotations)):
        changes = _missing(current["metadata"].get(key) or {}, wanted)
        if changes:
            metadata[key] = changes
    spec = current.get("spec") or {}
    taints = list(spec.get("taints") or [])
    own = [_object(taint) for taint in node.taints]
    roles = [taint for taint in taints if is_control_plane and is_role_taint(taint) and taint not in own]
    if registering and cluster.control_plane_workloads:
        taints = [taint for taint in taints if taint not in roles]
    elif reserve:
        taints = merge_taints(taints, [_object(_ROLE_TAINT)])
    return _patch(current, metadata, _spec(spec, merge_taints(taints, own if registering else []), node.pod_cidrs))


def _patch(current: Object, metadata: Object, spec: Object) -> Object:
    if not metadata and not spec:
        return {}
    version = current["metadata"].get("resourceVersion")
    if version:
        metadata = metadata | {"resourceVersion": version}
    return ({"metadata": metadata} if metadata else {}) | ({"spec": spec} if spec else {})


def _missing(present: Object, wanted: dict[str, str]) -> Object:
    return {key: value for key, value in wanted.items() if present.get(key) != value}


def _spec(present: Object, taints: list[Object], pod_cidrs: tuple[str, ...]) -> Object:
    spec: Object = {}
    if taints != (present.get("taints") or []):
        spec["taints"] = taints
    # podCIDR is immutable once set.
    if pod_cidrs and not present.get("podCIDR"):
        spec |= {"podCIDR": pod_cidrs[0], "podCIDRs": list(pod_cidrs)}
    return spec


def merge_taints(present: list[Object], wanted: list[Object]) -> list[Object]:
    """Return `present`, with the taints in `wanted` added or updated. Key and effect identify a taint."""
    by_identity = {(t["key"], t["effect"]): t for t in wanted}
    kept: list[Object] = []
    for taint in present:
        replacement = by_identity.pop((taint["key"], taint["effect"]), None)
        differs = replacement is not None and replacement.get("value", "") != taint.get("value", "")
        kept.append(replacement if replacement is not None and differs else taint)
    return [*kept, *by_identity.values()]
