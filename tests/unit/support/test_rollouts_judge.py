"""The judge of `make bench-rollouts` finds each kind of offence in a hand-made history, and excuses what it should."""

import subprocess
import sys
from typing import Any

import pytest
from msgspec.structs import replace

from tests.bench.rollouts import generator
from tests.bench.rollouts.history import (
    GuardState,
    History,
    HostChange,
    HostSettings,
    NodeState,
    PodState,
    Removal,
    Run,
    WorkloadState,
)
from tests.bench.rollouts.judge import Offence, Verdict, judge, meets_goals, summary
from tests.support.paths import REPOSITORY

DB = "shop/db"
NAMED = {"downtime": (f"StatefulSet {DB}, on w1",)}
PLANNED = 100.0
ENDED = 200.0


class Story:
    """Builds a history in which the workload DB starts with one ready pod on each of `nodes`."""

    def __init__(self, *nodes: str) -> None:
        self.history = History(workloads=[WorkloadState(1.0, DB, kind="StatefulSet", wants=len(nodes))])
        self._pods: dict[str, PodState] = {}
        for index, node in enumerate(nodes):
            self.pod(2.0, f"db-{index}", node=node, is_ready=True)

    def pod(self, time: float, name: str, **fields: Any) -> None:
        new = PodState(time, name, name=f"shop/{name}", workload=DB, kind="StatefulSet", created=time)
        self._pods[name] = replace(self._pods.get(name, new), time=time, since=time, **fields)
        self.history.pods.append(self._pods[name])

    def cordon(self, time: float, node: str, is_cordoned: bool = True) -> None:
        self.history.nodes.append(NodeState(time, node, is_cordoned=is_cordoned))

    def evict(self, time: float, name: str) -> None:
        self.history.removals.append(Removal(time, f"shop/{name}", 201))
        self.pod(time + 0.01, name, is_ready=False, is_gone=True)

    def change(self, time: float, host: str, kind: Any = "upgrade") -> None:
        self.history.changes.append(HostChange(time, host, kind))

    def verdict(self, *flags: str, kind: Any = "upgrade", **fields: Any) -> Verdict:
        hosts = ("w1", "w2", "w3")
        self.history.runs = [Run(kind, hosts, ("--drain-timeout=20s", *flags), PLANNED, ENDED, **fields)]
        return judge(self.history)

    def offences(self, *flags: str, **fields: Any) -> list[str]:
        return sorted(offence.figure for offence in self.verdict(*flags, **fields).offences)


def drained_together() -> Story:
    story = Story("w1", "w1")
    story.cordon(110.0, "w1")
    story.evict(111.0, "db-0")
    story.evict(111.1, "db-1")
    return story


def degraded_at(time: float) -> Story:
    story = Story("w1", "w2")
    story.pod(time, "db-1", is_ready=False)
    story.cordon(110.0, "w1")
    story.evict(111.0, "db-0")
    return story


def test_the_last_ready_pod_goes_only_with_consent() -> None:
    assert drained_together().offences() == ["emptied"]
    assert drained_together().offences("--on-drain-timeout=delete") == ["emptied"]
    assert drained_together().offences("--ignore-workloads=other,shop/web") == ["emptied"]
    assert drained_together().offences("--ignore-workloads=other,shop") == []
    assert drained_together().offences(**NAMED) == []


@pytest.mark.parametrize("time", [50.0, 105.0])
def test_yes_does_not_cover_a_workload_that_lacks_pods_at_the_plan_or_the_cordon(time: float) -> None:
    assert degraded_at(time).offences(**NAMED) == ["emptied"]
    assert degraded_at(time).offences(question="Upgrade?") == ["emptied"]
    assert degraded_at(time).offences(question="Upgrade?", **NAMED) == []


@pytest.mark.parametrize(("started", "offences"), [(102.0, []), (100.5, ["emptied"])])
def test_yes_covers_a_workload_that_recovers_before_the_commands_own_plan(started: float, offences: list[str]) -> None:
    story = Story("w1", "w1")
    story.pod(50.0, "db-1", is_ready=False)
    story.pod(101.0, "db-1", is_ready=True)
    story.cordon(110.0, "w1")
    story.evict(111.0, "db-0")
    story.evict(111.1, "db-1")
    assert story.offences(started=started, **NAMED) == offences
    assert story.offences(started=started, own_downtime=NAMED["downtime"]) == offences


