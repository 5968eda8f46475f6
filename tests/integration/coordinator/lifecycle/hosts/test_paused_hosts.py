"""Pausing a host: its agent acknowledges the pause, and operations that need the host fail instead of waiting."""

import pytest
from kubefort.errors import KubefortError, Refused
from kubefort.model.operations.operation import (
    ConvertArguments,
    LoadBalancerArguments,
    NodeArguments,
    ResetArguments,
    RestartArguments,
)
from kubefort_coordinator.lifecycle.hosts import host_health, vip

CONTROL_PLANES = ("cp1", "cp2", "cp3")


def pause(cluster, name, seconds):
    cluster.call("PauseHost", name=name, seconds=seconds)


def test_pause_returns_once_acknowledged_and_expires_automatically(cluster):
    coordinator, host = cluster.coordinator, cluster.host("cp1")
    pause(cluster, "cp1", 600.0)
    assert host.spec.paused_until == pytest.approx(cluster.now + 600, abs=1)
    assert coordinator.hosts.is_paused("cp1")
    assert vip.blocker(coordinator, "cp1") == "cp1 is paused"
    pause(cluster, "cp1", 0.0)
    assert host.spec.paused_until == 0.0
    assert not coordinator.hosts.is_paused("cp1")
    pause(cluster, "cp1", 600.0)
    cluster.wait(601)
    assert not coordinator.hosts.is_paused("cp1")
    told = [event.reason for event in cluster.events() if event.reason in ("Paused", "Unpaused")]
    assert told == ["Paused", "Unpaused", "Paused"]


def test_pause_of_a_disconnected_agent_is_saved_and_reported_as_unacknowledged(cluster):
    cluster.stop_agent("w1")
    with pytest.raises(KubefortError, match="w1 has not acknowledged"):
        pause(cluster, "w1", 600.0)
    cluster.start_agent("w1")
    assert cluster.host("w1").spec.paused_until > cluster.now


PAUSED = r"cp2: paused until .* UTC\n.*`kfctl node unpause cp2`"


@pytest.mark.parametrize(
    ("kind", "arguments"),
    [
        ("convert", ConvertArguments(("etcd",), "docker", hosts=CONTROL_PLANES, cluster_wide=True)),
        ("restart", RestartArguments("etcd", hosts=CONTROL_PLANES)),
        ("load-balancer", LoadBalancerArguments("local", "none")),
    ],
)
def test_operation_that_needs_a_paused_host_is_refused(simulate, kind, arguments):
    cluster = simulate(3, 1, vip=None)
    pause(cluster, "cp2", 600.0)
    with pytest.raises(Refused, match=PAUSED):
        cluster.start(kind, arguments)


def test_running_operation_fails_before_it_changes_a_paused_host(simulate):
    cluster = simulate(3, 1, vip=None)
    cluster.start("restart", RestartArguments("etcd", hosts=CONTROL_PLANES))
    cluster.wait_until(lambda: cluster.host("cp1").spec.restarts)
    pause(cluster, "cp2", 600.0)
    ended = cluster.finish()
    assert (ended.status, "cp2: paused" in ended.error) == ("failed", True)
    assert [phase.status for phase in ended.phases if phase.name == "restart"] == ["done", "failed", "pending"]
    assert "etcd" not in cluster.coordinator.publisher.spec("cp2").restarts
    pause(cluster, "cp2", 0.0)
    assert cluster.resume().status == "succeeded"


def test_operations_that_do_not_need_the_paused_agent_succeed(simulate):
    cluster = simulate(3, 1, vip=None)
    for name in ("cp2", "w1"):
        pause(cluster, name, 3600.0)
    assert host_health.other_control_plane_blocker(cluster.coordinator, "cp1") is None
    assert cluster.run("restart", RestartArguments("etcd", hosts=("cp1", "cp3"))).status == "succeeded"
    assert cluster.run("drain", NodeArguments("w1")).status == "succeeded"
    assert cluster.run("reset", ResetArguments("w1")).status == "succeeded"
    assert cluster.coordinator.records.host("w1") is None
