"""Automatic rebuilds of etcd members that lost their data: which member, when, and when not."""

import dataclasses
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from kubefort.errors import Refused, Unavailable
from kubefort.model.hosts import reasons
from kubefort.model.hosts.disks import MissingData
from kubefort.model.hosts.spec import EtcdMembership, NodeSpec
from kubefort.model.hosts.status import Check, Condition, Pending
from kubefort.model.operations.etcd_operation import RebuildEtcdArguments
from kubefort.model.operations.operation import AcceptDataArguments, VipMoveArguments
from kubefort_coordinator.core.checks import host_health
from kubefort_coordinator.core.clients.etcd.client import EtcdClusterMember, MemberStatus
from kubefort_coordinator.core.engine.phase import DONE, Wait
from kubefort_coordinator.features.etcd_repair import decision as etcd_repair
from kubefort_coordinator.features.etcd_repair import rebuild
from kubefort_coordinator.features.etcd_repair.rebuild import RetireEtcdMember
from kubefort_coordinator.features.restore import accept_disks
from kubefort_coordinator.features.self_upgrade.operation import InstallPackages

from tests.support.coordinator.fakes import FakeKubernetes
from tests.support.coordinator.simulated_hosts import HOSTS, Etcd, Fleet

LOST = "panic: tocommit(271) is out of range [lastIndex(0)]. Was the raft log corrupted, truncated, or lost?"


class Cluster(Fleet):
    """Three members. `ended` maps hosts to etcd's termination log; `refused` lists hosts whose etcd hangs."""

    def __init__(self, directory: Path) -> None:
        self.ended: dict[str, str] = {}
        self.hanging: set[str] = set()
        self.slow: set[str] = set()
        self.warnings: tuple[Check, ...] = ()
        self.missing: dict[str, MissingData] = {}
        super().__init__(directory)
        for name in HOSTS:
            url = f"https://{self.coordinator.records.require_host(name).address}:2380"
            self.coordinator.publisher.update_host(name, joined=True, etcd=EtcdMembership(((name, url),), "existing"))

    def report(self, name: str, spec: NodeSpec | None = None, **changes: Any) -> None:
        super().report(name, spec, **changes)
        status = self.coordinator.sessions.session(name).status
        assert status is not None
        log = (self.ended[name],) if name in self.ended else ()
        etcd = Condition("etcd", not log and name not in self.hanging | self.slow, log=log, unknown=name in self.slow)
        conditions = (etcd,) if self.coordinator.publisher.spec(name).etcd is not None else ()
        missing = self.missing.get(name)
        if missing and missing.token not in self.coordinator.publisher.spec(name).accepted_data:
            pending = (Pending("", reasons.DATA_MISSING, missing.summary),)
            status = msgspec.structs.replace(status, missing_data=(missing,), pending=pending, converged=False)
        self.coordinator.sessions.status(
            name, msgspec.structs.replace(status, conditions=conditions, warnings=self.warnings)
        )

    def due(self, after: float = etcd_repair.CONFIRM_S) -> str:
        """Return the host whose member is due for a rebuild after `after` seconds without a change."""
        for name in HOSTS:
            self.report(name)
        etcd_repair.member_to_rebuild(self.coordinator)
        self.passed += after
        arguments = etcd_repair.member_to_rebuild(self.coordinator)
        return arguments.host if arguments else ""


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    result = Cluster(tmp_path)
    await result.until_reported()
    yield result
    await result.close()


async def test_member_whose_disk_is_missing_is_rebuilt_only_after_that_is_accepted(cluster: Cluster) -> None:
    coordinator, phase = cluster.coordinator, accept_disks.AcceptDisks("cp2", directories=("/var/lib/etcd",))
    cluster.ended["cp2"] = LOST
    cluster.missing["cp2"] = MissingData("/var/lib/etcd", "/var/lib/etcd", "Configured", "a")
    assert cluster.due() == ""
    with pytest.raises(Refused, match="accept-data cp2"):
        rebuild.check(RebuildEtcdArguments("cp2", force=True), coordinator)
    with pytest.raises(Refused, match="fstab"):
        accept_disks.check(AcceptDataArguments("cp2"), coordinator)
    cluster.missing["cp2"] = MissingData("/var/lib/etcd", "/var/lib/etcd", "Empty", "b")
    assert cluster.due() == ""
    earlier = accept_disks.AcceptDisks("cp2", directories=("/var/lib/kubelet",))
    assert (await earlier.run(coordinator), cluster.due()) == (DONE, ""), "the operator has not seen this loss"
    assert isinstance(await phase.run(coordinator), Wait)
    assert cluster.due() == "cp2"
    assert await phase.run(coordinator) == DONE