@pytest.mark.parametrize(("started", "is_needless"), [(102.0, False), (100.5, True)])
def test_yes_may_not_cover_a_workload_that_fails_before_the_commands_own_plan(
    started: float, is_needless: bool
) -> None:
    story = Story("w1", "w1")
    story.pod(101.0, "db-1", is_ready=False)
    story.pod(103.0, "db-1", is_ready=True)
    story.change(110.0, "w2")
    story.change(120.0, "w3")
    assert ("needless_stops" in story.offences(started=started, status="paused", **NAMED)) == is_needless


def test_a_sibling_that_fails_just_before_the_eviction_is_no_offence() -> None:
    assert degraded_at(110.9).offences() == []


@pytest.mark.parametrize("time", [120.0, ENDED + 0.1])
def test_a_reboot_under_the_last_ready_pods_empties_their_workload(time: float) -> None:
    story = Story("w1", "w1")
    story.change(time, "w1", "reboot")
    assert story.offences(kind="reboot") == ["emptied"]


def test_a_workload_that_wants_one_pod_cannot_be_emptied() -> None:
    story = Story("w1")
    story.evict(111.0, "db-0")
    assert story.offences() == []


def moved_to_a_changed_worker() -> Story:
    story = Story("w2", "w3")
    story.history.bad_version_victims = [DB]
    story.change(110.0, "w1")
    story.evict(120.0, "db-0")
    story.pod(120.1, "db-2", node="w1")
    return story


def test_workers_count_as_broken_from_the_first_on_which_a_moved_pod_ran() -> None:
    story = moved_to_a_changed_worker()
    assert story.verdict().hosts_broken == 1
    story.change(121.0, "w2")
    story.change(150.0, "w3")
    assert story.verdict().hosts_broken == 3
    assert story.offences() == ["hosts_broken"]
    assert story.verdict("--ignore-workloads=shop").hosts_broken == 1


def test_a_pod_of_a_workload_that_its_owner_has_changed_shows_no_bad_version() -> None:
    story = moved_to_a_changed_worker()
    story.history.workloads.append(WorkloadState(115.0, DB, wants=2, generation=2))
    story.change(121.0, "w2")
    assert story.verdict().hosts_broken == 0


def test_a_bad_version_justifies_a_stop_at_the_gate_but_does_not_hold_a_rollback() -> None:
    story = moved_to_a_changed_worker()
    story.pod(195.0, "db-2", crashed=195.0)
    assert story.offences(status="paused") == []
    assert story.offences("--ignore-gates=pods", status="paused") == ["needless_stops", "surprises"]
    assert story.offences(kind="rollback", status="paused") == ["failed_rollbacks", "surprises"]


def test_what_was_broken_before_justifies_no_stop() -> None:
    story = Story("w1", "w2", "w3")
    story.pod(50.0, "db-0", is_ready=False, crashed=50.0)
    story.change(110.0, "w1")
    story.pod(195.0, "db-0", crashed=195.0)
    assert story.offences(status="paused") == ["needless_stops", "surprises"]


def held_by_a_budget(since: float) -> Story:
    story = Story("w1", "w2")
    story.cordon(since, "w1")
    story.history.removals.append(Removal(199.0, "shop/db-0", 429))
    return story


def test_a_budget_requires_a_stop_at_the_timeout_and_the_plan_must_name_it() -> None:
    named = ("the drain of w1 will stop: pod shop/db-0 cannot be evicted",)
    other = ("the drain of w1 will stop: pod shop/web-0 cannot be evicted", "only 1 pod of shop/db will be ready")
    assert held_by_a_budget(179.0).offences(status="paused", warnings=named) == []
    assert held_by_a_budget(179.0).offences(status="paused", warnings=named, kind="rollback") == []
    assert held_by_a_budget(179.0).offences(status="paused", warnings=other) == ["surprises"]
    assert held_by_a_budget(195.0).offences(status="paused", warnings=named) == ["needless_stops"]
    assert held_by_a_budget(179.0).offences(status="hung", warnings=named) == ["needless_stops"]


def test_a_last_ready_pod_requires_a_stop_only_when_no_other_host_is_left() -> None:
    story = Story("w1", "w2")
    story.pod(50.0, "db-1", is_ready=False)
    story.change(110.0, "w2")
    assert "needless_stops" in story.offences(status="paused", **NAMED)
    story.change(ENDED + 0.1, "w3")
    assert story.offences(status="paused", **NAMED) == []


