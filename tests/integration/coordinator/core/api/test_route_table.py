"""Test which pod routes agents get on their stream, and when."""

import asyncio

import pytest
from kubefort.model.operations.operation import ForceSyncArguments, ResetArguments
from kubefort_coordinator.core.desired import route_feed
from kubefort_coordinator.core.util import encryption
from kubefort_coordinator.features.backups.backup import write as write_backup
from kubefort_coordinator.main import restore_backup

from tests.support.coordinator.restores import admit_root, confirm
from tests.support.coordinator.running import Running
from tests.support.coordinator.world import Host


def gateways(host: Host) -> set[str]:
    return set(host.routes.routes.values()) if host.routes else set()


async def join(running: Running, name: str) -> Host:
    host, id = await running.join(name, "worker")
    assert (await running.end(id)).error == ""
    return host


async def test_join_and_removal_are_differences_and_a_restart_sends_nothing(running: Running) -> None:
    world = running.world
    await running.bootstrap()
    watcher = world.host_named("w-1")
    watcher.remembers = True
    specs, updates = len(watcher.specs), len(watcher.route_updates)

    new = await join(running, "w-2")
    assert [update.routes for update in watcher.route_updates[updates:]] == [{"10.244.4.0/24": new.address}]
    assert new.routes == watcher.routes

    await watcher.stop()
    assert (await running.end((await running.start("reset", ResetArguments("w-2"))).id)).error == ""
    successor = await join(running, "w-3")
    watcher.start()
    await world.until(lambda: len(watcher.specs) == specs + 1)
    assert [update.routes for update in watcher.route_updates[updates + 1 :]] == [{"10.244.4.0/24": successor.address}]
    assert watcher.specs[-1] == watcher.specs[specs - 1]

    await world.stop()
    await world.start()
    await world.until(lambda: len(watcher.specs) == specs + 2)
    assert len(watcher.route_updates) == updates + 2


async def test_join_waits_for_other_hosts_but_not_forever(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    world = running.world
    await running.bootstrap()
    world.host_named("w-1").reports = False
    monkeypatch.setattr(route_feed, "CONFIRM_S", 1e6)
    new, id = await running.join("w-2", "worker")
    await world.until(lambda: new.address in gateways(world.host_named("w-1")) and new.specs[-1].stage == "node")
    assert world.coordinator.routes.not_confirmed("w-2")
    await asyncio.sleep(0.5)
    assert not world.coordinator.records.require_host("w-2").joined
    monkeypatch.setattr(route_feed, "CONFIRM_S", 0.0)
    assert (await running.end(id)).error == ""


async def test_restored_coordinator_keeps_the_routes_to_a_host_that_its_backup_lacks(running: Running) -> None:
    world, key = running.world, encryption.new_key()
    await running.bootstrap()
    ahead, behind = world.host_named("w-1"), world.host_named("cp-3")
    ahead.remembers = behind.remembers = True
    await behind.stop()
    await ahead.stop()
    ahead.start()
    known = await join(running, "w-2")
    file, state = world.directory / "file", world.directory / "state"
    await asyncio.to_thread(write_backup, state, file, encryption.public_key(key))
    unknown = await join(running, "w-3")

    def has_route() -> bool:
        return unknown.address in gateways(ahead)

    await world.until(has_route)
    await world.stop()
    state.rename(world.directory / "lost")
    await asyncio.to_thread(restore_backup, state, file, key, "127.0.0.1")
    await world.start()
    behind.start()
    await world.until(lambda: known.address in gateways(behind) and behind.specs[-1].term > 0)
    await world.until(lambda: world.coordinator.terms.diverged_fields("w-1") == ["routes"])
    assert has_route()
    admit_root(world)
    await confirm(running)
    assert (await running.end((await running.start("force-sync", ForceSyncArguments("w-1"))).id)).error == ""
    assert not has_route()
