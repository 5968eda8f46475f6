"""Reboots and an upgrade meet the workloads and policies in tests/support/cases/rollouts.

Each test cleans up after itself. The upgrade is last, because it changes the cluster's version.
"""

import contextlib
import json
import time
from collections.abc import Iterator
from typing import Any

import pytest

from tests.lab import Lab, bundle
from tests.lab.artifacts import CURRENT, PREVIOUS_MINOR
from tests.support.cluster import checks, database, workloads
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.operator import ADMIN, Operator
from tests.support.cluster.rolling_reboot import boot_id
from tests.support.paths import REPOSITORY

pytestmark = pytest.mark.timeout(1200)

CASES = REPOSITORY / "tests/support/cases/rollouts"
OLD = PREVIOUS_MINOR
NEW = CURRENT
KUBE_PROXY = ("daemonset", "kube-proxy", "--namespace=kube-system")
SHORT_GATE = "--gate-timeout=45s"
"""Longer than the default of --min-pod-uptime, so that a rollout that misses a crash has the time to continue."""
SHORT_DRAIN = "--drain-timeout=10s"
EVICTED = "EvictionByEvictionAPI"
"""The reason of the condition DisruptionTarget, which the API server adds to a pod that it evicts."""


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", OLD, 1, 2)
    operator.build_from_file()
    operator.add_bundle(bundle.ensure(NEW))
    checks.system_pods_ready(operator)
    return operator


@pytest.fixture(autouse=True)
def clean_up(operator: Operator) -> Iterator[None]:
    """Leave no workload, unfinished operation or cordon to the next test."""
    yield
    for state in operations(operator):
        if state["kind"] in ("reboot", "drain", "upgrade") and state["status"] in ("running", "paused", "failed"):
            operator.kfctl("operation", "abort", state["id"])
    operator.kubectl("delete", "deployments,statefulsets,pods", "--all", "--wait=false")
    for node in operator.get("nodes")["items"]:
        if node["spec"].get("unschedulable"):
            operator.kfctl("node", "uncordon", node["metadata"]["name"])
    # The DaemonSet controller backs off further after each reboot of a node. A new generation resets that.
    limit = operator.get(*KUBE_PROXY)["spec"]["revisionHistoryLimit"]
    patch = json.dumps({"spec": {"revisionHistoryLimit": limit + 1}})
    operator.retry("no policy refuses the patch", lambda: operator.kubectl("patch", *KUBE_PROXY, "--patch", patch), 60)
    operator.retry("the pods of the test are gone", lambda: not operator.get("pods")["items"], 120)
    checks.system_pods_ready(operator)


@contextlib.contextmanager
def applied(operator: Operator, case: str) -> Iterator[None]:
    """Create the objects of a case, and delete them at the end."""
    manifest = (CASES / f"{case}.yaml").read_bytes()
    operator.kubectl("apply", "-f", "-", stdin=manifest)
    try:
        yield
    finally:
        operator.kubectl("delete", "--ignore-not-found", "--wait=false", "-f", "-", stdin=manifest)


def wait_until_ready(operator: Operator, workload: str) -> None:
    operator.kubectl("rollout", "status", workload, "--timeout=120s", timeout=140)


def set_mode(operator: Operator, config_map: str, mode: str) -> None:
    """Change how the pods of a case behave that start from now on."""
    operator.kubectl("patch", "configmap", config_map, "--patch", json.dumps({"data": {"MODE": mode}}))


def kfctl(operator: Operator, *arguments: str, timeout: float = 300.0) -> tuple[int, str]:
    """Run kfctl, which may fail. Return its exit code, and its standard output and standard error together."""
    with BackgroundCommand(operator.first, "kfctl", *arguments) as command:
        code, output = command.wait(timeout)
    print(output)
    return code, output


def operations(operator: Operator) -> list[dict[str, Any]]:
    """Return all operations, the oldest first."""
    states = json.loads(operator.first.run("kfctl", "operation", "list", "--output=json"))
    return sorted(states, key=lambda state: state["created"])


def last_reboot(operator: Operator) -> dict[str, Any]:
    return [state for state in operations(operator) if state["kind"] == "reboot"][-1]


def why_paused(operator: Operator) -> str:
    """Assert that the last reboot has paused, and return its error and its hint."""
    state = last_reboot(operator)
    assert state["status"] == "paused", state
    return f"{state['error']}\n{state['hint']}"


