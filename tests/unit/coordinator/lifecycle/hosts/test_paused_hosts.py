"""Waiting for a paused host."""

import time

import pytest
from kubefort.errors import Refused
from kubefort_coordinator.lifecycle.hosts import vip
from kubefort_coordinator.lifecycle.hosts.host_health import not_converged
from kubefort_coordinator.lifecycle.virtual_ip import rotate_key


def test_waiting_for_a_paused_host_fails_after_the_grace_period(cluster):
    coordinator, until = cluster.coordinator, cluster.now + 600
    cluster.host("w1").is_silent = True
    coordinator.publisher.update_host("w1", paused_until=until)
    assert "w1 to apply generation" in not_converged(coordinator, "w1")
    cluster.wait(11)
    with pytest.raises(Refused, match=time.strftime("w1: paused until %Y-%m-%d %H:%M UTC", time.gmtime(until))):
        not_converged(coordinator, "w1")
    cluster.wait(590)
    assert "w1 to apply generation" in not_converged(coordinator, "w1")


def test_paused_host_does_not_get_the_vip_and_blocks_key_rotation(simulate):
    cluster = simulate(3, 0)
    coordinator = cluster.coordinator
    coordinator.publisher.update_cluster(vip_rotated=cluster.now - 31 * 86400)
    cluster.wait()
    assert (vip.successor(coordinator), bool(rotate_key.rotation_due(coordinator))) == ("cp2", True)
    cluster.call("PauseHost", name="cp2", seconds=600)
    assert (vip.successor(coordinator), bool(rotate_key.rotation_due(coordinator))) == ("cp3", False)
