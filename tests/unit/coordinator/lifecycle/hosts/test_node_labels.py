"""Test node labels, taints, annotations and pod CIDRs per version, and that those of other sources are kept."""

from typing import Any

import pytest
from kubefort.model.hosts.spec import Node
from kubefort.model.hosts.status import Facts, NodeStatus
from kubefort.model.operations.operation import NodeChange
from kubefort.model.settings.cluster import Cluster, Role, Taint
from kubefort_coordinator.lifecycle.hosts.node_labels import (
    CRI_SOCKET,
    apply_label_change,
    label_change_patch,
    merge_taints,
    node_patch,
    workloads_change,
)

CONTROL_PLANE = "node-role.kubernetes.io/control-plane"
MASTER = "node-role.kubernetes.io/master"
BALANCERS = "node.kubernetes.io/exclude-from-external-load-balancers"


def node(role: Role, **more: Any) -> Node:
    return Node("m1", "10.0.0.1", role, **more)


@pytest.mark.parametrize(
    ("version", "labels", "taints", "annotated"),
    [
        ("v1.30.1", {CONTROL_PLANE, BALANCERS}, {CONTROL_PLANE}, True),
        ("v1.36.2", {CONTROL_PLANE, BALANCERS}, {CONTROL_PLANE}, False),
    ],
)
def test_control_plane_labels_and_taints_by_version(
    version: str, labels: set[str], taints: set[str], annotated: bool
) -> None:
    patch = node_patch({"metadata": {"name": "m1"}}, node("control-plane"), Cluster(version))
    assert set(patch["metadata"]["labels"]) == labels
    assert {t["key"] for t in patch["spec"]["taints"]} == taints
    assert (
        patch["metadata"].get("annotations", {}) == {CRI_SOCKET: "unix:///run/containerd/containerd.sock"}
    ) == annotated


def marked(*keys: str) -> dict[str, Any]:
    """Return a node that is labelled as a control-plane node, and has these taints."""
    taints = [{"key": key, "effect": "NoSchedule"} for key in keys]
    return {"metadata": {"labels": {CONTROL_PLANE: ""}}, "spec": {"taints": taints}}


@pytest.mark.parametrize("registering", [True, False])
def test_removed_taint_and_label_stay_removed(registering: bool) -> None:
    assert node_patch(marked(), node("control-plane"), Cluster("v1.36.2"), registering=registering) == {}


def test_declared_taint_is_set_only_while_registering() -> None:
    own = node("control-plane", taints=(Taint("own", "NoSchedule"),))
    assert node_patch(marked(), own, Cluster("v1.36.2"), registering=False) == {}
    assert node_patch(marked(), own, Cluster("v1.36.2")) == {"spec": marked("own")["spec"]}


@pytest.mark.parametrize("registering", [True, False])
def test_the_former_taint_of_an_adopted_node_is_left_to_the_operator(registering: bool) -> None:
    assert node_patch(marked(MASTER), node("control-plane"), Cluster("v1.36.2"), registering=registering) == {}


def test_allowing_workloads_also_removes_the_former_taint() -> None:
    change = workloads_change(Cluster("v1.36.2", control_plane_workloads=True), ())
    assert label_change_patch(marked(MASTER, CONTROL_PLANE, "own"), change)["spec"] == marked("own")["spec"]


def test_control_plane_that_runs_workloads_loses_a_restored_taint_but_keeps_the_operators() -> None:
    cluster, plain = Cluster("v1.36.2", control_plane_workloads=True), node("control-plane")
    assert node_patch({"metadata": {}}, plain, cluster) == {"metadata": marked()["metadata"]}
    assert node_patch(marked(CONTROL_PLANE, "other"), plain, cluster) == {"spec": marked("other")["spec"]}
    assert node_patch(marked(CONTROL_PLANE), plain, cluster, registering=False) == {}
    declared = node("control-plane", taints=(Taint(CONTROL_PLANE, "NoSchedule"),))
    assert node_patch(marked(CONTROL_PLANE), declared, cluster) == {}


def test_plain_worker_needs_no_patch() -> None:
    assert node_patch({"metadata": {"name": "w1", "resourceVersion": "5"}}, node("worker"), Cluster("v1.36.2")) == {}


def test_patch_includes_resource_version() -> None:
    current = {"metadata": {"name": "w1", "resourceVersion": "5"}}
    patch = node_patch(current, node("worker", labels={"zone": "a"}), Cluster("v1.36.2"))
    assert patch == {"metadata": {"labels": {"zone": "a"}, "resourceVersion": "5"}}


