"""Preflight checks before an upgrade: run over real streams, shown by `plan`, and enforced by `apply`."""

from pathlib import Path
from typing import Any

import pytest
from kubefort import findings
from kubefort.errors import InvalidInput
from kubefort.model import document
from kubefort.model.hosts.spec import NodeSpec, Upgrade
from kubefort.model.hosts.status import Check
from kubefort.model.network.bgp import Bgp, BgpPeer
from kubefort.model.network.service_addresses import ServiceLoadBalancer
from kubefort.model.operations.operation import OperationState
from kubefort.v1 import control_pb2
from kubefort_coordinator.core.checks import preflight, unchecked
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import Outcome, Wait
from kubefort_coordinator.core.operations.upgrade import node_phases
from kubefort_coordinator.core.phases.hosts import PreflightMembers
from kubefort_coordinator.core.rollout.gate import CheckCluster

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


async def test_silent_workers_are_warnings_and_a_silent_control_plane_is_an_error(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cluster(running)
    coordinator = running.world.coordinator
    monkeypatch.setattr(preflight, "RESPONSE_TIMEOUT_S", 0.0)
    monkeypatch.setattr(preflight, "WORKER_TIMEOUT_S", 0.0)
    monkeypatch.setattr(coordinator.questions.preflight, "pending", lambda _: {})
    found = dict(await preflight.of_members(coordinator, NEW))
    assert (found["cp-2"].severity, found["w-2"]) == ("error", preflight.UNANSWERED)
    with pytest.raises(InvalidInput, match="no longer pending"):
        coordinator.questions.preflight.answer("w-2", "any", ())


async def test_a_silent_worker_is_checked_before_its_own_step(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cluster_with_failed_checks(running)
    coordinator = running.world.coordinator
    ask = coordinator.questions.preflight.ask

    async def slow(host: str, question: Upgrade, timeout: float) -> tuple[Check, ...]:
        if host == "w-2" and timeout == preflight.WORKER_TIMEOUT_S:
            raise TimeoutError
        return await ask(host, question, timeout)

    monkeypatch.setattr(coordinator.questions.preflight, "ask", slow)
    assert f"w-2: {findings.describe(preflight.UNANSWERED, 'w-2')}" in await plan(running)
    state = await upgrade(running, options())
    assert (state.status, "w-2: [DiskSpace]" in state.error) == ("paused", True)
    assert [coordinator.hosts.has_version(name, NEW) for name in ("w-1", "w-2")] == [True, False]
    assert "cordon w-2" not in running.fakes.kubernetes.log
    running.world.host_named("w-2").preflight = ()
    assert (await upgrade(running, options())).status == "succeeded"


async def test_a_worker_that_dies_after_the_start_stops_only_its_own_step(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cluster(running)
    coordinator, check = running.world.coordinator, CheckCluster.run

    async def check_then_die(self: CheckCluster, coordinator: Coordinator) -> Outcome:
        outcome = await check(self, coordinator)
        if not isinstance(outcome, Wait):
            await running.world.host_named("w-2").stop()
        return outcome

    monkeypatch.setattr(CheckCluster, "run", check_then_die)
    monkeypatch.setattr(unchecked, "OFFLINE_AFTER_S", 0.0)
    monkeypatch.setattr(node_phases, "RETURN_TIMEOUT_S", 0.0)
    state = await upgrade(running, options())
    assert [(each.name, each.host) for each in state.phases if each.status == "failed"] == [("upgrade-nodes", "w-2")]
    named = [each.name for each in state.phases if "w-2" in each.warnings]
    assert (state.status, named) == ("paused", ["preflight", "distribute-artifacts", "try-artifacts"])
    assert (await upgrade(running, options(skip_unreachable=True))).status == "succeeded"
    assert [coordinator.hosts.has_version(name, NEW) for name in ("w-1", "w-2")] == [True, False]


@pytest.fixture
def agent_checks() -> Checks:
    """Provide agent checks that report the version they ran for."""

    async def checks(_: object, spec: NodeSpec) -> tuple[Check, ...]:
        return (Check("Version", "warning", spec.cluster.kubernetes_version),)

    return checks


@pytest.mark.usefixtures("agent")
async def test_real_agent_runs_checks_for_the_target_version(world: World) -> None:
    found = await world.coordinator.questions.preflight.ask("cp-1", Upgrade("v1.37.0", (), "artifacts"), LONG)
    assert found == (Check("Version", "warning", "v1.37.0"),)
    assert world.coordinator.questions.preflight.pending("cp-1") == {}


async def test_real_agent_without_bird_refuses_new_peers(world: World, agent: Path) -> None:
    (agent / "proc").symlink_to("/proc")
    found = await preflight.of_settings(
        world.coordinator, "BGP", {"cp-1": Bgp(65010, (BgpPeer("192.0.2.254", 65001),))}
    )
    assert [(name, check.name, check.severity) for name, check in found] == [("cp-1", "BGP", "error")]


@pytest.mark.usefixtures("agent")
async def test_real_agent_checks_the_pools_that_it_is_asked_about(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    pools = ServiceLoadBalancer(("192.0.2.200",))
    monkeypatch.setattr(
        "kubefort_agent.features.preflight.answers.unusable_pools",
        lambda _, __, asked: [FULL] if asked == pools else [],
    )
    assert await preflight.of_settings(world.coordinator, "VirtualIP", {"cp-1": pools}) == [("cp-1", FULL)]
