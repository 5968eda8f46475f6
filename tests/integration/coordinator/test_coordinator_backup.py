"""Hosts go on with a coordinator that was restored from a backup of the one they had."""

from __future__ import annotations

import asyncio

from kubefort.model.operation import OverruleArguments, SnapshotArguments
from kubefort_coordinator import sealing
from kubefort_coordinator.backup import take_over
from kubefort_coordinator.main import restore_backup, write_backup

from tests.integration.coordinator.running import Running, events, running

__all__ = ["running"]


async def test_hosts_follow_the_restored_one_and_keep_what_is_newer(running: Running) -> None:
    world, key = running.world, sealing.new_key()
    await running.bootstrap()
    for host in world.hosts:
        host.remembers = True
    file, state = world.folder / "file", world.folder / "state"
    await asyncio.to_thread(write_backup, state, file, sealing.public(key))
    assert (await running.end((await running.start("etcd-snapshot", SnapshotArguments("later"))).id)).error == ""
    world.coordinator.update_host("w-1", ignored_checks=("Mem",))
    await world.until(lambda: world.hosts[3].specs[-1].ignored_checks == ("Mem",))
    restarts = {"etcd": "2026-01-31T12:00:00Z"}
    world.coordinator.update_host("cp-1", restarts=restarts)
    await world.until(lambda: world.hosts[0].specs[-1].restarts == restarts)
    copies = world.hosts[0].specs[-1].snapshots
    await world.stop()
    state.rename(world.folder / "lost")

    await asyncio.to_thread(restore_backup, state, file, key, "127.0.0.1")
    await world.start()
    planes = world.hosts[:3]
    await world.until(lambda: all(host.specs[-1].term > 0 for host in planes))
    await world.until(lambda: not any(world.coordinator.unsettled(host.name) for host in planes))
    assert [host.specs[-1].snapshots for host in planes] == [copies] * 3
    assert planes[0].specs[-1].restarts == restarts, "or every member of etcd would start anew, all at once"

    await world.until(lambda: world.coordinator.strayed("w-1") == ["ignored_checks"])
    assert world.hosts[3].specs[-1].ignored_checks == ("Mem",)
    assert any("kfctl coordinator overrule w-1" in event.message for event in await events(running))
    assert (await running.end((await running.start("overrule", OverruleArguments("w-1"))).id)).error == ""
    assert len(world.hosts[3].specs[-1].ignored_checks) == 0


async def test_a_host_that_was_away_takes_what_the_restored_one_has_changed_meanwhile(running: Running) -> None:
    world = running.world
    await running.bootstrap()
    away = world.host_named("w-1")
    away.remembers = True
    await away.stop()
    await world.stop()
    await asyncio.to_thread(take_over, world.folder / "state", "127.0.0.1")
    await world.start()
    world.coordinator.update_host("w-1", ignored_checks=("Mem",))
    away.start()
    await world.until(lambda: away.specs[-1].ignored_checks == ("Mem",))
