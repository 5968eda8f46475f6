"""Set node labels, taints, annotations and pod CIDRs as kubeadm does (phases/markcontrolplane, patchnode)."""

from collections.abc import Mapping

from kubefort.kubeadm.node_pools import lasting
from kubefort.model.document import Object
from kubefort.model.hosts.spec import Node
from kubefort.model.hosts.status import CONTAINERD_SOCKET, NodeStatus
from kubefort.model.operations.operation import NodeChange
from kubefort.model.settings.cluster import CONTROL_PLANE, Cluster, Taint
from kubefort.model.versions import FORMER_ROLE_KEY, NO_BALANCERS, ROLE_KEY, parse, rules

from kubefort_coordinator.lifecycle.workloads import out_of_service

CRI_SOCKET = "kubeadm.alpha.kubernetes.io/cri-socket"
_ROLE_TAINT = Taint(ROLE_KEY, "NoSchedule")


def label_change_patch(current: Object, change: NodeChange) -> Object:
    """Return the merge patch that applies an operator's change to the node `current`. See `node_patch`.

    A taint for registration only is not added: its driver may have done its work already, and never remove it again.
    """
    present_labels = current["metadata"].get("labels") or {}
    changed_labels = _changed_entries(present_labels, {**change.restored_labels, **change.labels})
    metadata = {"labels": changed_labels} if changed_labels else {}

    present_taints = _taints_of(current)
    # An operator can neither remove nor replace the taint of a fence.
    fence_taints = [taint for taint in present_taints if out_of_service.is_own(taint)]
    taints = []
    for taint in present_taints:
        if taint in fence_taints or not _is_named_in(taint["key"], taint["effect"], change.untaint):
            taints.append(taint)
    added_taints = lasting((*change.restored_taints, *change.taints))
    taints = merge_taints(taints, [as_object(taint) for taint in added_taints])
    taints = merge_taints(taints, fence_taints)
    spec = {"taints": taints} if taints != present_taints else {}
    return _merge_patch(current, metadata, spec)


def apply_label_change(
    labels: dict[str, str], taints: tuple[Taint, ...], change: NodeChange
) -> tuple[dict[str, str], tuple[Taint, ...]]:
    """Return the labels and taints that result from a change."""
    merged_labels = labels | change.labels
    new_labels = {key: value for key, value in merged_labels.items() if value is not None}  # None removes a label
    new_taints: dict[tuple[str, str], Taint] = {}
    for taint in taints:
        if not _is_named_in(taint.key, taint.effect, change.untaint):
            new_taints[taint.key, taint.effect] = taint
    for taint in change.taints:
        new_taints[taint.key, taint.effect] = taint
    return new_labels, tuple(new_taints.values())


def _is_named_in(key: str, effect: str, names: tuple[str, ...]) -> bool:
    """Return whether `names` has a taint, as KEY or as KEY:EFFECT."""
    return key in names or f"{key}:{effect}" in names


def as_object(taint: Taint) -> Object:
    """Return a taint as a Node has it."""
    taint_object: Object = {"key": taint.key, "effect": taint.effect}
    if taint.value:
        taint_object["value"] = taint.value
    return taint_object


def _taints_of(node: Object) -> list[Object]:
    return list((node.get("spec") or {}).get("taints") or ())


def taints_on(node: Object) -> tuple[Taint, ...]:
    """Return the taints of a Node object."""
    return tuple(Taint(taint["key"], taint["effect"], taint.get("value", "")) for taint in _taints_of(node))


def workloads_change(cluster: Cluster, host_taints: tuple[Taint, ...]) -> NodeChange:
    """Return the change that makes a control-plane node follow `controlPlaneWorkloads`.

    `host_taints` are the taints that an operator has set on this host. They stay.
    """
    if not cluster.control_plane_workloads:
        return NodeChange(labels={ROLE_KEY: "", NO_BALANCERS: ""}, taints=(_ROLE_TAINT,))
    role_keys = (ROLE_KEY, FORMER_ROLE_KEY)  # an adopted node can still have the former taint
    kept_taints = tuple(taint for taint in host_taints if taint.key in role_keys)
    removed_taints = tuple(f"{key}:NoSchedule" for key in role_keys)
    return NodeChange(labels={NO_BALANCERS: None}, taints=kept_taints, untaint=removed_taints)


