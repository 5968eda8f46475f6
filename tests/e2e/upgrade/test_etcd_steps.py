"""An upgrade of Kubernetes plans, confirms and takes the step from etcd 3.4 to 3.5. Run in order."""

import json
from typing import Any

import pytest

from tests.lab import Lab, bundle
from tests.lab.artifacts import CURRENT, PREVIOUS_PATCH
from tests.support.cluster import checks, web
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(1800)

OLD, NEW = PREVIOUS_PATCH, CURRENT
UPGRADE = ("kfctl", "upgrade", "apply", NEW)
STORED = f"/var/lib/kubefort/coordinator/bundles/{NEW}"


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", OLD, 3, 0)
    operator.settings["store"] = "sqlite"  # so that the bundles of cp1 are the ones that count
    operator.build_from_file(bundle.ensure(OLD, etcd_suite="bookworm"))
    web.deploy(operator)
    operator.add_bundle(bundle.ensure(NEW, etcd_suite="trixie"))
    return operator


def listed(operator: Operator, *command: str) -> Any:
    """Return the JSON that a command prints. After an exit code other than 0, its standard error follows that."""
    return json.JSONDecoder().raw_decode(operator.first.run("kfctl", *command, "-o", "json", check=False))[0]


def assert_unchanged(operator: Operator) -> None:
    assert listed(operator, "upgrade", "status")["operation"] is None
    assert (checks.kubelets(operator), checks.etcd_minors(operator)) == ({OLD}, {"3.4"})


def test_the_plan_names_the_step_and_the_upgrade_asks(operator: Operator) -> None:
    (step,) = listed(operator, "upgrade", "plan", NEW)["etcdSteps"]
    assert (step["old"][:4], step["new"][:4], step["reversible"], step["neverRun"]) == ("3.4.", "3.5.", False, False)
    code, output = operator.first.run_coded(*UPGRADE, check=False, stdin=b"n\n", timeout=120)
    assert (code, f"{step['old']} -> {step['new']}" in output, "--yes" in output) == (1, True, True), output
    assert_unchanged(operator)


def test_damaged_bundle_is_refused_before_anything_changes(operator: Operator) -> None:
    operator.first.run("dd", f"of={STORED}/bin/kubelet", "conv=notrunc", stdin=b"damage")
    code, output = operator.first.run_coded(*UPGRADE, "--yes", check=False, timeout=120)
    operator.add_bundle(bundle.ensure(NEW, etcd_suite="trixie"))
    assert (code, "bin/kubelet" in output) == (1, True), output
    assert_unchanged(operator)


def test_the_step_follows_a_snapshot_and_fails_no_request(operator: Operator) -> None:
    with web.no_downtime(operator, "etcd 3.4 to 3.5"):
        print(operator.first.run(*UPGRADE, stdin=b"y\n", timeout=900))
    assert (checks.kubelets(operator), checks.etcd_minors(operator)) == ({NEW}, {"3.5"})
    phases = listed(operator, "upgrade", "status")["operation"]["phases"]
    first_change = min(each["started"] for each in phases if each["name"] == "upgrade-nodes")
    snapshots = listed(operator, "etcd", "snapshot", "list")
    (saved,) = (each for each in snapshots if each["name"].startswith("before-upgrade-"))
    assert 0 < saved["created"] < first_change
    assert saved["verified"]
    checks.healthy(operator)
