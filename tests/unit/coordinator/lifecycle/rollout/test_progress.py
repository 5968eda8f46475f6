"""The stored progress of a rollout, and the batches that follow from it."""

import contextlib

import pytest
from kubefort.model.hosts.status import Facts
from kubefort.model.operations.operation import RolloutOptions
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import OPERATION_ID
from kubefort_coordinator.core.feature import operation_types
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle.rollout import records
from kubefort_coordinator.lifecycle.rollout.progress import CONTROL_PLANE_GROUP, BatchRules
from kubefort_coordinator.lifecycle.rollout.rules.zones import NO_ZONES, Zones
from kubefort_coordinator.lifecycle.rollout.tracker import Tracker
from kubefort_coordinator.registry import FEATURES

ID = "restart-1"
WORKERS = [f"w{number:03}" for number in range(300)]
ZONES = Zones({"a": WORKERS[:9], "b": WORKERS[9:11], "c": WORKERS[11:40]})


@pytest.fixture
def coordinator(tmp_path):
    with contextlib.closing(Coordinator(tmp_path)) as coordinator, OPERATION_ID.set(ID):
        with coordinator.records.transaction():
            for index, name in enumerate(["cp1", "cp2", *WORKERS]):
                address = f"10.0.{index // 250}.{index % 250 + 1}"
                coordinator.records.put_host(HostRecord(name, "worker", address, Facts(name, name, address), index))
        yield coordinator


def load(coordinator, workers=40, zones=NO_ZONES, largest=8, **more):
    """Return the tracker of a new coordinator."""

    def group_of(name):
        return CONTROL_PLANE_GROUP if name.startswith("cp") else 0

    rules = BatchRules(["cp1", "cp2", *WORKERS[:workers]], group_of, zones, largest, **more)
    return Tracker(coordinator, rules, stage="", first=("cp1",), reorders_control_plane=True)


@pytest.mark.parametrize(
    ("rules", "sizes"),
    [
        ({}, [1, 2, 4, 8, 8, 8, 8, 1]),
        ({"is_size_fixed": True}, [8, 8, 8, 8, 8]),
        ({"is_gentle": True}, [1, 6, 33]),
        ({"zones": ZONES}, [1, 2, 4, 2, 1, 1, 8, 8, 8, 5]),
    ],
)
def test_a_restart_at_any_batch_changes_no_batch(coordinator, rules, sizes):
    planned = load(coordinator, **rules).batches
    assert [len(batch) for batch in planned] == [1, 1, *sizes]
    for position in range(len(planned)):
        load(coordinator, **rules).begin(position)
        stored = records.load_progress(coordinator.records, ID, "")
        assert (list(stored.done), stored.active) == (planned[:position], planned[position])
        assert load(coordinator, **rules).batches == planned


def test_a_repeated_gate_undoes_no_progress(coordinator):
    load(coordinator).begin(4)
    load(coordinator).begin(1)
    assert records.load_progress(coordinator.records, ID, "").active == tuple(WORKERS[3:7])


def test_a_host_is_postponed_only_within_its_role_and_only_once(coordinator):
    tracker = load(coordinator, workers=2)
    assert tracker.substitutes_in_drain("cp1") == ["cp2"]
    tracker.postpone("cp1")
    assert load(coordinator, workers=2).batches == [("cp2",), ("cp1",), ("w000",), ("w001",)]
    load(coordinator, workers=2).choose(0, ("cp1",))
    tracker = load(coordinator, workers=2)
    assert (tracker.substitutes(0), tracker.substitutes_in_drain("cp1")) == (["cp2"], [])


def test_after_a_failure_the_changed_hosts_stay_together_and_the_others_start_with_one(coordinator):
    load(coordinator).begin(6)
    load(coordinator).grow_from_one_host(4, unchanged=("w005", "w006"))
    assert load(coordinator).batches[4:7] == [("w003", "w004"), ("w005",), ("w006", "w007")]


def test_a_removed_host_leaves_the_batches_that_are_done(coordinator):
    load(coordinator).begin(4)
    coordinator.records.delete_host("w001")
    rules = BatchRules(["w000", "w002"], lambda name: 0, NO_ZONES, 8)
    tracker = Tracker(coordinator, rules, stage="", first=("w000",), reorders_control_plane=True)
    assert tracker.batches[2:4] == [("w000",), ("w002",)]


def test_the_bytes_written_for_a_host_do_not_grow_with_the_fleet(coordinator, monkeypatch):
    store = coordinator.records.store
    written = []
    put = store.put
    monkeypatch.setattr(store, "put", lambda kind, name, body: written.append(len(body)) or put(kind, name, body))
    costs = []
    for count in (30, 300):
        records.delete(coordinator.records, ID)
        written.clear()
        tracker = load(coordinator, workers=count, largest=1)
        for position in range(len(tracker.batches) + 1):
            tracker.begin(position)
        costs.append(sum(written) / count)
    assert costs[1] < 1.1 * costs[0]


def test_the_records_go_with_their_operation(coordinator):
    load(coordinator).begin(4)
    records.prune(coordinator.records)
    assert coordinator.records.store.items("feature") == []


def test_every_operation_with_the_options_of_a_rollout_has_its_type():
    for kind in operation_types(FEATURES).values():
        assert (kind.resumption.workloads_argument == "gate") == issubclass(kind.arguments, RolloutOptions), kind.name
