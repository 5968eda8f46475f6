"""Pausing a host: its agent acknowledges the pause, and operations that need the host fail instead of waiting."""

from typing import Any

import grpc.aio
import pytest
from kubefort.model.document import Document
from kubefort.model.operations.operation import (
    ConvertArguments,
    LoadBalancerArguments,
    NodeArguments,
    ResetArguments,
    RestartArguments,
)
from kubefort.v1 import control_pb2
from kubefort_coordinator.core.api import control
from kubefort_coordinator.core.checks import host_health, vip

from tests.support.coordinator.running import CONTROL_PLANES, Running, events
from tests.support.coordinator.world import LONG


async def pause(running: Running, name: str, seconds: float) -> None:
    async with running.world.control() as stub:
        await stub.PauseHost(control_pb2.PauseHostRequest(name=name, seconds=seconds), timeout=LONG)


async def test_pause_returns_once_acknowledged_and_expires_automatically(running: Running) -> None:
    await running.bootstrap()
    coordinator = running.world.coordinator
    await pause(running, "cp-1", 600.0)
    spec = running.world.hosts[0].specs[-1]
    assert spec.paused_until == pytest.approx(coordinator.clock() + 600, abs=60)
    assert coordinator.hosts.is_paused("cp-1")
    assert vip.blocker(coordinator, "cp-1") == "cp-1 is paused"
    await pause(running, "cp-1", 0.0)
    assert running.world.hosts[0].specs[-1].paused_until == 0.0
    assert not coordinator.hosts.is_paused("cp-1")
    await pause(running, "cp-1", 600.0)
    now = coordinator.clock()
    coordinator.clock = lambda: now + 601
    assert not coordinator.hosts.is_paused("cp-1")
    told = [event.reason for event in await events(running) if event.reason in ("Paused", "Unpaused")]
    assert told == ["Paused", "Unpaused", "Paused"]


async def test_pause_of_a_disconnected_agent_is_saved_and_reported_as_unacknowledged(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    await running.bootstrap()
    monkeypatch.setattr(control, "LIVENESS_TIMEOUT_S", 0.2)
    host = running.world.hosts[1]
    assert host.task is not None
    host.task.cancel()
    await running.world.until(lambda: running.world.coordinator.sessions.session("cp-2").connections == 0)
    with pytest.raises(grpc.aio.AioRpcError, match="cp-2 has not acknowledged"):
        await pause(running, "cp-2", 600.0)
    host.start()
    await running.world.until(lambda: host.specs[-1].paused_until > 0)


PAUSED = r"cp-2: paused until .* UTC\n.*`kfctl node unpause cp-2`"


@pytest.mark.parametrize(
    ("kind", "arguments"),
    [
        ("convert", ConvertArguments(("etcd",), "docker", hosts=CONTROL_PLANES, cluster_wide=True)),
        ("restart", RestartArguments("etcd", hosts=CONTROL_PLANES)),
        ("load-balancer", LoadBalancerArguments("local", "none")),
    ],
)
async def test_operation_that_needs_a_paused_host_is_refused(running: Running, kind: str, arguments: Document) -> None:
    await running.bootstrap()
    await pause(running, "cp-2", 600.0)
    with pytest.raises(grpc.aio.AioRpcError, match=PAUSED):
        await running.start(kind, arguments)
    others = RestartArguments("etcd", hosts=("cp-1", "cp-3"))
    assert (await running.end((await running.start("restart", others)).id)).status == "succeeded"


async def test_running_operation_fails_before_it_changes_a_paused_host(running: Running) -> None:
    await running.bootstrap()
    coordinator = running.world.coordinator
    update, paused = coordinator.publisher.update_host, False

    def pausing(name: str, **changes: Any) -> None:
        nonlocal paused
        update(name, **changes)
        if "restarts" in changes and not paused:
            paused = True
            update("cp-2", paused_until=coordinator.clock() + 600)

    coordinator.publisher.update_host = pausing  # type: ignore[method-assign]
    ended = await running.end((await running.start("restart", RestartArguments("etcd", hosts=CONTROL_PLANES))).id)
    assert (ended.status, "cp-2: paused" in ended.error) == ("failed", True)
    assert [phase.status for phase in ended.phases if phase.name == "restart"] == ["done", "failed", "pending"]
    assert "etcd" not in coordinator.publisher.spec("cp-2").restarts
    await pause(running, "cp-2", 0.0)
    runner = running.world.server.runner
    assert (await running.end(runner.resume(ended.id).id)).status == "succeeded"


async def test_operations_that_do_not_need_the_paused_agent_succeed(running: Running) -> None:
    await running.bootstrap()
    for name in ("cp-2", "w-1"):
        await pause(running, name, 600.0)
    coordinator = running.world.coordinator
    assert host_health.other_control_plane_blocker(coordinator, "cp-1") is None
    assert (await running.end((await running.start("drain", NodeArguments("w-1"))).id)).status == "succeeded"
    assert (await running.end((await running.start("reset", ResetArguments("w-1"))).id)).status == "succeeded"
    assert coordinator.records.host("w-1") is None
