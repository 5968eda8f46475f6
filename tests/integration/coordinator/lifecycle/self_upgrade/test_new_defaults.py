"""A cluster of the last release gets newer flags only with a rollout, and its agents only what they can read."""

import json

import jsonschema
import pytest
from kubefort.migrations import last_release
from kubefort.model.hosts.spec import Artifact, SelfUpgradeSpec
from kubefort.model.operations.operation import RestartArguments
from kubefort.model.settings import defaults
from kubefort.model.settings.cluster import ComponentSettings
from kubefort_coordinator.core.api.fleet import _SpecSender
from msgspec.structs import replace

from tests.support.paths import REPOSITORY

CONTROL_PLANES = ["cp1", "cp2", "cp3"]
PLUGINS = {"kube-apiserver": ComponentSettings(extra_args={"enable-admission-plugins": "AlwaysPullImages"})}


@pytest.fixture
def upgraded(simulate):
    """Return a cluster with its own admission plugins, whose records are as the last release has left them."""
    cluster = simulate(3, 1, components=PLUGINS)
    for host in cluster.hosts:
        cluster.coordinator.publisher.update_host(host.name, defaults_version=defaults.FIRST)
    cluster.settle()
    return cluster


def outdated(cluster):
    return [host.name for host in cluster.hosts if host.applied.defaults_version < defaults.CURRENT]


def restart_plan(cluster):
    return cluster.json("restart kube-scheduler --dry-run")


def plan(cluster, settings):
    file = cluster.directory / "cluster.yaml"
    file.write_text(json.dumps(settings))
    return cluster.kfctl("plan", "-f", file)


def test_new_flags_are_no_drift_and_come_with_the_next_rollout_whose_plan_names_them(upgraded):
    assert outdated(upgraded) == CONTROL_PLANES, "the workers need no restart for them"
    assert plan(upgraded, upgraded.json("config view")).exit_code == 0
    assert "NewDefaultsPending" in upgraded.kfctl_on("coordinator", "doctor --output=json").stdout

    planned = restart_plan(upgraded)
    assert ["NodeRestriction" in warning for warning in planned["warnings"]] == [True]
    names = [phase["name"] for phase in planned["phases"] if phase["name"] != "gate"]
    assert names[1:] == ["hand-over-vip", "new-defaults", "restart"] * 3
    assert outdated(upgraded) == CONTROL_PLANES

    upgraded.kfctl("restart kube-scheduler --yes --timeout=1s")
    assert (upgraded.finish("restart").status, outdated(upgraded)) == ("succeeded", [])
    assert not restart_plan(upgraded).get("warnings")
    assert "NewDefaultsPending" not in upgraded.kfctl_on("coordinator", "doctor --output=json").stdout


def test_neither_a_repair_nor_an_unattended_rollout_brings_new_flags(upgraded):
    arguments = RestartArguments("kube-scheduler")
    scheduled = upgraded.do(lambda: upgraded.runner.begin("restart", arguments, dry_run=True, requested_by="scheduler"))
    assert "new-defaults" not in [phase.name for phase in scheduled.phases]

    broken = upgraded.host("cp3")
    broken.broken.add("kube-apiserver")
    broken.stop("kube-apiserver")
    broken.logs["kube-apiserver"] = "segmentation violation"
    upgraded.settle()
    assert "new-defaults" not in [phase["name"] for phase in restart_plan(upgraded)["phases"]]


def test_a_host_joins_with_the_defaults_that_the_control_plane_has(upgraded):
    upgraded.coordinator.publisher.update_cluster(defaults_version=defaults.FIRST)
    upgraded.join("cp4", "control-plane")
    assert (upgraded.finish("join").status, outdated(upgraded)) == ("succeeded", [*CONTROL_PLANES, "cp4"])


@pytest.mark.parametrize(("defaults_version", "code"), [(0, 0), (defaults.FIRST, 3)])
def test_a_complete_file_turns_on_no_default_that_is_newer_than_the_cluster(cluster, defaults_version, code):
    cluster.coordinator.publisher.update_cluster(defaults_version=defaults_version)
    settings = cluster.json("config view")
    assert (settings["complete"], settings.pop("store")) == (True, "sqlite")
    result = plan(cluster, settings)
    assert result.exit_code == code, result.output


def test_a_host_that_may_run_the_last_release_gets_a_spec_that_it_reads(simulate):
    released = json.loads((REPOSITORY / "proto/schemas/baseline/documents.json").read_text())["wire/node-spec"]
    coordinator = simulate(1, 2, replicated=True).coordinator
    for agent, rollback_to, is_withheld in (
        (last_release.VERSION, None, True),
        ("9.0.0", f"kubefort_{last_release.VERSION}_amd64.deb", True),
        ("9.0.0", f"kubefort-{last_release.VERSION}-1.x86_64.rpm", True),
        ("9.0.0", "kubefort_8.0.0_amd64.deb", False),
        ("9.0.0", None, False),
    ):
        spec = coordinator.publisher.spec("cp1")
        if rollback_to:
            package = Artifact("package", rollback_to, "0" * 64, 1)
            spec = replace(spec, self_upgrade=SelfUpgradeSpec(1, agent, (), (package,), 120))
        sent = _SpecSender(coordinator, "cp1", None, agent).encode(spec)
        assert jsonschema.Draft202012Validator(released).is_valid(json.loads(sent)) == is_withheld, (agent, rollback_to)
