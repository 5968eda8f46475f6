"""Where the replacement of a pod on the cordoned node "a" can go."""

from dataclasses import replace
from unittest import mock

import pytest
from kubefort.model.document import Object
from kubefort_coordinator.lifecycle.rollout.rules import placement
from kubefort_coordinator.lifecycle.rollout.rules.placement import Placement
from kubefort_coordinator.lifecycle.rollout.rules.view import DisruptionBudget, PodView, View
from kubefort_coordinator.lifecycle.workloads import scheduling

from tests.support.coordinator.views import NAMESPACE, on_local_volumes, pods, view

PORT: Object = {"containers": [{"ports": [{"hostPort": 80}]}]}


def term(app: str, **selector: object) -> Object:
    return {"topologyKey": "name", "labelSelector": {"matchLabels": {"app": app}, **selector}}


def affinity(kind: str, app: str, **selector: object) -> Object:
    return {"affinity": {kind: {"requiredDuringSchedulingIgnoredDuringExecution": [term(app, **selector)]}}}


def spread(**fields: object) -> Object:
    rule = {**term("web"), "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule", **fields}
    return {"topologySpreadConstraints": [rule]}


def find_node(cluster: View) -> str | None:
    """Evict the first pod, and return the node of its replacement."""
    estimate = Placement(cluster)
    estimate.cordoned.add("a")
    estimate.remove(cluster.pods[0])
    return estimate.find_node(cluster.pods[0])


@pytest.mark.parametrize(
    ("running", "expected"),
    [
        (pods("web", "ab"), "c"),
        (pods("web", "a", cpu="2") + pods("rest", "bc", cpu="3"), None),
        (pods("web", "a", spec={"nodeSelector": {"name": "b"}}), "b"),
        (pods("web", "a", spec={"nodeSelector": {"name": "a"}}), None),
        (pods("web", "a", spec={"tolerations": [{"operator": "Exists"}]}), "a"),
        (on_local_volumes(pods("web", "a")), None),
        (pods("web", "a", spec=PORT) + pods("proxy", "bc", spec=PORT), None),
        (pods("web", "abc", spec=affinity("podAntiAffinity", "web")), None),
        (pods("web", "a") + pods("shy", "bc", spec=affinity("podAntiAffinity", "web")), None),
        (pods("web", "a", spec=affinity("podAffinity", "db")) + pods("db", "c"), "c"),
        (pods("web", "a", spec=affinity("podAffinity", "db")) + pods("db", "a"), None),
        (pods("web", "abc", spec=spread()), None),
        (pods("web", "abcc", spec=spread(nodeTaintsPolicy="Honor")), "b"),
        (pods("web", "abcc", spec=spread(whenUnsatisfiable="ScheduleAnyway")), "b"),
    ],
)
def test_the_node_of_a_replacement(running: list[PodView], expected: str | None) -> None:
    assert find_node(view(running, nodes="abc")) == expected


@pytest.mark.parametrize("fields", [{"is_ready": False}, {"taints": [{"key": "gpu", "effect": "NoSchedule"}]}])
def test_a_node_that_is_not_ready_or_is_tainted_takes_no_pod(fields: Object) -> None:
    cluster = view(pods("web", "a"), nodes="ab")
    assert find_node(replace(cluster, nodes=[cluster.nodes[0], cluster.nodes[1]._replace(**fields)])) is None


@pytest.mark.parametrize("holder", ["budget", "affinity"])
def test_a_huge_selector_counts_as_many_comparisons(holder: str) -> None:
    requirements = [{"key": f"key-{number}", "operator": "DoesNotExist"} for number in range(1000)]
    spec = affinity("podAffinity", "web", matchExpressions=requirements) if holder == "affinity" else {}
    running = [replace(pod, labels={"app": pod.name}) for pod in pods("web", "a" * 100, spec=spec)]
    budgets = [DisruptionBudget(NAMESPACE, "web", {"matchExpressions": requirements}, 1)] if holder == "budget" else []
    with (
        mock.patch.object(placement, "MAX_WORK", 1000),
        mock.patch.object(scheduling, "selects", wraps=scheduling.selects) as selects,
    ):
        find_node(replace(view(running), budgets=budgets))
    assert sum("matchExpressions" in call.args[0] for call in selects.call_args_list) < 10
