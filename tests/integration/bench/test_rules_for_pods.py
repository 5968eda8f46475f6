"""The table "Rules for pods" of docs/tasks/rollouts.md, with the real kfctl and coordinator on a simulated cluster."""

import asyncio
import json
from collections.abc import Callable, Iterator

import msgspec
import pytest
from kubefort.model.settings.cluster import RebootSchedule
from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.features.reboot import schedule
from kubefort_coordinator.lifecycle.rollout import cordon, records
from kubefort_coordinator.lifecycle.upgrade.node_phases import UpgradeNodes
from kubefort_coordinator.lifecycle.workloads import eviction as api_drain

from tests.bench import busy
from tests.bench.busy_api import Key, key_of
from tests.bench.busy_cluster import STOP_S, TYPO
from tests.bench.busy_site import Site, with_workers
from tests.explore.rest import Object, merged

REBOOT = ("node", "reboot")
UPGRADE = ("upgrade", "apply", busy.NEW)
WORKERS = ("w001", "w002", "w003")
SHORT = ("--drain-timeout=90s", "--gate-timeout=2m")
TIMEOUT_S = 90.0


@pytest.fixture
def site() -> Iterator[Site]:
    with with_workers(3) as made:
        yield made


def rebooted(site: Site) -> list[str]:
    return [host for _, host in site.events("Rebooted")]


def upgraded_workers(site: Site) -> list[str]:
    nodes = [node for node in site.cluster.all("nodes") if key_of(node)[1] in WORKERS]
    return [key_of(node)[1] for node in nodes if node["status"]["nodeInfo"]["kubeletVersion"] == busy.NEW]


def degraded(site: Site, ready_on: str, broken_on: str) -> Key:
    """Create a workload of two pods with local volumes, of which one never becomes ready again."""
    key = site.deploy_on(ready_on, broken_on, is_local=True)
    site.crash_pods(key, broken_on)
    return key


def put_bare_pod(site: Site, node: str, restart_policy: str = "Never", **spec: object) -> None:
    conditions = [{"type": "PodScheduled", "status": "True"}, {"type": "Ready", "status": "False"}]
    pod = {
        "metadata": {"name": "helper", "namespace": "ci", "labels": {}},
        "spec": {"nodeName": node, "restartPolicy": restart_policy, "containers": [{"name": "helper"}], **spec},
        "status": {"phase": "Pending", "conditions": conditions},
    }
    site.cluster.put("pods", pod)


def refuse(site: Site, is_refused: Callable[[str, str, bytes], bool], code: int = 500) -> None:
    """Make the API server refuse some requests, as it does if a webhook is down."""
    answer = site.cluster.answer

    def answer_or_refuse(method: str, target: str, body: bytes = b"", accept: str = "") -> tuple[int, bytes]:
        if not is_refused(method, target, body):
            return answer(method, target, body, accept)
        status = {"kind": "Status", "reason": "InternalError", "message": 'failed calling webhook "guard.example"'}
        return code, json.dumps(status).encode()

    site.cluster.answer = answer_or_refuse  # type: ignore[method-assign]


def is_cordon(method: str, target: str, body: bytes) -> bool:
    return method == "PATCH" and "dryRun" not in target and b'"unschedulable":true' in body.replace(b" ", b"")


def is_uncordon(method: str, target: str, body: bytes) -> bool:
    return method == "PATCH" and "dryRun" not in target and b'"unschedulable":null' in body.replace(b" ", b"")


# The last ready pod


@pytest.mark.parametrize("on_timeout", ["stop", "delete", "ignore"])
@pytest.mark.parametrize(
    ("command", "status"), [(REBOOT, "paused"), (("node", "drain"), "failed"), (("node", "remove"), "failed")]
)
def test_neither_yes_nor_waiting_gives_up_the_last_pod_of_a_degraded_workload(
    site: Site, command: tuple[str, ...], status: str, on_timeout: str
) -> None:
    key = degraded(site, "w001", "w002")
    (loss,) = [loss for loss in site.plan(*command, "w001")["losses"] if loss["kind"] == "downtime"]
    assert (loss["workload"], loss["degraded"]) == ("StatefulSet team-0/app1", True)

    began = site.simulation.loop.now
    stopped = site.end(*command, "w001", "--drain-timeout=90s", f"--on-drain-timeout={on_timeout}")
    assert (stopped.status, site.cluster.emptied, rebooted(site)) == (status, set(), [])
    assert TIMEOUT_S <= site.simulation.loop.now - began < 2 * TIMEOUT_S + 20
    assert "--ignore-workloads team-0/app1" in stopped.hint

    resumed = site.end("operation", "resume", stopped.id, "--ignore-workloads", "team-0/app1")
    assert (resumed.status, site.cluster.emptied) == ("succeeded", {key})


def test_a_second_run_with_other_flags_keeps_the_last_pod(site: Site) -> None:
    degraded(site, "w002", "w003")
    for flags in ((), ("--ignore-gates=errors",), ("--ignore-gates=pods",)):
        assert site.end(*REBOOT, "w001", "w002", *SHORT, *flags).status == "paused"
    assert site.cluster.emptied == set()
    assert ("Cordoned", "w002") not in site.events("Cordoned"), "a drain that cannot end does not begin"


