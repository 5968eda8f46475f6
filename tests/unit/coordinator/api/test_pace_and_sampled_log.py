"""The limits on the rate of received bytes and of log entries."""

from __future__ import annotations

from kubefort_coordinator.api.limits import Pace
from kubefort_coordinator.util.sampled_log import IN_TOTAL, WINDOW_S, SampledLog
from structlog.testing import CapturingLogger


def test_pace_allows_a_burst_of_four_seconds_however_long_the_client_was_idle() -> None:
    now = 1000.0
    pace = Pace(100, lambda: now)
    pace.spend(400)
    assert pace.delay() == 0
    pace.spend(200)
    assert pace.delay() == 2
    now += 500
    pace.spend(500)
    assert pace.delay() == 1


def test_log_is_bounded_over_all_sources_and_says_what_it_omitted() -> None:
    now, logger = 0.0, CapturingLogger()
    log = SampledLog(logger, lambda: now)
    for number in range(IN_TOTAL + 7):
        log.warning("refused", f"source-{number}")
    now += WINDOW_S
    log.warning("refused", "a")
    assert len(logger.calls) == IN_TOTAL + 1
    assert logger.calls[-1].kwargs == {"source": "a", "omitted": 7}
