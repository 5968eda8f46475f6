"""Rollouts by the real kfctl and coordinator, on the simulated cluster of `make bench-busy`."""

import json
from collections.abc import Iterator
from unittest.mock import patch

import msgspec
import pytest
import yaml
from kubefort.model.operations.reboot import gate_settings
from kubefort.model.settings.cluster import RebootSchedule
from kubefort_coordinator.features.reboot import operation, schedule

from tests.bench import busy
from tests.bench.busy_api import key_of
from tests.bench.busy_cluster import STOP_S, TYPO
from tests.bench.busy_site import Site, with_workers
from tests.explore.rest import merged
from tests.support.paths import REPOSITORY

READY = {"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}}


@pytest.fixture
def site() -> Iterator[Site]:
    with with_workers(3) as made:
        yield made


def test_what_others_create_change_scale_or_delete_does_not_hold_up_a_rollout(site: Site) -> None:
    changed, scaled, deleted = site.deploy(8), site.deploy(6), site.deploy(3)
    stateful = site.deploy(3, is_stateful=True)
    site.simulation.command("restart", "kubelet", "--min-healthy-time", "1m")
    site.until(lambda: site.state.phases[0].status == "done")
    site.tenants.create(3, has_budget=False, works=False)
    typo = {"spec": {"template": {"spec": {"containers": [{"name": "app", "command": [TYPO]}]}}}}
    site.change("deployments", changed, typo)
    site.change("statefulsets", stateful, typo)
    site.change("deployments", scaled, {"spec": {"replicas": 1}})
    site.cluster.remove("deployments", deleted[1], deleted[0])
    site.cluster.reconcile()
    assert (site.end().status, site.state.error) == ("succeeded", "")


@pytest.mark.parametrize(
    ("command", "node", "status"),
    [
        (("w001", "w002"), "w001", "paused"),
        (("w001", "w002"), "w003", "succeeded"),
        (("w001", "w002", "--canary", "w001"), "w003", "paused"),
        (("cp2", "w002"), "w003", "paused"),
        (("w001", "w002", "--ignore-workloads", "team-*/app1"), "w001", "succeeded"),
        (("w001", "w002", "--ignore-workloads", "team-0"), "w001", "succeeded"),
        (("w001", "w002", "--ignore-workloads", "team-0/app2"), "w001", "paused"),
    ],
)
def test_a_pod_that_stops_working_counts_only_where_the_rollout_can_have_caused_it(
    site: Site, command: tuple[str, ...], node: str, status: str
) -> None:
    key, (first, second, *flags) = site.deploy(3), command
    site.simulation.command("restart", "kubelet", "--host", first, "--host", second, *flags)
    site.until(lambda: site.state.phases[0].status == "done")
    site.crash_pods(key, node)
    assert site.end().status == status
    assert ("Deployment team-0/app1" in site.state.error) == (status == "paused")


def test_the_next_host_waits_for_a_displaced_pod_of_a_custom_resource_until_it_is_skipped(site: Site) -> None:
    pending = merged(
        yaml.safe_load((REPOSITORY / "tests/data/workloads/operator-owned-pods.yaml").read_text()),
        {"metadata": {"namespace": "db"}},
    )
    for name, node in (("db-1", "w001"), ("db-2", "w002")):
        site.cluster.put("pods", merged(pending, {"metadata": {"name": name}, "spec": {"nodeName": node}, **READY}))
    site.simulation.command("node", "reboot", "w001", "w002")
    site.until(lambda: not site.cluster.get("pods", "db-1", "db"))
    nowhere = {"nodeSelectorTerms": [{"matchFields": [{"values": ["cp1"]}]}]}
    affinity = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": nowhere}}
    site.cluster.put("pods", merged(pending, {"spec": {"affinity": affinity}}))
    assert (site.end().status, "Cluster db/db" in site.state.error) == ("paused", True)
    assert "deletionTimestamp" not in (site.cluster.get("pods", "db-2", "db") or {})["metadata"]
    assert site.end("operation", "resume", site.state.id, "--ignore-workloads", "db/db").status == "succeeded"


def test_a_displaced_pod_that_returns_with_its_owners_broken_update_does_not_count(site: Site) -> None:
    key = site.deploy(4, is_stateful=True, on="w001")
    container = {"name": "app", "command": [TYPO]}
    site.change("statefulsets", key, {"spec": {"template": {"spec": {"containers": [container]}}}})
    site.wait(60.0)
    site.simulation.command("restart", "kubelet", "--host=w001", "--host=w002")
    site.until(lambda: site.state.phases[0].status == "done")
    site.cluster.answer("DELETE", f"/api/v1/namespaces/{key[0]}/pods/{key[1]}-2?gracePeriodSeconds=0")
    assert (site.end().status, site.state.error) == ("succeeded", "")


@pytest.mark.parametrize("is_stateful", [False, True])
def test_pods_that_share_a_host_are_evicted_in_turn(site: Site, is_stateful: bool) -> None:
    site.deploy(2, on="w001", is_stateful=is_stateful)
    assert json.loads(site.simulation.command("node", "reboot", "w001", "--dry-run"))["losses"] == []
    assert site.end("node", "reboot", "w001").status == "succeeded"
    assert (site.cluster.evictions, site.cluster.emptied) == (2, set())


@pytest.mark.parametrize("flags", [(), ("--ignore-gates=pods",)])
def test_the_plan_asks_about_pods_that_no_other_node_accepts(site: Site, flags: tuple[str, ...]) -> None:
    key = site.deploy(2, on="w001")
    site.cordon(["w002", "w003"], True)
    (loss,) = json.loads(site.simulation.command("node", "reboot", "w001", "--dry-run"))["losses"]
    assert loss == {
        "kind": "downtime",
        "message": "Deployment team-0/app1, on w001",
        "workload": "Deployment team-0/app1",
        "degraded": False,
    }
    assert (site.end("node", "reboot", "w001", *flags).status, site.cluster.emptied) == ("succeeded", {key})


def test_the_confirmation_does_not_cover_downtime_that_the_plan_did_not_list(site: Site) -> None:
    site.deploy(2, on="w002")
    site.simulation.command("node", "reboot", "w001", "w002")
    site.until(lambda: site.is_at("reboot-nodes", "w001"))
    for name in ("w001", "w003"):
        site.change("nodes", ("", name), {"spec": {"taints": [{"key": "gpu", "effect": "NoSchedule"}]}})
    assert (site.end().status, site.cluster.emptied) == ("paused", set())
    assert "--ignore-workloads" in site.state.hint
    site.wait(60.0)
    assert site.end("node", "reboot", "w001", "w002").status == "succeeded", "the new plan lists the workload"


def test_a_workload_without_a_pod_elsewhere_gets_the_last_free_place(site: Site) -> None:
    site.deploy(27, on="w002")
    site.deploy(2, on="w001", is_stateful=True)
    site.deploy(1, on="w001")
    site.cordon(["w003"], True)
    site.simulation.command("node", "reboot", "w001")
    site.wait(STOP_S + 10)
    assert "w002" in [each["spec"].get("nodeName") for each in site.cluster.all("pods") if "app2-" in key_of(each)[1]]


def test_the_gate_command_is_asked_about_every_host_that_is_drained(site: Site) -> None:
    key = site.deploy(1, on="w001", has_budget=True)
    site.change("poddisruptionbudgets", key, {"spec": {"maxUnavailable": 0}, "status": {"disruptionsAllowed": 0}})
    asked = list[str]()

    async def approve(coordinator: object, gate: object, hosts: tuple[str, ...]) -> str:
        asked.extend(hosts)
        return ""

    with patch("kubefort_coordinator.lifecycle.rollout.health_gates.command_blocker", approve):
        site.simulation.command("node", "reboot", "w001", "w002", "--gate-command", "true")
        site.until(lambda: any(each["spec"].get("unschedulable") for each in site.cluster.all("nodes")))
    assert [key_of(each)[1] for each in site.cluster.all("nodes") if each["spec"].get("unschedulable")] == asked[-1:]


def test_a_version_that_breaks_pods_reaches_one_worker(site: Site) -> None:
    for node in ("w001", "w002", "w003"):
        site.deploy(1, on=node)
    site.cordon(["w003"], True)
    site.cluster.bad_version = busy.NEW
    assert (site.end("upgrade", "apply", busy.NEW).status, site.cluster.broken_nodes) == ("paused", {"w001"})


def test_a_soak_goes_on_after_a_restart_of_the_coordinator(site: Site) -> None:
    site.simulation.command("restart", "kubelet", "--host=w001", "--host=w002", "--canary", "w001", "--soak", "6m")
    site.until(lambda: site.is_at("gate", "w002"))
    began = site.simulation.loop.now
    site.wait(4.5 * 60)
    site.simulation.crash_coordinator()
    site.until(lambda: not site.is_at("gate", "w002"))
    assert 6 <= (site.simulation.loop.now - began) / 60 < 8


def test_the_schedule_has_the_gates_of_a_command(site: Site) -> None:
    coordinator = site.simulation.coordinator

    def configure(**fields: object) -> RebootSchedule:
        wanted = RebootSchedule(("00:00-23:59",), update=True, **fields)  # type: ignore[arg-type]
        cluster = coordinator.records.require_cluster().cluster
        coordinator.publisher.update_cluster(cluster=msgspec.structs.replace(cluster, reboot_schedule=wanted))
        return wanted

    configure(gate_command=("/bin/false",), gate_timeout_minutes=2, ignore_workloads=("ci",))
    due = site.simulation.loop.run_until_complete(schedule.due(coordinator))
    assert due is not None
    assert (due.gate.command, due.gate.timeout_s, due.gate.ignored_workloads) == (("/bin/false",), 120.0, ("ci",))
    corrected = configure(gate_command=("/bin/true",), ignore_workloads=("ci",))
    assert operation.replan(due, coordinator).gate == gate_settings(corrected)


def test_batches_grow_to_a_tenth_and_start_with_one_host_after_a_failure() -> None:
    with with_workers(40) as site:
        site.simulation.command("upgrade", "apply", busy.NEW)
        assert site.batches("upgrade-nodes") == [1, 2, *[4] * 9, 1]
        site.until(lambda: site.is_at("upgrade-nodes", "w004"))
        key = site.deploy(1, on="w001")
        site.until(lambda: site.is_at("upgrade-nodes", "w020"))
        site.crash_pods(key)
        assert site.end().status == "paused"
        done = sum(each.name == "upgrade-nodes" and each.status == "done" for each in site.state.phases)
        assert site.end("operation", "resume", site.state.id, "--ignore-workloads", key[0]).status == "succeeded"
        sizes, failed_at = site.batches("upgrade-nodes"), done - busy.CONTROL_PLANES
        assert (sizes[failed_at - 1 : failed_at + 3], max(sizes), sum(sizes)) == ([4, 1, 2, 4], 4, 40)


def test_a_full_cluster_is_drained_only_as_far_as_its_pods_find_capacity() -> None:
    with with_workers(30) as site:
        for _ in range(81):  # 27 of the 28 pods that a worker holds
            site.tenants.create(10, has_budget=False)
        site.wait(60.0)
        hosts = [f"w{number:03}" for number in range(1, 5)]
        site.simulation.command("upgrade", "apply", busy.NEW)
        site.until(lambda: site.state.status != "running" or site.is_at("upgrade-nodes", hosts[-1]))
        assert (site.state.status, site.cluster.most_cordoned, site.cluster.emptied) == ("running", 1, set())
