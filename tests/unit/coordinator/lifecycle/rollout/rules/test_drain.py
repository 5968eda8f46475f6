"""Which pods of the node "a" a drain removes now, and what holds the others."""

from dataclasses import replace
from typing import Any

import pytest
from kubefort.model.operations.operation import DrainSettings
from kubefort_coordinator.lifecycle.rollout.rules import drain
from kubefort_coordinator.lifecycle.rollout.rules.drain import NodeDrain
from kubefort_coordinator.lifecycle.rollout.rules.view import OwnerState, PodView, View

from tests.support.coordinator.views import pods, view, workload

DB = ("StatefulSet shop/db",)
DEFAULT = DrainSettings()
YES = DrainSettings(downtime=DB)
TYPED = DrainSettings(downtime=DB, answered=True)
DELETE = DrainSettings(on_timeout="delete")
IGNORE = DrainSettings(on_timeout="ignore")
UNMANAGED = DrainSettings(delete_unmanaged_pods=True)
WAITED_S = drain.REPLACEMENT_S
TIMEOUT_S = DEFAULT.timeout_s
DEGRADED = pods("db", "a") + pods("db", "b", is_ready=False)
HELPER = pods("helper", "a", kind="", keeps_running=False)


def decide(now: View, settings: DrainSettings = DEFAULT, *, start: View | None = None, **fields: Any) -> str:
    """Return the decision in words. `start` is the cluster when the drain began, if it has changed since."""
    decision = drain.decide(now, NodeDrain("a", settings, drain.begin(start or now, "a"), **fields))
    words = [f"remove {pod.name}" for pod in decision.remove]
    words += [f"{hold.reason.name.lower()} {hold.pod.name}" for hold in decision.holds]
    return ", ".join(words + decision.refusals)


@pytest.mark.parametrize(
    ("running", "wanted", "expected"),
    [
        (pods("db", "ab"), 2, "remove db-0"),
        (pods("db", "a"), 1, "remove db-0"),
        (pods("db", "a"), 2, "last_ready_pod db-0"),
        (DEGRADED, 2, "last_ready_pod db-0"),
        (DEGRADED, 1, "remove db-0"),
        (pods("db", "aaa"), 3, "remove db-0, remove db-1, last_ready_pod db-2"),
        (pods("db", "aa", is_ready=False), 2, "remove db-0, remove db-1"),
        (pods("db", "a", is_ready=False, is_terminating=True), 2, "terminating db-0"),
        (pods("db", "a", kind="Job", keeps_running=False), 2, "remove db-0"),
        (pods("db", "a", kind="DaemonSet"), 2, ""),
        (pods("db", "a", kind="Custom"), OwnerState(None), "remove db-0"),
        (pods("db", "a", kind="Custom"), OwnerState(None, replicas=3), "last_ready_pod db-0"),
        (pods("db", "a-", kind="Custom"), OwnerState(None), "last_ready_pod db-0"),
        (pods("db", "a-", kind="Custom"), None, "last_ready_pod db-0"),
    ],
)
def test_which_pod_is_the_last_ready_one(
    running: list[PodView], wanted: int | OwnerState | None, expected: str
) -> None:
    assert decide(view(running, wanted={"db": wanted})) == expected


@pytest.mark.parametrize("elapsed_s", [0.0, TIMEOUT_S, 1e9])
@pytest.mark.parametrize(
    "settings",
    [
        DEFAULT,
        DELETE,
        IGNORE,
        YES,
        DrainSettings(confirmed=True, answered=True),
        DrainSettings(scheduled=True),
        DrainSettings(ignored_workloads=("shop/web",)),
    ],
)
def test_waiting_never_becomes_consent(settings: DrainSettings, elapsed_s: float) -> None:
    assert decide(view(DEGRADED), settings, elapsed_s=elapsed_s) == "last_ready_pod db-0"


@pytest.mark.parametrize("settings", [TYPED, DrainSettings(ignored_workloads=("shop",))])
def test_a_degraded_workload_needs_a_typed_answer_or_its_name(settings: DrainSettings) -> None:
    assert decide(view(DEGRADED), settings) == "remove db-0"


@pytest.mark.parametrize(
    ("unschedulable", "elapsed_s", "expected"),
    [(None, 0.0, "replacement db-0"), (None, WAITED_S, "remove db-0"), ("no node", 0.0, "remove db-0")],
)
def test_a_pod_that_may_go_waits_while_a_replacement_can_spare_the_downtime(
    unschedulable: str | None, elapsed_s: float, expected: str
) -> None:
    both = pods("db", "aa")
    now = view([both[0], *pods("db", "-", unschedulable=unschedulable)])
    assert decide(now, YES, start=view(both), elapsed_s=elapsed_s) == expected


def test_a_custom_workload_stays_protected_before_its_operator_replaces_a_pod() -> None:
    both = pods("db", "aa", kind="Custom")
    wanted = {"db": OwnerState(None)}
    assert decide(view(both[1:], wanted=wanted), start=view(both, wanted=wanted)) == "last_ready_pod db-1"


