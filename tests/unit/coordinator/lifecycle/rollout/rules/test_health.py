"""What the gate `pods` and the uptime check wait for, after the node "a" has been changed."""

from dataclasses import replace

import pytest
from kubefort.model.document import encode
from kubefort.model.operations.operation import GateSettings
from kubefort_coordinator.lifecycle.rollout.rules import health
from kubefort_coordinator.lifecycle.rollout.rules.health import BatchBaseline, WorkloadBaseline
from kubefort_coordinator.lifecycle.rollout.rules.view import LastRun, OwnerState, PodView, View
from msgspec import structs

from tests.support.coordinator.views import LATER, NOW, pods, view, workload

GATE = GateSettings()
CRASH = LastRun(seconds=20.0, restarted_at=NOW - 5)
CHANGED = OwnerState(wanted=2, spec_hash="second")
BATCH = BatchBaseline("reboot", batch=("a",), visited=("a",))
EVERYWHERE = structs.replace(BATCH, everywhere=True)
ROLLBACK = structs.replace(BATCH, is_rollback=True)


def new_pods(nodes: str, **fields: object) -> list[PodView]:
    return pods("web", nodes, created=LATER, **fields)  # type: ignore[arg-type]


def broken(nodes: str) -> list[PodView]:
    return pods("web", nodes, is_ready=False)


def baseline_of(before: list[PodView], *, is_repair: bool = False) -> WorkloadBaseline:
    baseline = health.take_baseline(view(before), "reboot", NOW, is_repair=is_repair)
    return structs.replace(baseline, changed={"a": {}})


@pytest.mark.parametrize(
    ("record", "before", "after", "wanted", "is_held"),
    [
        (BATCH, pods("web", "ab"), pods("web", "b") + new_pods("c"), 2, False),
        (BATCH, pods("web", "ab"), pods("web", "b") + new_pods("c", is_ready=False), 2, True),
        (BATCH, pods("web", "ab"), pods("web", "b"), 2, True),
        (BATCH, pods("web", "ab"), pods("web", "b"), 1, False),
        (BATCH, pods("web", "ab"), pods("web", "b"), CHANGED, False),
        (BATCH, pods("web", "ab"), [], None, False),
        (BATCH, pods("web", "ab"), pods("web", "b") + new_pods("c") + new_pods("--"), 4, False),
        (BATCH, pods("web", "bc"), broken("bc"), 2, False),
        (EVERYWHERE, pods("web", "bc"), pods("web", "b") + broken("c"), 2, True),
        # Broken before
        (BATCH, broken("a"), new_pods("b", is_ready=False), 1, False),
        (BATCH, pods("web", "a") + broken("b"), broken("b") + new_pods("c", is_ready=False), 2, True),
        (EVERYWHERE, pods("web", "b", last_run=CRASH), broken("b"), 1, False),
        # Scaled down, and up again
        (EVERYWHERE, pods("web", "bcde"), pods("web", "bc") + new_pods("de", is_ready=False), 4, False),
        (EVERYWHERE, broken("b") + pods("web", "cde"), broken("b") + pods("web", "c"), 2, False),
        (EVERYWHERE, broken("b") + pods("web", "cde"), broken("b") + pods("web", "c") + new_pods("--"), 4, False),
        (EVERYWHERE, broken("b") + pods("web", "cde"), broken("bc") + pods("web", "de"), 4, True),
        (BATCH, broken("b") + pods("web", "acd"), broken("b") + new_pods("c"), 2, False),
        # The pod has moved to a host that has yet to be rolled back, or keeps restarting
        (ROLLBACK, pods("web", "a"), new_pods("b", is_ready=False), 1, False),
        (ROLLBACK, pods("web", "a"), new_pods("a", is_ready=False, restarts=3), 1, False),
        (ROLLBACK, pods("web", "a"), new_pods("-"), 1, True),
    ],
)
def test_missing_pods(
    record: BatchBaseline, before: list[PodView], after: list[PodView], wanted: int | OwnerState | None, is_held: bool
) -> None:
    record = health.count_pods(view(before), record, NOW)
    now = view(after, wanted={"web": wanted})
    waits = health.missing(now, record, health.short_of_pods(now, record, GATE))
    assert list(waits) == ([workload("web")] if is_held else [])
    assert health.short_of_pods(now, record, GateSettings(ignored_workloads=("shop/web",))) == []


