"""A cluster of the last release gets newer flags only with a rollout, and its agents only what they can read."""

import json
from collections.abc import Iterator
from typing import Any

import jsonschema
import pytest
from kubefort.migrations import last_release
from kubefort.model import document
from kubefort.model.hosts.spec import Artifact, SelfUpgradeSpec
from kubefort.model.operations.operation import RestartArguments
from kubefort.model.settings import defaults
from kubefort_coordinator.core.api.fleet import _SpecSender
from msgspec.structs import replace

from tests.explore import steps
from tests.explore.simulation import Simulation, cluster
from tests.support.paths import REPOSITORY

CONTROL_PLANES = ("cp1", "cp2", "cp3")
PLUGINS = {"components": {"kube-apiserver": {"extraArgs": {"enable-admission-plugins": "AlwaysPullImages"}}}}


def in_leader(simulation: Simulation, function: Any) -> Any:
    async def call() -> Any:
        result = function()
        await simulation.coordinator.records.store.durable()
        return result

    context = simulation.processes[simulation.leader].context()
    return simulation.loop.run_until_complete(simulation.loop.create_task(call(), context=context))


@pytest.fixture
def upgraded() -> Iterator[Simulation]:
    """Yield a cluster with its own admission plugins, whose records are as the last release has left them."""
    with cluster(3) as simulation:
        assert steps.take(simulation, f"apply {json.dumps(PLUGINS)}")
        simulation.settle()
        publisher = simulation.coordinator.publisher
        for host in simulation.hosts:
            in_leader(simulation, lambda name=host.name: publisher.update_host(name, defaults_version=defaults.FIRST))
        simulation.settle()
        yield simulation


def outdated(simulation: Simulation) -> list[str]:
    return [host.name for host in simulation.hosts if host.applied and host.applied.defaults_version < defaults.CURRENT]


def restart_plan(simulation: Simulation) -> dict[str, Any]:
    result = simulation.kfctl("restart", "kube-scheduler", "--dry-run")
    assert result.exit_code == 0, result.output
    return document.decode(result.stdout, document.Object, "the plan")


def test_new_flags_are_no_drift_and_come_with_the_next_rollout_whose_plan_names_them(upgraded: Simulation) -> None:
    assert outdated(upgraded) == list(CONTROL_PLANES), "the workers need no restart for them"
    export = upgraded.directory / "export.yaml"
    export.write_text(upgraded.kfctl("config", "view").stdout)
    assert upgraded.kfctl("plan", "-f", str(export)).exit_code == 0
    assert "NewDefaultsPending" in upgraded.kfctl("doctor").stdout

    plan = restart_plan(upgraded)
    assert ["NodeRestriction" in warning for warning in plan["warnings"]] == [True]
    names = [phase["name"] for phase in plan["phases"] if phase["name"] != "gate"]
    assert names[1:] == ["hand-over-vip", "new-defaults", "restart"] * 3
    assert outdated(upgraded) == list(CONTROL_PLANES)

    assert steps.take(upgraded, "kfctl restart kube-scheduler")
    upgraded.settle()
    assert (upgraded.operations[-1].status, outdated(upgraded)) == ("succeeded", [])
    assert not restart_plan(upgraded).get("warnings")
    assert "NewDefaultsPending" not in upgraded.kfctl("doctor").stdout


def test_neither_a_repair_nor_an_unattended_rollout_brings_new_flags(upgraded: Simulation) -> None:
    arguments = RestartArguments("kube-scheduler")
    runner = upgraded.server.runner
    scheduled = in_leader(upgraded, lambda: runner.begin("restart", arguments, dry_run=True, requested_by="scheduler"))
    assert "new-defaults" not in [phase.name for phase in scheduled.phases]

    steps.take(upgraded, "break kube-apiserver cp3")
    upgraded.settle()
    assert "new-defaults" not in [phase["name"] for phase in restart_plan(upgraded)["phases"]]


def test_a_host_joins_with_the_defaults_that_the_control_plane_has(upgraded: Simulation) -> None:
    publisher = upgraded.coordinator.publisher
    in_leader(upgraded, lambda: publisher.update_cluster(defaults_version=defaults.FIRST))
    assert steps.take(upgraded, "join cp4 control-plane")
    upgraded.settle()
    assert outdated(upgraded) == [*CONTROL_PLANES, "cp4"]


@pytest.mark.parametrize(("defaults_version", "code"), [(0, 0), (defaults.FIRST, 3)])
def test_a_complete_file_turns_on_no_default_that_is_newer_than_the_cluster(defaults_version: int, code: int) -> None:
    with cluster(1, apart=True) as simulation:
        simulation.coordinator.publisher.update_cluster(defaults_version=defaults_version)
        settings = json.loads(simulation.kfctl("config", "view").stdout)
        assert (settings["complete"], settings.pop("store")) == (True, "sqlite")
        file = simulation.directory / "cluster.yaml"
        file.write_text(json.dumps(settings))
        result = simulation.kfctl("plan", "-f", str(file))
        assert result.exit_code == code, result.output


@pytest.mark.parametrize(
    ("agent", "rollback_to", "is_withheld"),
    [
        (last_release.VERSION, None, True),
        ("9.0.0", f"kubefort_{last_release.VERSION}_amd64.deb", True),
        ("9.0.0", f"kubefort-{last_release.VERSION}-1.x86_64.rpm", True),
        ("9.0.0", "kubefort_8.0.0_amd64.deb", False),
        ("9.0.0", None, False),
    ],
)
def test_a_host_that_may_run_the_last_release_gets_a_spec_that_it_reads(
    agent: str, rollback_to: str | None, is_withheld: bool
) -> None:
    released = json.loads((REPOSITORY / "proto/schemas/baseline/documents.json").read_text())["wire/node-spec"]
    with cluster(1) as simulation:
        spec = simulation.coordinator.publisher.spec("cp1")
        if rollback_to:
            package = Artifact("package", rollback_to, "0" * 64, 1)
            spec = replace(spec, self_upgrade=SelfUpgradeSpec(1, agent, (), (package,), 120))
        sent = _SpecSender(simulation.coordinator, "cp1", None, agent).encode(spec)
    assert jsonschema.Draft202012Validator(released).is_valid(json.loads(sent)) == is_withheld