def test_yes_does_not_cover_a_workload_that_has_lost_a_pod_since_the_plan(site: Site) -> None:
    key = site.deploy_on("w002", "w002", is_local=True)
    site.simulation.command(*REBOOT, "w001", "w002", *SHORT)
    site.until(lambda: site.is_at("reboot-nodes", "w001"))
    site.cluster.exit_container(site.pods(key)[0], restart_after_s=3600.0)
    assert (site.end().status, site.cluster.emptied) == ("paused", set())


def test_a_schedule_never_consents(site: Site) -> None:
    site.deploy_on("w001", "w001", is_local=True)
    coordinator = site.simulation.coordinator
    wanted = RebootSchedule(("00:00-23:59",), update=True)
    cluster = coordinator.records.require_cluster().cluster
    coordinator.publisher.update_cluster(cluster=msgspec.structs.replace(cluster, reboot_schedule=wanted))
    due = site.simulation.loop.run_until_complete(schedule.due(coordinator))
    assert due is not None
    site.simulation.server.runner.begin("reboot", msgspec.structs.replace(due, hosts=("w001",), all=False))
    assert (site.end().status, site.cluster.emptied) == ("paused", set())


def test_two_hosts_of_a_batch_do_not_each_count_on_the_pod_of_the_other(site: Site) -> None:
    site.deploy_on("w001", "w002")
    assert site.end(*REBOOT, *WORKERS[:2], "--max-unavailable=2").status == "succeeded"
    assert (site.cluster.most_cordoned, site.cluster.emptied) == (2, set())


def test_a_drain_waits_for_a_pod_that_its_owner_restarts(site: Site) -> None:
    key = site.deploy_on("w001", "w002")
    site.cluster.exit_container(site.pods(key, "w002")[0], restart_after_s=300.0)
    assert (site.end(*REBOOT, "w001").status, site.cluster.emptied) == ("succeeded", set())


# Another host first


@pytest.mark.parametrize("flags", [(), ("--max-unavailable=1",), ("--max-unavailable=2",)])
def test_the_gate_takes_other_hosts_first_and_the_rollout_pauses_when_none_is_left(
    site: Site, flags: tuple[str, ...]
) -> None:
    key = site.deploy_on("w001", "w002", is_local=True)
    site.change("nodes", ("", "w002"), {"spec": {"taints": [{"key": "broken", "effect": "NoSchedule"}]}})
    site.crash_pods(key, "w002")
    assert site.end(*REBOOT, *WORKERS, *SHORT, *flags).status == "paused"
    assert (sorted(rebooted(site)), site.cluster.emptied) == (["w002", "w003"], set())


def test_other_hosts_do_not_go_before_a_canary(site: Site) -> None:
    degraded(site, "w001", "w002")
    assert site.end(*REBOOT, *WORKERS, *SHORT, "--canary=w001").status == "paused"
    assert rebooted(site) == []


@pytest.mark.parametrize("command", [UPGRADE, (*REBOOT, "--all")])
def test_control_plane_hosts_go_first_but_no_worker_does(site: Site, command: tuple[str, ...]) -> None:
    phases = site.plan(*REBOOT, "--all")["phases"]
    first = next(phase["host"] for phase in phases if phase["name"] == "reboot-nodes")
    site.change("nodes", ("", first), {"spec": {"taints": None}})
    degraded(site, first, "w001")
    assert site.end(*command, *SHORT).status == "paused"
    drained = {host for _, host in site.events("Cordoned")}
    assert (drained, site.cluster.emptied) == ({"cp1", "cp2", "cp3"} - {first}, set())


@pytest.mark.parametrize("restarts_coordinator", [False, True])
@pytest.mark.parametrize("flags", [(), ("--max-unavailable=2",)])
@pytest.mark.parametrize("command", [UPGRADE, (*REBOOT, *WORKERS)])
def test_a_host_whose_last_pod_arises_in_its_drain_is_postponed(
    site: Site, command: tuple[str, ...], flags: tuple[str, ...], restarts_coordinator: bool
) -> None:
    key = site.deploy_on("w001", "w003", is_local=True)
    site.deploy_on("w001", "w001")  # it has no pod elsewhere, so it goes first
    site.simulation.command(*command, *SHORT, *flags)
    site.until(lambda: "w001" in site.cordoned())
    assert site.pods(key, "w001")
    site.cluster.exit_container(site.pods(key, "w003")[0], restart_after_s=3600.0)
    if restarts_coordinator:
        site.wait(40.0)
        site.simulation.crash_coordinator()
    site.until(lambda: site.events("DrainPostponed") or site.state.status != "running")
    if restarts_coordinator:
        site.simulation.crash_coordinator()
    assert (site.end().status, site.state.error) == ("succeeded", ""), "the change of w003 starts its pod again"
    drained = [host for _, host in site.events("Cordoned") if host in WORKERS]
    assert (sorted(drained[:2]), drained[2:]) == (["w001", "w002"], ["w003", "w001"])
    assert (site.events("DrainPostponed"), site.cluster.emptied) == ([("DrainPostponed", "w001")], set())
    assert site.cordoned() == []