def updating(running: list[PodView], updated: int, spec_hash: str = "first") -> View:
    return view(running, wanted={"web": OwnerState(wanted=4, spec_hash=spec_hash, updated=updated)})


STUCK = pods("web", "abc") + broken("d")
ONE_LOST = pods("web", "bc") + broken("d") + new_pods("e", is_ready=False)


@pytest.mark.parametrize(
    ("at_start", "before", "after", "is_held"),
    [
        (updating(STUCK, 3), updating(STUCK, 3), updating(ONE_LOST, 3), True),
        # The drain itself has replaced a pod with an updated one.
        (updating(STUCK, 1), updating(STUCK, 1), updating(ONE_LOST, 2), True),
        # The update has begun during the rollout, has been replaced by another, or progresses.
        (updating(pods("web", "abcd"), 0, "old"), updating(STUCK, 1), updating(ONE_LOST, 2), False),
        (updating(STUCK, 3, "old"), updating(STUCK, 1), updating(ONE_LOST, 2), False),
        (updating(STUCK, 1), updating(pods("web", "abcd"), 1), updating(pods("web", "abc"), 2), False),
    ],
)
def test_an_update_from_before_the_rollout_excuses_only_its_progress(
    at_start: View, before: View, after: View, is_held: bool
) -> None:
    record = health.count_pods(before, BATCH, NOW, health.take_baseline(at_start, "reboot", NOW))
    assert bool(health.missing(after, record, health.short_of_pods(after, record, GATE))) == is_held


@pytest.mark.parametrize(("updated", "is_held"), [(1, True), (2, False)])
def test_without_a_drain_a_stuck_update_excuses_only_a_pod_that_it_has_replaced(updated: int, is_held: bool) -> None:
    before = updating(STUCK, 1)
    batch = structs.replace(BATCH, drains=False)
    record = health.count_pods(before, batch, NOW, health.take_baseline(before, "restart", NOW))
    after = updating(ONE_LOST, updated)
    assert bool(health.missing(after, record, health.short_of_pods(after, record, GATE))) == is_held


def test_a_broken_surge_pod_of_a_daemon_set_excuses_no_other_pod() -> None:
    surge = pods("web", "d", kind="DaemonSet", is_ready=False)
    record = health.count_pods(updating(pods("web", "abcd", kind="DaemonSet") + surge, 0), BATCH, NOW)
    failed = pods("web", "a", kind="DaemonSet", is_ready=False)
    after = updating(failed + pods("web", "bcd", kind="DaemonSet") + surge, 0)
    assert health.missing(after, record, health.short_of_pods(after, record, GATE))


@pytest.mark.parametrize(("others", "updated", "is_held"), [("bc-", 1, True), ("bc-", 2, True), ("bcd", 2, False)])
def test_a_stuck_update_excuses_no_restarts(others: str, updated: int, is_held: bool) -> None:
    baseline = health.take_baseline(updating(pods("web", "abc-"), 1), "reboot", NOW)
    baseline = structs.replace(baseline, changed={"a": {}})
    now = updating(pods("web", others) + new_pods("a", restarts=2, last_run=CRASH), updated)
    assert bool(health.restarting(now, baseline, health.restarted_pods(now, baseline, ()), {}, GATE)) == is_held