def test_pod_cidrs_are_set_only_once() -> None:
    worker = node("worker", pod_cidrs=("10.244.3.0/24", "fd00:3::/64"))
    fresh = node_patch({"metadata": {"name": "w1"}}, worker, Cluster("v1.36.2"))
    assert fresh["spec"] == {"podCIDR": "10.244.3.0/24", "podCIDRs": ["10.244.3.0/24", "fd00:3::/64"]}
    assert (
        node_patch({"metadata": {"name": "w1"}, "spec": {"podCIDR": "10.9.0.0/24"}}, worker, Cluster("v1.36.2")) == {}
    )


def test_up_to_date_node_needs_no_patch() -> None:
    wanted = node("control-plane", labels={"zone": "a"}, taints=(Taint("own", "NoExecute", "x"),))
    patch = node_patch({"metadata": {"name": "m1"}}, wanted, Cluster("v1.36.2"))
    assert (
        node_patch({"metadata": {"name": "m1", **patch["metadata"]}, "spec": patch["spec"]}, wanted, Cluster("v1.36.2"))
        == {}
    )


@pytest.mark.parametrize(
    ("present", "wanted", "merged"),
    [
        ([], [], []),
        ([{"key": "a", "effect": "NoSchedule"}], [], [{"key": "a", "effect": "NoSchedule"}]),
        (
            [{"key": "a", "effect": "NoSchedule", "timeAdded": "t"}],
            [{"key": "a", "effect": "NoSchedule"}],
            [{"key": "a", "effect": "NoSchedule", "timeAdded": "t"}],
        ),
        (
            [{"key": "a", "effect": "NoSchedule"}],
            [{"key": "a", "effect": "NoExecute"}],
            [{"key": "a", "effect": "NoSchedule"}, {"key": "a", "effect": "NoExecute"}],
        ),
        (
            [{"key": "a", "effect": "NoSchedule", "value": "1"}],
            [{"key": "a", "effect": "NoSchedule", "value": "2"}],
            [{"key": "a", "effect": "NoSchedule", "value": "2"}],
        ),
    ],
)
def test_merging_taints(
    present: list[dict[str, Any]], wanted: list[dict[str, Any]], merged: list[dict[str, Any]]
) -> None:
    assert merge_taints(present, wanted) == merged


CHANGE = NodeChange(
    labels={"disk": "ssd", "zone": None},
    taints=(Taint("gpu", "NoExecute", "a100"),),
    untaint=("old", "b:NoExecute"),
)


def test_label_change_keeps_other_labels_and_taints() -> None:
    taints = [{"key": "old", "effect": "NoSchedule"}, *({"key": "b", "effect": e} for e in ("NoSchedule", "NoExecute"))]
    current = {"metadata": {"labels": {"zone": "a", "x": "y"}, "resourceVersion": "5"}, "spec": {"taints": taints}}
    assert label_change_patch(current, CHANGE) == {
        "metadata": {"labels": {"disk": "ssd", "zone": None}, "resourceVersion": "5"},
        "spec": {"taints": [taints[1], {"key": "gpu", "effect": "NoExecute", "value": "a100"}]},
    }


def test_label_change_already_applied_needs_no_patch() -> None:
    taints = [{"key": "gpu", "effect": "NoExecute", "value": "a100"}]
    assert label_change_patch({"metadata": {"labels": {"disk": "ssd"}}, "spec": {"taints": taints}}, CHANGE) == {}


def test_apply_label_change_is_idempotent() -> None:
    labels, taints = apply_label_change(
        {"zone": "a", "x": "y"}, (Taint("old", "NoSchedule"), Taint("gpu", "NoExecute")), CHANGE
    )
    assert labels == {"disk": "ssd", "x": "y"}
    assert taints == (Taint("gpu", "NoExecute", "a100"),)
    assert apply_label_change(labels, taints, CHANGE) == (labels, taints)


def test_annotation_names_the_socket_of_the_host() -> None:
    status = NodeStatus(1, True, Facts("w1", "id", "10.0.0.1", cri_socket="/data/c.sock"))
    patch = node_patch({"metadata": {}}, Node("w1", "10.0.0.1", "worker"), Cluster("v1.30.1"), status)
    assert patch["metadata"]["annotations"] == {CRI_SOCKET: "unix:///data/c.sock"}
