"""The pytest plugin of record.py: observe the lab around each test, and fail a run that left tests out."""

from collections.abc import Generator

import pytest

from tests.lab import Lab


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    lab = getattr(item, "funcargs", {}).get("lab")
    if not isinstance(lab, Lab):
        return (yield)
    lab.observe()
    yield
    lab.observe()


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Show a failure at once, because pytest's summary may be an hour away."""
    if report.failed:
        print(f"\n{report.longreprtext}")


def pytest_sessionfinish(session: pytest.Session) -> None:
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    assert reporter is not None
    only_slow = session.config.option.markexpr == "slow"
    deselected = [
        item for item in reporter.stats.get("deselected", []) if not only_slow or item.get_closest_marker("slow")
    ]
    if (deselected or reporter.stats.keys() & {"skipped", "xfailed"}) and not session.exitstatus:
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
