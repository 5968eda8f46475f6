"""Every command that drains lists its losses, asks at most once, and sends the answer."""

import grpc
import pytest
from kubefort.model.operations.operation import UpgradeArguments

from tests.explore import rpc
from tests.explore.objects import deployment, pod
from tests.support.cluster_file import HEAD
from tests.support.kfctl import calls

RELEASES = dict.fromkeys(("v1.35.6", "v1.35.7"), "3.6.13")
"""Only patch releases, because the rollback of a minor version always has something to lose."""
UPGRADES = (
    "upgrade apply v1.35.7",
    "upgrade apply v1.35.7 --multi-minor",
    "upgrade apply v1.35.7 --component kubelet",
    "upgrade rollback",
)
ONLY_FOR_LOSSES = (*UPGRADES, "apply -f cluster.yaml", "node drain w1")
COMMANDS = (*ONLY_FOR_LOSSES, "node reboot w1", "node remove w1")
SCRATCH, READY, DEGRADED = "ingress/traefik", "Deployment shop/web", "Deployment shop/db"


def upgraded(cluster):
    assert cluster.run("upgrade", UpgradeArguments("v1.35.7")).status == "succeeded"


@pytest.fixture
def cluster(simulate, command, tmp_path, monkeypatch):
    """Return a cluster in which `command` can start, and drains w1."""
    (tmp_path / "cluster.yaml").write_text(f"{HEAD}kubernetesVersion: v1.35.7")
    monkeypatch.chdir(tmp_path)
    return simulate(1, 2, releases=RELEASES, prepare=upgraded if command == "upgrade rollback" else None)


def add_scratch_data(cluster):
    cluster.api.add(pod("traefik", "w1", namespace="ingress", volumes=[{"name": "cache", "emptyDir": {}}]))


def add_workloads(cluster):
    """Add READY and DEGRADED. Each has two pods that only w1 can run, and one of those of DEGRADED is not ready."""
    cluster.api.add(deployment("web", 2, "shop"))
    cluster.api.add(deployment("db", 2, "shop"))
    for found in cluster.api.all("pods", "shop"):
        cluster.api.patch("pods", found, {"spec": {"nodeName": "w1", "nodeSelector": {"kubernetes.io/hostname": "w1"}}})
    not_ready = {"status": {"conditions": [{"type": "Ready", "status": "False"}]}}
    cluster.api.pin("pods", cluster.api.all("pods", "shop")[-1], not_ready)


def start(cluster, line, **options):
    """Run a command without waiting for its operation. Return its result, and the DrainSettings or None."""
    before = len(cluster.operations)
    result = cluster.kfctl(f"{line} --timeout=1s", **options)
    if len(cluster.operations) == before:
        assert result.exit_code == 1
        return result, None
    return result, calls.stored_arguments(cluster).drain


def planned_losses(cluster, command):
    plan = cluster.json(f"{command} --dry-run")
    return plan.get("operations", [plan])[0]["losses"]


@pytest.mark.parametrize("command", COMMANDS)
def test_one_question_follows_the_list_and_a_typed_answer_covers_all_of_it(cluster, command):
    add_scratch_data(cluster)
    add_workloads(cluster)
    before, losses = cluster.operations, planned_losses(cluster, command)
    assert sorted((loss["kind"], loss["workload"], loss["degraded"]) for loss in losses) == [
        ("downtime", DEGRADED, True),
        ("downtime", READY, False),
        ("emptydir", "", False),
    ]
    rehearsed = cluster.kfctl(f"{command} --dry-run").stdout
    assert (cluster.kfctl(command, input="").exit_code, cluster.operations) == (1, before)

    result, drain = start(cluster, command, input="y\n")
    listed, _ = result.stderr.split("[y/N]")
    for loss in losses:
        assert loss["message"] in rehearsed
        assert loss["message"] in listed
    assert (drain.confirmed, drain.downtime, drain.answered) == (True, (DEGRADED, READY), True)


