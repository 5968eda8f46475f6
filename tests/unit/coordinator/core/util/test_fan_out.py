"""Bounded fan-outs: one host can neither fail nor hold up the others."""

import asyncio

import pytest
from kubefort.errors import Unavailable
from kubefort_coordinator.core.engine.phase import wait_concurrently
from kubefort_coordinator.core.util.fan_out import fan_out

NAMES = [f"w{index}" for index in range(200)]


async def test_work_and_tasks_are_bounded_and_results_keep_their_order() -> None:
    running, most, tasks = 0, 0, set()

    async def work(host: str) -> str:
        nonlocal running, most
        running += 1
        most = max(most, running)
        tasks.add(asyncio.current_task())
        for _ in range(int(host[1:]) % 5 + 1):
            await asyncio.sleep(0)
        running -= 1
        return host.upper()

    answers = await fan_out(NAMES, work, timeout=None, at_once=8)
    assert list(answers.results.items()) == [(name, name.upper()) for name in NAMES]
    assert (most, len(tasks), answers.failures, answers.not_asked) == (8, 8, {}, ())


async def test_silent_and_failing_hosts_are_reported_and_the_others_answer() -> None:
    async def work(host: str) -> int:
        if host == "w0":
            await asyncio.Event().wait()
        if host == "w7":
            raise Unavailable("down")
        return 1

    answers = await fan_out(NAMES, work, timeout=0.05, at_once=2)
    assert {host: type(error) for host, error in answers.failures.items()} == {"w0": TimeoutError, "w7": Unavailable}
    assert len(answers.results) == 198


async def test_the_total_time_ends_the_fan_out() -> None:
    answers = await fan_out(NAMES, lambda host: asyncio.Event().wait(), timeout=600, at_once=3, total=0.3)
    assert (answers.results, list(answers.failures), answers.not_asked) == ({}, NAMES[:3], tuple(NAMES[3:]))


async def test_a_bug_is_raised_and_leaves_no_task() -> None:
    async def work(host: str) -> None:
        if host == "w2":
            raise ZeroDivisionError
        await asyncio.Event().wait()

    before = asyncio.all_tasks()
    with pytest.raises(ZeroDivisionError):
        await fan_out(NAMES, work, timeout=None)
    assert asyncio.all_tasks() == before


async def test_a_rollout_starts_one_step_in_each_pass_of_the_event_loop() -> None:
    passes, started_in = 0, list[int]()

    async def step(host: str) -> str:
        started_in.append(passes)
        return ""

    batch = asyncio.create_task(wait_concurrently(NAMES, step, set()))
    while not batch.done():
        passes += 1
        await asyncio.sleep(0)
    assert len({*started_in}) == len(NAMES)