def boot_ids(operator: Operator) -> dict[str, str]:
    return {host.name: boot_id(host) for host in operator.workers}


def rebooted_since(operator: Operator, before: dict[str, str]) -> list[str]:
    return [name for name, boot in boot_ids(operator).items() if boot != before[name]]


def ready_pods(operator: Operator, app: str) -> dict[str, str]:
    """Return the node of each ready pod that is not being deleted, by the pod's UID."""
    nodes = {}
    for pod in operator.get("pods", f"--selector=app={app}")["items"]:
        if checks.condition(pod, "Ready") and "deletionTimestamp" not in pod["metadata"]:
            nodes[pod["metadata"]["uid"]] = pod["spec"]["nodeName"]
    return nodes


def watch_pods(operator: Operator) -> BackgroundCommand:
    """Return a command that prints a pod's name, its phase and the reasons of its conditions whenever it changes."""
    template = r'{.metadata.name} {.status.phase} {.status.conditions[*].reason}{"\n"}'
    arguments = ("get", "pods", "--watch", f"--output=jsonpath={template}")
    return BackgroundCommand(operator.first, "kubectl", f"--kubeconfig={ADMIN}", *arguments)


def evicted_while_alive(watch: BackgroundCommand) -> set[str]:
    """Return the names of the pods that `watch_pods` has seen evicted before they had ended."""
    names = set()
    for line in watch.output.splitlines():
        words = line.split()
        if EVICTED in words and words[1] in ("Pending", "Running"):
            names.add(words[0])
    return names


def cordon_events(operator: Operator) -> list[str]:
    lines = operator.first.run("kfctl", "events", "--output=json").splitlines()
    return [line for line in lines if json.loads(line)["reason"] == "Cordoned"]


def is_deployment_refused(operator: Operator) -> bool:
    """Return whether the policy of workload-policy.yaml is in force. The API server loads policies with a delay."""
    create = ("create", "deployment", "unlabelled", f"--image={bundle.TEST_IMAGE}", "--dry-run=server")
    return "team-label" in operator.first.run("kubectl", f"--kubeconfig={ADMIN}", *create, check=False)


def test_the_last_ready_pod_goes_only_with_consent(operator: Operator) -> None:
    with applied(operator, "last-ready-pod"):
        wait_until_ready(operator, "statefulset/db")
        set_mode(operator, "db", "recovering")
        boots = boot_ids(operator)

        kfctl(operator, "node", "reboot", "w1", "w2", "--yes", SHORT_GATE)
        assert "default/db" in why_paused(operator)
        assert rebooted_since(operator, boots) == ["w1"]
        last_pod = ready_pods(operator, "db")
        assert list(last_pod.values()) == ["w2"]

        for arguments in (("w1", "w2", "--ignore-gates=errors"), ("w2",)):
            plan = json.loads(operator.kfctl("node", "reboot", *arguments, "--dry-run", "--output=json"))
            downtime = {loss["workload"]: loss["degraded"] for loss in plan["losses"] if loss["kind"] == "downtime"}
            assert downtime == {"StatefulSet default/db": True}
            _, output = kfctl(operator, "node", "reboot", *arguments, "--yes", SHORT_DRAIN)
            assert "--yes does not cover" in output
            assert "--ignore-workloads" in why_paused(operator)
            assert ready_pods(operator, "db") == last_pod
            assert "w2" not in rebooted_since(operator, boots)

        operator.kfctl("operation", "resume", last_reboot(operator)["id"], "--ignore-workloads=default/db")
        assert rebooted_since(operator, boots) == ["w1", "w2"]


def test_pods_that_crash_after_their_start_stop_the_rollout_at_one_worker(operator: Operator) -> None:
    with applied(operator, "crashes-after-start"):
        wait_until_ready(operator, "deployment/web")
        set_mode(operator, "web", "crash")
        boots = boot_ids(operator)
        kfctl(operator, "node", "reboot", "w1", "w2", "--yes", SHORT_GATE, "--drain-timeout=45s")
        assert "default/web" in why_paused(operator)
        assert len(rebooted_since(operator, boots)) == 1