def test_a_pod_that_another_drain_removes_is_not_counted_on() -> None:
    both = pods("db", "ab")
    assert decide(drain.without_readiness(view(both), {both[1].uid})) == "last_ready_pod db-0"


def test_a_pod_that_was_refused_is_the_one_that_stays() -> None:
    both = pods("db", "aa")
    assert decide(view(both), refused={both[0].uid}) == "remove db-1, last_ready_pod db-0"


@pytest.mark.parametrize(
    ("nodes", "settings", "expected"),
    [
        ("ab", DEFAULT, "remove db-0"),
        ("a", DEFAULT, "unread_workload db-0"),
        ("aa", YES, "remove db-0, unread_workload db-1"),
        ("a", TYPED, "remove db-0"),
    ],
)
def test_a_workload_that_cannot_be_read_may_want_more_pods(nodes: str, settings: DrainSettings, expected: str) -> None:
    unread = View(pods("db", nodes), unread={workload("db"): "no answer"})
    assert decide(unread, settings, elapsed_s=WAITED_S) == expected


@pytest.mark.parametrize(("elapsed_s", "other"), [(0.0, "head_start web-0"), (drain.HEAD_START_S, "remove web-0")])
def test_a_workload_without_a_pod_elsewhere_goes_first(elapsed_s: float, other: str) -> None:
    decision = decide(view(pods("db", "aa") + pods("web", "ab")), elapsed_s=elapsed_s)
    assert set(decision.split(", ")) == {"remove db-0", "last_ready_pod db-1", other}


@pytest.mark.parametrize(
    ("running", "settings", "elapsed_s", "expected"),
    [
        (HELPER, DEFAULT, 0.0, "finishing helper-0"),
        (HELPER, UNMANAGED, 0.0, "finishing helper-0"),
        (HELPER, DEFAULT, TIMEOUT_S, "finishing helper-0"),
        (HELPER, UNMANAGED, TIMEOUT_S, "remove helper-0"),
        (HELPER, DELETE, TIMEOUT_S, "remove helper-0"),
        (HELPER, IGNORE, TIMEOUT_S, ""),
        ([replace(HELPER[0], empty_dir="protected")], DELETE, TIMEOUT_S, "(allow it with --delete-emptydir-data)"),
        (pods("server", "a", kind=""), DEFAULT, 0.0, "(allow it with --delete-unmanaged-pods)"),
        (pods("server", "a", kind=""), DELETE, TIMEOUT_S, "(allow it with --delete-unmanaged-pods)"),
        (pods("server", "a", kind=""), UNMANAGED, 0.0, "remove server-0"),
        (pods("cache", "a", empty_dir="scratch"), DELETE, TIMEOUT_S, "(allow it with --yes)"),
        (pods("cache", "a", empty_dir="scratch"), DrainSettings(confirmed=True), 0.0, "remove cache-0"),
    ],
)
def test_pods_and_data_that_nothing_replaces(
    running: list[PodView], settings: DrainSettings, elapsed_s: float, expected: str
) -> None:
    decision = decide(view(running), settings, elapsed_s=elapsed_s)
    if expected.startswith("("):
        assert decision.endswith(expected)
    else:
        assert decision == expected


@pytest.mark.parametrize(
    ("newcomers", "ends_pods", "elapsed_s", "expected"),
    [
        (pods("operator", "a"), True, 0.0, ""),
        (pods("server", "a", kind=""), True, 0.0, ""),
        (pods("cache", "a", empty_dir="protected"), True, 0.0, ""),
        (HELPER, False, 0.0, "finishing helper-0"),
        (HELPER, True, TIMEOUT_S, ""),
        (pods("db", "aa"), False, 0.0, ""),
        (pods("db", "aa"), True, TIMEOUT_S, "last_ready_pod db-1"),
        (pods("db", "ab"), True, 0.0, ""),
    ],
)
def test_pods_that_arrive_after_the_cordon(
    newcomers: list[PodView], ends_pods: bool, elapsed_s: float, expected: str
) -> None:
    assert decide(view(newcomers), start=view([]), ends_pods=ends_pods, elapsed_s=elapsed_s) == expected


def test_a_flood_of_pods_neither_hides_another_one_nor_makes_a_drain_chase_newcomers() -> None:
    flood = pods("flood", "a" * (drain.MAX_LISTED + 1), is_ready=False)
    serving = pods("web", "a")
    starting = pods("other", "a", namespace="other", is_ready=False)
    start = drain.begin(View(flood + serving + starting), "a")
    assert len(start.pods) == drain.MAX_LISTED
    assert (start.lists(serving[0].uid), start.lists(starting[0].uid), start.lists("newcomer")) == (True, True, False)


@pytest.mark.parametrize(
    ("others", "is_missing"),
    [
        (pods("db", "-", unschedulable="0/6 nodes"), True),
        (pods("db", "-"), False),
        (pods("db", "-", unschedulable="0/6 nodes") + pods("db", "b", is_ready=False), False),
        (pods("web", "-", unschedulable="0/6 nodes"), False),
    ],
)
def test_whether_only_another_node_could_help(others: list[PodView], is_missing: bool) -> None:
    held = pods("db", "a")
    assert (drain.missing_node(view(held + others), held) is not None) == is_missing
