"""The checks that an upgrade runs before and between batches."""

import dataclasses
import time

import msgspec
import pytest
from kubefort.model.hosts.status import Check
from kubefort.model.operations.operation import GateSettings
from kubefort_coordinator.core.checks import host_health
from kubefort_coordinator.core.clients.etcd.client import MemberStatus
from kubefort_coordinator.core.operations.upgrade.cluster import live_warnings

from tests.support.coordinator.running import Running
from tests.support.coordinator.upgrade import ENTRIES, OLD, cluster, options, steps


async def waits(running: Running, id: str, what: str) -> None:
    runner = running.world.server.runner
    await running.world.until(lambda: any(what in phase.waiting_for for phase in runner.state(id).phases))


async def test_only_downloads_run_before_the_window_opens(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    await cluster(running, ENTRIES[:1])
    coordinator = running.world.coordinator
    window = "-".join(time.strftime("%H:%M", time.localtime(time.time() + hours * 3600)) for hours in (2, 6))
    id = (await running.start("upgrade", options(("cp-1",), gate=GateSettings(0.0, windows=(window,))))).id
    await waits(running, id, "the maintenance window that opens")
    assert steps(running, "cp-1")[-1] == f"{OLD} artifacts"
    monkeypatch.setattr(coordinator, "clock", lambda: time.time() + 4 * 3600)
    coordinator.changed.notify()
    assert (await running.end(id)).status == "succeeded"


async def test_lagging_etcd_member_must_catch_up(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    await cluster(running, ENTRIES[:3])
    usual = running.fakes.etcd.status

    async def status(endpoint: str) -> MemberStatus:
        applied = 100 if "192.0.2.2" in endpoint else 1000
        return dataclasses.replace(await usual(endpoint), raft_index=applied, raft_applied_index=applied)

    monkeypatch.setattr(running.fakes.etcd, "status", status)
    assert (
        await host_health.etcd_blocker(running.world.coordinator, "cp-2")
        == "etcd on cp-2 to catch up (900 entries behind)"
    )
    assert await host_health.etcd_blocker(running.world.coordinator, "cp-3") is None


async def test_plan_shows_host_warnings(running: Running) -> None:
    await cluster(running, ENTRIES[:1])
    session = running.world.coordinator.sessions.session("cp-1")
    assert session.status is not None
    late = msgspec.structs.replace(session.status.facts, time=time.time() - 3600)
    session.status = msgspec.structs.replace(
        session.status, facts=late, warnings=(Check("DiskSpace", "warning", "tight"),)
    )
    warnings = "\n".join(map(str, await live_warnings(options(("cp-1",)), running.world.coordinator)))
    assert "cp-1: [DiskSpace] tight" in warnings
    assert "clock" in warnings
