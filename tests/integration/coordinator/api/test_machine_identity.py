"""A copy of a host's disk, another machine-id, an older disk: recognised, and said what to do."""

from __future__ import annotations

import asyncio

from kubefort.model.status import Event

from tests.support.coordinator.records import node, seen
from tests.support.coordinator.world import Host, World


def told(world: World, reason: str) -> list[Event]:
    return [event for _, event in world.coordinator.records.events() if event.reason == reason]


async def test_a_copy_of_a_host_is_refused_while_the_host_stays_connected(world: World) -> None:
    host = await node(world)
    host.start()
    session = world.coordinator.sessions.session
    await world.until(lambda: session("w-1").connections == 1)
    copy = Host(world, "w-1", machine_id="another", identity=host.identity)
    world.hosts.append(copy)
    copy.start()
    await world.until(lambda: bool(told(world, "HostRefused")))
    (overview,) = (await seen(world)).hosts
    assert overview.connected
    why, (first, second) = overview.refusal, overview.refused_hint.splitlines()
    assert why.startswith(
        "a machine with the machine-id another shows the identity of w-1, whose machine-id is machine-w-1"
    )
    assert "`echo machine-w-1 >/etc/machine-id`" in first
    assert "`kfctl reset --local`" in second
    assert copy.specs == []
    assert len(told(world, "HostRefused")) == 1

    assert copy.task is not None
    copy.task.cancel()
    await asyncio.wait({copy.task})
    copy.machine_id = ""
    copy.start()
    await world.until(lambda: not session("w-1").refused)


async def test_an_older_disk_is_told_once(world: World) -> None:
    host = await node(world)
    host.start()
    await world.until(lambda: world.coordinator.records.require_host("w-1").observed_generation > 1)
    await host.stop()
    reached = world.coordinator.records.require_host("w-1").observed_generation
    host.reports = False  # one that catches up and falls back again is told of again
    for host.generation in (reached, reached - 1, reached - 1):
        host.specs.clear()
        host.start()
        await world.until(lambda: bool(host.specs))
        await host.stop()
    (event,) = told(world, "HostGenerationRegressed")
    assert f"it has generation {reached - 1}, and had {reached}" in event.message
