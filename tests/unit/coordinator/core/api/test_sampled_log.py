"""The limit on the rate of log entries."""

from kubefort_coordinator.core.util.sampled_log import IN_TOTAL, WINDOW_S, SampledLog
from structlog.testing import CapturingLogger


def test_log_is_bounded_over_all_sources_and_says_what_it_omitted() -> None:
    now, logger = 0.0, CapturingLogger()
    log = SampledLog(logger, lambda: now)
    for number in range(IN_TOTAL + 7):
        log.warning("refused", f"source-{number}")
    now += WINDOW_S
    log.warning("refused", "a")
    assert len(logger.calls) == IN_TOTAL + 1
    assert logger.calls[-1].kwargs == {"source": "a", "omitted": 7}