def test_each_daemon_pod_of_the_last_batch_must_run_for_long_enough() -> None:
    before = pods("web", "abc", kind="DaemonSet", stays=True)
    baseline = structs.replace(baseline_of(before), changed={"a": {}, "b": {}})
    record = health.count_pods(view(before), structs.replace(BATCH, batch=("a", "b")), NOW)
    assert health.pods_of_last_batch(view(before), baseline, record) == []

    now = view(replace(pod, restarts=1) for pod in before)
    first, second = health.pods_of_last_batch(now, baseline, record)
    assert health.judge_uptimes(now, baseline, [first, second], {first.uid: 30.0, second.uid: 29.0}, GATE).waits
    assert not health.judge_uptimes(now, baseline, [first, second], {first.uid: 30.0, second.uid: 30.0}, GATE).waits


def test_scaling_does_not_count_once_the_displaced_pods_are_back() -> None:
    record = health.count_pods(view(pods("web", "abcd")), BATCH, NOW)
    recovered = health.after_recovery(view(pods("web", "bbcd")), record)
    scaled_up_again = view(pods("web", "bc") + new_pods("--"))
    assert health.short_of_pods(scaled_up_again, record, GATE)
    assert not health.short_of_pods(scaled_up_again, recovered, GATE)


@pytest.mark.parametrize(
    ("baseline", "after", "state", "uptime_s", "is_held"),
    [
        (baseline_of(pods("web", "ab")), new_pods("a", restarts=2, last_run=CRASH), 2, 39.0, True),
        (baseline_of(pods("web", "ab")), new_pods("a", restarts=2, last_run=CRASH), 2, 40.0, False),
        (baseline_of(pods("web", "ab")), new_pods("a", restarts=2, last_run=CRASH, is_ready=False), 2, 0.0, True),
        (baseline_of(pods("web", "ab")), new_pods("a", restarts=2, last_run=LastRun(1.0, NOW)), 2, 29.0, True),
        (baseline_of(pods("web", "ab")), new_pods("a", restarts=2, last_run=LastRun(500.0, NOW)), 2, 300.0, False),
        (baseline_of(pods("web", "ab")), new_pods("a", restarts=1, last_run=CRASH), 2, 0.0, False),
        (baseline_of(pods("web", "ab")), new_pods("b", restarts=9, last_run=CRASH), 2, 0.0, False),
        (baseline_of(pods("web", "ab")), new_pods("a", restarts=9, last_run=CRASH), CHANGED, 0.0, False),
        (baseline_of(pods("web", "ab"), is_repair=True), new_pods("a", restarts=9), 2, 0.0, False),
        (baseline_of(pods("web", "ab", last_run=CRASH)), new_pods("a", restarts=9), 2, 0.0, False),
        (baseline_of(pods("web", "a") + broken("b")), new_pods("a", restarts=9), 2, 0.0, False),
    ],
)
def test_repeated_restarts(
    baseline: WorkloadBaseline, after: list[PodView], state: int | OwnerState, uptime_s: float, is_held: bool
) -> None:
    now = view(after, wanted={"web": state})
    restarted = health.restarted_pods(now, baseline, batch=["b"])
    assert bool(health.restarting(now, baseline, restarted, {after[0].uid: uptime_s}, GATE)) == is_held


@pytest.mark.parametrize(("later_restarts", "is_repeated"), [(0, False), (1, False), (2, True)])
def test_restarts_during_a_boot_do_not_count(later_restarts: int, is_repeated: bool) -> None:
    (pod,) = pods("web", "a", kind="DaemonSet")
    booting = structs.replace(baseline_of([pod]), changed={"a": None})
    assert health.restarted_pods(view([replace(pod, restarts=5)]), booting, ()) == []
    booted = health.after_boot(view([replace(pod, restarts=5)]), booting)
    assert bool(health.restarted_pods(view([replace(pod, restarts=5 + later_restarts)]), booted, ())) == is_repeated


