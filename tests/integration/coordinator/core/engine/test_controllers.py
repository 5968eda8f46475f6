"""No controller's failure ends the coordinator or other background work, and one that lasts is reported."""

import asyncio
from pathlib import Path

import pytest
from kubefort.errors import Unavailable
from kubefort.model.document import decode
from kubefort.model.reports.overview import Overview
from kubefort.system.supervisor import REPORT_AFTER, Supervisor
from kubefort.v1 import control_pb2
from kubefort_coordinator.core.daemon.server import CONTROLLERS
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.features.host_failure import dead_hosts
from kubefort_coordinator.features.registry import FEATURES

from tests.explore.bundles import bundle
from tests.support.coordinator.running import serving
from tests.support.coordinator.upgrade import ENTRIES, OLD, cluster
from tests.support.coordinator.world import LONG, World

ALL = (*CONTROLLERS, *(kind for each in FEATURES for kind in each.controllers))


class Work:
    """Raises `error`, or hangs without one, until `fixed` is set."""

    def __init__(self, error: Exception | None = None) -> None:
        self.error, self.fixed, self.calls, self.finished = error, asyncio.Event(), 0, list[int]()

    async def __call__(self, *_: object) -> None:
        call = self.calls = self.calls + 1
        if self.error and not self.fixed.is_set():
            raise self.error
        await self.fixed.wait()
        self.finished.append(call)


async def reported(world: World) -> list[str]:
    async with world.control() as stub:
        answer = await stub.GetOverview(control_pb2.GetOverviewRequest(check_health=True), timeout=LONG)
    health = decode(answer.overview, Overview, "overview").health
    assert health is not None
    return [each.subject for each in health.problems if each.reason == "ControllerFailing"]


@pytest.mark.parametrize("hangs", [False, True], ids=["raises", "hangs"])
@pytest.mark.parametrize("kind", ALL, ids=lambda kind: kind.name)
async def test_a_failing_controller_is_named_until_it_recovers(
    directory: Path, monkeypatch: pytest.MonkeyPatch, kind: type[Controller], hangs: bool
) -> None:
    work = Work(None if hangs else KeyError("bug"))
    monkeypatch.setattr(kind, "check", work)
    monkeypatch.setattr(kind, "idle", Work())
    monkeypatch.setattr(kind, "deadline_s", 0.01 if hangs else None)
    async with serving(directory) as running:
        world, supervisor = running.world, running.world.coordinator.memory(Supervisor)
        supervisor.time_scale = 0.001
        if not kind.essential and kind.name != "cordons":
            world.start_controller(kind.name)
        await world.until(lambda: bool(supervisor.failing))
        assert await reported(world) == [kind.name]
        work.fixed.set()
        await world.until(lambda: not supervisor.failing)
        assert work.finished == [1 if hangs else work.calls]  # the deadline has not cancelled the check
        assert not any(each.done() for each in world.server._loops)


async def test_a_scheduled_job_stops_no_other_and_an_outage_is_no_failure(directory: Path) -> None:
    jobs = {"bug": Work(KeyError("bug")), "hang": Work(), "outage": Work(Unavailable("no API server answers"))}

    class Jobs(Feature):
        schedule = jobs

    async with serving(directory, features=(Jobs(),)) as running:
        supervisor = running.world.coordinator.memory(Supervisor)
        supervisor.time_scale = 0.001
        running.world.start_controller("scheduler")
        await running.world.until(lambda: min(jobs["bug"].calls, jobs["outage"].calls) > REPORT_AFTER)
        assert ([*supervisor.failing], jobs["hang"].calls) == (["scheduler/bug"], 1)


async def test_a_bug_about_one_silent_host_delays_no_other_and_ends_with_its_return(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    silent, examined = {"w-1", "w-2"}, list[str]()

    async def examine(host: HostRecord) -> float:
        examined.append(host.name)
        return {"w-2": 0.0}[host.name]

    async with serving(directory) as running:
        async with running.world.control() as stub:
            await stub.AddBundle(
                control_pb2.AddBundleRequest(directory=str(bundle(directory / OLD, OLD))), timeout=LONG
            )
        await cluster(running, ENTRIES)
        coordinator, failing = running.world.coordinator, running.world.coordinator.memory(Supervisor).failing
        controller = dead_hosts.DeadHosts(coordinator, running.world.server.runner)
        monkeypatch.setattr(controller, "examine", examine)
        monkeypatch.setattr(dead_hosts, "NOT_READY_S", 0.0)
        monkeypatch.setattr(coordinator.sessions, "answers", lambda name: name not in silent)
        for _ in range(REPORT_AFTER):
            await controller.check()
            await asyncio.gather(*controller.tasks.values())
        assert ([*failing], examined.count("w-2")) == (["dead-hosts/w-1"], REPORT_AFTER)
        silent.clear()
        await controller.check()
        assert failing == {}
