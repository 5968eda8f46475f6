"""Preflight checks before an upgrade: shown by `plan`, enforced by `apply`, and answered by a real agent."""

import asyncio

import pytest
from kubefort import findings
from kubefort.errors import InvalidInput
from kubefort.model.hosts.spec import NodeSpec, Upgrade
from kubefort.model.hosts.status import Check
from kubefort.model.network.bgp import Bgp, BgpPeer
from kubefort.model.network.service_addresses import ServiceLoadBalancer
from kubefort_coordinator.core.engine.phase import Wait
from kubefort_coordinator.lifecycle.hosts import preflight
from kubefort_coordinator.lifecycle.join.hosts import PreflightMembers
from kubefort_coordinator.lifecycle.rollout.gate import CheckCluster

from tests.explore import orders
from tests.explore.objects import cordons
from tests.explore.rollouts import (
    runs,
    steps,
    upgrade,
    upgrade_arguments,
)
from tests.explore.templates import NEW, OLD
from tests.support.coordinator.agent import Checks
from tests.support.coordinator.loopback import LONG

FULL = Check("DiskSpace", "error", "3 MiB are free", "df -h")
UNSYNCED = Check("TimeSync", "warning", "the clock is not synchronised")


def plan(cluster, **changes):
    return cluster.start("upgrade", upgrade_arguments(**changes), dry_run=True).warnings


def fail_checks(cluster):
    cluster.host("w1").preflight = (UNSYNCED,)
    cluster.host("w2").preflight = (UNSYNCED, FULL)


def test_plan_shows_preflight_results_without_changing_specs(cluster):
    fail_checks(cluster)
    before = [len(host.specs) for host in cluster.hosts]
    assert plan(cluster)[-2:] == (
        "preflight would fail on w2: [DiskSpace] 3 MiB are free; df -h",
        "w1, w2: [TimeSync] the clock is not synchronised",
    )
    assert "w2: [DiskSpace] 3 MiB are free; df -h" in plan(cluster, ignored_checks=("diskspace",))
    assert [len(host.specs) for host in cluster.hosts] == before


def test_an_error_stops_the_upgrade_before_any_host_changes_unless_it_is_ignored(cluster):
    fail_checks(cluster)
    state = upgrade(cluster)
    assert (state.status, "w2: [DiskSpace] 3 MiB are free" in state.error) == ("failed", True)
    assert [steps(cluster, host.name) for host in cluster.hosts] == [[OLD]] * 3
    state = upgrade(cluster, ignored_checks=("DiskSpace",))
    assert state.status == "succeeded"
    assert any("w2: [DiskSpace]" in phase.warnings for phase in state.phases)


def test_preflight_waits_for_a_disconnected_host(cluster):
    cluster.stop_agent("w2")
    assert cluster.do(PreflightMembers(version=NEW).run(cluster.coordinator)) == Wait("the agent on w2 to connect")


def test_silent_workers_are_warnings_and_a_silent_control_plane_is_an_error(cluster):
    for name in ("cp1", "w2"):
        cluster.host(name).answers["checks"] = orders.no_answer
    found = dict(cluster.do(preflight.of_members(cluster.coordinator, NEW)))
    assert (found.keys(), found["cp1"].severity, found["w2"]) == ({"cp1", "w2"}, "error", preflight.UNANSWERED)
    with pytest.raises(InvalidInput, match="no longer pending"):
        cluster.coordinator.questions.preflight.answer("w2", "any", ())


def test_a_silent_worker_is_checked_before_its_own_step(cluster):
    async def answer_slowly(*arguments):
        await asyncio.sleep(preflight.WORKER_TIMEOUT_S + 1)
        await orders.run_checks(*arguments)

    fail_checks(cluster)
    cluster.exact = True
    cluster.host("w2").answers["checks"] = answer_slowly
    assert f"w2: {findings.describe(preflight.UNANSWERED, 'w2')}" in plan(cluster)
    state = upgrade(cluster)
    assert (state.status, "w2: [DiskSpace]" in state.error) == ("paused", True)
    assert [runs(host.spec) for host in cluster.hosts] == [NEW, NEW, OLD]
    assert "cordon w2" not in cordons(cluster.writes)
    cluster.exact = False
    cluster.host("w2").preflight, cluster.host("w2").answers = (), {}
    assert upgrade(cluster).status == "succeeded"


def test_a_worker_that_dies_after_the_start_stops_only_its_own_step(cluster, monkeypatch):
    check = CheckCluster.run

    async def check_then_die(self, coordinator):
        outcome = await check(self, coordinator)
        if not isinstance(outcome, Wait):
            cluster.stop_agent("w2")
            await asyncio.sleep(1)
        return outcome

    monkeypatch.setattr(CheckCluster, "run", check_then_die)
    state = upgrade(cluster)
    assert [(each.name, each.host) for each in state.phases if each.status == "failed"] == [("upgrade-nodes", "w2")]
    named = [each.name for each in state.phases if "w2" in each.warnings]
    assert (state.status, named) == ("paused", ["preflight", "distribute-artifacts", "try-artifacts"])
    assert upgrade(cluster, skip_unreachable=True).status == "succeeded"
    assert [cluster.coordinator.hosts.has_version(name, NEW) for name in ("w1", "w2")] == [True, False]


@pytest.fixture
def agent_checks() -> Checks:
    """Provide agent checks that report the version they ran for."""

    async def checks(_: object, spec: NodeSpec) -> tuple[Check, ...]:
        return (Check("Version", "warning", spec.cluster.kubernetes_version),)

    return checks


@pytest.mark.usefixtures("agent")
async def test_real_agent_runs_checks_for_the_target_version(loopback):
    found = await loopback.coordinator.questions.preflight.ask("cp-1", Upgrade("v1.37.0", (), "artifacts"), LONG)
    assert found == (Check("Version", "warning", "v1.37.0"),)
    assert loopback.coordinator.questions.preflight.pending("cp-1") == {}


async def test_real_agent_without_bird_refuses_new_peers(loopback, agent):
    (agent / "proc").symlink_to("/proc")
    found = await preflight.of_settings(
        loopback.coordinator, "BGP", {"cp-1": Bgp(65010, (BgpPeer("192.0.2.254", 65001),))}
    )
    assert [(name, check.name, check.severity) for name, check in found] == [("cp-1", "BGP", "error")]


@pytest.mark.usefixtures("agent")
async def test_real_agent_checks_the_pools_that_it_is_asked_about(loopback, monkeypatch):
    pools = ServiceLoadBalancer(("192.0.2.200",))
    monkeypatch.setattr(
        "kubefort_agent.features.preflight.answers.unusable_pools",
        lambda _, __, asked: [FULL] if asked == pools else [],
    )
    assert await preflight.of_settings(loopback.coordinator, "VirtualIP", {"cp-1": pools}) == [("cp-1", FULL)]
