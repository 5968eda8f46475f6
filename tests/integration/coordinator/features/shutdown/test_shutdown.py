"""`kfctl shutdown` with simulated hosts: the order, what cannot hold it up, and what happens after power-on."""

import asyncio
import json
import textwrap
from functools import partial
from pathlib import Path

import grpc
import grpc.aio
import pytest
from kfctl.actions.hosts import shutdown as action
from kfctl.api import credentials
from kubefort.errors import Refused, Unavailable
from kubefort.model.access import OperatorRole
from kubefort.model.hosts.cluster_shutdown import STEPS, TIERS
from kubefort.model.hosts.status import NodeStatus
from kubefort.model.operations.etcd_operation import SnapshotArguments
from kubefort.model.operations.operation import OperationState, RestartArguments
from kubefort.pki.identity import Identity
from kubefort.system.retry import within
from kubefort.v1 import control_pb2
from kubefort_coordinator.features.backups import retention, snapshots
from kubefort_coordinator.features.backups.records import SNAPSHOT_TABLE
from kubefort_coordinator.features.shutdown import sequence as shutdown

from tests.support.coordinator.operators import add_operator, audit, status_of
from tests.support.coordinator.running import QUICK_GATE, Running
from tests.support.coordinator.world import LONG, World
from tests.support.paths import REPOSITORY

DEADLINE_S = 3600.0


def config_for(world: World, who: Identity, address: str = "") -> Path:
    credentials.save(world.directory / "kfctl.json", credentials.admitted(address or world.fleet_address, who))
    return world.directory / "kfctl.json"


class Site:
    """A bootstrapped cluster whose coordinator has a monotonic clock that only the test advances."""

    def __init__(self, running: Running) -> None:
        self.running, self.world = running, running.world
        self.now = self.world.coordinator.monotonic()
        self.world.coordinator.monotonic = lambda: self.now
        self.config = config_for(self.world, self.world.operator)

    def begin(self, deadline_s: float = DEADLINE_S) -> asyncio.Task[None]:
        return asyncio.create_task(action.shut_down(self.config, deadline_s, "json"))

    async def shut_down(self) -> OperationState:
        await within(LONG, self.begin())
        return self.state

    @property
    def state(self) -> OperationState:
        assert self.world.coordinator.shutdown.state is not None
        return self.world.coordinator.shutdown.state

    async def reaches(self, index: int, waiting_for: str = "") -> None:
        orders = self.world.coordinator.shutdown
        await self.world.until(lambda: orders.state is not None and orders.state.phases[index].status == "running")
        await self.world.until(lambda: self.state.phases[index].waiting_for == waiting_for)

    def use_up(self, index: int) -> None:
        """Advance the clock to the limit of a phase."""
        countdown = self.world.coordinator.shutdown.countdown
        assert countdown is not None
        self.now = shutdown.PHASES[index].limit(countdown)

    def steps(self) -> dict[str, list[str]]:
        return {host.name: [*dict.fromkeys(each.step for each in host.orders)] for host in self.world.hosts}


@pytest.fixture
async def site(running: Running, monkeypatch: pytest.MonkeyPatch) -> Site:
    monkeypatch.setattr(shutdown, "POLL_INTERVAL_S", 0.01)
    assert (await running.bootstrap()).error == ""
    await running.world.delivered()
    return Site(running)


async def test_a_snapshot_comes_first_and_no_host_is_ahead_of_the_slowest(
    site: Site, capsys: pytest.CaptureFixture[str]
) -> None:
    coordinator, slow = site.world.coordinator, site.world.host_named("cp-2")
    slow.finishes = "prepare"
    coordinator.publisher.update_host("w-1", paused_until=coordinator.clock() + 3600)
    await site.world.delivered()
    done = site.begin()
    await site.reaches(2, "cp-2")
    assert [retention.series_of(each.name) for each in SNAPSHOT_TABLE.all(coordinator.records)] == [
        retention.BEFORE_SHUTDOWN
    ]
    assert all(steps == ["prepare", "applications"] for steps in site.steps().values())

    await slow.stop()  # its agent restarts, and is told again
    slow.finishes = "power-off"
    slow.start()
    await within(LONG, done)
    assert all(steps == [*STEPS] for steps in site.steps().values())
    assert not any(node["spec"].get("unschedulable") for node in site.running.fakes.kubernetes.nodes.values())
    result = json.loads(capsys.readouterr().out.splitlines()[-1])
    assert result == {"type": "result", "status": "succeeded", "warnings": []}
    assert "ShutDownCluster" in [each.action for each in await audit(site.world)]


