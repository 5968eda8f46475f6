"""Real applications lose no row and keep their primary, whatever happens to the hosts. See tests/bench/lived_in.py."""

from tests.lab.artifacts import CURRENT
from tests.support.cluster import dead_host, lived_in
from tests.support.cluster.lived_in import Outcome
from tests.support.cluster.operator import Operator

MAX_GAP_AFTER_DEATH_S = 25.0
"""DNS stops using the dead host after about 15 s. A write that began just before that fails 5 s later."""


def _check(outcome: Outcome, *, planned: bool) -> None:
    assert not outcome.needed_a_person, outcome.problem
    assert outcome.lost_rows == 0
    assert outcome.needless_failovers == 0
    if planned:
        assert outcome.failed_requests == 0
        assert outcome.failed_api_requests == 0
        # The zeros above mean something only if the clients were busy.
        assert min(outcome.requests, outcome.api_requests, outcome.acknowledged_rows) > 100
        assert outcome.other_changes > 0


def through_an_upgrade(operator: Operator) -> None:
    _check(lived_in.upgrade(operator, CURRENT), planned=True)


def through_a_rolling_reboot(operator: Operator) -> None:
    _check(lived_in.reboot(operator), planned=True)


def through_the_death_of_the_leading_host(operator: Operator) -> None:
    dead_host.move_dns_to(operator, operator.first)  # otherwise the applications notice nothing
    dead_host.lead_everything(operator, operator.first)
    outcome = lived_in.death(operator, operator.first)
    _check(outcome, planned=False)
    assert outcome.longest_gap_s < MAX_GAP_AFTER_DEATH_S


def through_a_power_loss(operator: Operator) -> None:
    outcome = lived_in.power_loss(operator)
    _check(outcome, planned=False)
    assert outcome.failovers > 0, "the clients must notice that PostgreSQL has restarted"
