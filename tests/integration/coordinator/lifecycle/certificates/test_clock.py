"""What the coordinator refuses while its clock is in doubt, and what it undoes after a correction."""

import datetime

import pytest
from kubefort.errors import Refused
from kubefort.model.hosts.status import CertificateState
from kubefort.model.operations.power_record import Fence, PowerRecord
from kubefort.pki import identity
from kubefort_coordinator.core import clocks
from kubefort_coordinator.core.state.records.documents import CoordinatorSettings
from kubefort_coordinator.features.power import guards as power_guards
from kubefort_coordinator.features.power.records import POWER_RECORD
from kubefort_coordinator.features.reboot.records import REBOOT, RebootState
from kubefort_coordinator.lifecycle.certificates import clock, rotate_fleet_ca
from kubefort_coordinator.lifecycle.rollout import restart
from kubefort_coordinator.lifecycle.virtual_ip import rotate_key

from tests.explore import callers

HOUR, YEAR = 3600.0, 365 * 86400.0
ALL = ("cp1", "w1", "w2")


def set_clock(cluster, ahead_s):
    """Make the coordinator's clock wrong by this much."""
    cluster.simulation.leader.clock_ahead_s = ahead_s


def report(cluster, ahead_s, *names):
    """Have hosts (default: all) report that their clocks are wrong by this much. No time passes."""
    for name in names or ALL:
        cluster.host(name).clock_ahead_s = ahead_s
        cluster.simulation.agents[cluster.host(name)].report(always=True)
    cluster.wait()


def test_times_from_a_clock_that_was_ahead_do_not_outlast_it(cluster):
    coordinator, now, future = cluster.coordinator, cluster.now, cluster.now + 5 * YEAR
    power = PowerRecord("admin", future, "reboot", future, Fence(at=future), future, on_at=future)
    coordinator.publisher.update_cluster(vip_rotated=future, renew_before=future)
    coordinator.publisher.update_host(
        "w1", renew_before=future, parts=POWER_RECORD.entry(power) | REBOOT.entry(RebootState(ended=future))
    )
    coordinator.publisher.update_host("w2", renew_before=now - HOUR, paused_until=now + HOUR)
    untouched = coordinator.records.require_host("w2")
    clock.correct_records(coordinator)
    host = coordinator.records.require_host("w1")
    assert POWER_RECORD.of(host) == PowerRecord("admin", now, "reboot", now, Fence(at=now), now, on_at=now)
    assert (REBOOT.of(host).ended, coordinator.publisher.spec("w1").renew_before) == (now, 0.0)
    assert coordinator.records.require_host("w2") == untouched
    set_clock(cluster, rotate_key.ROTATE_AFTER_S)
    report(cluster, rotate_key.ROTATE_AFTER_S)
    assert rotate_key.rotation_due(coordinator)
    assert power_guards.has_reported(coordinator, "w1", POWER_RECORD.of(host).off_at)


def test_the_coordinators_own_host_does_not_confirm_its_clock(cluster):
    cluster.coordinator.records.put_settings(CoordinatorSettings(cluster.host("cp1").address))
    cluster.stop_agent("w1", "w2")
    assert not clocks.compare(cluster.coordinator).confirmed
    cluster.start_agent("w1")
    assert clocks.compare(cluster.coordinator).confirmed


@pytest.mark.parametrize(
    ("behind_s", "hosts_behind_s", "changes"),
    [(2 * HOUR, 0.0, False), (2 * HOUR, None, False), (5 * YEAR, 5 * YEAR, False), (2 * HOUR, 2 * HOUR, True)],
)
def test_a_clock_that_may_be_behind_changes_no_record(cluster, behind_s, hosts_behind_s, changes):
    cluster.coordinator.publisher.update_cluster(vip_rotated=cluster.now)
    before = cluster.coordinator.records.cluster()
    set_clock(cluster, -behind_s)
    if hosts_behind_s is None:
        cluster.stop_agent(*ALL)
    else:
        report(cluster, -hosts_behind_s)
    clock.correct_records(cluster.coordinator)
    assert (cluster.coordinator.records.cluster() != before) == changes