def is_untainted(change: NodeChange, *, was_untainted: bool) -> bool:
    """Return whether an operator has removed the control-plane taint, and not set it again, after this change."""
    sets_taint = any(is_role_taint(as_object(taint)) for taint in change.taints)
    if sets_taint:
        return False
    return was_untainted or _is_named_in(ROLE_KEY, "NoSchedule", change.untaint)


def is_role_taint(taint: Object) -> bool:
    """Return whether this is the taint that keeps ordinary pods off a control-plane node."""
    return bool(taint["key"] == _ROLE_TAINT.key and taint["effect"] == _ROLE_TAINT.effect)


def lost_role_taint(node: Object) -> bool:
    """Return whether this is a control-plane node without its taint."""
    labels = node["metadata"].get("labels") or {}
    return ROLE_KEY in labels and not any(is_role_taint(taint) for taint in _taints_of(node))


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
    present_labels = current["metadata"].get("labels") or {}
    is_new_control_plane = node.role == CONTROL_PLANE and registering and ROLE_KEY not in present_labels
    keep_workloads_off = is_new_control_plane and not cluster.control_plane_workloads

    labels: dict[str, str] = {}
    if node.role == CONTROL_PLANE:
        labels[ROLE_KEY] = ""
    if keep_workloads_off:
        labels[NO_BALANCERS] = ""
    labels.update(node.labels)
    metadata = _metadata_changes(current, labels, _wanted_annotations(cluster, status))

    taints = _taints_of(current)
    if registering:
        host_taints = [as_object(taint) for taint in node.taints]
        if keep_workloads_off:
            taints = merge_taints(taints, [as_object(_ROLE_TAINT)])
        elif node.role == CONTROL_PLANE and cluster.control_plane_workloads:
            # Let workloads run here: remove the control-plane taint, unless the host's own taints include it.
            taints = [taint for taint in taints if not is_role_taint(taint) or taint in host_taints]
        taints = merge_taints(taints, host_taints)
    return _merge_patch(current, metadata, _spec_changes(current, taints, node.pod_cidrs))


def _wanted_annotations(cluster: Cluster, status: NodeStatus | None) -> dict[str, str]:
    if not rules(parse(cluster.kubernetes_version)).cri_socket_annotation:
        return {}
    socket = status.facts.cri_socket if status else CONTAINERD_SOCKET
    return {CRI_SOCKET: f"unix://{socket}"}


def _merge_patch(current: Object, metadata: Object, spec: Object) -> Object:
    """Return a patch with these changes that fails if the node is no longer `current`, or {} if there are none."""
    if not metadata and not spec:
        return {}
    version = current["metadata"].get("resourceVersion")
    if version:
        metadata = metadata | {"resourceVersion": version}
    patch: Object = {}
    if metadata:
        patch["metadata"] = metadata
    if spec:
        patch["spec"] = spec
    return patch


def _changed_entries(present: Object, wanted: Mapping[str, str | None]) -> Object:
    return {key: value for key, value in wanted.items() if present.get(key) != value}


def _metadata_changes(current: Object, labels: dict[str, str], annotations: dict[str, str]) -> Object:
    changes: Object = {}
    if changed_labels := _changed_entries(current["metadata"].get("labels") or {}, labels):
        changes["labels"] = changed_labels
    if changed_annotations := _changed_entries(current["metadata"].get("annotations") or {}, annotations):
        changes["annotations"] = changed_annotations
    return changes


def _spec_changes(current: Object, taints: list[Object], pod_cidrs: tuple[str, ...]) -> Object:
    changes: Object = {}
    if taints != _taints_of(current):
        changes["taints"] = taints
    # podCIDR is immutable once set.
    if pod_cidrs and not (current.get("spec") or {}).get("podCIDR"):
        changes["podCIDR"] = pod_cidrs[0]
        changes["podCIDRs"] = list(pod_cidrs)
    return changes


def merge_taints(present: list[Object], wanted: list[Object]) -> list[Object]:
    """Return `present`, with the taints in `wanted` added or updated. Key and effect identify a taint."""
    to_add = {(taint["key"], taint["effect"]): taint for taint in wanted}
    merged: list[Object] = []
    for taint in present:
        replacement = to_add.pop((taint["key"], taint["effect"]), None)
        if replacement is not None and replacement.get("value", "") != taint.get("value", ""):
            merged.append(replacement)
        else:
            merged.append(taint)
    merged.extend(to_add.values())
    return merged
