"""Order, batches and limits in an upgrade of many hosts, each with the real agent's connection and reconciler."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from kubefort.model.operations.operation import GateSettings, UpgradeArguments
from kubefort_coordinator.core.context import Coordinator

from tests.support.coordinator.running import Running
from tests.support.coordinator.world import World
from tests.support.fleet.agents import SimulatedFleet
from tests.support.fleet.cluster import NEW, OLD, fakes, names, populate

HOSTS = 40


@pytest.fixture
async def fleet(directory: Path) -> AsyncIterator[tuple[Running, SimulatedFleet]]:
    world, made = World(directory), fakes()
    identities = {}

    def patch(coordinator: Coordinator) -> None:
        made.install(coordinator)
        identities.update(populate(coordinator, directory, HOSTS))

    world.patch = patch
    await world.start()
    agents = SimulatedFleet(directory / "hosts", world.fleet_address, identities, OLD)
    task = asyncio.create_task(agents.run())
    yield Running(world, made), agents
    task.cancel()
    await asyncio.wait({task})
    await world.close()


@pytest.mark.timeout(300)
async def test_order_batches_and_limits_hold(fleet: tuple[Running, SimulatedFleet]) -> None:
    running, agents = fleet
    canaries, workers = ("w-0007", "w-0030"), [name for name in names(HOSTS) if name.startswith("w")]
    wanted = UpgradeArguments(
        NEW, hosts=names(HOSTS), max_unavailable="25%", gate=GateSettings(0.0), groups=(canaries,)
    )
    ended = await running.end((await running.start("upgrade", wanted)).id)
    assert (ended.status, ended.error) == ("succeeded", "")
    assert {host.version for host in agents.hosts} == {NEW}
    assert sorted(agents.order) == sorted(names(HOSTS)), "each kubelet changes once"
    assert agents.order[:3] == ["cp-1", "cp-2", "cp-3"]
    assert {*agents.order[3:5]} == {*canaries}
    rest = [name for name in workers if name not in canaries]
    assert [{*agents.order[i : i + 10]} for i in range(5, HOSTS, 10)] == [{*rest[i : i + 10]} for i in range(0, 35, 10)]
    assert agents.most <= 10
    cordoned = set[str]()
    for line in running.fakes.kubernetes.log:
        what, name = line.split()
        cordoned = cordoned | {name} if what == "cordon" else cordoned - {name}
        assert len(cordoned) <= 10
    assert cordoned == set()