def test_a_helper_pod_that_arrives_during_the_drain_may_finish(operator: Operator) -> None:
    # As process 1, sleep ignores SIGTERM. The pod keeps the drain busy for its grace period, but not as long as the
    # helper runs.
    container = {"image": bundle.TEST_IMAGE, "command": ["sleep", "1000000"]}
    on_w1 = {"kubernetes.io/hostname": "w1"}
    slow = workloads.deployment("slow", 1, container, nodeSelector=on_w1, terminationGracePeriodSeconds=8)
    database.apply(operator, slow)
    wait_until_ready(operator, "deployment/slow")
    boots = boot_ids(operator)
    with watch_pods(operator) as watch:
        watch.wait_for("slow-")
        with BackgroundCommand(operator.first, "kfctl", "node", "reboot", "w1", "--yes") as reboot:
            watch.wait_for(f"slow-.*{EVICTED}", 120)
            with applied(operator, "short-helper-pod"):
                print(reboot.succeed(300))
                assert "helper Succeeded" in watch.output, watch.output
                assert "helper" not in evicted_while_alive(watch)
    assert rebooted_since(operator, boots) == ["w1"]


def test_a_pod_that_returns_to_its_node_is_evicted_once(operator: Operator) -> None:
    with applied(operator, "returns-to-its-node"):
        wait_until_ready(operator, "deployment/operator")
        boots = boot_ids(operator)
        with watch_pods(operator) as watch:
            watch.wait_for("operator-")
            operator.kfctl("node", "reboot", "w1", "--yes", "--drain-timeout=30s", timeout=300)
        assert len(evicted_while_alive(watch)) == 1, watch.output
        assert rebooted_since(operator, boots) == ["w1"]


@pytest.mark.parametrize("verb", ["reboot", "drain"])
def test_a_refused_cordon_is_named_and_ends_at_the_timeout(operator: Operator, verb: str) -> None:
    webhook = "nodes.guard.example.org"
    boots = boot_ids(operator)
    events = cordon_events(operator)
    with applied(operator, "node-webhook-down"):
        operator.retry(
            "the plan names the webhook", lambda: webhook in kfctl(operator, "node", verb, "w1", "--dry-run")[1], 60
        )
        started = time.monotonic()
        code, output = kfctl(operator, "node", verb, "w1", "--yes", SHORT_DRAIN, timeout=120)
        assert time.monotonic() - started < 45  # the timeout, the plan and the first gate
        assert code != 0
        assert webhook in output
        assert cordon_events(operator) == events
        assert not operator.get("node", "w1")["spec"].get("unschedulable")
        assert rebooted_since(operator, boots) == []


def test_an_upgrade_that_a_policy_would_refuse_changes_no_host(operator: Operator) -> None:
    with applied(operator, "workload-policy"):
        operator.retry("the policy is in force", lambda: is_deployment_refused(operator), 60)
        _, plan = kfctl(operator, "upgrade", "plan", NEW)
        assert "team-label" in plan
        code, output = kfctl(operator, "upgrade", "apply", NEW, "--yes")
        assert code != 0
        assert "team-label" in output
        assert checks.kubelets(operator) == {OLD}
        assert json.loads(operator.kubectl("get", "--raw=/version"))["gitVersion"] == OLD


def test_an_upgrade_leaves_kube_proxy_parked(operator: Operator) -> None:
    label = "example.org/legacy-proxy"
    operator.kubectl("patch", *KUBE_PROXY, "--patch", (CASES / "kube-proxy-parked.patch.yaml").read_text())
    try:
        # No other proxy takes over here, so the Services keep the endpoints that they have now.
        flags = ("--yes", "--ignore-gates=connectivity", "--min-pod-uptime=0")
        operator.kfctl("upgrade", "apply", NEW, *flags, timeout=600)
        assert checks.kubelets(operator) == {NEW}
        kube_proxy = operator.get(*KUBE_PROXY)
        pod = kube_proxy["spec"]["template"]["spec"]
        assert pod["nodeSelector"].get(label) == "yes"
        assert NEW in pod["containers"][0]["image"]
        assert kube_proxy["status"]["desiredNumberScheduled"] == 0
    finally:
        unparked = {"spec": {"template": {"spec": {"nodeSelector": {label: None}}}}}
        operator.kubectl("patch", *KUBE_PROXY, "--patch", json.dumps(unparked))
