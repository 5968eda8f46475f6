"""What the coordinator refuses while its clock is in doubt, and what it undoes after a correction."""

import time
from collections.abc import AsyncIterator
from pathlib import Path
from unittest import mock

import pytest
from kubefort.diagnosis.cluster import diagnose
from kubefort.errors import Refused
from kubefort.model.hosts.status import CertificateState, NodeStatus
from kubefort.model.operations.power_record import Fence, PowerRecord
from kubefort.pki import identity
from kubefort_coordinator.core.api import fleet_view
from kubefort_coordinator.core.checks import clocks
from kubefort_coordinator.core.phases import restart
from kubefort_coordinator.core.state.records.documents import CoordinatorSettings, RebootState
from kubefort_coordinator.features.certificates import clock, rotate_fleet_ca
from kubefort_coordinator.features.power import guards as power_guards
from kubefort_coordinator.features.virtual_ip import rotate_key
from msgspec.structs import replace

from tests.support.coordinator.simulated_hosts import HOSTS, Fleet

HOUR, YEAR = 3600.0, 365 * 86400.0
ALL = (*HOSTS, "w1")


@pytest.fixture
async def fleet(tmp_path: Path) -> AsyncIterator[Fleet]:
    """Yield a fleet whose hosts report only when the test says so."""
    made = Fleet(tmp_path)
    made.now = time.time()
    made.deaf.update(ALL)
    made.coordinator.pki.ensure_fleet_ca()
    made.coordinator.pki.ensure_cluster_keys("ECDSA-P256")
    made.coordinator.publisher.update_cluster(vip_rotated=made.now)
    for name in ALL:
        made.coordinator.publisher.update_host(name, joined=True, key_hashes=(name,))
    yield made
    await made.close()


def report(fleet: Fleet, shown: float, *names: str) -> None:
    """Have hosts (default: all) report that their clocks show this time."""
    for name in names or ALL:
        facts = replace(fleet.coordinator.records.require_host(name).facts, time=shown)
        fleet.coordinator.sessions.status(name, NodeStatus(1, True, facts))


async def test_times_from_a_clock_that_was_ahead_do_not_outlast_it(fleet: Fleet) -> None:
    coordinator, now, future = fleet.coordinator, fleet.now, fleet.now + 5 * YEAR
    power = PowerRecord("admin", future, "reboot", future, Fence(at=future), future, on_at=future)
    coordinator.publisher.update_cluster(vip_rotated=future, renew_before=future)
    coordinator.publisher.update_host("w1", power=power, renew_before=future, reboot=RebootState(ended=future))
    coordinator.publisher.update_host("cp1", renew_before=now - HOUR, paused_until=now + HOUR)
    untouched = coordinator.records.require_host("cp1")
    report(fleet, now)
    clock.correct_records(coordinator)
    host = coordinator.records.require_host("w1")
    assert host.power == PowerRecord("admin", now, "reboot", now, Fence(at=now), now, on_at=now)
    assert (host.reboot.ended, coordinator.publisher.spec("w1").renew_before) == (now, 0.0)
    assert coordinator.records.require_host("cp1") == untouched
    fleet.now += rotate_key.ROTATE_AFTER_S
    for name in ALL:
        fleet.report(name)
    assert rotate_key.rotation_due(coordinator)
    assert power_guards.has_reported(coordinator, "w1", host.power.off_at)


async def test_the_coordinators_own_host_does_not_confirm_its_clock(fleet: Fleet) -> None:
    records = fleet.coordinator.records
    records.put_settings(CoordinatorSettings(records.require_host("cp1").address))
    report(fleet, fleet.now, "cp1")
    assert not clocks.compare(fleet.coordinator).confirmed
    report(fleet, fleet.now, "w1")
    assert clocks.compare(fleet.coordinator).confirmed


@pytest.mark.parametrize(("behind_s", "hosts_behind_s"), [(2 * HOUR, 0.0), (2 * HOUR, None), (5 * YEAR, 5 * YEAR)])
async def test_a_clock_that_may_be_behind_changes_no_record(
    fleet: Fleet, behind_s: float, hosts_behind_s: float | None
) -> None:
    right, before = fleet.now, fleet.coordinator.records.cluster()
    fleet.now -= behind_s
    if hosts_behind_s is not None:
        report(fleet, right - hosts_behind_s)
    clock.correct_records(fleet.coordinator)
    assert fleet.coordinator.records.cluster() == before


