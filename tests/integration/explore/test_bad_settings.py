"""A bad setting harms at most one host, and applying the old file repairs the cluster."""

import json
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from kubefort.model.operations.operation import OperationState
from kubefort_coordinator.lifecycle.rollout.cordon_record import CORDON
from kubefort_coordinator.lifecycle.rollout.startup import STABLE_S

from tests.explore import steps
from tests.explore.host import API_SERVER, BAD_CNI, BAD_POLICY, BAD_UNIT, KUBELET, KUBELET_ERROR, TOO_MUCH, Host
from tests.explore.kubernetes import NOT_READY_S
from tests.explore.simulation import Simulation
from tests.explore.templates import in_use

POLICY = "/etc/kubernetes/audit.yaml"
OLD: dict[str, Any] = {"kubelet": {}, "files": []}
GREEDY_KUBELET = {"kubelet": {"systemReserved": {"memory": TOO_MUCH}}}
CNI_FILE = {"path": "/etc/cni/net.d/00-a.conflist", "content": BAD_CNI}
BROKEN_CNI = {"files": [{**CNI_FILE, "allHosts": True}]}
DROP_IN = {
    "files": [{"path": "/etc/systemd/system/containerd.service.d/a.conf", "content": BAD_UNIT, "allHosts": True}]
}


def audit(content: str) -> dict[str, Any]:
    flags = {"extraArgs": {"audit-policy-file": POLICY}}
    return {"files": [{"path": POLICY, "content": content}], "components": {API_SERVER: flags}}


@pytest.fixture
def simulation() -> Iterator[Simulation]:
    with in_use(3) as simulated:
        yield simulated


def apply(simulation: Simulation, settings: dict[str, Any]) -> None:
    assert steps.take(simulation, f"apply {json.dumps(settings)}"), simulation.output


