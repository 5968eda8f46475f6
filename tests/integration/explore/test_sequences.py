"""A short, fixed run of `make explore`, each sequence that it has found, and proof that it can fail."""

from typing import Any

import pytest
from kubefort_coordinator.lifecycle.backups import schedule, snapshots
from kubefort_coordinator.lifecycle.health.diagnosis import hosts
from kubefort_coordinator.lifecycle.replication.etcd_store import EtcdStore
from kubefort_coordinator.lifecycle.rollout import drain

from tests.explore import machine, sequence, steps
from tests.explore.found import FOUND, UPGRADE, Case
from tests.explore.promises import NEW_LEADER_S, Violation
from tests.explore.templates import in_use


def test_a_short_exploration_finds_nothing() -> None:
    tally = machine.explore(12, 1)
    assert [*map(machine.describe, tally.found)] == []
    assert (tally.sequences, len(tally.rules) > 10) == (12, True)


@pytest.mark.parametrize("case", FOUND.values(), ids=FOUND)
def test_doctor_leads_back_to_a_healthy_cluster(case: Case) -> None:
    log = sequence.run(case.control_planes, case.lines, apart=case.apart)
    done = [line for line in log if not line.startswith("no effect")]
    assert not case.fix or any(case.fix in line for line in done), done


def test_a_missing_fix_is_a_dead_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hosts, "_is_healthy_anywhere", lambda *_: False)
    with pytest.raises(Violation) as caught:
        sequence.run(1, ["lose w1"])
    assert caught.value.kind == "dead end"


def test_a_missing_drain_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    async def nothing(*_: Any) -> str:
        return ""

    monkeypatch.setattr(drain, "drain_host", nothing)
    with pytest.raises(Violation) as caught:
        sequence.run(1, [UPGRADE])
    assert caught.value.kind == "drain"


def test_a_leader_that_outlasts_its_lease_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    with in_use(3) as simulation, monkeypatch.context() as patches:
        patches.setattr(EtcdStore, "is_leader", property(lambda store: store.leadership is not None))
        steps.take(simulation, "isolate cp1")
        with pytest.raises(Violation) as caught:
            steps.take(simulation, "settle")
    assert caught.value.kind == "two leaders"


@pytest.mark.parametrize("fault", ["die cp1", "isolate cp1,w1"])
def test_another_coordinator_leads_and_has_the_operation(fault: str) -> None:
    with in_use(3) as simulation:
        for line in ("kfctl node reboot w2", fault, "settle"):
            assert steps.take(simulation, line), simulation.output
        assert simulation.has_leader
        assert simulation.leader.name != "cp1"
        assert [each.kind for each in simulation.operations].count("reboot") == 1


def test_a_new_leader_knows_when_a_wait_began_and_a_resume_forgets_it() -> None:
    with in_use(1) as simulation:

        def since() -> float:
            return next(each.waiting_since for each in simulation.server.runner.states() if each.id == "drain-3")

        for line in ("block-drain", "kfctl node drain w1 --drain-timeout=1h"):
            assert steps.take(simulation, line), simulation.output
        simulation.loop.run_for(200.0)
        began = since()
        steps.take(simulation, "crash-leader")
        simulation.loop.run_for(30.0)
        assert since() == began > 0
        for line in ("kfctl operation abort drain-3", "kfctl operation resume drain-3"):
            steps.take(simulation, line)
        simulation.loop.run_for(10.0)
        assert since() > began + 200


def test_a_rotation_does_not_repeat_a_finished_step_after_a_removal() -> None:
    with in_use(1) as simulation:
        steps.take(simulation, "kfctl certs rotate ca")
        while simulation.coordinator.records.require_host("cp1").key_step != "use":
            steps.take(simulation, "phases 1")
        for line in ("lose w2", "settle", "kfctl node remove w2 --force --no-drain", "settle"):
            steps.take(simulation, line)
        assert steps.take(simulation, "kfctl operation resume rotate-3"), simulation.output
        steps.take(simulation, "settle")
        (state,) = (each for each in simulation.operations if each.kind == "rotate")
        assert (state.status, [each.name for each in state.phases].count("record-key-step")) == ("succeeded", 2)


def test_a_revoked_host_leads_only_if_no_other_can() -> None:
    with in_use(3) as simulation:
        for name in ("cp1", "cp2"):
            assert steps.take(simulation, f"kfctl node revoke {name}"), simulation.output
            steps.take(simulation, "settle")
        for _ in range(3):
            assert (simulation.has_leader, simulation.leader.name) == (True, "cp3")
            for line in ("crash-leader", "settle"):
                steps.take(simulation, line)
        for line in ("die cp3", "settle"):
            steps.take(simulation, line)
        assert simulation.has_leader


def test_a_new_leader_that_was_cut_off_for_days_soon_has_a_snapshot() -> None:
    with in_use(3) as simulation:
        for line in ("crash-leader", "isolate cp2", "days 2", "isolate cp3", "kfctl status", "settle"):
            steps.take(simulation, line)
        assert simulation.leader.name == "cp2"
        simulation.loop.run_for(NEW_LEADER_S)
        newest = snapshots.usable(simulation.coordinator)[-1]
        assert simulation.loop.now - newest.created < 2 * NEW_LEADER_S


def test_missing_snapshots_are_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedule, "snapshot_due", lambda coordinator: False)
    with pytest.raises(Violation) as caught:
        sequence.run(3, ["crash-leader", "days 1"])
    assert caught.value.kind == "snapshots"