async def test_member_is_rebuilt_once_data_loss_is_confirmed(cluster: Cluster) -> None:
    assert cluster.due() == ""
    cluster.ended["cp2"] = LOST
    assert cluster.due(after=etcd_repair.CONFIRM_S - 1) == ""
    assert cluster.due() == "cp2"


@pytest.mark.parametrize(
    ("warning", "parameter", "rebuilt"),
    [
        ("EtcdOldData", "", "cp2"),
        ("EtcdOldDataLimit", "", ""),
        ("WatcherFailed", "etcd-data", ""),
        ("WatcherFailed", "bgp", "cp2"),
    ],
)
async def test_automatic_rebuilds_stop_at_the_limit_of_old_copies(
    cluster: Cluster, warning: str, parameter: str, rebuilt: str
) -> None:
    cluster.ended["cp2"] = LOST
    cluster.warnings = (Check(warning, "warning", "", parameter=parameter),)
    assert cluster.due() == rebuilt


async def test_member_that_is_slow_or_exited_for_another_reason_is_not_rebuilt(cluster: Cluster) -> None:
    cluster.hanging.add("cp2")
    assert cluster.due(3600) == ""
    cluster.ended["cp2"] = "write: no space left on device"
    assert cluster.due(3600) == ""


async def test_no_rebuild_without_quorum_or_if_another_member_may_be_down(cluster: Cluster) -> None:
    cluster.ended = dict.fromkeys(("cp1", "cp2"), LOST)
    assert cluster.due(3600) == ""
    del cluster.ended["cp1"]
    cluster.hanging.add("cp3")
    assert cluster.due(3600) == ""
    cluster.hanging.clear()
    cluster.coordinator.sessions.disconnected("cp3")
    assert cluster.due(3600) == ""
    cluster.coordinator.sessions.connected("cp3")
    assert cluster.due() == "cp2"


async def test_the_only_member_is_never_rebuilt(cluster: Cluster) -> None:
    for name in ("cp2", "cp3"):
        cluster.coordinator.records.delete_host(name)
    cluster.ended["cp1"] = LOST
    cluster.report("cp1")
    for _ in range(2):
        assert etcd_repair.member_to_rebuild(cluster.coordinator) is None
        cluster.passed += 3600
    with pytest.raises(Refused, match=r"only etcd member.*cp1"):
        cluster.runner.begin("rebuild-etcd", RebuildEtcdArguments("cp1", force=True))


async def test_no_rebuild_while_another_operation_runs(cluster: Cluster) -> None:
    cluster.deaf.add("cp3")
    cluster.ended["cp2"] = LOST
    id = cluster.runner.begin("vip-move", VipMoveArguments("cp3")).id
    assert cluster.due(3600) == ""
    cluster.runner.abort(id)
    assert cluster.due() == "cp2"


class MutableEtcd(Etcd):
    """An etcd cluster whose membership can change. The member on cp2 responds once it has been added again."""

    def __init__(self) -> None:
        super().__init__(leader=1)
        self.list = {id: f"cp{id}" for id in (1, 2, 3)}
        self.learner = 0
        self.log: list[str] = []
        self.sick = (2,)

    async def members(self) -> tuple[EtcdClusterMember, ...]:
        def member(id: int, name: str) -> EtcdClusterMember:
            host = name.removeprefix("cp")
            urls = (f"https://192.0.2.{host}:2380",), (f"https://192.0.2.{host}:2379",)
            return EtcdClusterMember(id, name, *urls, id == self.learner)

        return tuple(member(id, name) for id, name in self.list.items())

    async def status(self, endpoint: str) -> MemberStatus:
        found = await super().status(endpoint)
        if found.member_id == 2 and 2 not in self.list:
            return dataclasses.replace(found, member_id=4, errors=())
        return found

    async def remove(self, id: int) -> None:
        self.log.append(f"remove {self.list.pop(id)}")

    async def add_learner(self, urls: list[str]) -> EtcdClusterMember:
        self.log.append(f"add {urls[0]}")
        self.list[4], self.learner = "cp2", 4
        return (await self.members())[-1]

    async def promote(self, id: int) -> None:
        self.log.append(f"promote {self.list[id]}")
        self.learner = 0