def planned_operations(simulation: Simulation, settings: dict[str, Any]) -> list[object]:
    file = simulation.directory / "planned.yaml"
    file.write_text(json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", **settings}))
    return list(json.loads(simulation.kfctl("plan", "-f", str(file)).stdout).get("operations", ()))


def rollout(simulation: Simulation) -> OperationState:
    return [operation for operation in simulation.operations if operation.kind == "configure"][-1]


def run_until(simulation: Simulation, condition: Callable[[], object]) -> None:
    simulation.loop.run_for(1200.0, lambda: bool(condition()))
    assert condition(), rollout(simulation)


def harmed_until_pause(simulation: Simulation, is_harmed: Callable[[Host], bool]) -> set[str]:
    harmed: set[str] = set()

    def has_stopped() -> bool:
        harmed.update(host.name for host in simulation.hosts if is_harmed(host))
        return rollout(simulation).status != "running"

    run_until(simulation, has_stopped)
    assert rollout(simulation).status == "paused"
    return harmed


def is_reverting(simulation: Simulation) -> bool:
    return any(host.attempt and host.attempt.failure for host in simulation.coordinator.records.hosts())


def assert_repaired_by(simulation: Simulation, old: dict[str, Any]) -> None:
    apply(simulation, old)
    simulation.settle()
    assert not simulation.is_busy
    assert planned_operations(simulation, old) == []
    for host in simulation.hosts:
        assert not host.logs
        assert not host.reserves_too_much
        assert not any(map(host.has_file_with, (BAD_CNI, BAD_POLICY, BAD_UNIT)))
    for record in simulation.coordinator.records.hosts():
        assert (record.fields, record.settings, record.attempt, CORDON.of(record)) == ({}, {}, None, None)


def test_kubelet_that_is_healthy_between_its_exits_is_reverted_with_its_error(simulation: Simulation) -> None:
    apply(simulation, GREEDY_KUBELET)
    simulation.loop.exact = True
    assert len(harmed_until_pause(simulation, lambda host: host.reserves_too_much)) == 1
    paused = rollout(simulation)
    assert KUBELET_ERROR in paused.error
    assert paused.ended - paused.created < 45
    simulation.loop.exact = False
    assert planned_operations(simulation, OLD) == []
    assert_repaired_by(simulation, OLD)


@pytest.mark.parametrize("bad", [GREEDY_KUBELET, BROKEN_CNI], ids=["kubelet", "cni"])
@pytest.mark.parametrize("moment", ["change", "revert"])
def test_aborted_change_stays_in_the_plan(simulation: Simulation, bad: dict[str, Any], moment: str) -> None:
    apply(simulation, bad)
    if moment == "revert":
        run_until(simulation, lambda: is_reverting(simulation))
    else:
        run_until(simulation, lambda: any(host.attempt for host in simulation.coordinator.records.hosts()))
    steps.take(simulation, f"kfctl operation abort {rollout(simulation).id}")
    assert planned_operations(simulation, OLD) != []
    assert_repaired_by(simulation, OLD)


def test_aborted_change_of_one_kubelet_stays_in_the_plan(simulation: Simulation) -> None:
    bad = {"hosts": [{"name": "w1", "role": "worker", **GREEDY_KUBELET}]}
    apply(simulation, bad)
    run_until(simulation, lambda: simulation.host("w1").reserves_too_much)
    steps.take(simulation, f"kfctl operation abort {rollout(simulation).id}")
    assert planned_operations(simulation, bad) != []
    assert_repaired_by(simulation, {"hosts": [{"name": "w1", "role": "worker", "kubelet": {}}]})


def test_api_server_is_reverted_although_etcd_tolerates_no_further_stop(simulation: Simulation) -> None:
    apply(simulation, audit(BAD_POLICY))
    run_until(simulation, lambda: any(API_SERVER in host.logs for host in simulation.hosts))
    (crashing,) = (host for host in simulation.hosts if API_SERVER in host.logs)
    lost = simulation.leader
    assert lost is not crashing
    steps.take(simulation, f"die {lost.name}")
    cut_at = simulation.loop.now
    run_until(simulation, lambda: crashing.serves_api)
    assert simulation.loop.now - cut_at < 180
    assert harmed_until_pause(simulation, lambda host: host.has_file_with(BAD_POLICY)) == set()
    assert_repaired_by(simulation, OLD)


@pytest.mark.parametrize(
    "bad",
    [
        BROKEN_CNI,
        {
            "nodePools": [{"name": "all", "files": [CNI_FILE]}],
            "hosts": [{"name": name, "role": "worker", "pool": "all"} for name in ("w1", "w2")],
        },
    ],
    ids=["cluster", "pool"],
)
def test_file_that_stops_new_pods_is_reverted_on_the_first_host(simulation: Simulation, bad: dict[str, Any]) -> None:
    apply(simulation, bad)
    first = harmed_until_pause(simulation, lambda host: host.has_file_with(BAD_CNI))
    assert len(first) == 1
    assert "failed to find plugin" in rollout(simulation).error
    assert not any(result.open for result in simulation.coordinator.connectivity.by_node.values())

    steps.take(simulation, f"kfctl operation resume {rollout(simulation).id}")
    assert harmed_until_pause(simulation, lambda host: host.has_file_with(BAD_CNI)) == first
    assert_repaired_by(simulation, OLD)


def test_second_file_with_an_aborted_bad_entry_harms_no_other_host(simulation: Simulation) -> None:
    apply(simulation, BROKEN_CNI)
    run_until(simulation, lambda: any(result.open for result in simulation.coordinator.connectivity.by_node.values()))
    steps.take(simulation, f"kfctl operation abort {rollout(simulation).id}")
    apply(simulation, {"files": [*BROKEN_CNI["files"], {"path": "/etc/motd", "content": "hello", "allHosts": True}]})
    assert len(harmed_until_pause(simulation, lambda host: host.has_file_with(BAD_CNI))) == 1
    assert_repaired_by(simulation, OLD)


@pytest.mark.parametrize("bad", [BROKEN_CNI, audit(BAD_POLICY)], ids=["cni", "policy"])
def test_old_file_repairs_while_the_bad_one_still_rolls_out(simulation: Simulation, bad: dict[str, Any]) -> None:
    apply(simulation, bad)
    checked = simulation.coordinator.connectivity.by_node
    run_until(simulation, lambda: any(host.logs for host in simulation.hosts) or any(r.open for r in checked.values()))
    simulation.loop.run_for(3.0)
    assert (rollout(simulation).status, is_reverting(simulation)) == ("running", False)
    assert_repaired_by(simulation, OLD)


def test_new_leader_reverts_a_file_that_stops_new_pods(simulation: Simulation) -> None:
    apply(simulation, BROKEN_CNI)
    run_until(simulation, lambda: any(result.open for result in simulation.coordinator.connectivity.by_node.values()))
    steps.take(simulation, "crash-leader")
    assert len(harmed_until_pause(simulation, lambda host: host.has_file_with(BAD_CNI))) == 1
    assert_repaired_by(simulation, OLD)


@pytest.mark.parametrize("name", ["w2", "cp3"])
def test_old_file_repairs_a_drop_in_that_fails_at_the_next_boot(simulation: Simulation, name: str) -> None:
    apply(simulation, DROP_IN)
    simulation.settle()
    assert rollout(simulation).status == "succeeded"
    changes = [phase for phase in rollout(simulation).phases if phase.name == "reconfigure"]
    assert changes[0].host
    assert changes[0].ended < changes[1].started
    assert sum(phase.ended - phase.started for phase in changes) < STABLE_S, "no process is new"

    for line in (f"die {name}", "settle", f"return {name}", "settle"):
        steps.take(simulation, line)
    assert KUBELET in simulation.host(name).logs
    assert_repaired_by(simulation, OLD)
    assert rollout(simulation).status == "succeeded"


@pytest.mark.parametrize("lead_s", [2, 6, 10])
def test_old_file_repairs_a_drop_in_while_the_node_still_counts_as_ready(simulation: Simulation, lead_s: int) -> None:
    """Kubernetes notices the failure `lead_s` after the repair has begun, which reaches the worker last."""
    apply(simulation, DROP_IN)
    simulation.settle()
    simulation.loop.exact = True
    died_at = simulation.loop.now
    for line in ("die w2", "return w2"):
        steps.take(simulation, line)
    simulation.loop.run_for(died_at + NOT_READY_S - lead_s - simulation.loop.now)
    assert KUBELET in simulation.host("w2").logs
    apply(simulation, OLD)
    run_until(simulation, lambda: rollout(simulation).status != "running")
    assert rollout(simulation).status == "succeeded", rollout(simulation).error
    simulation.loop.exact = False
    assert_repaired_by(simulation, OLD)


def test_old_file_repairs_a_drop_in_that_has_stopped_all_etcd_members() -> None:
    with in_use(3, apart=True) as simulation:
        apply(simulation, DROP_IN)
        simulation.settle()
        for verb in ("die", "return"):
            for name in ("cp1", "cp2", "cp3"):
                steps.take(simulation, f"{verb} {name}")
            simulation.settle()
        assert_repaired_by(simulation, OLD)
