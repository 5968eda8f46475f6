from __future__ import annotations

import json

import msgspec
import pytest
from kubefort.model.operation import ConvertArguments, PhaseState

from tests.support.kfctl.cli import Kfctl
from tests.support.kfctl.fake_coordinator import FakeCoordinator, operation


@pytest.fixture(autouse=True)
def states(fake: FakeCoordinator) -> None:
    fake.states = [operation("succeeded", kind="convert", title="Convert etcd to docker", phases=())]


def asked(fake: FakeCoordinator) -> ConvertArguments:
    (request,) = fake.requests("StartOperation")
    assert request.kind == "convert"
    return msgspec.json.decode(request.arguments, type=ConvertArguments)


def test_the_coordinator_chooses_the_hosts(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    result = kfctl("convert", "--component", "etcd,kube-scheduler", "--to", "docker")
    assert result.exit_code == 0, result.output
    assert asked(fake) == ConvertArguments(("etcd", "kube-scheduler"), "docker")
    assert "Convert etcd to docker: done." in result.output


def test_named_hosts_are_passed_on(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    assert kfctl("convert", "--component", "all", "--to", "systemd", "--host", "cp2").exit_code == 0
    assert asked(fake) == ConvertArguments(("all",), "systemd", hosts=("cp2",))


def test_conversion_to_current_mode_is_unchanged(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    fake.states = [operation("succeeded", id="", phases=())]
    result = kfctl("convert", "--component", "etcd", "--to", "docker", "-o", "json")
    assert (result.exit_code, fake.requests("WatchOperation")) == (0, [])
    assert json.loads(result.stdout)["status"] == "unchanged"


def test_a_dry_run_lists_the_phases(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    fake.states = [operation(phases=(PhaseState("convert", "Run etcd of cp1 as docker"),))]
    result = kfctl("convert", "--component", "etcd", "--to", "docker", "--dry-run")
    assert "Dry run. These steps would run:\n  Run etcd of cp1 as docker" in result.stdout
    assert fake.requests("StartOperation")[0].dry_run


def test_unknown_run_mode_is_a_usage_error(kfctl: Kfctl) -> None:
    assert kfctl("convert", "--component", "etcd", "--to", "lxc").exit_code == 2