async def test_only_a_tier_that_is_empty_on_every_host_is_skipped(site: Site) -> None:
    for host in site.world.hosts:
        host.empty_tiers = tuple(TIERS)
    site.world.host_named("w-1").empty_tiers = ("high-priority", "highest-priority", "cluster-critical")
    site.world.host_named("cp-2").empty_tiers = ("applications", "high-priority", "cluster-critical")
    state = await site.shut_down()
    taken = ["prepare", "applications", "highest-priority", "node-critical", "control-plane", "power-off"]
    assert all(steps == taken for steps in site.steps().values())
    assert all(host.orders[-1].empty_tiers == ["high-priority", "cluster-critical"] for host in site.world.hosts)
    assert [bool(each.started) for each in state.phases[2:7]] == [True, False, True, False, True]
    assert state.phases[2].title.endswith("(by 2144 s)")  # 60 s, and 6 in 10 parts of the time until 3532.5 s


async def test_no_tier_is_skipped_if_a_host_has_not_told_its_pods_in_time(site: Site) -> None:
    for host in site.world.hosts:
        host.empty_tiers = tuple(TIERS)
    await (late := site.world.host_named("w-1")).stop()
    done = site.begin(30.0)  # the announcement ends long before a missing host counts as dead
    await site.reaches(0, "w-1")
    site.use_up(0)
    await site.reaches(2, "w-1")
    late.start()
    await within(LONG, done)
    assert site.steps()["w-1"] == [*STEPS[1:]]


async def test_a_hung_snapshot_and_a_host_that_goes_silent_get_only_their_time(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshots, "create", lambda *_, **__: asyncio.Event().wait())
    done = site.begin()
    await site.reaches(1)
    await site.world.host_named("w-1").stop()
    site.use_up(1)
    for index in range(2, 8):
        await site.reaches(index, "w-1")  # its applications may still need the later tiers and the control plane
        site.use_up(index)
    await within(LONG, done)
    assert [bool(phase.warnings) for phase in site.state.phases] == [False, *[True] * 7, False]
    assert [each.rpartition(": ")[2] for each in site.state.warnings] == ["w-1"]
    assert site.steps()["cp-1"] == [*STEPS]


