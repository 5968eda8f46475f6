"""No controller's failure ends the coordinator or other background work, and one that lasts is reported."""

import asyncio

import pytest
from kubefort.errors import Unavailable
from kubefort.model.document import decode
from kubefort.model.reports.overview import Overview
from kubefort.system.supervisor import REPORT_AFTER, Supervisor
from kubefort_coordinator.core.daemon.server import CONTROLLERS
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.features.host_failure import dead_hosts
from kubefort_coordinator.registry import FEATURES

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


def reported(cluster):
    health = decode(cluster.call("GetOverview", check_health=True).overview, Overview, "overview").health
    return [each.subject for each in health.problems if each.reason == "ControllerFailing"]


@pytest.mark.parametrize("hangs", [False, True], ids=["raises", "hangs"])
def test_a_failing_controller_is_named_until_it_recovers(simulate, monkeypatch, hangs):
    cluster, works = simulate(0, 0), {}
    for kind in ALL:
        works[kind.name] = Work(None if hangs else KeyError("bug"))
        monkeypatch.setattr(kind, "check", works[kind.name])
        monkeypatch.setattr(kind, "idle", Work())
        monkeypatch.setattr(kind, "deadline_s", 60.0 if hangs else None)
    cluster.simulation.controllers = tuple(works)
    cluster.crash_coordinator()
    server, failing = cluster.simulation.server, cluster.coordinator.memory(Supervisor).failing
    cluster.wait_until(lambda: failing.keys() == works.keys())

    for name, work in sorted(works.items()):  # the subject of the finding is the first name
        assert reported(cluster) == [name]
        work.fixed.set()
        cluster.wait_until(lambda name=name: name not in failing)
        assert work.finished == [1 if hangs else work.calls]  # the deadline has not cancelled the check
    assert reported(cluster) == []
    assert not any(task.done() for task in server._loops)
    assert {error["watcher"] for error in cluster.take_errors()} <= works.keys()


def test_a_scheduled_job_stops_no_other_and_an_outage_is_no_failure(simulate):
    jobs = {"bug": Work(KeyError("bug")), "hang": Work(), "outage": Work(Unavailable("no API server answers"))}

    class Jobs(Feature):
        schedule = jobs

    cluster = simulate(0, 0, features=(Jobs(),), controllers=("scheduler",))
    cluster.wait_until(lambda: min(jobs["bug"].calls, jobs["outage"].calls) > REPORT_AFTER)
    assert ([*cluster.coordinator.memory(Supervisor).failing], jobs["hang"].calls) == (["scheduler/bug"], 1)
    assert {error["watcher"] for error in cluster.take_errors()} == {"scheduler/bug"}


def test_a_bug_about_one_silent_host_delays_no_other_and_ends_with_its_return(cluster, monkeypatch):
    async def examine(_, host):
        examined.append(host.name)
        return {"w2": 0.0}[host.name]

    examined, failing = [], cluster.coordinator.memory(Supervisor).failing
    monkeypatch.setattr(dead_hosts.DeadHosts, "examine", examine)
    cluster.start_controller("dead-hosts")
    cluster.power_off("w1", "w2")
    cluster.wait_until(lambda: examined.count("w1") == REPORT_AFTER)
    assert ([*failing], examined.count("w2")) == (["dead-hosts/w1"], REPORT_AFTER)
    cluster.power_on("w1", "w2")
    cluster.wait_until(lambda: not failing, within=60)
    assert {error["watcher"] for error in cluster.take_errors()} == {"dead-hosts/w1"}
