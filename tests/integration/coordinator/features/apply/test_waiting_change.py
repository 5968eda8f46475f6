"""A plan works while a change waits or has stopped, and the old file withdraws that change."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import Result

from tests.explore import steps
from tests.explore.simulation import Simulation, cluster

HEADER = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster"}
NEW = HEADER | {"kubelet": {"maxPods": 99}}
WINDOW = "Sat,Sun 02:00-05:00"


@pytest.fixture
def simulation() -> Iterator[Simulation]:
    with cluster(1) as running:
        yield running


def save(simulation: Simulation, name: str, data: dict[str, Any]) -> Path:
    file = simulation.directory / name
    file.write_text(json.dumps(data))
    return file


def plan(simulation: Simulation, file: Path) -> Result:
    return simulation.kfctl("plan", "-f", str(file))


@pytest.mark.parametrize("is_export", [True, False])
def test_both_files_name_the_waiting_change_and_the_old_one_withdraws_it(
    simulation: Simulation, is_export: bool
) -> None:
    old_settings = json.loads(simulation.kfctl("config", "view").stdout) if is_export else HEADER | {"kubelet": {}}
    old, new = save(simulation, "old.yaml", old_settings), save(simulation, "new.yaml", NEW)
    simulation.kfctl("apply", "-f", str(new), "--window", WINDOW)
    simulation.loop.run_for(60.0)
    waiting = simulation.operations[-1]
    assert (waiting.kind, waiting.status) == ("configure", "running")

    for file in (new, old):
        result = plan(simulation, file)
        assert (result.exit_code, waiting.id in result.stdout, WINDOW in result.stdout) == (3, True, True), (
            result.output
        )
    assert json.loads(plan(simulation, old).stdout)["removals"] == []
    assert [waiting.id in line for line in json.loads(plan(simulation, new).stdout)["removals"]] == [True]

    assert simulation.kfctl("apply", "-f", str(old)).exit_code == 0
    steps.take(simulation, "days 7")
    assert [state.status for state in simulation.operations if state.kind == "configure"] == ["aborted"]
    assert all(host.applied and not host.applied.cluster.kubelet for host in simulation.hosts)
    assert plan(simulation, old).exit_code == 0


def test_a_file_that_omits_the_waiting_change_does_not_withdraw_it_without_consent(simulation: Simulation) -> None:
    simulation.kfctl("apply", "-f", str(save(simulation, "new.yaml", NEW)), "--window", WINDOW)
    simulation.loop.run_for(60.0)
    unrelated = save(simulation, "unrelated.yaml", HEADER | {"podMtu": 0})
    (removal,) = json.loads(plan(simulation, unrelated).stdout)["removals"]
    assert simulation.operations[-1].id in removal


def test_a_plan_names_another_rollout_and_does_not_withdraw_it(simulation: Simulation) -> None:
    simulation.kfctl("restart", "kubelet", "--window", WINDOW)
    simulation.loop.run_for(60.0)
    waiting = simulation.operations[-1]
    result = plan(simulation, save(simulation, "new.yaml", NEW))
    assert (result.exit_code, waiting.id in result.stderr, "withdraw" in result.output) == (3, True, False)


def test_a_plan_without_changes_fails_if_a_host_is_unknown(simulation: Simulation) -> None:
    file = save(simulation, "old.yaml", HEADER)
    steps.take(simulation, "die w2")
    simulation.settle()
    result = plan(simulation, file)
    assert (result.exit_code, json.loads(result.stdout)["unknown"]) == (1, ["w2"])