def test_a_reworded_title_does_not_change_what_a_resumed_rollout_does(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = site.deploy_on("w001", "w003", is_local=True)
    site.deploy_on("w001", "w001")
    site.simulation.command(*UPGRADE, *SHORT)
    site.until(lambda: "w001" in site.cordoned())
    site.cluster.exit_container(site.pods(key, "w003")[0], restart_after_s=3600.0)
    site.until(lambda: site.is_at("upgrade-nodes", "w002"))
    paused = site.end("operation", "pause", site.state.id)
    stored = records.load_progress(site.simulation.coordinator.records, paused.id, "")
    assert (paused.status, stored.active, stored.put_off) == ("paused", ("w002",), ("w001",))

    monkeypatch.setattr(UpgradeNodes, "title", "Reworded")
    site.simulation.crash_coordinator()
    ended = site.end("operation", "resume", paused.id)

    assert (ended.status, ended.error) == ("succeeded", "")
    assert [(phase.name, phase.host) for phase in ended.phases] == [(phase.name, phase.host) for phase in paused.phases]
    assert ended.phases[0] == paused.phases[0], "it has not started over"
    assert [host for _, host in site.events("Cordoned") if host in WORKERS] == ["w001", "w002", "w003", "w001"]
    assert records.load_progress(site.simulation.coordinator.records, paused.id, "") is None


def test_a_host_that_cannot_be_uncordoned_is_not_postponed(site: Site) -> None:
    key = site.deploy_on("w001", "w003", is_local=True)
    site.deploy_on("w001", "w001")
    site.simulation.command(*REBOOT, *WORKERS, *SHORT)
    site.until(site.cordoned)
    site.cluster.exit_container(site.pods(key, "w003")[0], restart_after_s=3600.0)
    refuse(site, is_uncordon)
    site.wait(3 * TIMEOUT_S)
    assert (site.state.status, site.events("DrainPostponed")) == ("paused", [])
    assert "--ignore-workloads team-0/app1" in site.state.hint


# Local volumes


def test_the_plan_names_the_budget_that_local_volumes_use_up(site: Site) -> None:
    site.deploy_on("w001", "w001", "w002", has_budget=True, is_local=True)
    (warning,) = site.plan(*REBOOT, *WORKERS)["warnings"]
    assert "the drain of w001 will stop" in warning
    assert "PodDisruptionBudget team-0/app1" in warning
    assert (site.end(*REBOOT, *WORKERS, *SHORT).status, site.cluster.budget_violations) == ("paused", 0)


def test_the_plan_says_that_two_of_three_pods_go_at_once(site: Site) -> None:
    site.deploy_on("w001", "w001", "w002", is_local=True)
    (warning,) = site.plan(*REBOOT, *WORKERS)["warnings"]
    assert "only 1 of 3 pods of StatefulSet team-0/app1" in warning
    assert (site.end(*REBOOT, *WORKERS).status, site.cluster.emptied) == ("succeeded", set())


def test_one_local_volume_on_each_host_needs_no_warning(site: Site) -> None:
    site.deploy_on(*WORKERS, has_budget=True, is_local=True)
    plan = site.plan(*REBOOT, *WORKERS, "--max-unavailable=3")
    assert (plan["warnings"], plan["losses"]) == ([], [])
    assert (site.end(*REBOOT, *WORKERS, "--max-unavailable=3").status, site.cluster.most_cordoned) == ("succeeded", 1)


# Newcomers, and pods without a controller


@pytest.mark.parametrize("on_timeout", ["stop", "delete"])
def test_a_pod_that_returns_to_its_node_is_evicted_once(site: Site, on_timeout: str) -> None:
    key = site.deploy(1)
    terms = [{"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["w001"]}]}]
    affinity = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}}
    pinned = {"affinity": affinity, "tolerations": [{"operator": "Exists"}]}
    site.change("deployments", key, {"spec": {"template": {"spec": pinned}}})
    site.wait(120.0)
    assert site.end(*REBOOT, "w001", f"--on-drain-timeout={on_timeout}").status == "succeeded"
    assert site.cluster.evictions == 1


@pytest.mark.parametrize("is_newcomer", [False, True])
def test_a_helper_pod_may_finish(site: Site, is_newcomer: bool) -> None:
    site.deploy(1, on="w001")
    if not is_newcomer:
        put_bare_pod(site, "w001")
    site.simulation.command(*REBOOT, "w001")
    site.until(site.cordoned)
    site.wait(5.0)
    if is_newcomer:
        put_bare_pod(site, "w001")
    site.wait(3 * STOP_S)
    helper = site.cluster.get("pods", "helper", "ci")
    assert (helper is not None, rebooted(site)) == (True, [])
    site.change("pods", ("ci", "helper"), {"status": {"phase": "Succeeded"}})
    assert site.end().status == "succeeded"


@pytest.mark.parametrize(
    ("flags", "status"),
    [((), "paused"), (("--delete-unmanaged-pods",), "succeeded"), (("--on-drain-timeout=delete",), "succeeded")],
)
def test_a_helper_pod_has_only_until_the_timeout(site: Site, flags: tuple[str, ...], status: str) -> None:
    put_bare_pod(site, "w001")
    assert "which has no controller, to finish" in site.plan(*REBOOT, "w001")["warnings"][0]
    site.simulation.command(*REBOOT, "w001", *SHORT, *flags)
    site.until(site.cordoned)
    site.wait(TIMEOUT_S - 5)
    assert site.cluster.get("pods", "helper", "ci") is not None
    site.wait(10.0)
    assert (site.cluster.get("pods", "helper", "ci") is None) == (status == "succeeded")
    assert site.end().status == status


def test_a_server_without_a_controller_stops_the_drain_at_once(site: Site) -> None:
    put_bare_pod(site, "w001", "Always")
    began = site.simulation.loop.now
    assert "--delete-unmanaged-pods" in site.end(*REBOOT, "w001").error
    assert site.simulation.loop.now - began < 30


@pytest.mark.parametrize("command", [UPGRADE, (*REBOOT, *WORKERS)])
def test_a_second_run_does_not_wait_for_a_pod_that_the_first_one_s_cordon_keeps_pending(
    site: Site, command: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cordon, "orphaned", lambda coordinator: [])  # the operator is faster than the controller
    site.deploy_on("w001", "w002", "w003", is_local=True)
    put_bare_pod(site, "w001")
    assert (site.end(*command, *SHORT).status, site.cordoned()) == ("paused", ["w001"])

    again = (*command, *SHORT, "--delete-unmanaged-pods")
    assert not [warning for warning in site.plan(*again)["warnings"] if "stop" in warning]
    assert (site.end(*again).status, site.cordoned()) == ("succeeded", [])


# Ready once is not healthy


def crash_on(site: Site, key: Key, is_bad: Callable[[str], bool]) -> None:
    """Make the pods of a workload that start on some nodes exit soon after they are ready."""

    def crashes(pod: Object) -> bool:
        return pod["metadata"]["labels"].get("app") == key[1] and is_bad(pod["spec"]["nodeName"])

    site.cluster.crashes = crashes


def test_pods_that_crash_after_they_are_ready_stop_a_reboot_and_its_second_run(site: Site) -> None:
    key = site.deploy(6)
    crash_on(site, key, lambda node: node in rebooted(site))
    stopped = site.end(*REBOOT, *WORKERS, *SHORT)
    assert (stopped.status, rebooted(site)) == ("paused", ["w001"])
    assert "Deployment team-0/app1" in stopped.error

    again = (*REBOOT, "w002", "w003", *SHORT)
    assert any("the last attempt has changed" in warning for warning in site.plan(*again)["warnings"])
    assert (site.end(*again).status, rebooted(site)) == ("paused", ["w001"])
    assert (site.end(*REBOOT, *WORKERS, *SHORT, "--ignore-gates=errors").status) == "paused"
    assert set(rebooted(site)) == {"w001"}
    assert site.end(*again, "--ignore-workloads=team-0").status == "succeeded"


def test_a_second_run_also_protects_a_workload_that_is_newer_than_the_first(site: Site) -> None:
    first = site.deploy(6)
    crash_on(site, first, lambda node: node in rebooted(site))
    assert site.end(*REBOOT, *WORKERS, *SHORT).status == "paused"
    second = site.deploy(1, on="w003")
    crash_on(site, second, lambda node: True)
    stopped = site.end(*REBOOT, "w002", "w003", *SHORT, f"--ignore-workloads={'/'.join(first)}")
    assert (stopped.status, "/".join(second) in stopped.error, "w003" in rebooted(site)) == ("paused", True, False)


@pytest.mark.parametrize("flags", [(), ("--ignore-gates=errors",)])
@pytest.mark.parametrize(("command", "status"), [(UPGRADE, "paused"), ((*REBOOT, *WORKERS), "succeeded")])
def test_after_an_abort_only_an_upgrade_remembers_the_stable_workloads(
    site: Site, command: tuple[str, ...], status: str, flags: tuple[str, ...]
) -> None:
    key = site.deploy(1, on="w002")
    crash_on(site, key, lambda node: True)
    assert site.end(*command, *SHORT).status == "paused"
    site.simulation.command("operation", "abort", site.state.id)
    plan = site.simulation.command(*command, *SHORT, *flags, "--dry-run")
    assert ("the last attempt has changed" in plan) == (status == "paused")
    assert site.end(*command, *SHORT, *flags).status == status


def test_an_upgrade_after_a_stopped_rollback_checks_uptimes(site: Site) -> None:
    key = site.deploy(1, on="w002")
    put_bare_pod(site, "w003")
    assert (site.end(*UPGRADE, *SHORT).status, upgraded_workers(site)) == ("paused", ["w001", "w002"])
    site.cluster.remove("pods", "helper", "ci")
    site.simulation.command("upgrade", "rollback", *SHORT)
    site.until(lambda: not upgraded_workers(site) and not site.cordoned())
    site.simulation.command("operation", "abort", site.state.id)
    site.cordon(["w003"], True)
    crash_on(site, key, lambda node: node in upgraded_workers(site))
    assert (site.end(*UPGRADE, *SHORT).status, len(upgraded_workers(site))) == ("paused", 1)


def test_a_second_rollout_checks_uptimes_itself(site: Site) -> None:
    key = site.deploy(1, on="w002")
    put_bare_pod(site, "w003")
    assert (site.end(*REBOOT, *WORKERS, *SHORT).status, rebooted(site)) == ("paused", ["w001", "w002"])
    site.cluster.remove("pods", "helper", "ci")
    site.cordon(["w003"], True)
    crash_on(site, key, lambda node: node in rebooted(site)[2:])
    assert (site.end(*REBOOT, "w001", "w002", *SHORT).status, rebooted(site)[2:]) == ("paused", ["w001"])


def test_an_empty_host_of_the_second_batch_waits_for_the_pods_of_the_other(site: Site) -> None:
    key = site.deploy_on("w002")
    crash_on(site, key, lambda node: node in rebooted(site))
    flags = ("--canary=w001", "--max-unavailable=2", "--min-pod-uptime=25s")
    assert (site.end(*REBOOT, *WORKERS, *SHORT, *flags).status, rebooted(site)) == ("paused", ["w001"])


def test_a_rollback_is_not_held_by_the_pods_that_the_upgrade_has_broken(site: Site) -> None:
    key = site.deploy(6, has_budget=False)
    crash_on(site, key, lambda node: node in upgraded_workers(site))
    assert (site.end(*UPGRADE, *SHORT).status, upgraded_workers(site)) == ("paused", ["w001"])
    site.cluster.crashes = lambda pod: key_of(pod)[0] == key[0] and pod["spec"]["nodeName"] == "w001"
    assert (site.end("upgrade", "rollback", *SHORT).status, site.state.error) == ("succeeded", "")
    assert upgraded_workers(site) == []


@pytest.mark.parametrize(("flags", "uptime_s"), [((), 30), (("--min-pod-uptime=5m",), 300)])
def test_the_second_worker_changes_after_the_moved_pods_have_run(
    site: Site, flags: tuple[str, ...], uptime_s: int
) -> None:
    site.max_step_s = 1.0
    key = site.deploy(1, on="w002")
    site.cordon(["w003"], True)
    site.simulation.command(*REBOOT, "w001", "w002", *flags)
    site.until(lambda: any(pod["status"]["phase"] == "Running" for pod in site.pods(key, "w001")))
    ready_at = site.simulation.loop.now
    site.until(lambda: site.simulation.coordinator.records.require_host("w002").reboot_request or rebooted(site)[1:])
    assert uptime_s - 1 <= site.simulation.loop.now - ready_at < uptime_s + 10


def test_a_later_crash_stops_the_rollout_at_the_next_gate(site: Site) -> None:
    key = site.deploy(1, on="w002")
    site.cordon(["w003"], True)
    site.simulation.command(*REBOOT, *WORKERS, *SHORT, "--min-healthy-time=90s")
    site.until(lambda: "w002" in rebooted(site))
    crash_on(site, key, lambda node: True)
    site.cluster.exit_container(site.pods(key)[0])
    assert (site.end().status, rebooted(site)) == ("paused", ["w001", "w002"])
    assert "of Deployment team-0/app1 to stop restarting on w001" in site.state.error


def test_restarts_during_a_boot_are_no_evidence(site: Site) -> None:
    key = site.deploy_on("w001", is_local=True)
    site.simulation.command("restart", "kubelet", "--host=w001", "--host=w002", "--min-pod-uptime=5m")
    site.until(lambda: site.state.phases[0].status == "done")
    began = site.simulation.loop.now
    (pod,) = site.pods(key)
    (container,) = pod["status"]["containerStatuses"]
    site.change("pods", key_of(pod), {"status": {"containerStatuses": [{**container, "restartCount": 3}]}})
    assert site.end().status == "succeeded"
    assert site.simulation.loop.now - began < 120


def test_pods_that_crashed_before_the_start_do_not_stretch_a_rollout(site: Site) -> None:
    site.max_step_s = 1.0

    def duration_s() -> float:
        began = site.simulation.loop.now
        assert site.end("restart", "kubelet", "--host=cp1", "--host=cp2", "--host=cp3").status == "succeeded"
        return site.simulation.loop.now - began

    undisturbed_s = duration_s()
    site.cluster.crashes = lambda pod: key_of(pod)[0] == "team-0"
    for _ in range(4):
        site.deploy(1, on="w003")
        site.wait(7.0)
    assert duration_s() < undisturbed_s + 5


def test_scaling_neither_resets_a_soak_nor_stops_it(site: Site) -> None:
    site.max_step_s = 1.0
    key = site.deploy(4, on="w003")
    site.simulation.command(*REBOOT, "w001", "w002", "--canary=w001", "--soak=10m")
    site.until(lambda: site.is_at("gate", "w002"))
    began = site.simulation.loop.now
    for replicas in (2, 4):
        site.wait(120.0)
        site.change("deployments", key, {"spec": {"replicas": replicas}})
    site.until(lambda: not site.is_at("gate", "w002"))
    assert site.simulation.loop.now - began < 620
    assert site.end().status == "succeeded"


# An owner's update


def deploy_daemon_set(site: Site) -> Key:
    metadata = {"name": "logs", "namespace": "team-0"}
    labels = {"app": "logs"}
    pod_spec = {"containers": [{"name": "app", "command": ["serve"]}], "tolerations": [{"operator": "Exists"}]}
    template = {"metadata": {"labels": labels}, "spec": pod_spec}
    spec = {"selector": {"matchLabels": labels}, "template": template, "updateStrategy": {"type": "RollingUpdate"}}
    site.cluster.put("daemonsets", {"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": metadata, "spec": spec})
    site.cluster.reconcile()
    site.wait(60.0)
    return ("team-0", "logs")


def update(site: Site, resource: str, key: Key, command: str = "serve") -> None:
    containers = [{"name": "app", "image": "registry.example/app:new", "command": [command]}]
    site.change(resource, key, {"spec": {"template": {"spec": {"containers": containers}}}})


def test_a_daemon_set_whose_update_was_stuck_before_stops_a_reboot_after_one_worker() -> None:
    with with_workers(10) as site:
        key = deploy_daemon_set(site)
        update(site, "daemonsets", key)

        def updated_pods() -> list[Object]:
            return [pod for pod in site.pods(key) if "image" in pod["spec"]["containers"][0]]

        site.until(lambda: len(updated_pods()) == len(site.cluster.all("nodes")) - 1)
        (starting,) = [pod for pod in updated_pods() if pod["status"]["phase"] == "Pending"]
        stuck_on = starting["spec"]["nodeName"]
        site.crash_pods(key, stuck_on)
        site.wait(600.0)

        workers = [f"w{number:03}" for number in range(1, 11)]
        workers.sort(key=lambda name: name == stuck_on)
        site.simulation.command(*REBOOT, *workers, *SHORT, f"--canary={workers[0]}")
        site.until(site.cordoned)
        site.crash_pods(key, workers[0])
        assert (site.end().status, rebooted(site)) == ("paused", workers[:1])
        assert "DaemonSet team-0/logs" in site.state.error


@pytest.mark.parametrize("resource", ["deployments", "statefulsets"])
def test_replicas_whose_update_was_stuck_before_stop_a_reboot(site: Site, resource: str) -> None:
    key = site.deploy(6, is_stateful=resource == "statefulsets")
    update(site, resource, key, TYPO if resource == "deployments" else "serve")
    if resource == "statefulsets":
        site.until(lambda: sum(pod["spec"]["containers"][0]["image"].endswith(":new") for pod in site.pods(key)) == 5)
        (starting,) = [pod for pod in site.pods(key) if pod["status"]["phase"] == "Pending"]
        site.change(
            "pods",
            key_of(starting),
            {"spec": {"containers": [{**starting["spec"]["containers"][0], "command": [TYPO]}]}},
        )
    site.wait(600.0)
    known = {pod["metadata"]["uid"] for pod in site.pods(key)}
    site.simulation.command(*REBOOT, *WORKERS, *SHORT)
    while site.state.status == "running":  # no replacement becomes ready
        for pod in site.pods(key):
            if pod["metadata"]["uid"] not in known:
                container = {**pod["spec"]["containers"][0], "command": [TYPO]}
                site.change("pods", key_of(pod), {"spec": {"containers": [container]}})
        site.wait(5.0)
    assert (site.state.status, len(rebooted(site))) == ("paused", 1)


@pytest.mark.parametrize(("head_start_s", "command"), [(50.0, "serve"), (0.0, "serve"), (0.0, TYPO)])
def test_an_update_that_progresses_or_begins_stops_no_reboot(site: Site, head_start_s: float, command: str) -> None:
    key = deploy_daemon_set(site)
    if head_start_s:
        update(site, "daemonsets", key, command)
        site.wait(head_start_s)
    site.simulation.command(*REBOOT, *WORKERS, *SHORT)
    if not head_start_s:
        site.until(site.cordoned)
        update(site, "daemonsets", key, command)
    assert (site.end().status, site.state.error) == ("succeeded", "")


# The last hosts


@pytest.mark.parametrize("command", [UPGRADE, (*REBOOT, *WORKERS)])
def test_a_daemon_pod_that_fails_soon_on_the_last_worker_pauses_the_rollout(
    site: Site, command: tuple[str, ...]
) -> None:
    key = deploy_daemon_set(site)
    site.simulation.command(*command, *SHORT)
    site.until(lambda: "w003" in site.cordoned())
    crash_on(site, key, lambda node: node == "w003")
    site.cluster.exit_container(site.pods(key, "w003")[0])
    stopped = site.end()
    assert (stopped.status, "DaemonSet team-0/logs" in stopped.error) == ("paused", True)

    assert site.end("operation", "resume", stopped.id).status == "paused"
    site.cluster.crashes = lambda pod: False
    assert site.end("operation", "resume", stopped.id).status == "succeeded"


def test_a_daemon_pod_that_kept_running_has_as_long_on_the_last_worker_as_on_the_first(site: Site) -> None:
    key = deploy_daemon_set(site)
    site.deploy(1, on="w002")
    site.simulation.command(*UPGRADE, *SHORT)
    site.until(lambda: len(upgraded_workers(site)) == len(WORKERS))
    site.wait(20.0)
    site.crash_pods(key, site.events("Cordoned")[-1][1])
    assert site.end().status == "paused"


@pytest.mark.parametrize(
    ("command", "restarts_pod", "wait_s"),
    [
        ((*REBOOT, "w003"), True, 30),
        ((*REBOOT, "w003", "--min-pod-uptime=5m", "--gate-timeout=1m"), True, 300),
        ((*REBOOT, "w003", "--min-pod-uptime=0"), True, 0),
        ((*REBOOT, "w003", "--ignore-workloads=team-0"), True, 0),
        (UPGRADE, False, 0),
        (("restart", "kubelet", "--host=w003"), False, 0),
    ],
)
def test_the_end_waits_only_if_the_rollout_has_restarted_a_pod(
    site: Site, command: tuple[str, ...], restarts_pod: bool, wait_s: int
) -> None:
    site.max_step_s = 1.0
    key = deploy_daemon_set(site)
    site.simulation.command(*command)
    if restarts_pod:
        site.until(site.cordoned)
        site.cluster.exit_container(site.pods(key, "w003")[0], restart_after_s=1.0)
    ended = site.end()
    final_gate = [phase for phase in ended.phases if phase.name == "gate"][-1]
    assert ended.status == "succeeded"
    assert wait_s <= final_gate.ended - final_gate.started < wait_s + 10


# Refused writes, and deadlines


def test_a_refused_cordon_pauses_at_the_timeout_without_an_event(site: Site) -> None:
    site.max_step_s = 1.0
    site.deploy(2, on="w001")
    refuse(site, is_cordon)
    began = site.simulation.loop.now
    stopped = site.end(*REBOOT, "w001", *SHORT)
    assert TIMEOUT_S <= site.simulation.loop.now - began < TIMEOUT_S + 20
    assert (stopped.status, site.cluster.evictions) == ("paused", 0)
    assert "guard.example" in stopped.error
    assert "--on-drain-timeout=ignore" in stopped.hint
    site.wait(30.0)
    assert site.events("Cordoned", "Uncordoned") == []


def test_the_flag_that_a_refused_cordon_names_continues(site: Site) -> None:
    site.deploy(3)
    refuse(site, is_cordon)
    assert site.end(*REBOOT, "w001", "w002", *SHORT, "--on-drain-timeout=ignore").status == "succeeded"
    assert (rebooted(site), site.events("Cordoned", "Uncordoned")) == (["w001", "w002"], [])


@pytest.mark.parametrize("on_timeout", ["ignore", "delete"])
def test_a_timeout_during_a_refused_eviction_does_what_the_flag_says(
    site: Site, monkeypatch: pytest.MonkeyPatch, on_timeout: str
) -> None:
    site.deploy_on("w001", "w001", "w002", has_budget=True, is_local=True)
    remove = api_drain.remove

    async def remove_slowly(api: KubernetesClient, pods: list[str], *, delete: bool) -> dict[str, str]:
        refusals = await remove(api, pods, delete=delete)
        if len(refusals) == len(pods):
            await asyncio.sleep(TIMEOUT_S)
        return refusals

    monkeypatch.setattr(api_drain, "remove", remove_slowly)
    ended = site.end(*REBOOT, "w001", *SHORT, f"--on-drain-timeout={on_timeout}")
    assert (ended.status, ended.error, rebooted(site)) == ("succeeded", "", ["w001"])


def test_a_cordon_that_is_accepted_late_leaves_the_pods_their_time(site: Site) -> None:
    site.deploy(1, on="w001")
    accepted_at = site.simulation.loop.now + TIMEOUT_S - 10
    refuse(site, lambda *request: is_cordon(*request) and site.simulation.loop.now < accepted_at)
    assert (site.end(*REBOOT, "w001", *SHORT).status, site.state.error) == ("succeeded", "")


def test_a_refused_cordon_is_no_consent_to_delete_a_pod_without_a_controller(site: Site) -> None:
    put_bare_pod(site, "w001", "Always")
    refuse(site, is_cordon)
    assert "--delete-unmanaged-pods" in site.end(*REBOOT, "w001", *SHORT, "--on-drain-timeout=delete").error
    assert site.cluster.get("pods", "helper", "ci") is not None


@pytest.mark.parametrize(("on_timeout", "status"), [("stop", "paused"), ("ignore", "succeeded")])
@pytest.mark.parametrize("flags", [(), ("--ignore-gates=connectivity",), ("--max-unavailable=2",)])
def test_a_refused_uncordon_ends_at_the_timeout(
    site: Site, flags: tuple[str, ...], on_timeout: str, status: str
) -> None:
    refuse(site, is_uncordon)
    command = (*REBOOT, "w001", "w002", "--drain-timeout=90s", "--gate-timeout=60s", *flags)
    ended = site.end(*command, f"--on-drain-timeout={on_timeout}")
    assert (ended.status, site.events("Uncordoned")) == (status, [])
    assert ("--on-drain-timeout=ignore" in ended.hint) == (status == "paused")
    assert len(site.events("UncordonFailed")) == (0 if status == "paused" else 2)


@pytest.mark.parametrize("command", [(*REBOOT, "w001", "w002"), ("node", "drain", "w002"), ("node", "remove", "w002")])
def test_a_drain_ends_at_its_timeout_if_the_pods_cannot_be_listed(site: Site, command: tuple[str, ...]) -> None:
    site.deploy(2, on="w002")
    site.simulation.command(*command, "--drain-timeout=90s")
    site.until(lambda: "w002" in site.cordoned())
    refuse(site, lambda method, target, body: "/pods" in target, 503)
    site.wait(TIMEOUT_S + 20)
    assert site.state.status in ("paused", "failed")
    assert "the API server" in site.state.error


@pytest.mark.parametrize("blocker", ["budget", "last pod", "cordon"])
def test_what_pauses_a_rollback_names_the_flag_that_continues(site: Site, blocker: str) -> None:
    assert site.end(*UPGRADE).status == "succeeded"
    flag = "--on-drain-timeout=ignore"
    if blocker == "budget":
        site.deploy_on("w001", "w001", "w002", has_budget=True, is_local=True)
        flag = "--on-drain-timeout=delete"
    elif blocker == "last pod":
        degraded(site, "w001", "w002")
        site.change("nodes", ("", "w002"), {"spec": {"taints": [{"key": "broken", "effect": "NoSchedule"}]}})
        flag = "--ignore-workloads team-0/app1"
    else:
        refuse(site, is_cordon)
    stopped = site.end("upgrade", "rollback", *SHORT)
    assert (stopped.status, flag in stopped.hint) == ("paused", True)
    assert (site.end("upgrade", "rollback", *SHORT, *flag.split()).status, site.state.error) == ("succeeded", "")


@pytest.mark.parametrize("period_s", [70.0, 131.0])
def test_restarts_of_the_coordinator_neither_prolong_a_wait_forever_nor_end_in_consent(
    site: Site, period_s: float
) -> None:
    degraded(site, "w001", "w002")
    site.simulation.command(*REBOOT, "w001", "--drain-timeout=5m", "--on-drain-timeout=delete")
    for _ in range(10):
        site.wait(period_s)
        site.simulation.crash_coordinator()
    assert (site.state.status, site.cluster.emptied) == ("paused", set())


@pytest.mark.parametrize("period_s", [47.0, 71.0])
def test_a_rollout_with_consent_ends_despite_restarts_of_the_coordinator(site: Site, period_s: float) -> None:
    local = site.deploy_on("w002", "w002", is_local=True)
    site.deploy(4, has_budget=True)
    site.simulation.command(*REBOOT, *WORKERS)
    for _ in range(30):
        if site.state.status == "running":
            site.wait(period_s)
            site.simulation.crash_coordinator()
    assert (site.state.status, site.state.error) == ("succeeded", "")
    assert (site.cluster.emptied, site.cluster.budget_violations, site.cordoned()) == ({local}, 0, [])


# Hostile owners


def put_pods_of(site: Site, owner: Object, *nodes: str) -> None:
    for node in nodes:
        put_bare_pod(site, node, "Always")
        pod = site.cluster.get("pods", "helper", "ci")
        site.cluster.remove("pods", "helper", "ci")
        reference = {**owner, "uid": "owner", "controller": True}
        site.cluster.put("pods", merged(pod, {"metadata": {"name": node, "uid": node, "ownerReferences": [reference]}}))
    site.wait(30.0)


def test_an_owner_without_a_spec_does_not_fail_a_rollout(site: Site) -> None:
    owner = {"apiVersion": "apps/v1", "kind": "ControllerRevision", "name": "odd"}
    site.cluster.put("controllerrevisions", {**owner, "metadata": {"name": "odd", "namespace": "ci"}})
    put_pods_of(site, owner, "w003")
    assert (site.end(*REBOOT, "w001").status, site.state.error) == ("succeeded", "")


@pytest.mark.parametrize(("nodes", "status"), [(("w001", "w002"), "succeeded"), (("w001",), "failed")])
def test_an_owner_that_cannot_be_read_holds_only_its_last_ready_pod(
    site: Site, nodes: tuple[str, ...], status: str
) -> None:
    put_pods_of(site, {"apiVersion": "down.example/v1", "kind": "Database", "name": "db; reboot"}, *nodes)
    refuse(site, lambda method, target, body: "down.example" in target, 503)
    ended = site.end("node", "drain", "w001", "--drain-timeout=90s")
    assert ended.status == status
    assert ("--ignore-workloads 'ci/db; reboot'" in ended.hint) == (status == "failed")


# The end


@pytest.mark.parametrize("flags", [(), ("--ignore-workloads=team-0",)])
def test_the_end_names_the_workloads_that_are_now_on_one_node(site: Site, flags: tuple[str, ...]) -> None:
    site.cordon(["w003"], True)
    site.tenants.create(2, has_budget=False)
    site.deploy(2, on="w001")
    site.cordon(["w003"], True)
    ended = site.end(*REBOOT, "w001", "w002", *flags)
    assert ended.phases[-1].warnings == (
        "all pods of Deployment team-0/app1 are now on w001; "
        "to spread them, run `kubectl -n team-0 rollout restart deployment/app1`"
    )