@pytest.mark.parametrize("command", COMMANDS)
def test_yes_prints_the_plan_and_covers_only_ready_workloads(cluster, command):
    add_scratch_data(cluster)
    add_workloads(cluster)
    cluster.api.add(pod("bare", "w1", owner=""))
    losses = planned_losses(cluster, command)
    result, drain = start(cluster, f"{command} --yes")
    assert "[y/N]" not in result.stderr
    assert [result.stderr.count(loss["message"]) for loss in losses] == [1, 1, 1]
    assert "--ignore-workloads shop/db." in result.stderr
    assert [line for line in result.output.splitlines() if "Warning: " in line and "default/bare" in line]
    assert (drain.confirmed, drain.downtime, drain.answered) == (True, (READY,), False)


@pytest.mark.parametrize("command", COMMANDS)
def test_yes_confirms_also_what_is_deployed_later(cluster, command):
    _, drain = start(cluster, f"{command} --yes")
    assert drain.confirmed


@pytest.mark.parametrize("command", ONLY_FOR_LOSSES)
def test_nothing_to_lose_needs_no_answer(cluster, command):
    assert cluster.kfctl(command, input="").exit_code == 0
    assert not calls.stored_arguments(cluster).drain.confirmed


@pytest.mark.parametrize("command", UPGRADES)
def test_only_an_admin_confirms_the_losses_of_an_upgrade(cluster, command):
    operator = cluster.add_operator("alice", "operator")
    add_scratch_data(cluster)
    refused, drain = start(cluster, f"{command} --yes", config=operator)
    assert (drain, SCRATCH in refused.stderr) == (None, True)
    cluster.api.remove("pods", "traefik", "ingress")
    _, drain = start(cluster, f"{command} --yes", config=operator)
    assert not drain.confirmed


@pytest.mark.parametrize("command", UPGRADES)
def test_an_operator_confirms_downtime_but_no_loss_of_data(cluster, command):
    add_workloads(cluster)
    _, drain = start(cluster, command, input="y\n", config=cluster.add_operator("alice", "operator"))
    assert (drain.confirmed, drain.downtime, drain.answered) == (False, (DEGRADED, READY), True)


@pytest.mark.parametrize("code", [grpc.StatusCode.FAILED_PRECONDITION, grpc.StatusCode.UNAVAILABLE])
@pytest.mark.parametrize("command", COMMANDS)
def test_yes_without_a_plan_covers_no_workload(cluster, command, code):
    def fail_dry_run(request):
        if request.dry_run:
            raise rpc.failure("no plan\n", code)

    add_workloads(cluster)
    cluster.simulation.tap.before |= {"StartOperation": fail_dry_run, "StartPlan": fail_dry_run}
    _, drain = start(cluster, f"{command} --yes")
    assert (drain.downtime, drain.answered) == ((), False)


@pytest.mark.parametrize("command", ["node drain w1", "node remove w1"])
def test_a_drain_outside_a_rollout_ignores_workloads(cluster, command):
    _, drain = start(cluster, f"{command} --yes --ignore-workloads shop/db,ci-*")
    assert drain.ignored_workloads == ("shop/db", "ci-*")


@pytest.mark.parametrize("command", ["node remove w1 --force --no-drain --yes"])
def test_a_forced_removal_waits_for_no_plan(cluster, command):
    requests = calls.record(cluster, "StartOperation")
    assert cluster.kfctl_on("coordinator", command).exit_code == 0
    assert [request.dry_run for request in requests] == [False]


@pytest.mark.parametrize("command", ["node reboot w1 --yes"])
def test_min_pod_uptime_may_be_zero(cluster, command):
    for value, seconds in (("0", 0.0), ("0s", 0.0), ("2m", 120.0)):
        assert cluster.kfctl(f"{command} --min-pod-uptime {value}").exit_code == 0
        assert calls.stored_arguments(cluster).gate.min_pod_uptime_s == seconds
