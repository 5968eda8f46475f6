"""What the supervisor does about a watcher that raises or is late."""

import asyncio

import pytest
from kubefort.system.supervisor import REPORT_AFTER, Supervisor, Watcher

from tests.support.waiting import until


class Flaky(Watcher):
    """Fails its first `errors` checks."""

    name, interval_s = "flaky", 1.0
    errors = checks = forgotten = 0

    async def check(self) -> None:
        self.checks += 1
        if self.checks <= self.errors:
            raise IndexError

    def forget(self) -> None:
        self.forgotten += 1
        raise IndexError


@pytest.mark.parametrize(("errors", "expected"), [(REPORT_AFTER - 1, []), (REPORT_AFTER, [["flaky"], []])])
async def test_only_a_watcher_that_keeps_failing_is_reported(errors: int, expected: list[list[str]]) -> None:
    watcher, reported = Flaky(), list[list[str]]()
    watcher.errors = errors
    supervisor: Supervisor = Supervisor(lambda: reported.append([*supervisor.failing]), time_scale=0.001)
    running = asyncio.create_task(supervisor.run(watcher))
    await until(lambda: watcher.checks > errors + 1)
    running.cancel()
    assert (reported, watcher.forgotten) == (expected, errors)


@pytest.mark.parametrize("is_repair", [False, True])
async def test_deadline_cancels_a_check_but_never_a_repair(is_repair: bool) -> None:
    steps, released = list[str](), asyncio.Event()

    class Late(Watcher):
        name, interval_s, deadline_s, repairs = "late", 1.0, 0.01, is_repair

        async def check(self) -> None:
            steps.append("began")
            await released.wait()
            steps.append("ended")

    supervisor = Supervisor(time_scale=0.001)
    running = asyncio.create_task(supervisor.run(Late()))
    await until(lambda: "late" in supervisor.failing)
    released.set()
    await until(lambda: not supervisor.failing)
    running.cancel()
    assert steps[:2] == ["began", "ended" if is_repair else "began"]
