"""The views name what is really going on."""

import asyncio

from kfctl.dashboard import source, views
from kubefort.model.hosts.status import Check, Condition
from kubefort.model.operations.operation import NodeArguments
from msgspec.structs import replace

from tests.explore import callers
from tests.explore.objects import budget, pod
from tests.support.coordinator.health import answering, status


def test_a_healthy_apply_is_named_and_is_never_an_error(simulate):
    cluster = simulate(3, 1)
    cluster.exact = True
    cluster.apply({"components": {"kube-apiserver": {"extraArgs": {"v": "3"}}}}, "--timeout=1s")
    named, states = set(), set()
    while cluster.operation().status == "running":
        for finding in status(cluster):
            assert finding.severity == "warning", finding
            if finding.reason == "OperationInProgress" and "kube-apiserver is unhealthy" in finding.detail:
                assert cluster.operation().id in finding.message
                named.add(finding.host)
        states.update(callers.overview(cluster).summary.states)
        cluster.wait(0.5)
    assert cluster.operation().status == "succeeded"
    assert (named, states) == ({"cp1", "cp2", "cp3"}, {"Ready", "Converging"})


def test_a_host_that_dies_during_a_check_is_unreachable(cluster):
    cluster.exact = True
    cluster.host("w1").answers["health"] = lambda *_: asyncio.Event().wait()
    cluster.later(0.5, lambda: cluster.simulation.power_off(cluster.host("w1")))
    cluster.later(1.0, lambda: setattr(cluster.coordinator.sessions.session("w1"), "connections", 0))
    reasons = [finding.reason for finding in status(cluster) if "w1" in finding.hosts]
    assert "HostUnreachable" in reasons
    assert "AgentDisconnected" not in reasons


def test_a_dead_host_is_unreachable_before_its_connection_has_ended(cluster):
    cluster.exact = True
    callers.overview(cluster)  # fills the cache of rows
    cluster.power_off("w1")
    session = cluster.coordinator.sessions.session("w1")
    session.kernel_overdue_s = lambda: 3.0  # the simulator has no TCP
    unchecked = callers.overview(cluster)
    assert unchecked.summary.states == {"Unreachable": 1, "Ready": 2}
    for problems in (unchecked.findings, status(cluster)):
        (finding,) = (finding for finding in problems if "w1" in finding.hosts)
        assert (finding.reason, "systemctl" in finding.command) == ("HostUnreachable", False)
    assert session.connections == 1


def test_a_timeout_on_a_busy_host_does_not_hide_why_etcd_has_exited(cluster):
    exited = Condition("etcd", False, "not running", log=("write wal: no space left on device",))
    cluster.host("cp1").edit_status = lambda _, usual: replace(usual, conditions=(exited,))
    timed_out = Condition("etcd", False, "not responding", unknown=True)
    cluster.host("cp1").answers["health"] = answering(conditions=(timed_out,), busy=True)
    cluster.wait(15)
    (finding,) = (finding for finding in status(cluster) if finding.subject == "etcd")
    assert (finding.reason, finding.detail.startswith("the disk is full")) == ("ComponentUnhealthy", True)


def test_a_host_that_fails_its_preflight_has_not_joined(cluster):
    cluster.join("w3", preflight=(Check("Swap", "error", "swap is on"),))
    assert cluster.finish("join").status == "failed"
    assert callers.overview(cluster).summary.states == {"Ready": 3, "NotJoined": 1}
    assert [host["name"] for host in cluster.json("nodes --status=NotJoined")] == ["w3"]


def test_the_dashboard_shows_an_aborted_operation_as_stopped_and_names_what_superseded_it(cluster):
    async def operation_view():
        shared = source.DashboardSource(cluster.admin_config)
        try:
            return (await views.state(shared, {"view": "operation", "id": drain.id}))["view"]
        finally:
            await shared.close()

    cluster.api.add(pod("web", "w1"))
    cluster.api.add(budget("web"))
    drain = cluster.start("drain", NodeArguments("w1"))
    cluster.wait(5)
    cluster.abort("drain")
    assert f"resume {drain.id}" in cluster.do(operation_view)["operation"]["hint"]

    uncordon = cluster.run("uncordon", NodeArguments("w1"))
    view = cluster.do(operation_view)
    (row,) = view["timeline"]["rows"]
    assert (row["status"], [phase["status"] for phase in row["phases"]]) == ("aborted", ["aborted"])
    assert (view["operation"]["hint"], uncordon.id in view["operation"]["error"]) == ("", True)
