"""The judge of the lived-in cluster notices a demotion, and excuses only a primary whose own node was drained."""

import pytest

from tests.bench.lived_in import NO_FAILSAFE, summary
from tests.support.cluster import customers
from tests.support.cluster.customers import Commit
from tests.support.cluster.lived_in import Cordons, Outcome


def test_a_restart_and_a_new_server_are_failovers_and_a_pause_is_not() -> None:
    terms = [(1, "a", "monday"), (40, "a", "monday"), (41, "a", "tuesday"), (42, "b", "tuesday")]
    commits = [Commit("row", *term) for term in terms]
    assert [each.at for each in customers.failovers(commits)] == [40, 41]
    assert customers.longest_gap([each.at for each in commits]) == 39


@pytest.mark.parametrize(
    ("node", "at", "explained"),
    [("w1", 99, True), ("w1", 150, True), ("w1", 90, False), ("w1", 201, False), ("w2", 150, False)],
)
def test_only_a_cordon_of_the_same_node_at_that_time_explains_a_failover(node: str, at: int, explained: bool) -> None:
    cordons = Cordons()
    for moment, cordoned in ((0, False), (100, True), (120, True), (200, False), (300, False)):
        cordons.note("w1", moment, cordoned=cordoned)
    assert cordons.explain(node, Commit("row", at, "a", "monday")) == explained


def test_the_totals_keep_unplanned_events_and_the_failsafe_apart() -> None:
    rows = [
        Outcome("upgrade", lost_rows=0, failed_requests=1, other_changes=5),
        Outcome("death of cp1", lost_rows=2, failed_requests=10, needless_failovers=3),
        Outcome(f"death of cp1{NO_FAILSAFE}", lost_rows=0, needless_failovers=4),
    ]
    assert [*summary(rows).values()] == [2, 3, 0, 1, 4, 5]
    assert summary([*rows, Outcome("power loss", needed_a_person=1)])["lost_rows"] is None
