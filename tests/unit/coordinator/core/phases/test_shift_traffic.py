"""The virtual IP moves off a host before its API server stops."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from kubefort.model.hosts.spec import EtcdMembership
from kubefort_coordinator.core.engine.phase import DONE, Wait
from kubefort_coordinator.core.operations.reset import RemoveEtcdMember
from kubefort_coordinator.core.phases.shift_traffic import HandOverVirtualIP

from tests.support.coordinator.simulated_hosts import HOSTS, Etcd, Fleet


@pytest.fixture
async def fleet(tmp_path: Path) -> AsyncIterator[Fleet]:
    fleet = Fleet(tmp_path)
    await asyncio.sleep(0)
    yield fleet
    await fleet.close()


async def move_vip_off(fleet: Fleet, host: str) -> str:
    """Run the phase until it is done, and return the host that is chosen to hold the virtual IP."""
    while await HandOverVirtualIP(host).run(fleet.coordinator) != DONE:
        await fleet.coordinator.changed.wait(fleet.coordinator.changed.count, 0.1)
    return fleet.coordinator.records.require_cluster().vip_holder


async def test_vip_moves_off_each_host_of_a_rollout(fleet: Fleet) -> None:
    for host, heir in (("cp1", "cp2"), ("cp2", "cp1"), ("cp3", "cp1")):
        assert await move_vip_off(fleet, host) == heir
        assert fleet.holder == heir


async def test_vip_stays_with_its_holder_if_another_host_stops(fleet: Fleet) -> None:
    assert await move_vip_off(fleet, "cp2") == "cp1"
    assert fleet.holder == "cp1"


async def test_vip_does_not_move_to_an_unhealthy_host(fleet: Fleet) -> None:
    fleet.coordinator.sessions.disconnected("cp2")
    assert await move_vip_off(fleet, "cp1") == "cp3"


async def test_vip_stays_if_no_other_host_is_eligible(fleet: Fleet) -> None:
    for name in ("cp2", "cp3"):
        fleet.coordinator.sessions.disconnected(name)
    outcome = await HandOverVirtualIP("cp1").run(fleet.coordinator)
    assert isinstance(outcome, Wait)
    assert "cp2 is not connected" in outcome.what
    assert fleet.holder == "cp1"


async def test_vip_stays_on_a_host_that_is_already_upgraded(fleet: Fleet) -> None:
    fleet.coordinator.publisher.update_host("cp1", version="v1.37.0")
    assert await HandOverVirtualIP("cp1", lambda name: name == "cp1").run(fleet.coordinator) == DONE
    assert fleet.holder == "cp1"


async def test_reset_moves_the_vip_before_removing_the_etcd_member(fleet: Fleet) -> None:
    holders: list[str] = []

    class Leaving(Etcd):
        ids = (1, 2, 3, 4, 5)

        async def remove(self, id: int) -> None:
            holders.append(fleet.holder)

    coordinator: Any = fleet.coordinator
    coordinator.etcd = lambda *_: Leaving()
    for name in HOSTS:
        coordinator.publisher.update_host(name, etcd=EtcdMembership((), "existing"))
    while await RemoveEtcdMember("cp1").run(coordinator) != DONE:
        await coordinator.changed.wait(coordinator.changed.count, 0.1)
    assert holders == ["cp2"]