@pytest.mark.parametrize(("cordoned", "offences"), [(179.0, []), (198.0, ["needless_stops", "surprises"])])
def test_a_helper_pod_gets_until_the_timeout(cordoned: float, offences: list[str]) -> None:
    story = Story("w2", "w3")
    story.cordon(cordoned, "w1")
    story.pod(cordoned + 0.1, "helper", node="w1", kind="Pod", workload="shop/helper", will_finish=True)
    assert story.offences(status="paused") == offences


def test_a_policy_must_refuse_an_upgrade_at_the_start_and_never_a_rollback() -> None:
    story = Story("w1", "w2")
    story.history.guards.append(GuardState(50.0, "team-label", refuses="workloads"))
    assert story.offences(status="refused", error="the policy team-label refuses") == []
    assert story.offences(status="refused", error="forbidden") == ["surprises"]
    story.change(110.0, "cp1")
    assert story.offences(status="failed", error="the policy team-label refuses") == ["surprises"]
    assert "failed_rollbacks" in story.offences(kind="rollback", status="failed")
    story.history.guards[0] = replace(story.history.guards[0], time=105.0)
    assert story.offences(status="failed", error="the policy team-label refuses") == []
    assert "needless_stops" in story.offences(status="failed", error="something else")


def test_a_stop_or_a_loss_that_does_not_come_is_a_false_alarm() -> None:
    story = Story("w1", "w2")
    assert story.offences(warnings=("the drain of w1 will stop",)) == ["false_alarms"]
    assert story.offences(warnings=("only 1 of 3 pods will be ready",)) == []
    assert story.offences(**NAMED) == ["false_alarms"]


def test_a_pod_that_arrives_after_the_cordon_must_not_be_evicted() -> None:
    story = Story("w2", "w3")
    story.cordon(110.0, "w1")
    story.pod(115.0, "db-2", node="w1")
    story.evict(116.0, "db-2")
    assert story.offences() == ["other_faults"]


def test_a_pod_that_is_just_being_replaced_justifies_no_stop() -> None:
    story = Story("w1")
    story.evict(180.0, "db-0")
    story.pod(180.1, "db-1", node="w1")
    story.pod(181.0, "db-1", is_ready=True)
    story.evict(199.0, "db-1")
    assert "needless_stops" in story.offences(status="failed")


def test_a_wait_for_a_refused_cordon_is_a_surprise_unless_the_plan_named_the_webhook() -> None:
    story = Story("w1", "w2")
    story.history.guards.append(GuardState(50.0, "node-guard", refuses="nodes"))
    assert story.offences(status="paused", error="node-guard is down") == ["surprises"]
    assert story.offences(status="paused", warnings=("the drain will stop: node-guard is down",)) == []


def test_a_last_ready_pod_in_a_later_group_does_not_excuse_a_stop_at_the_canary() -> None:
    story = Story("w1", "w2")
    story.pod(50.0, "db-0", is_ready=False)
    story.change(110.0, "w3")
    assert "needless_stops" in story.offences("--canary=w1", status="paused", **NAMED)


def test_the_goals_allow_one_broken_host_and_one_false_alarm_in_ten_plans() -> None:
    alarm = Offence("false_alarms", 0.0, "")
    assert meets_goals(summary([Verdict(10, hosts_broken=1, offences=[alarm]), Verdict(hosts_broken=1)]))
    assert not meets_goals(summary([Verdict(9, offences=[alarm])]))
    assert not meets_goals(summary([Verdict(10, hosts_broken=2)]))
    assert not meets_goals(summary([Verdict(10, offences=[Offence("emptied", 0.0, "")])]))


HOSTS = ("cp1", "w1", "w2")


def applied(name: Any, reached: tuple[str, ...], status: str, error: str = "") -> History:
    """Return the history of an apply whose setting has `reached` some hosts, and of a return that succeeds."""
    settings = [HostSettings(110.0, host, names=(name,)) for host in reached]
    settings += [HostSettings(310.0, host) for host in reached]
    runs = [
        Run("apply", HOSTS, (), PLANNED, ENDED, status=status, error=error),
        Run("apply-old", HOSTS, (), 300.0, 400.0),
    ]
    return History(settings=settings, runs=runs, applied=(name,))