@pytest.mark.parametrize(
    ("name", "wrong_s", "components"),
    [
        ("w1", 31.0, [clock.CONTROLLER_MANAGER]),
        ("cp1", 2 * HOUR, [clock.CONTROLLER_MANAGER, "kubelet"]),
        ("w1", -2 * HOUR, []),
        ("w1", 10.0, []),
    ],
)
def test_a_clock_that_is_set_back_restarts_nothing_and_doctor_names_the_restarts(cluster, name, wrong_s, components):
    coordinator = cluster.coordinator
    report(cluster, wrong_s, name)
    assert not [*clock.restarts_due(coordinator)]
    report(cluster, 0.0)
    cluster.do(clock.Clock(coordinator, cluster.runner).check())
    assert not any(host.spec.restarts for host in cluster.hosts)
    due = [(finding.hosts, finding.command) for finding in clock.restarts_due(coordinator)]
    assert due == [((name,), f"kfctl restart {component}") for component in components]
    for host in ALL:
        coordinator.publisher.update_host(host, restarts=dict.fromkeys(components, restart.now(coordinator)))
    assert not [*clock.restarts_due(coordinator)]


def test_doctor_names_clocks_that_agree_but_predate_the_cluster(cluster):
    def named(behind_s):
        set_clock(cluster, -behind_s)
        report(cluster, -behind_s)
        findings = callers.overview(cluster).findings
        return [finding.hosts for finding in findings if finding.reason == "ClockSkew"]

    for host in cluster.hosts:
        host.certificates = ()
    cluster.host("w1").certificates = (
        CertificateState("ca", "kubernetes", "", cluster.now - YEAR, cluster.now + 9 * YEAR),
    )
    assert [named(2 * HOUR), named(5 * YEAR)] == [[], [("w1",)]]


def test_only_most_hosts_can_dispute_the_clock(cluster):
    report(cluster, HOUR, "w1")
    cluster.stop_agent("w2")
    clocks.require_undisputed(cluster.coordinator, "test")
    cluster.start_agent("w2")
    report(cluster, HOUR, "w2")
    with pytest.raises(Refused):
        clocks.require_undisputed(cluster.coordinator, "test")
    cluster.stop_agent(*ALL)
    clocks.require_undisputed(cluster.coordinator, "test")


def test_a_rotation_of_the_fleet_ca_leaves_no_host_behind_on_the_word_of_its_own_clock(cluster):
    def awaited():
        return [host.name for host in rotate_fleet_ca._hosts_with_valid_identity(cluster.coordinator)]

    cluster.stop_agent("w2")
    for name in ("cp1", "w1"):
        cluster.coordinator.publisher.update_host(name, certificate_not_after=cluster.now + 9 * YEAR)
    set_clock(cluster, 5 * YEAR)
    report(cluster, 0.0, "cp1", "w1")
    assert awaited() == [*ALL]
    report(cluster, 5 * YEAR, "cp1", "w1")
    assert awaited() == ["cp1", "w1"]


def test_a_token_works_only_within_its_lifetime(cluster):
    tokens = cluster.coordinator.tokens
    good = tokens.create("worker")
    set_clock(cluster, 2 * HOUR)
    early = tokens.create("worker", HOUR)
    set_clock(cluster, 5 * YEAR)
    with pytest.raises(Refused):
        tokens.check(good, "192.0.2.9")
    set_clock(cluster, 0.0)
    assert tokens.check(good, "192.0.2.9").uses_left == 1
    with pytest.raises(Refused):
        tokens.check(early, "192.0.2.9")


def test_the_cluster_s_ca_and_the_coordinator_s_client_are_valid_in_any_time_zone(cluster):
    cluster.use_real("kubefort_coordinator.core.desired.credentials.VersionedCredentials.client_tls")
    # Certificates have the time of this machine, and not the simulated one.
    west = datetime.datetime.now(datetime.UTC) - datetime.timedelta(hours=14)
    for pem in cluster.coordinator.credentials.client_tls("etcd")[:2]:
        assert identity.load_certificate(pem.decode()).not_valid_before_utc < west
