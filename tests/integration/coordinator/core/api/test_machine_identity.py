"""The coordinator detects a cloned host, a changed machine-id and a restored disk, and says how to fix them."""

import asyncio

from kubefort.model.hosts.status import Event

from tests.support.coordinator.records import node, seen
from tests.support.coordinator.world import Host, World


def events(world: World, reason: str) -> list[Event]:
    return [event for _, event in world.coordinator.records.events() if event.reason == reason]


async def test_clone_is_refused_and_the_original_stays_connected(world: World) -> None:
    host = await node(world)
    host.start()
    session = world.coordinator.sessions.session
    await world.until(lambda: session("w-1").connections == 1)
    copy = Host(world, "w-1", machine_id="another", identity=host.identity)
    world.hosts.append(copy)
    copy.start()
    await world.until(lambda: bool(events(world, "HostRefused")))
    (overview,) = (await seen(world)).hosts
    assert overview.connected
    why, (first, second) = overview.refusal, overview.refused_hint.splitlines()
    assert all(fact in why for fact in ("of w-1", "machine-id another", "machine-w-1"))
    assert "`echo machine-w-1 >/etc/machine-id`" in first
    assert "`kfctl reset`" in second
    assert copy.specs == []
    assert len(events(world, "HostRefused")) == 1

    assert copy.task is not None
    copy.task.cancel()
    await asyncio.wait({copy.task})
    copy.machine_id = ""
    copy.start()
    await world.until(lambda: not session("w-1").refused)


async def test_restored_disk_is_reported_once(world: World) -> None:
    host = await node(world)
    host.start()
    await world.until(lambda: world.coordinator.records.require_host("w-1").observed_generation > 1)
    await host.stop()
    reached = world.coordinator.records.require_host("w-1").observed_generation
    host.reports = False  # a host that caught up and regressed again would be reported again
    for host.generation in (reached, reached - 1, reached - 1):
        host.specs.clear()
        host.start()
        await world.until(lambda: bool(host.specs))
        await host.stop()
    (event,) = events(world, "HostGenerationRegressed")
    assert f"generation {reached - 1}, was {reached}" in event.message
