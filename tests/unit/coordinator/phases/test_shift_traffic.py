"""The virtual IP leaves a host before its API server stops."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from kubefort.model.spec import EtcdMembership
from kubefort_coordinator.engine.phase import DONE, Wait
from kubefort_coordinator.operations.lifecycle.reset_phases import RemoveEtcdMember
from kubefort_coordinator.phases.shift_traffic import HandOverVirtualIP

from tests.support.coordinator.simulated_hosts import HOSTS, Etcd, Fleet


@pytest.fixture
async def fleet(tmp_path: Path) -> AsyncIterator[Fleet]:
    fleet = Fleet(tmp_path)
    await asyncio.sleep(0)
    yield fleet
    await fleet.close()


async def leave(fleet: Fleet, host: str) -> str:
    """Run the phase until it is done; who is to hold the address then."""
    while await HandOverVirtualIP(host).run(fleet.coordinator) != DONE:
        await fleet.coordinator.changed.wait(fleet.coordinator.changed.count, 0.1)
    return fleet.coordinator.records.require_cluster().vip_holder


async def test_host_after_host_is_free_of_it_when_its_turn_comes(fleet: Fleet) -> None:
    for host, heir in (("cp1", "cp2"), ("cp2", "cp1"), ("cp3", "cp1")):
        assert await leave(fleet, host) == heir
        assert fleet.holder == heir


async def test_a_host_that_has_it_not_keeps_the_holder_where_it_is(fleet: Fleet) -> None:
    assert await leave(fleet, "cp2") == "cp1"
    assert fleet.holder == "cp1"


async def test_a_sick_host_is_no_heir(fleet: Fleet) -> None:
    fleet.coordinator.sessions.disconnected("cp2")
    assert await leave(fleet, "cp1") == "cp3"


async def test_with_nobody_fit_it_stays(fleet: Fleet) -> None:
    for name in ("cp2", "cp3"):
        fleet.coordinator.sessions.disconnected(name)
    outcome = await HandOverVirtualIP("cp1").run(fleet.coordinator)
    assert isinstance(outcome, Wait)
    assert "another host to be fit for the virtual IP (the agent of cp2 is not connected" in outcome.what
    assert fleet.holder == "cp1"


async def test_a_host_that_has_the_new_version_already_is_left_alone(fleet: Fleet) -> None:
    fleet.coordinator.publisher.update_host("cp1", version="v1.37.0")
    assert await HandOverVirtualIP("cp1", "v1.37.0").run(fleet.coordinator) == DONE
    assert fleet.holder == "cp1"


async def test_a_host_that_leaves_gives_it_away_before_its_etcd_member_goes(fleet: Fleet) -> None:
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