async def test_a_dead_host_and_etcd_without_quorum_are_not_waited_for(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def members() -> None:
        raise Unavailable("no quorum")

    monkeypatch.setattr(site.running.fakes.etcd, "members", members)
    for name in ("cp-2", "cp-3"):
        await site.world.host_named(name).stop()
        site.world.coordinator.sessions.session(name).disconnected_at -= shutdown.ANSWER_S
    state = await site.shut_down()
    assert [bool(phase.warnings) for phase in state.phases] == [False, True, *[False] * 7]
    assert [each.rpartition(": ")[2] for each in state.warnings] == ["cp-2, cp-3"]
    assert site.steps() == {"cp-1": [*STEPS], "cp-2": [], "cp-3": [], "w-1": [*STEPS]}


@pytest.mark.parametrize("coordinator_stays_on", [False, True])
async def test_an_operation_is_suspended_and_continues_after_power_on(site: Site, coordinator_stays_on: bool) -> None:
    world = site.world
    for host in world.hosts:
        host.reports = False
    restart = await site.running.start("restart", RestartArguments(component="kubelet", gate=QUICK_GATE))
    await world.until(lambda: any(host.specs[-1].restarts for host in world.hosts))
    await site.shut_down()
    assert not world.server.runner._tasks or all(task.done() for task in world.server.runner._tasks.values())
    with pytest.raises(grpc.aio.AioRpcError) as refused:
        await site.running.start("etcd-snapshot", SnapshotArguments())
    assert refused.value.code() == grpc.StatusCode.PERMISSION_DENIED

    for host in world.hosts:
        await host.stop()
        host.orders, host.reports = [], True
    if not coordinator_stays_on:
        await world.stop()
        await world.start()
    else:
        start, begun = world.coordinator.clock(), site.now
        world.coordinator.monotonic = lambda: begun + world.coordinator.clock() - start
    for host in world.hosts:
        host.start()
    if coordinator_stays_on:  # it sends no spec yet, and a simulated host only reports on specs
        await world.until(lambda: bool(world.coordinator.sessions.session("w-1").connections))
        assert world.coordinator.shutdown.suspends
        world.coordinator.sessions.status("w-1", NodeStatus(0, False, world.host_named("w-1").facts))
    assert (await site.running.end(restart.id)).status == "succeeded"
    assert not any(site.steps().values())


async def test_a_second_request_can_only_bring_the_deadline_forward(site: Site) -> None:
    host = site.world.host_named("w-1")
    host.finishes = "prepare"
    requests = [site.begin(1800.0)]
    await site.reaches(2, "w-1")
    requests += [site.begin(3600.0), site.begin(900.0)]
    await site.world.until(lambda: host.orders[-1].total_s == 900.0)
    site.use_up(7)
    await site.reaches(8, "w-1")
    site.use_up(8)
    await within(LONG, asyncio.gather(*requests))
    assert [*dict.fromkeys(each.total_s for each in host.orders)] == [1800.0, 900.0]


@pytest.mark.parametrize("role", ["viewer", "operator"])
async def test_only_an_admin_may_shut_down(world: World, role: OperatorRole) -> None:
    config = config_for(world, add_operator(world, "eve", role))
    with pytest.raises(Refused):
        await within(LONG, action.shut_down(config, DEADLINE_S, "json"))
    assert world.coordinator.shutdown.countdown is None


async def test_no_controller_acts_during_a_shutdown(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    acting = set[str]()

    async def act(name: str, *_: object) -> None:
        acting.add(name)
        try:
            await asyncio.Event().wait()
        finally:
            acting.remove(name)

    for name, kind in world.server.controllers.items():
        if not kind.essential:
            monkeypatch.setattr(kind, "run", staticmethod(partial(act, name)))
            world.server.start_controller(name)
    await world.until(lambda: acting >= {"power", "scheduler"})
    await within(LONG, action.shut_down(config_for(world, world.operator), DEADLINE_S, "json"))
    assert not acting


async def test_a_dry_run_and_an_invalid_deadline_begin_nothing(
    world: World, capsys: pytest.CaptureFixture[str]
) -> None:
    await action.preview(config_for(world, world.operator), 240.0, "text")
    steps = capsys.readouterr().out.partition("Dry run.")[2]
    assert (
        "Dry run" + textwrap.indent("." + steps, "    ").lstrip() + "    ```"
        in (REPOSITORY / "docs/tasks/shutdown.md").read_text()
    )
    async with world.control() as stub:
        for seconds, left_s in ((0.0, 0.0), (float("nan"), 1.0), (60.0, 61.0), (60.0, -1.0), (1e9, 60.0)):
            call = stub.ShutDownCluster(control_pb2.ShutDownClusterRequest(seconds=seconds, left_s=left_s))
            assert await status_of(call.read()) == grpc.StatusCode.INVALID_ARGUMENT
    assert world.coordinator.shutdown.countdown is None


async def test_kfctl_gives_up_without_a_coordinator(world: World) -> None:
    config = config_for(world, world.operator, "127.0.0.1:1")
    with pytest.raises(Unavailable):
        await within(LONG, action.shut_down(config, 0.5, "json"))
