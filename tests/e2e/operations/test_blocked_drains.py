"""A plan names the pod at which a drain will stop, and a dead webhook stops a reboot. The tests run in order."""

import json
from typing import Any

import pytest

from tests.lab import Lab, bundle
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks, database, workloads
from tests.support.cluster.operator import Operator
from tests.support.cluster.rolling_reboot import boot_id
from tests.support.paths import REPOSITORY

pytestmark = pytest.mark.timeout(1200)

DEAD_WEBHOOK = REPOSITORY / "tests/data/workloads/dead-webhook.yaml"
WEBHOOK = "gone.example.org"
ON_W2 = ("pods", "--all-namespaces", "--field-selector=spec.nodeName=w2")


def deploy(operator: Operator, name: str, node: str, **pod: Any) -> None:
    """Run one pod of a Deployment on a node."""
    container = {"image": bundle.TEST_IMAGE, "imagePullPolicy": "Never", "command": ["sleep", "1000000"]}
    selector = {"kubernetes.io/hostname": node}
    database.apply(operator, workloads.deployment(name, 1, container, nodeSelector=selector, **pod))
    operator.kubectl("rollout", "status", f"deployment/{name}", "--timeout=180s", timeout=200)


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 2)
    operator.build_from_file()
    checks.system_pods_ready(operator)
    deploy(operator, "database", "w2")
    return operator


def plan(operator: Operator, *arguments: str) -> list[str]:
    """Return the warnings and the losses of a dry run of `kfctl node`."""
    output = operator.kfctl("node", *arguments, "--dry-run", "--output=json", timeout=100)
    found = json.loads(output)
    return [*found.get("warnings", ()), *(each["message"] for each in found.get("losses", ()))]


def pods_on_w2(operator: Operator) -> set[str]:
    """Return the database's and kube-proxy's pods. CoreDNS may move by itself, and checks start pods of their own."""
    found = (pod["metadata"] for pod in operator.get(*ON_W2)["items"])
    names = (each["name"] for each in found if "deletionTimestamp" not in each)
    return {name for name in names if name.startswith(("database-", "kube-proxy-"))}


def test_a_plan_names_the_pods_that_lose_data_or_block_the_drains(operator: Operator) -> None:
    for name, node in (("cache", "w1"), ("scratch", "w2")):
        deploy(operator, name, node, volumes=[{"name": "data", "emptyDir": {}}])
    operator.kubectl("create", "poddisruptionbudget", "keep", "--selector=app=database", "--min-available=1")
    before = pods_on_w2(operator)

    def listed(*flags: str) -> list[str]:
        warnings = "\n".join(plan(operator, "reboot", "--all", *flags))
        assert "cannot be recreated" not in warnings
        return [name for name in ("cache", "scratch", "database") if f"default/{name}-" in warnings]

    assert listed() == ["cache", "scratch", "database"]
    assert listed("--delete-emptydir-data") == ["database"]
    operator.kubectl("delete", "poddisruptionbudget/keep", "deployment/cache", "deployment/scratch")

    def gone() -> bool:
        return not operator.get("pods", "--selector=app in (cache,scratch)")["items"]

    operator.retry("the pods with an emptyDir volume are gone", gone, 90)
    assert (listed(), pods_on_w2(operator)) == ([], before)


def test_nothing_is_evicted_while_a_webhook_is_dead(operator: Operator) -> None:
    worker = operator.workers[1]
    pods, boot = pods_on_w2(operator), boot_id(worker)
    assert len(pods) == 2
    operator.kubectl("apply", "-f", "-", stdin=DEAD_WEBHOOK.read_bytes())
    operator.retry("the plan names the webhook", lambda: WEBHOOK in "".join(plan(operator, "reboot", "w2")), 60)

    code, output = operator.first.run_coded("kfctl", "doctor", check=False)
    print(output)
    assert (code, "ValidatingWebhookConfiguration gone" in output) == (1, True)

    reboot = ("kfctl", "node", "reboot", "w2", "--yes", "--drain-timeout=20s")
    code, output = operator.first.run_coded(*reboot, check=False, timeout=300)
    print(output)
    (state,) = (
        each
        for each in json.loads(operator.first.run("kfctl", "operation", "list", "--output=json"))
        if each["kind"] == "reboot"
    )
    assert (code != 0, state["status"], WEBHOOK in state["error"]) == (True, "paused", True)
    assert (pods_on_w2(operator), boot_id(worker)) == (pods, boot)
    assert not operator.get("node", "w2")["spec"].get("unschedulable")

    operator.kubectl("delete", "validatingwebhookconfiguration", "gone")
    with operator.steps.step("resume the reboot of w2"):
        operator.kfctl("operation", "resume", state["id"])
    operator.retry("w2 has rebooted", lambda: boot_id(worker) != boot, 60)
    operator.kubectl("rollout", "status", "deployment/database", "--timeout=120s", timeout=140)
    checks.system_pods_ready(operator)
    assert checks.kubelets(operator) == {operator.version}  # also asserts that no node is cordoned
    print(operator.steps.table())
