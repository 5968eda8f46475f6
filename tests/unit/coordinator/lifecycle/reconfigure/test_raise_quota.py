"""The phase that raises the quota of an etcd that is nearly full, but has no alarm yet."""

import contextlib
from collections.abc import Sequence
from pathlib import Path

import pytest
from kubefort.model.hosts.spec import EtcdMembership
from kubefort.model.hosts.status import Facts
from kubefort.model.settings.cluster import Cluster
from kubefort.model.settings.etcd_quota import GIB, MIB
from kubefort_coordinator.core.clients.etcd.client import MemberStatus
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import DONE, Wait
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord
from kubefort_coordinator.lifecycle.reconfigure import etcd_quota

NAMES = ("cp1", "cp2", "cp3")


async def test_the_phase_ends_only_when_the_last_member_is_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next step may stop or defragment another member, and the quorum needs two."""
    restarted: set[str] = set()

    async def statuses(coordinator: Coordinator, hosts: Sequence[HostRecord]) -> dict[str, MemberStatus]:
        status = MemberStatus("", 2, "3.5.16", 2 * GIB - 50 * MIB, 1, 1, 1, is_learner=False, errors=())
        return dict.fromkeys(NAMES, status)

    async def member_blocker(coordinator: Coordinator, host: HostRecord, status: MemberStatus | None) -> str | None:
        return host.name if host.settings and host.name not in restarted else None

    async def no_alarm(coordinator: Coordinator) -> None:
        pass

    monkeypatch.setattr(etcd_quota, "_statuses", statuses)
    monkeypatch.setattr(etcd_quota, "_member_blocker", member_blocker)
    monkeypatch.setattr(etcd_quota, "_clear_alarm", no_alarm)
    with contextlib.closing(Coordinator(tmp_path)) as coordinator:
        coordinator.records.put_cluster(ClusterRecord(Cluster("v1.36.2"), "cp1", bootstrapped=True))
        for index, name in enumerate(NAMES):
            address = f"192.0.2.{index + 1}"
            facts = Facts(name, name, address)
            host = HostRecord(
                name, "control-plane", address, facts, index, stage="node", etcd=EtcdMembership((), "new")
            )
            coordinator.records.put_host(host)

        phase = etcd_quota.RaiseQuota(quota=4 * GIB)
        for name in NAMES:
            assert isinstance(await phase.run(coordinator), Wait)  # this restarts the member
            outcome = await phase.run(coordinator)
            assert isinstance(outcome, Wait)
            assert outcome.what == name
            restarted.add(name)
        assert await phase.run(coordinator) == DONE