async def test_rebuild_sets_data_aside_then_replaces_and_promotes_the_member(cluster: Cluster) -> None:
    etcd, coordinator = MutableEtcd(), cluster.coordinator
    coordinator.etcd = lambda *_: etcd  # type: ignore[method-assign,assignment]
    api = FakeKubernetes()
    api.coordinators.append(coordinator)
    coordinator.kubernetes = api.of  # type: ignore[method-assign,assignment]
    cluster.ended["cp2"] = LOST
    cluster.report("cp2")
    cluster.deaf.add("cp2")
    id = cluster.runner.begin("rebuild-etcd", RebuildEtcdArguments("cp2")).id
    await cluster.waits(id)
    assert (coordinator.publisher.spec("cp2").etcd, coordinator.publisher.spec("cp2").stage, etcd.log) == (
        None,
        "node",
        [],
    )
    cluster.deaf.clear()
    del cluster.ended["cp2"]
    coordinator.changed.notify()
    assert (await cluster.end(id)).status == "succeeded"
    assert etcd.log == ["remove cp2", "add https://192.0.2.2:2380", "promote cp2"]
    membership = coordinator.publisher.spec("cp2").etcd
    assert membership is not None
    assert membership.initial_cluster_state == "existing"
    assert [name for name, _ in membership.initial_cluster] == ["cp1", "cp3", "cp2"]
    reasons = [event.reason for _, event in coordinator.records.events()]
    assert reasons.count("EtcdMemberRetired") == 1

    cluster.ended["cp2"] = LOST
    assert cluster.due() == "", "repeated corruption points to a bad disk"
    cluster.now += etcd_repair.RETRY_INTERVAL_S["succeeded"] + 1
    assert cluster.due() == "cp2"

    cluster.now -= etcd_repair.RETRY_INTERVAL_S["succeeded"]
    assert cluster.due() == ""
    rebuilt = coordinator.records.require_operation(id)
    restored = msgspec.structs.replace(rebuilt.state, id="etcd-restore-99", kind="etcd-restore", created=cluster.now)
    coordinator.records.put_operation(msgspec.structs.replace(rebuilt, state=restored))
    assert cluster.due() == "cp2", "a restore removes every member, however new"


async def test_rebuild_waits_until_the_member_can_be_removed_safely(cluster: Cluster) -> None:
    etcd, coordinator = MutableEtcd(), cluster.coordinator
    etcd.sick = (2, 3)
    coordinator.etcd = lambda *_: etcd  # type: ignore[method-assign,assignment]
    cluster.ended["cp2"] = LOST
    cluster.report("cp2")
    id = cluster.runner.begin("rebuild-etcd", RebuildEtcdArguments("cp2")).id
    await cluster.waits(id, "the other etcd members (etcd has no quorum: 1 of 3 members are healthy, 2 are needed)")
    assert coordinator.publisher.spec("cp2").etcd is not None
    cluster.runner.abort(id)
    assert cluster.due(3600) == "", "an aborted rebuild is not repeated"


async def test_healthy_member_is_rebuilt_only_with_force(cluster: Cluster) -> None:
    cluster.report("cp2")
    with pytest.raises(Refused, match="kfctl etcd rebuild cp2 --force"):
        cluster.runner.begin("rebuild-etcd", RebuildEtcdArguments("cp2"))
    with pytest.raises(Refused, match="w1 has no etcd member"):
        cluster.runner.begin("rebuild-etcd", RebuildEtcdArguments("w1"))
    cluster.runner.begin("rebuild-etcd", RebuildEtcdArguments("cp2", force=True), dry_run=True)


async def test_self_upgrade_waits_if_etcd_cannot_tolerate_stopping_the_member(cluster: Cluster) -> None:
    cluster.hanging.add("cp3")
    cluster.report("cp3")
    outcome = await InstallPackages("cp1", "2.0", 60).run(cluster.coordinator)
    assert isinstance(outcome, Wait)
    assert outcome.what.startswith("etcd to ")


async def test_member_that_only_misses_the_coordinators_request_is_not_retired(cluster: Cluster) -> None:
    coordinator = cluster.coordinator
    coordinator.etcd = lambda *_: MutableEtcd()  # type: ignore[method-assign,assignment]
    cluster.slow.add("cp2")
    cluster.report("cp2")
    with pytest.raises(Refused):
        cluster.runner.begin("rebuild-etcd", RebuildEtcdArguments("cp2"))
    assert isinstance(await RetireEtcdMember("cp2").run(coordinator), Wait)
    assert coordinator.records.require_host("cp2").etcd is not None


async def test_a_host_is_not_blamed_for_the_member_of_another(cluster: Cluster) -> None:
    """An automatic revert does not count the time in which the health check raises Unavailable."""
    cluster.coordinator.etcd = lambda *_: MutableEtcd()  # type: ignore[method-assign,assignment]
    assert await host_health.etcd_blocker(cluster.coordinator, "cp2")
    with pytest.raises(Unavailable):
        await host_health.etcd_blocker(cluster.coordinator, "cp1")
