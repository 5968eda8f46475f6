"""Test the bound on concurrent downloads and the order of turns. Timers run only when a test lets time pass."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest
from kubefort.model.operations.operation import OperationState, OperationStatus, UpgradeArguments
from kubefort_coordinator.core.artifacts.downloads import (
    OVERDUE,
    SLOTS,
    STALLED_S,
    TURN_S,
    Download,
    DownloadQueue,
    RateLimiter,
    rate_limit,
)
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import OperationRecord
from kubefort_coordinator.core.state.store.sqlite import SqliteStore


class Scene:
    """A queue with its downloads, and a clock for its timers."""

    def __init__(self) -> None:
        self.queue, self.now = DownloadQueue(), 0.0
        self.open: dict[Download, contextlib.ExitStack] = {}
        self._timers: list[tuple[float, mock.Mock, Callable[[], None]]] = []

    def call_later(self, delay: float, callback: Callable[..., None], *arguments: Any) -> mock.Mock:
        handle = mock.Mock(spec=["cancel"])
        self._timers.append((self.now + delay, handle, lambda: callback(*arguments)))
        return handle

    def wait(self, seconds: float) -> None:
        end = self.now + seconds
        while self._timers and (first := min(self._timers, key=lambda each: each[0]))[0] <= end:
            self._timers.remove(first)
            self.now = first[0]
            if not first[1].cancel.called:
                first[2]()
        self.now = end

    def start(self, name: str, *, urgent: bool = False) -> Download:
        stack = contextlib.ExitStack()
        download = stack.enter_context(self.queue.download(name, urgent=urgent))
        self.open[download] = stack
        self.queue.request(download)
        return download

    def finish(self, download: Download) -> None:
        self.open.pop(download).close()

    def sending(self) -> list[Download]:
        return [each for each in self.open if each.may_send.is_set()]

    def turn(self, readers: list[Download]) -> list[Download]:
        """Let a time slice pass, after which `readers` ask for more. Return the downloads that had the turn."""
        had = self.sending()
        self.wait(TURN_S)
        for each in readers:
            self.queue.request(each)
        return had


@pytest.fixture
async def scene() -> AsyncIterator[Scene]:
    made = Scene()
    with mock.patch("kubefort_coordinator.core.artifacts.downloads.asyncio", Event=asyncio.Event) as fake:
        fake.get_running_loop.return_value = made
        yield made
        for each in [*made.open]:
            made.finish(each)
    assert (made.queue.sending, made.queue.waiting) == (0, 0)


@pytest.mark.parametrize("hosts", [50, 500])
async def test_places_are_always_full_and_go_to_hosts_in_order_of_arrival(scene: Scene, hosts: int) -> None:
    downloads = [scene.start(f"w{number}") for number in range(hosts)]
    for number, each in enumerate(downloads):
        assert scene.sending() == downloads[number : number + SLOTS]
        scene.finish(each)


async def test_host_with_many_downloads_gets_as_many_turns_as_any_other(scene: Scene) -> None:
    downloads = [scene.start("greedy") for _ in range(4)] + [scene.start(f"w{n}") for n in range(2 * SLOTS - 1)]
    had = [each for _ in range(16) for each in scene.turn(downloads)]
    assert {*Counter(each.host.name for each in had).values()} == {8}
    assert [had.count(each) for each in downloads[:4]] == [2, 2, 2, 2]


async def test_control_plane_host_gets_the_next_place_and_keeps_it_while_it_reads(scene: Scene) -> None:
    workers = [scene.start(f"w{number}") for number in range(100)]
    plane = scene.start("cp", urgent=True)
    scene.finish(workers.pop(0))
    assert plane in scene.sending()
    assert scene.queue.request(plane)
    assert all(plane in scene.turn([*workers, plane]) for _ in range(10))
    assert [plane in scene.turn(workers) for _ in range(3)] == [True, True, False]


async def test_hosts_that_stop_reading_lose_their_places_after_one_turn(scene: Scene) -> None:
    for number in range(SLOTS):
        scene.start(f"stalled{number}")
        scene.start(f"stalled{number}")
    honest = [scene.start(f"w{number}") for number in range(SLOTS)]
    scene.turn(honest)
    assert all(scene.turn(honest) == honest for _ in range(40))


async def test_slow_link_is_not_overfilled_and_dead_hosts_do_not_block_it(scene: Scene) -> None:
    downloads = [scene.start(f"w{number}") for number in range(100)]
    started = [each for _ in range(10) for each in scene.turn([])]
    assert started == downloads[: SLOTS + OVERDUE]
    scene.wait(STALLED_S + TURN_S - scene.now)
    assert scene.sending() == downloads[SLOTS + OVERDUE :][:SLOTS]


async def test_lone_download_never_waits(scene: Scene) -> None:
    download = scene.start("w")
    scene.wait(TURN_S)
    assert scene.queue.request(download)
    scene.start("w")
    assert not scene.queue.delays(["w"])


async def test_host_is_delayed_only_while_hosts_wait(scene: Scene) -> None:
    first, *_, last, gone = (scene.start(f"w{number}") for number in range(SLOTS + 2))
    scene.finish(first)
    assert [scene.queue.delays([name]) for name in ("w1", last.host.name, gone.host.name)] == [False, True, True]
    scene.finish(gone)
    assert not scene.queue.delays([last.host.name])


async def test_download_that_missed_its_slice_does_not_wait_for_it(scene: Scene) -> None:
    *_, late = (scene.start(f"w{number}") for number in range(SLOTS + 1))
    scene.wait(2 * TURN_S)
    await asyncio.wait_for(late.wait(3600), 60)
    assert scene.queue.request(late)


def test_downloads_share_the_rate_and_idle_time_earns_no_burst() -> None:
    limiter = RateLimiter()
    assert [limiter.delay(500, 1000, now) for now in (10.0, 10.0, 10.5, 100.0, 100.0)] == [0.0, 0.5, 0.5, 0.0, 0.5]


@pytest.mark.parametrize(("status", "found"), [("running", 5000), ("succeeded", None), ("aborted", None)])
def test_limit_applies_only_while_the_upgrade_runs(tmp_path: Path, status: OperationStatus, found: int | None) -> None:
    records = Records(SqliteStore(tmp_path / "db"))
    arguments = msgspec.to_builtins(UpgradeArguments("v1.36.2", hosts=(), bandwidth=5000))
    records.put_operation(OperationRecord(OperationState("upgrade-1", "upgrade", "", status, ()), arguments))
    assert rate_limit(records) == found
    records.store.close()