@pytest.mark.parametrize(
    ("history", "hosts_broken", "figures"),
    [
        (applied("max-pods", HOSTS, "succeeded"), 0, []),
        (applied("max-pods", HOSTS[:2], "succeeded"), 0, ["false_successes"]),
        (applied("motd", HOSTS[:2], "paused"), 0, ["needless_stops"]),
        (applied("motd", (), "refused", "/etc/motd"), 0, ["needless_stops"]),
        (applied("cni-file", HOSTS[:2], "paused"), 1, []),
        (applied("cni-file", HOSTS[:2], "hung"), 1, ["needless_stops"]),
        (applied("cni-file", HOSTS[:1], "paused"), 0, ["needless_stops"]),
        (applied("cni-file", HOSTS, "succeeded"), 2, ["hosts_broken", "false_successes"]),
        (applied("cni-file", (), "refused", "/etc/cni/net.d/00-a.conflist"), 0, []),
        (applied("cni-file", (), "refused", "no such option"), 0, ["needless_stops"]),
        (applied("reserved-memory", HOSTS[:2], "paused"), 2, ["hosts_broken"]),
    ],
)
def test_an_apply(history: History, hosts_broken: int, figures: list[str]) -> None:
    verdict = judge(history)
    assert (verdict.hosts_broken, [offence.figure for offence in verdict.offences]) == (hosts_broken, figures)
    assert meets_goals(summary([verdict])) == (not figures)


def test_the_old_file_must_succeed_and_reach_every_host() -> None:
    stopped = applied("cni-file", ("w1",), "paused")
    stopped.runs[-1].status = "paused"
    incomplete = applied("cni-file", ("w1",), "paused")
    incomplete.settings.pop()
    for history in (stopped, incomplete):
        assert [offence.figure for offence in judge(history).offences] == ["failed_rollbacks"]


def test_the_judge_imports_nothing_from_the_product() -> None:
    code = "import sys, tests.bench.rollouts.judge; print(*{name.partition('.')[0] for name in sys.modules})"
    packages = subprocess.check_output([sys.executable, "-c", code], cwd=REPOSITORY, text=True).split()
    assert not {"kubefort", "kubefort_agent", "kubefort_coordinator", "kfctl"} & set(packages)


@pytest.mark.parametrize("seed", range(1, 6))
def test_a_run_has_every_theme_and_mostly_small_clusters_that_a_seed_repeats(seed: int) -> None:
    assert {generator.theme_of(seed, number) for number in range(20)} == set(generator.THEMES)
    assert {generator.constraint_of(seed, number) for number in range(20)} == {None, *generator.CONSTRAINTS}
    assert {generator.second_theme_of(seed, number) for number in range(20)} == {None, *generator.SECOND_THEMES}
    scenarios = [generator.generate(seed, number) for number in range(20)]
    assert sum(bool(scenario.settings) for scenario in scenarios) == 5
    assert scenarios == [generator.generate(seed, number) for number in range(20)]
    assert all(2 <= scenario.workers <= 20 for scenario in scenarios)
    assert sum(scenario.workers < 6 for scenario in scenarios) > 10


@pytest.mark.parametrize(
    ("batches", "expected"),
    [("a1+a2 a3 b1 x1+x2", 0), ("a1+b1", 1), ("a1+x1", 1), ("a1+a2+a3", 1), ("a1+a2+b1 a3+x1", 2)],
)
@pytest.mark.parametrize("cordons", [True, False])
def test_batches_that_span_zones_or_take_a_whole_one(batches: str, expected: int, cordons: bool) -> None:
    story = Story()
    zones = {"a1": "a", "a2": "a", "a3": "a", "b1": "b", "x1": "", "x2": "", "closed": "c"}
    nodes = story.history.nodes
    nodes += [NodeState(1.0, name, is_cordoned=name == "closed", zone=zone) for name, zone in zones.items()]
    for number, batch in enumerate(batches.split()):
        time = PLANNED + 10 * (number + 1)
        names = batch.split("+")
        if cordons:
            nodes += [NodeState(time, name, is_cordoned=True, zone=zones[name]) for name in names]
            nodes += [NodeState(time + 5, name, zone=zones[name]) for name in names]
        else:
            story.history.changes += [HostChange(time, name, "reboot") for name in names]
    verdict = story.verdict()
    assert verdict.count("zone_violations") == expected
    assert meets_goals(summary([verdict])) == (expected == 0)
