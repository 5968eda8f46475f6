"""A single bootstrap of all hosts in cluster.yaml: `kfctl init` waits while the other hosts join."""

from __future__ import annotations

import json

import pytest

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(900)


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 1)
    operator.build_from_file()
    checks.deploy_echo(operator)
    return operator


def test_cluster_is_healthy(operator: Operator) -> None:
    checks.cluster_works(operator)


def test_bootstrap_is_the_only_operation(operator: Operator) -> None:
    operations = json.loads(operator.first.run("kfctl", "operation", "list", "-o", "json"))
    assert [(each["kind"], each["status"]) for each in operations] == [("bootstrap", "succeeded")]


def test_plan_shows_no_changes(operator: Operator) -> None:
    checks.nothing_to_change(operator)


def test_bootstrap_tokens_are_used_up(operator: Operator) -> None:
    tokens = json.loads(operator.first.run("kfctl", "token", "list", "-o", "json"))
    assert sorted((each["role"], each["usesLeft"]) for each in tokens) == [("control-plane", 1), ("worker", 1)], (
        "only the tokens of the join commands that init printed last should remain"
    )
