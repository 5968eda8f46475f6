"""Resetting a host removes its etcd member, even one that is not in the coordinator state yet."""

import dataclasses
from pathlib import Path
from typing import Any

import msgspec
import pytest
from kubefort.errors import Refused
from kubefort.model.hosts.spec import EtcdMembership
from kubefort.model.operations.operation import ApplyArguments, LoadBalancerArguments, ResetArguments
from kubefort_coordinator.core.checks import etcd_members, vip
from kubefort_coordinator.core.clients.etcd.client import EtcdClusterMember
from kubefort_coordinator.core.engine.phase import DONE
from kubefort_coordinator.core.operations.reset import DeleteHost, RemoveEtcdMember, check
from kubefort_coordinator.features.apply.planner import plan

from tests.support.coordinator.simulated_hosts import Etcd, Fleet


class Joining(Etcd):
    """cp3 was added as a learner, and never started."""

    def __init__(self) -> None:
        super().__init__()
        self.removed: list[int] = []

    async def members(self) -> tuple[EtcdClusterMember, ...]:
        *others, last = await super().members()
        return (*others, dataclasses.replace(last, name="", client_urls=(), is_learner=True))

    async def remove(self, id: int) -> None:
        self.removed.append(id)


async def test_reset_removes_the_learner_of_an_interrupted_join(tmp_path: Path) -> None:
    fleet, etcd = Fleet(tmp_path, vip=False), Joining()
    try:
        coordinator: Any = fleet.coordinator
        coordinator.etcd = lambda *_: etcd
        for name in ("cp1", "cp2"):
            coordinator.publisher.update_host(name, etcd=EtcdMembership(((name, "https://192.0.2.1:2380"),), "new"))
        assert await RemoveEtcdMember("cp3").run(coordinator) is DONE
        assert etcd.removed == [3]
    finally:
        await fleet.close()


async def test_leadership_moves_to_the_virtual_ip_holder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fleet, etcd = Fleet(tmp_path), Etcd(leader=1)
    monkeypatch.setattr(vip, "holders", lambda _: ["cp3"])
    try:
        coordinator: Any = fleet.coordinator
        coordinator.etcd = lambda *_: etcd
        assert await etcd_members.prepare_stop(coordinator, coordinator.records.require_host("cp1")) is None
        assert etcd.moves == [3]
    finally:
        await fleet.close()


async def test_the_endpoint_can_leave_a_lost_host_in_the_way_that_the_refusal_names(tmp_path: Path) -> None:
    fleet = Fleet(tmp_path, vip=False)
    try:
        coordinator = fleet.coordinator
        fleet.tasks[-1].cancel()  # no host reports
        for host in coordinator.records.hosts():
            coordinator.publisher.update_host(host.name, joined=True)
        cluster = msgspec.structs.replace(fleet.record.cluster, endpoint="192.0.2.1:6443")
        coordinator.publisher.update_cluster(cluster=cluster)
        coordinator.sessions.forget("cp1")
        with pytest.raises(Refused) as refusal:
            check(ResetArguments("cp1", successor="cp4"), coordinator)
        assert "`kfctl node remove cp1 --force --no-drain`" in refusal.value.hint

        check(ResetArguments("cp1", force=True), coordinator)
        await DeleteHost("cp1").run(coordinator)
        file = b'{apiVersion: kubefort.dev/v1, kind: Cluster, endpoint: ""}'
        ((_, step),) = plan(ApplyArguments("endpoint.yaml", file), coordinator).operations
        assert isinstance(step, LoadBalancerArguments)
        assert step.endpoint == "192.0.2.2:6443"
    finally:
        await fleet.close()
