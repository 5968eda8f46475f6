"""Waiting for a paused host."""

import pytest
from kubefort.errors import Refused
from kubefort_coordinator.core.checks import vip
from kubefort_coordinator.core.checks.host_health import not_converged
from kubefort_coordinator.features.virtual_ip import rotate_key

from tests.support.coordinator.simulated_hosts import Fleet


async def test_waiting_for_a_paused_host_fails_after_the_grace_period(fleet: Fleet) -> None:
    coordinator = fleet.coordinator
    fleet.deaf.add("cp2")
    coordinator.publisher.update_host("cp2", paused_until=fleet.now + 600)
    assert "cp2 to apply generation" in (not_converged(coordinator, "cp2") or "")
    fleet.passed += 11
    with pytest.raises(Refused, match="cp2: paused until 2027-01-15 08:10 UTC"):
        not_converged(coordinator, "cp2")
    fleet.now += 601
    assert "cp2 to apply generation" in (not_converged(coordinator, "cp2") or "")


async def test_paused_host_does_not_get_the_vip_and_blocks_key_rotation(fleet: Fleet) -> None:
    coordinator = fleet.coordinator
    assert vip.successor(coordinator) == "cp2"
    coordinator.publisher.update_host("cp2", paused_until=fleet.now + 40 * 86400)
    assert vip.successor(coordinator) == "cp3"
    fleet.now += 31 * 86400
    assert not rotate_key.rotation_due(coordinator)
