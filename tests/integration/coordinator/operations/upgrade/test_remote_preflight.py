"""Preflight checks before an upgrade: run over real streams, shown by `plan`, and enforced by `apply`."""

from __future__ import annotations

from typing import Any

import pytest
from kubefort.errors import InvalidInput
from kubefort.model import document
from kubefort.model.operation import OperationState
from kubefort.model.spec import NodeSpec, Upgrade
from kubefort.model.status import Check
from kubefort.v1 import control_pb2
from kubefort_coordinator.cluster import preflight
from kubefort_coordinator.engine.phase import Wait
from kubefort_coordinator.phases.hosts import PreflightMembers

from tests.support.coordinator.agent import Checks
from tests.support.coordinator.running import Running
from tests.support.coordinator.upgrade import NEW, OLD, cluster, options, steps, upgrade
from tests.support.coordinator.world import LONG, World

FULL = Check("DiskSpace", "error", "3 MiB are free", "df -h")
UNSYNCED = Check("TimeSync", "warning", "the clock is not synchronised")


async def plan(running: Running, **changes: Any) -> tuple[str, ...]:
    request = control_pb2.StartOperationRequest(
        kind="upgrade", arguments=document.encode(options(**changes)), dry_run=True
    )
    async with running.world.control() as stub:
        answer = await stub.StartOperation(request, timeout=LONG)
    return document.decode(answer.operation, OperationState, "operation").warnings


async def cluster_with_failed_checks(running: Running) -> None:
    await cluster(running)
    for host in running.world.hosts:
        host.preflight = {"w-1": (UNSYNCED,), "w-2": (UNSYNCED, FULL)}.get(host.name, ())


async def test_plan_shows_preflight_results_without_changing_specs(running: Running) -> None:
    await cluster_with_failed_checks(running)
    before = [len(host.specs) for host in running.world.hosts]
    assert (await plan(running))[-2:] == (
        "preflight would fail on w-2: [DiskSpace] 3 MiB are free; df -h",
        "w-1, w-2: [TimeSync] the clock is not synchronised",
    )
    assert "w-2: [DiskSpace] 3 MiB are free; df -h" in await plan(running, ignored_checks=("diskspace",))
    assert [len(host.specs) for host in running.world.hosts] == before


async def test_an_error_stops_the_upgrade_before_any_host_changes_unless_it_is_ignored(running: Running) -> None:
    await cluster_with_failed_checks(running)
    state = await upgrade(running, options())
    assert (state.status, "w-2: [DiskSpace] 3 MiB are free" in state.error) == ("failed", True)
    assert [steps(running, host.name) for host in running.world.hosts] == [[OLD]] * 5
    state = await upgrade(running, options(ignored_checks=("DiskSpace",)))
    assert state.status == "succeeded"
    assert any("w-2: [DiskSpace]" in phase.warnings for phase in state.phases)


async def test_preflight_waits_for_a_disconnected_host(running: Running) -> None:
    await cluster_with_failed_checks(running)
    await next(host for host in running.world.hosts if host.name == "w-2").stop()
    assert await PreflightMembers(version=NEW).run(running.world.coordinator) == Wait("the agent on w-2 to connect")


async def test_old_agent_is_a_warning_and_a_timeout_is_an_error(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cluster(running)
    coordinator = running.world.coordinator
    coordinator.sessions.session("w-1").checks = False
    monkeypatch.setattr(preflight, "RESPONSE_TIMEOUT_S", 0.0)
    monkeypatch.setattr(coordinator.remote_checks, "pending", lambda _: {})
    found = dict(await preflight.of_members(coordinator, NEW))
    assert (found["w-1"].severity, "too old" in found["w-1"].message) == ("warning", True)
    assert (found["w-2"].severity, "did not finish" in found["w-2"].message) == ("error", True)
    with pytest.raises(InvalidInput, match="no longer pending"):
        coordinator.remote_checks.answer("w-2", "any", ())


@pytest.fixture
def agent_checks() -> Checks:
    """Provide agent checks that report the version they ran for."""

    async def checks(_: object, spec: NodeSpec) -> tuple[Check, ...]:
        return (Check("Version", "warning", spec.cluster.kubernetes_version),)

    return checks


@pytest.mark.usefixtures("agent")
async def test_real_agent_runs_checks_for_the_target_version(world: World) -> None:
    assert world.coordinator.sessions.session("cp-1").checks
    found = await world.coordinator.remote_checks.ask("cp-1", Upgrade("v1.37.0", (), "artifacts"), LONG)
    assert found == (Check("Version", "warning", "v1.37.0"),)
    assert world.coordinator.remote_checks.pending("cp-1") == {}
