"""Freeing space in an etcd that reports an outdated size in use, as a real one does just after a compaction."""

import pytest
from kubefort.model.hosts.status import Condition
from kubefort.model.operations.etcd_operation import DefragmentEtcdArguments
from kubefort.model.settings import etcd_quota
from kubefort.model.settings.cluster import Cluster, ComponentSettings
from kubefort_coordinator.core.engine.phase import Wait
from kubefort_coordinator.lifecycle.etcd_repair import decision, defragment_phases
from msgspec.structs import replace

MIB = 1 << 20
QUOTA = 2048 * MIB
NAMES = ("cp1", "cp2", "cp3")


@pytest.fixture
def cluster(simulate):
    """Return a cluster whose members are at the default quota, with cp1 as their leader."""
    cluster = simulate(3, 2)
    fill(cluster)
    return cluster


def fill(cluster, data_size=100 * MIB, **other_sizes):
    """Raise the alarm. Only its defragmentation shows the size of a member's data."""

    def show_size(member, rpc, request):
        if rpc == "Defragment":
            member.size_in_use = other_sizes.get(member.name, data_size)

    etcd = cluster.etcd
    etcd.intercept, etcd.alarms = show_size, [(etcd.leader, "NOSPACE")]
    for member in etcd.members:
        member.size = member.size_in_use = QUOTA


def free_space(cluster):
    return cluster.run("defragment-etcd", DefragmentEtcdArguments())


def defragmented(cluster):
    return [line.split()[1] for line in cluster.etcd.log if line.startswith("defragment")]


def report(cluster, name, **fields):
    cluster.host(name).edit_status = lambda spec, status: replace(status, **fields)
    cluster.wait()


def is_due(cluster):
    """Return whether the scheduler would defragment etcd, once an agent has noticed the alarm."""
    report(cluster, "cp1", conditions=(Condition("etcd", False),))
    return cluster.do(decision.needs_defragmentation(cluster.coordinator)) == DefragmentEtcdArguments()


@pytest.mark.parametrize("has_alarm", [True, False])
def test_each_member_is_defragmented_once_although_none_reports_free_pages(cluster, has_alarm):
    if not has_alarm:
        cluster.etcd.alarms = []
    assert free_space(cluster).error == ""
    assert (defragmented(cluster), cluster.etcd.alarms) == (["cp2", "cp3", "cp1"], [])
    assert ("EtcdSpaceFreed" in [event.reason for event in cluster.events()]) == has_alarm


@pytest.mark.parametrize("data_size", [QUOTA + MIB, QUOTA - MIB])
def test_the_alarm_stays_if_the_data_fills_the_quota(cluster, data_size):
    fill(cluster, data_size)
    assert "etcd is still full" in free_space(cluster).error
    assert cluster.etcd.alarms
    assert "EtcdSpaceFreed" not in [event.reason for event in cluster.events()]


def test_a_member_that_stays_larger_than_the_others_is_defragmented_only_once(cluster):
    fill(cluster, cp3=200 * MIB)
    assert free_space(cluster).error == ""
    assert (sorted(defragmented(cluster)), cluster.etcd.alarms) == ([*NAMES], [])


def test_a_higher_quota_counts_while_it_rolls_out(cluster):
    fill(cluster, QUOTA)
    for name in NAMES:
        settings = {"etcd": etcd_quota.with_quota(ComponentSettings(), 2 * QUOTA)}
        cluster.coordinator.publisher.update_host(name, settings=settings)
        cluster.wait(10)
    assert (free_space(cluster).error, cluster.etcd.alarms) == ("", [])


def test_an_etcd_that_stays_full_is_defragmented_only_hourly(cluster):
    fill(cluster, QUOTA)
    assert free_space(cluster).phases[-1].status == "failed"
    cluster.wait(601)
    assert not is_due(cluster)
    cluster.wait(3000)
    assert is_due(cluster)


def test_a_member_that_missed_the_defragmentation_is_not_left_full_for_an_hour(cluster):
    assert free_space(cluster).error == ""
    fill(cluster)
    cluster.wait(120)
    assert not is_due(cluster), "no member is larger than the others"
    cluster.host("cp1").member.size = 100 * MIB
    assert is_due(cluster)


def test_no_member_is_defragmented_without_space_for_the_copy(cluster):
    report(cluster, "cp3", etcd_free_mib=QUOTA // MIB)
    assert "cannot defragment the etcd member on cp3" in free_space(cluster).error
    assert (defragmented(cluster), bool(cluster.etcd.alarms)) == ([], True)
    assert not is_due(cluster)
    cluster.wait(601)
    assert is_due(cluster)
    report(cluster, "cp3", etcd_free_mib=2 * QUOTA // MIB)
    assert (cluster.resume().status, cluster.etcd.alarms) == ("succeeded", [])


def test_without_a_leader_the_last_coordinator_is_the_one_to_finish(cluster):
    async def finishes(name):
        records, done, others = cluster.coordinator.records, set(), set(NAMES) - {name}
        async with cluster.coordinator.etcd() as etcd:
            while isinstance(outcome := await defragment_phases.defragment_next(etcd, records, {}, done, others), Wait):
                pass
        return outcome is not None

    assert [cluster.do(finishes(name)) for name in NAMES] == [False, False, True]
    assert defragmented(cluster) == [*NAMES]


@pytest.mark.parametrize(
    ("settings", "quota"),
    [
        (ComponentSettings(), QUOTA),
        (ComponentSettings(extra_args={"quota-backend-bytes": "0"}), QUOTA),
        (ComponentSettings(extra_args={"quota-backend-bytes": "4096"}), 4096),
        (ComponentSettings(extra_args={"quota-backend-bytes": "-1"}), None),
        (ComponentSettings(extra_envs={"ETCD_QUOTA_BACKEND_BYTES": "4096"}), 4096),
    ],
)
def test_quota(settings: ComponentSettings, quota: int | None) -> None:
    assert etcd_quota.quota_bytes(Cluster("v1.36.2", components={"etcd": settings})) == quota