@pytest.mark.parametrize(
    ("after", "is_stable"),
    [
        (pods("web", "b", last_run=CRASH), False),
        (pods("web", "a", last_run=CRASH), True),
        (new_pods("b", last_run=CRASH), True),
        (pods("web", "b", last_run=LastRun(health.LONG_RUN_S, NOW)), True),
    ],
)
def test_a_workload_that_crashes_by_itself_is_no_longer_stable(after: list[PodView], is_stable: bool) -> None:
    assert bool(health.without_failing(view(after), baseline_of(pods("web", "ab")), NOW).stable) == is_stable


@pytest.mark.parametrize(
    ("after", "state", "uptimes_s", "expected"),
    [
        (new_pods("a"), 2, [29.0], "waits"),
        (new_pods("a"), 2, [30.0], "passed"),
        (new_pods("a", is_ready=False), 2, [30.0], "waits"),
        (new_pods("aa"), 2, [0.0, 30.0], "passed"),
        (new_pods("a"), CHANGED, [0.0], "no evidence"),
        (new_pods("b"), 2, [0.0], "no evidence"),
        (pods("other", "a", created=LATER), 2, [0.0], "no evidence"),
    ],
)
def test_the_uptime_check(after: list[PodView], state: int | OwnerState, uptimes_s: list[float], expected: str) -> None:
    baseline = baseline_of(pods("web", "bc"))
    now = view(after, wanted={"web": state})
    uptimes = {pod.uid: seconds for pod, seconds in zip(after, uptimes_s, strict=True)}
    verdict = health.judge_uptimes(now, baseline, health.moved_pods(now, baseline, ["a"]), uptimes, GATE)
    verdicts = {(True, True): "waits", (False, True): "passed", (False, False): "no evidence"}
    assert verdicts[bool(verdict.waits), verdict.has_evidence] == expected


@pytest.mark.parametrize(
    ("after", "is_under_way"),
    [
        (pods("web", "a"), True),
        ([], True),
        (new_pods("-"), True),
        (new_pods("-", unschedulable="no node"), False),
        (new_pods("b", is_ready=False), False),
    ],
)
def test_a_pod_that_has_yet_to_reach_the_scheduler(after: list[PodView], is_under_way: bool) -> None:
    before = pods("web", "a")
    record = health.count_pods(view(before), BATCH, NOW)
    assert bool(health.pods_under_way(view(after), baseline_of(before), record, kept=())) == is_under_way


@pytest.mark.parametrize(
    ("kind", "before", "after", "command"),
    [
        ("StatefulSet", "ab", "aa", "kubectl -n shop rollout restart statefulset/web"),
        ("Custom", "ab", "aa", "kubectl -n shop delete pod web-1"),
        ("StatefulSet", "bb", "aa", None),
        ("StatefulSet", "ab", "ac", None),
        ("StatefulSet", "ab", "a", None),
    ],
)
def test_workloads_that_are_now_on_one_node(kind: str, before: str, after: str, command: str | None) -> None:
    lines = health.concentrated(view(pods("web", after, kind=kind)), baseline_of(pods("web", before, kind=kind)))
    assert [line.split("`")[1] for line in lines] == ([command] if command else [])


def test_the_name_of_an_owner_cannot_control_the_terminal() -> None:
    (line,) = health.concentrated(view(pods("\x1b[2J\n", "aa")), baseline_of(pods("\x1b[2J\n", "ab")))
    assert line.isprintable()


def test_the_records_stay_small_and_a_tenant_cannot_push_another_one_out() -> None:
    (pod,) = pods("web", "a")
    flood = []
    for number in range(health.MAX_WORKLOADS + 1):
        owner = pod.owner._replace(namespace="flood", name=f"{number:0253}")
        flood.append(replace(pod, owner=owner, workload=owner))
    cluster = View([*flood, pod])
    batch_baseline = health.count_pods(cluster, BATCH, NOW)
    baseline = health.take_baseline(cluster, "reboot", NOW)
    assert max(len(encode(batch_baseline)), len(encode(baseline))) < 2**20
    assert pod.owner in [counts.owner for counts in batch_baseline.pod_counts]
    assert health.digest(pod.owner) in baseline.stable
