"""The plan for a viewer names the changes, and neither shows nor compares a secret."""

import json
from typing import Any

import pytest
from kubefort.errors import InvalidInput
from kubefort.model import document
from kubefort.model.operations.operation import Plan
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.lifecycle.apply import view, viewer_plan

from tests.support.coordinator.settings import HOSTS, KEYS, NEEDS, SAMPLES, SECRET, create

HEADER = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster"}


def compare(coordinator: Coordinator, data: dict[str, Any]) -> Plan:
    return viewer_plan.plan(json.dumps(HEADER | data).encode(), "cluster.yaml", coordinator)


def files_of(coordinator: Coordinator) -> dict[str, bytes]:
    """Return all files but SQLite's index, in which a reader leaves its mark."""
    paths = [path for path in coordinator.directory.rglob("*") if path.is_file() and not path.name.endswith("-shm")]
    return {str(path): path.read_bytes() for path in paths}


@pytest.mark.parametrize("key", KEYS.values())
def test_neither_the_export_nor_the_original_file_differs(coordinator: Coordinator, key: str) -> None:
    original = {key: SAMPLES[key], **NEEDS.get(key, {})}
    create(coordinator, **original)
    before = files_of(coordinator)
    for data in (view.of_cluster(coordinator), original | {"hosts": HOSTS}):
        plan = compare(coordinator, data)
        assert (plan.differences, plan.removals) == ((), ())
        assert SECRET not in document.encode(plan).decode()
    assert files_of(coordinator) == before


@pytest.mark.parametrize("key", ["components", "files", "kubelet", "addons", "nodePools"])
def test_a_right_and_a_wrong_guess_get_the_same_answer(coordinator: Coordinator, key: str) -> None:
    create(coordinator, **{key: SAMPLES[key]})
    wrong = json.loads(json.dumps(SAMPLES[key]).replace(SECRET, "hunter3"))
    right_plan = compare(coordinator, {key: SAMPLES[key]})
    assert compare(coordinator, {key: wrong}) == right_plan
    assert any(line.startswith(key) for line in right_plan.unchecked)


def test_private_values_are_hidden_and_public_ones_shown(coordinator: Coordinator) -> None:
    create(coordinator, components=SAMPLES["components"], deadHostSeconds=5)
    flags = {"kube-apiserver": {"extraArgs": {"audit-log-maxage": "7"}, "extraVolumes": []}}
    plan = compare(coordinator, {"components": flags, "deadHostSeconds": 9})
    assert [(change.path, change.old, change.new) for change in plan.changes] == [
        ("components.kube-apiserver.extraArgs.audit-log-maxage", "(hidden)", "(hidden)"),
        ("components.kube-apiserver.extraVolumes", "(hidden)", "(hidden)"),
        ("deadHostSeconds", 5, 9),
    ]
    assert (plan.removals, plan.operations) == (("components.kube-apiserver.extraVolumes.audit",), ())


def test_a_reference_is_never_resolved(coordinator: Coordinator) -> None:
    create(coordinator, components=SAMPLES["components"])
    reference = view.of_cluster(coordinator)["components"]["kube-apiserver"]["extraEnvs"]["ANY"]
    assert (
        SECRET not in document.encode(compare(coordinator, {"rebootSchedule": {"gateCommand": [reference]}})).decode()
    )
    with pytest.raises(InvalidInput) as raised:
        compare(coordinator, {"name": reference})
    assert SECRET not in str(raised.value)


def test_an_invalid_file_is_refused_with_its_position(coordinator: Coordinator) -> None:
    create(coordinator)
    with pytest.raises(InvalidInput, match=r"cluster\.yaml:1:\d+: podMtu"):
        compare(coordinator, {"podMtu": 7})
