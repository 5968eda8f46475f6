"""Where CoreDNS runs, what of its owner's settings stays, and whether it depends on one host."""

from typing import Any

import pytest
from kubefort_coordinator.features.host_failure import dns_placement
from kubefort_coordinator.features.host_failure.dns_placement import DnsCandidateNode
from kubefort_coordinator.lifecycle.health import single_points
from kubefort_coordinator.lifecycle.objects.manifests.coredns import missing_placement

SPREAD = missing_placement({})
ROLE = {"key": "node-role.kubernetes.io/control-plane", "effect": "NoSchedule"}


def nodes(text: str) -> dict[str, DnsCandidateNode]:
    """Parse names such as "a1 b1-": the letter is the rack, "x" is none, and "-" closes the node."""
    return {name[:2]: DnsCandidateNode(name[0].strip("x"), True, "-" not in name) for name in text.split()}


@pytest.mark.parametrize(
    ("cluster", "placed", "moved_from"),
    [
        ("x1", "x1 x1", ""),
        ("x1 x2", "x1 x1", "x1"),
        ("x1 x2-", "x1 x1", ""),
        ("x1 x2 x3", "x1 x2", ""),
        ("x1 x2", "x1 x2 x2", ""),
        ("x1 x2 x3", "x1 x2 x2", "x2"),
        ("a1 a2 b1", "a1 a2", "a1"),
        ("a1 a2 b1-", "a1 a2", ""),
        ("a1 a2 x1", "a1 a2", ""),
        ("a1 b1 c1", "a1 b1", ""),
    ],
)
def test_a_pod_moves_only_to_a_free_host_or_rack(cluster: str, placed: str, moved_from: str) -> None:
    pods = {f"pod-{number}": node for number, node in enumerate(placed.split())}
    assert pods.get(dns_placement.to_move(SPREAD, pods, nodes(cluster)) or "", "") == moved_from
    assert dns_placement.to_move({}, pods, nodes(cluster)) is None, "the owner has removed the anti-affinity"


def required(operator: str) -> dict[str, Any]:
    terms = [{"matchExpressions": [{"key": "dns", "operator": operator, "values": ["yes"]}]}]
    return {
        "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}}
    }


@pytest.mark.parametrize(
    ("pod", "taint", "suits", "is_open"),
    [
        ({}, None, True, True),
        ({}, ROLE, False, False),
        ({"tolerations": [ROLE]}, ROLE, True, True),
        ({}, {"key": "node.kubernetes.io/disk-pressure", "effect": "NoSchedule"}, True, False),
        ({"nodeSelector": {"dns": "no"}}, None, False, False),
        (required("In"), None, True, True),
        (required("NotIn"), None, False, False),
    ],
)
def test_the_owners_placement_decides_which_nodes_count(pod: Any, taint: Any, suits: bool, is_open: bool) -> None:
    node = {
        "metadata": {"name": "n", "labels": {"dns": "yes"}},
        "spec": {"taints": [taint] if taint else []},
        "status": {"conditions": [{"type": "Ready", "status": "True"}]},
    }
    assert dns_placement.node_of(node, pod) == DnsCandidateNode("", suits, is_open)


@pytest.mark.parametrize(
    ("count", "ours", "size", "wanted"),
    [
        (2, None, 5, 2),
        (2, None, 100, 7),
        (7, 7, 20, 2),
        (3, None, 100, 3),
        (2, 7, 100, 2),
        (0, None, 5, 0),
        (2, 2, 5000, 64),
    ],
)
def test_replicas_follow_the_cluster_until_the_owner_sets_them(count: int, ours: int, size: int, wanted: int) -> None:
    annotations = {dns_placement.REPLICAS: str(ours)} if ours else {}
    assert (
        dns_placement.replicas({"metadata": {"annotations": annotations}, "spec": {"replicas": count}}, size) == wanted
    )


@pytest.mark.parametrize(
    ("cluster", "wanted"), [("x1", False), ("x1 x2", False), ("x1 x2- x3-", True), ("x1- x2- x3-", False)]
)
def test_the_budget_blocks_no_drain_that_cannot_end(cluster: str, wanted: bool) -> None:
    assert dns_placement.needs_budget(nodes(cluster)) == wanted


def test_only_what_the_owner_has_not_set_is_completed() -> None:
    assert [each.get("tolerationSeconds") for each in missing_placement({"tolerations": [ROLE]})["tolerations"]] == [
        None,
        30,
    ]
    assert missing_placement(SPREAD) == {}
    assert missing_placement(required("In") | {"tolerations": [{"operator": "Exists"}]}) == {}


def running(node: str, ready: str = "True", **metadata: str) -> dict[str, Any]:
    status = {"conditions": [{"type": "Ready", "status": ready}]}
    return {"metadata": metadata, "spec": {"nodeName": node}, "status": status}


def test_doctor_warns_if_the_serving_pods_share_a_host() -> None:
    pods = [running("cp1"), running("cp1"), running("w1", "False"), running("w2", deletionTimestamp="now")]
    assert [each.reason for each in single_points.problems(pods)] == ["DNSOnOneHost"]
    assert [*single_points.problems([*pods, running("w1")])] == []
