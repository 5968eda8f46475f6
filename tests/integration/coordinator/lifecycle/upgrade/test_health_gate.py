"""The checks that an upgrade runs before and between batches."""

from kubefort.etcd import rpc_pb2
from kubefort.model.hosts.status import Check
from kubefort_coordinator.lifecycle.hosts import host_health
from msgspec.structs import replace

from tests.explore.rollouts import (
    closed_window,
    steps,
    upgrade_arguments,
    wait_for,
)
from tests.explore.templates import OLD


def test_only_downloads_run_before_the_window_opens(simulate):
    cluster = simulate(1, 0)
    cluster.start("upgrade", upgrade_arguments(gate=closed_window()))
    wait_for(cluster, "the maintenance window that opens")
    cluster.wait(3600)
    assert steps(cluster, "cp1")[-1] == f"{OLD} artifacts"
    assert cluster.finish().status == "succeeded"


def test_lagging_etcd_member_must_catch_up(simulate):
    def status(member, name, request):
        if name != "Status":
            return None
        applied = 100 if member.name == "cp2" else 1000
        header = rpc_pb2.ResponseHeader(member_id=member.id)
        return rpc_pb2.StatusResponse(
            header=header, leader=member.raft.leader, raftIndex=applied, raftAppliedIndex=applied
        )

    cluster = simulate(3, 0)
    cluster.etcd.intercept = status
    assert (
        cluster.do(host_health.etcd_blocker(cluster.coordinator, "cp2"))
        == "etcd on cp2 to catch up (900 entries behind)"
    )
    assert cluster.do(host_health.etcd_blocker(cluster.coordinator, "cp3")) is None


def test_plan_shows_host_warnings(cluster):
    host = cluster.host("cp1")
    host.other_facts["time"] = cluster.now - 3600
    host.edit_status = lambda _, status: replace(status, warnings=(Check("DiskSpace", "warning", "tight"),))
    cluster.wait()
    warnings = "\n".join(cluster.start("upgrade", upgrade_arguments(), dry_run=True).warnings)
    assert "cp1: [DiskSpace] tight" in warnings
    assert "clock" in warnings
