"""Resetting a host removes its etcd member, even one that is not in the coordinator state yet."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Any

import pytest
from kubefort.model.spec import EtcdMembership
from kubefort_coordinator.clients.etcd.client import Member
from kubefort_coordinator.cluster import etcd_members, vip
from kubefort_coordinator.engine.phase import DONE
from kubefort_coordinator.operations.lifecycle.reset import RemoveEtcdMember

from tests.support.coordinator.simulated_hosts import Etcd, Fleet


class Joining(Etcd):
    """cp3 was added as a learner, and never started."""

    def __init__(self) -> None:
        super().__init__()
        self.removed: list[int] = []

    async def members(self) -> tuple[Member, ...]:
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
        assert await etcd_members.prepare_stop(coordinator, coordinator.records.require_host("cp1")) == ""
        assert etcd.moves == [3]
    finally:
        await fleet.close()