@pytest.mark.parametrize(
    ("name", "wrong_s", "components"),
    [
        ("w1", 31.0, [clock.CONTROLLER_MANAGER]),
        (next(iter(HOSTS)), 2 * HOUR, [clock.CONTROLLER_MANAGER, "kubelet"]),
        ("w1", -2 * HOUR, []),
        ("w1", 10.0, []),
    ],
)
async def test_a_clock_that_is_set_back_restarts_nothing_and_doctor_names_the_restarts(
    fleet: Fleet, name: str, wrong_s: float, components: list[str]
) -> None:
    coordinator = fleet.coordinator
    report(fleet, fleet.now)
    report(fleet, fleet.now + wrong_s, name)
    assert not [*clock.restarts_due(coordinator)]
    report(fleet, fleet.now)
    await clock.Clock(coordinator, mock.Mock()).check()
    assert not any(coordinator.publisher.spec(each).restarts for each in ALL)
    due = [(each.hosts, each.command) for each in clock.restarts_due(coordinator)]
    assert due == [((name,), f"kfctl restart {each}") for each in components]
    for each in ALL:
        coordinator.publisher.update_host(each, restarts=dict.fromkeys(components, restart.now(coordinator)))
    assert not [*clock.restarts_due(coordinator)]


@pytest.mark.parametrize(("behind_s", "named"), [(2 * HOUR, False), (5 * YEAR, True)])
async def test_doctor_names_clocks_that_agree_but_predate_the_cluster(
    fleet: Fleet, behind_s: float, named: bool
) -> None:
    ca = CertificateState("ca", "kubernetes", "", fleet.now - YEAR, fleet.now + 9 * YEAR)
    fleet.now -= behind_s
    facts = replace(fleet.coordinator.records.require_host("w1").facts, time=fleet.now)
    fleet.coordinator.sessions.status("w1", NodeStatus(1, True, facts, certificates=(ca,)))
    overview = replace(
        fleet_view.without_hosts(fleet.coordinator, ()), hosts=(fleet_view.FleetView(fleet.coordinator).host("w1"),)
    )
    assert [each.hosts for each in diagnose(overview) if each.reason == "ClockSkew"] == [("w1",)] * named


async def test_only_most_hosts_can_dispute_the_clock(fleet: Fleet) -> None:
    clocks.require_undisputed(fleet.coordinator, "test")
    report(fleet, fleet.now)
    report(fleet, fleet.now + HOUR, "cp3", "w1")
    clocks.require_undisputed(fleet.coordinator, "test")
    report(fleet, fleet.now + HOUR, "cp2")
    with pytest.raises(Refused):
        clocks.require_undisputed(fleet.coordinator, "test")


async def test_a_rotation_of_the_fleet_ca_leaves_no_host_behind_on_the_word_of_its_own_clock(fleet: Fleet) -> None:
    coordinator = fleet.coordinator
    coordinator.publisher.update_host("w1", certificate_not_after=fleet.now + YEAR)
    fleet.now += 5 * YEAR
    assert [host.name for host in rotate_fleet_ca._hosts_with_valid_identity(coordinator)] == [*ALL]
    report(fleet, fleet.now, *HOSTS)
    assert [host.name for host in rotate_fleet_ca._hosts_with_valid_identity(coordinator)] == [*HOSTS]


async def test_a_token_works_only_within_its_lifetime(fleet: Fleet) -> None:
    tokens = fleet.coordinator.tokens
    good = tokens.create("worker")
    fleet.now += 2 * HOUR
    early = tokens.create("worker", HOUR)
    fleet.now += 5 * YEAR
    with pytest.raises(Refused):
        tokens.check(good, "192.0.2.9")
    fleet.now -= 5 * YEAR + 2 * HOUR
    assert tokens.check(good, "192.0.2.9").uses_left == 1
    with pytest.raises(Refused):
        tokens.check(early, "192.0.2.9")


async def test_the_cluster_s_ca_and_the_coordinator_s_client_are_valid_in_any_time_zone(fleet: Fleet) -> None:
    for pem in fleet.coordinator.credentials.client_tls("etcd")[:2]:
        assert identity.load_certificate(pem.decode()).not_valid_before_utc.timestamp() < time.time() - 14 * HOUR
