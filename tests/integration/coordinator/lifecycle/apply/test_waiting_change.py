"""A plan works while a change waits or has stopped, and the old file withdraws that change."""

import json

import pytest

HEADER = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster"}
NEW = {"kubelet": {"maxPods": 99}}
WINDOW = "Sat,Sun 02:00-05:00"
IN_THE_WINDOW = ("--window", WINDOW, "--timeout=1s")


def plan(cluster, settings):
    file = cluster.directory / "planned.yaml"
    file.write_text(json.dumps(HEADER | settings))
    return cluster.kfctl("plan", "-f", file, "--output=json")


@pytest.mark.parametrize("is_export", [True, False])
def test_both_files_name_the_waiting_change_and_the_old_one_withdraws_it(cluster, is_export):
    old = cluster.json("config view") if is_export else {"kubelet": {}}
    cluster.apply(NEW, *IN_THE_WINDOW)
    cluster.wait(60)
    waiting = cluster.operation()
    assert (waiting.kind, waiting.status) == ("configure", "running")

    with_new, with_old = plan(cluster, NEW), plan(cluster, old)
    for result in (with_new, with_old):
        assert (result.exit_code, waiting.id in result.stdout, WINDOW in result.stdout) == (3, True, True)
    assert json.loads(with_old.stdout)["removals"] == []
    assert [waiting.id in line for line in json.loads(with_new.stdout)["removals"]] == [True]

    assert cluster.apply(old).exit_code == 0
    cluster.wait(7 * 86400)  # past the window
    cluster.start_controller("scheduler")
    cluster.settle()
    assert [state.status for state in cluster.operations if state.kind == "configure"] == ["aborted"]
    assert not any(host.applied.cluster.kubelet for host in cluster.hosts)
    assert plan(cluster, old).exit_code == 0


def test_a_file_that_omits_the_waiting_change_does_not_withdraw_it_without_consent(cluster):
    cluster.apply(NEW, *IN_THE_WINDOW)
    cluster.wait(60)
    (removal,) = json.loads(plan(cluster, {"podMtu": 0}).stdout)["removals"]
    assert cluster.operation("configure").id in removal


def test_a_plan_names_another_rollout_and_does_not_withdraw_it(cluster):
    cluster.kfctl("restart", "kubelet", "--yes", *IN_THE_WINDOW)
    cluster.wait(60)
    waiting = cluster.operation("restart")
    result = plan(cluster, NEW)
    assert (result.exit_code, waiting.id in result.stderr, "withdraw" in result.output) == (3, True, False)


def test_a_plan_without_changes_fails_if_a_host_is_unknown(cluster):
    cluster.power_off("w2")
    cluster.wait(60)
    result = plan(cluster, {})
    assert (result.exit_code, json.loads(result.stdout)["unknown"]) == (1, ["w2"])
