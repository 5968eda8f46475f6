"""etcd comes back with older data, or as a new cluster. The members are real, and their directories are swapped."""

import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from kubefort.errors import Refused, Unavailable
from kubefort.model.operations.etcd_operation import AcceptEtcdDataArguments
from kubefort.model.settings.cluster import Cluster, EtcdSnapshots
from kubefort.pki import identity
from kubefort.system import files
from kubefort_coordinator.core.api.fleet_view import without_hosts
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import ClusterRecord
from kubefort_coordinator.lifecycle.backups import etcd_data, snapshots
from kubefort_coordinator.main import setup
from kubefort_coordinator.registry import with_features

from tests.explore.bundles import bundle
from tests.support.kfctl.fixes import findings
from tests.support.servers import binaries
from tests.support.servers.etcd import Members
from tests.support.servers.processes import eventually


class Site:
    """A coordinator that runs no loops, and one etcd member."""

    def __init__(self, directory: Path) -> None:
        files.write(directory / "request", identity.new_csr(identity.new_key(), "admin"))
        setup(directory / "state", "127.0.0.1", directory / "request", directory / "operator")
        self.coordinator, self.members = with_features(Coordinator(directory / "state")), Members(directory)
        self.data = directory / "m0"
        cluster = Cluster("v1.36.2", etcd_snapshots=EtcdSnapshots(retention=1))
        self.coordinator.records.put_cluster(ClusterRecord(cluster, first="cp1", bootstrapped=True))
        self.coordinator.bundles.add(bundle(directory / "bundle", etcdutl=binaries.etcd_restore_tool().read_bytes()))
        self.coordinator.etcd = lambda *_: self.members.client(0)  # type: ignore[method-assign]

    async def start(self) -> None:
        process = self.members.start(0)
        async with self.members.client(0) as client:
            await eventually(client.members, process, but=Unavailable)

    async def swap(self, keep_as: str, use: str | None) -> None:
        """Restart etcd with a copy of the data that was kept as `use`, or with none."""
        self.members.processes[0].kill()
        self.data.rename(self.data.with_name(keep_as))
        if use is not None:
            shutil.copytree(self.data.with_name(use), self.data)
        await self.start()

    async def write(self, count: int) -> int:
        async with self.members.client(0) as client:
            return max([await client.put(f"/registry/{number}", b"x") for number in range(count)])

    async def errors(self) -> list[str]:
        await etcd_data.watch(self.coordinator)
        return [each.reason for each in findings(without_hosts(self.coordinator, ())) if each.severity == "error"]


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    result = Site(tmp_path)
    try:
        await result.start()
        await result.write(3)
        yield result
    finally:
        result.members.processes[0].kill()
        result.coordinator.close()


@pytest.mark.parametrize("wrong", ["older", None], ids=["older", "founded-again"])
async def test_unexpected_data_is_an_error_and_expires_no_snapshot(site: Site, wrong: str | None) -> None:
    coordinator = site.coordinator
    assert await site.errors() == []
    await site.swap("older", "older")
    assert await site.errors() == [], "a restart changes nothing"
    good = await snapshots.create(coordinator)

    await site.swap("right", wrong)
    assert await site.write(20) > coordinator.records.require_cluster().revision, "the revision has caught up"
    with pytest.raises(Refused):  # even before the scheduler has looked
        await snapshots.create(coordinator)
    assert [await site.errors() for _ in range(2)] == [["EtcdDataUnexpected"]] * 2
    assert snapshots.usable(coordinator) == [good]
    assert [each.reason for _, each in coordinator.records.events()].count("EtcdDataUnexpected") == 1

    await site.swap("wrong", "right")
    assert await site.errors() == [], "the right disk ends the error without a command"

    await site.swap("right-again", "wrong")
    assert await site.errors() == ["EtcdDataUnexpected"]
    etcd_data.accept(coordinator)
    assert [await site.errors() for _ in range(2)] == [[], []]
    assert await snapshots.create(coordinator) != good


async def test_an_unreachable_etcd_is_not_unexpected_data(site: Site) -> None:
    assert await site.errors() == []
    site.members.processes[0].kill()
    with pytest.raises(Unavailable):
        await site.errors()
    assert site.coordinator.records.require_cluster().data_problem == ""


async def test_a_coordinator_from_an_older_backup_expects_no_more_than_it_knows(site: Site) -> None:
    assert await site.errors() == []
    backup = site.coordinator.records.require_cluster()
    assert await site.errors() == []
    site.coordinator.records.put_cluster(backup)
    assert await site.errors() == []


def test_nothing_is_scheduled_until_the_data_is_accepted(cluster):
    cluster.start_controller("scheduler")
    cluster.wait(60)
    assert cluster.start("accept-etcd-data", AcceptEtcdDataArguments()).id == "", "there is nothing to accept"
    cluster.etcd.data.keys.clear()
    cluster.api.remove("daemonsets", "kube-proxy", "kube-system")
    cluster.wait(3600)
    assert cluster.coordinator.records.require_cluster().data_problem
    assert cluster.operation().kind == "bootstrap"

    assert cluster.run("accept-etcd-data", AcceptEtcdDataArguments()).status == "succeeded"
    cluster.wait(60)
    assert (cluster.operation().kind, cluster.operation().status) == ("etcd-snapshot", "succeeded")
    assert all("kubelet" in host.spec.restarts for host in cluster.hosts)
    assert cluster.api.get("daemonsets", "kube-proxy", "kube-system")
