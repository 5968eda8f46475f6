"""Freeing space in an etcd that reports an outdated size in use, as a real one does just after a compaction."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from kubefort.errors import KubefortError
from kubefort.model.hosts.status import Facts
from kubefort.model.operations.operation import OperationState, PhaseState
from kubefort.model.settings import etcd_quota
from kubefort.model.settings.cluster import Cluster, ComponentSettings
from kubefort_coordinator.core.clients.etcd.client import EtcdClient, EtcdClusterMember, MemberStatus
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import Wait
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord, OperationRecord
from kubefort_coordinator.features.etcd_repair import decision, defragment_phases

MIB = 1 << 20
QUOTA = 2048 * MIB
NAMES = ("cp1", "cp2", "cp3")


class FullEtcd(EtcdClient):
    """Three members at the default quota, with cp1 as their leader. The endpoint of each is its name."""

    def __init__(self) -> None:
        self.data_size = 100 * MIB
        self.sizes = dict.fromkeys(NAMES, QUOTA)
        self.has_alarm = True
        self.defragmented: list[str] = []

    async def close(self) -> None:
        pass

    async def members(self) -> tuple[EtcdClusterMember, ...]:
        return tuple(EtcdClusterMember(id, name, (), (name,), is_learner=False) for id, name in enumerate(NAMES, 1))

    async def status(self, endpoint: str) -> MemberStatus:
        size = self.sizes[endpoint]
        member_id = NAMES.index(endpoint) + 1
        return MemberStatus(endpoint, member_id, "3.5.16", size, 1, 1, 1, is_learner=False, errors=(), db_in_use=size)

    async def full_members(self) -> tuple[int, ...]:
        return (1,) if self.has_alarm else ()

    async def clear_full(self, member_id: int) -> None:
        self.has_alarm = False

    async def defragment(self, endpoint: str, timeout: float) -> None:
        self.defragmented.append(endpoint)
        self.sizes[endpoint] = self.data_size


@pytest.fixture
def etcd() -> FullEtcd:
    return FullEtcd()


@pytest.fixture
def coordinator(tmp_path: Path, etcd: FullEtcd, monkeypatch: pytest.MonkeyPatch) -> Iterator[Coordinator]:
    coordinator = Coordinator(tmp_path)
    coordinator.records.put_cluster(ClusterRecord(Cluster("v1.36.2"), "cp1", bootstrapped=True))
    monkeypatch.setattr(coordinator, "etcd", lambda: etcd)
    yield coordinator
    coordinator.close()


async def free_space(coordinator: Coordinator) -> None:
    for phase in (defragment_phases.DefragmentEtcd(), defragment_phases.ClearAlarm()):
        while isinstance(await phase.run(coordinator), Wait):
            pass


@pytest.mark.parametrize("has_alarm", [True, False])
async def test_each_member_is_defragmented_once_although_none_reports_free_pages(
    coordinator: Coordinator, etcd: FullEtcd, *, has_alarm: bool
) -> None:
    etcd.has_alarm = has_alarm
    await free_space(coordinator)
    assert etcd.defragmented == ["cp2", "cp3", "cp1"]
    assert not etcd.has_alarm


@pytest.mark.parametrize("data_size", [QUOTA + MIB, QUOTA - MIB])
async def test_the_alarm_stays_if_the_data_fills_the_quota(
    coordinator: Coordinator, etcd: FullEtcd, data_size: int
) -> None:
    etcd.data_size = data_size
    with pytest.raises(KubefortError, match="etcd is still full"):
        await free_space(coordinator)
    assert etcd.has_alarm
    assert not coordinator.records.events()


async def test_a_member_that_stays_larger_than_the_others_is_defragmented_only_once(
    coordinator: Coordinator, etcd: FullEtcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def defragment(endpoint: str, timeout: float) -> None:
        assert endpoint not in etcd.defragmented
        etcd.defragmented.append(endpoint)
        etcd.sizes[endpoint] = 200 * MIB if endpoint == "cp3" else 100 * MIB

    monkeypatch.setattr(etcd, "defragment", defragment)
    await free_space(coordinator)
    assert not etcd.has_alarm


async def test_a_higher_quota_counts_while_it_rolls_out(coordinator: Coordinator, etcd: FullEtcd) -> None:
    etcd.data_size = QUOTA
    settings = {"etcd": ComponentSettings(extra_args={"quota-backend-bytes": str(2 * QUOTA)})}
    for index, name in enumerate(NAMES):
        address = f"192.0.2.{index + 1}"
        host = HostRecord(name, "control-plane", address, Facts(name, name, address), index, settings=settings)
        coordinator.records.put_host(host)
    await free_space(coordinator)
    assert not etcd.has_alarm


@pytest.mark.parametrize(
    ("failed_phase", "age_s", "is_due"),
    [("defragment-etcd", 601, True), ("clear-alarm", 601, False), ("clear-alarm", 3601, True)],
)
def test_an_etcd_that_stays_full_is_defragmented_only_hourly(
    coordinator: Coordinator, failed_phase: str, age_s: float, *, is_due: bool
) -> None:
    ended = coordinator.clock() - age_s
    phases = (PhaseState(failed_phase, "", "failed"),)
    state = OperationState("defragment-etcd-1", "defragment-etcd", "", "failed", phases, ended=ended)
    coordinator.records.put_operation(OperationRecord(state, {}))
    assert decision._retry_due(coordinator, "defragment-etcd") == is_due


async def test_the_disk_must_hold_the_reported_size_in_use(
    coordinator: Coordinator, etcd: FullEtcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(defragment_phases, "free_bytes", lambda _: {"cp3": QUOTA})
    with pytest.raises(KubefortError, match="cannot defragment the etcd member on cp3"):
        await free_space(coordinator)
    assert not etcd.defragmented
    assert etcd.has_alarm


async def test_without_a_leader_the_last_coordinator_is_the_one_to_finish(
    coordinator: Coordinator, etcd: FullEtcd
) -> None:
    finished = []
    for name in NAMES:
        others = set(NAMES) - {name}
        defragmented: set[int] = set()
        outcome = await defragment_phases.defragment_next(etcd, coordinator.records, {}, defragmented, others)
        while isinstance(outcome, Wait):
            outcome = await defragment_phases.defragment_next(etcd, coordinator.records, {}, defragmented, others)
        finished.append(outcome is not None)
    assert finished == [False, False, True]
    assert etcd.defragmented == list(NAMES)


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
