"""Upgrade by a patch release and then by two minor versions, under load, in every run mode. Run in order."""

import json

import pytest

from tests.lab import Lab, bundle
from tests.lab.artifacts import CURRENT, PREVIOUS_MINOR
from tests.support.cluster import checks, run_modes, web
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(4200)

OLD, PATCH, BETWEEN, NEW = "v1.32.2", "v1.32.3", PREVIOUS_MINOR, CURRENT
UMOUNT = "/usr/bin/umount"


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", OLD, 3, 1)
    run_modes.one_in_each(operator)
    operator.build_from_file()
    web.deploy(operator)
    operator.add_bundle(bundle.ensure(PATCH))
    return operator


def unfinished_operations(operator: Operator) -> list[str]:
    """Return the statuses of the upgrades to BETWEEN and NEW that have not succeeded, in that order."""
    listed = json.loads(operator.first.run("kfctl", "operation", "list", "--output=json"))
    status = {each["title"]: each["status"] for each in listed}
    return [each for version in (BETWEEN, NEW) if (each := status[f"Upgrade to {version}"]) != "succeeded"]


def test_missing_binary_is_reported_before_anything_changes(operator: Operator) -> None:
    (worker,) = operator.workers
    worker.run("mv", UMOUNT, f"{UMOUNT}.away")
    try:
        _, planned = operator.first.run_coded("kfctl", "upgrade", "plan", PATCH, check=False, timeout=180)
        code, output = operator.first.run_coded("kfctl", "upgrade", "apply", PATCH, check=False, timeout=300)
    finally:
        worker.run("mv", f"{UMOUNT}.away", UMOUNT)
    assert "preflight would fail on w1: [FileExisting-umount]" in planned
    assert planned.count("preflight would fail") == 1, planned
    assert (code, "w1: [FileExisting-umount]" in output) == (1, True), output
    assert not any(host.exists(f"/opt/kubefort/bin/{PATCH}") for host in operator.hosts)


def test_patch_upgrade_causes_no_downtime(operator: Operator) -> None:
    with web.no_downtime(operator, PATCH):
        operator.kfctl("upgrade", "apply", PATCH, timeout=1500)
    assert checks.kubelets(operator) == {PATCH}


def test_two_minors_finish_under_load_after_a_pause_and_a_killed_kfctl(operator: Operator) -> None:
    for version in (BETWEEN, NEW):
        operator.add_bundle(bundle.ensure(version))
    command = ("upgrade", "apply", NEW, "--yes", "--multi-minor")
    assert f"Upgrade to {NEW}" in operator.kfctl(*command, "--dry-run")
    with web.no_downtime(operator, f"{BETWEEN} and {NEW}"):
        with BackgroundCommand(operator.first, "kfctl", *command) as background:
            background.wait_for("queued: ", 300)
            running = json.loads(operator.first.run("kfctl", "upgrade", "status", "-o", "json"))["operation"]
            background.wait_for("Roll out kube-proxy", 1500)  # early enough for the pause to precede the worker's drain
            operator.kfctl("operation", "pause", running["id"])
            background.wait()
        assert checks.kubelets(operator) == {PATCH, BETWEEN}
        assert unfinished_operations(operator) == ["paused", "queued"]
        with BackgroundCommand(operator.first, "kfctl", *command) as background:
            background.wait_for("queued: ", 120)
            background.signal("KILL")
        assert unfinished_operations(operator) == ["running", "queued"]
        operator.retry("both upgrades have succeeded", lambda: not unfinished_operations(operator), 2100)
    operations = json.loads(operator.first.run("kfctl", "operation", "list", "--output=json"))
    ended = [each["title"] for each in operations if (each["kind"], each["status"]) == ("upgrade", "succeeded")]
    assert sorted(ended) == [f"Upgrade to {version}" for version in (PATCH, BETWEEN, NEW)]
    assert checks.kubelets(operator) == {NEW}
    for host, mode in zip(operator.control_planes, run_modes.MODES, strict=True):
        assert [run_modes.active_modes(host, name) for name in run_modes.COMPONENTS] == [[mode]] * 4
    checks.healthy(operator)
