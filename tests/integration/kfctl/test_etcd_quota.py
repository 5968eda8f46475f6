"""`kfctl etcd defrag --quota` with a single coordinator. The hosts and their full etcd are simulated."""

import asyncio
from pathlib import Path

import msgspec
import pytest
from kfctl.actions.recovery.full_etcd import QuotaRaise
from kfctl.api import credentials
from kfctl.cli import contexts
from kfctl.local import this_host
from kubefort.errors import Refused
from kubefort.etcd import rpc_pb2
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Condition, NodeStatus
from kubefort.model.settings import etcd_quota
from kubefort.model.settings.cluster import ComponentSettings
from kubefort.model.settings.etcd_quota import GIB
from kubefort.system.retry import within
from kubefort_coordinator.core.clients.etcd.client import MemberStatus

from tests.support.coordinator.running import ENTRIES, arguments, serving
from tests.support.coordinator.world import LONG


class FullMembers:
    """What the fake etcd needs to be full. `restarted` lists the hosts that got a higher quota, in order."""

    def __init__(self) -> None:
        self.has_alarm = True
        self.restarted: list[str] = []

    def agent(self, spec: NodeSpec, status: NodeStatus) -> NodeStatus:
        if not spec.is_control_plane:
            return status
        if etcd_quota.quota_bytes(spec.cluster) != 2 * GIB and spec.node.name not in self.restarted:
            self.restarted.append(spec.node.name)
        return msgspec.structs.replace(status, conditions=(Condition("etcd", True),), etcd_free_mib=5000)

    async def status(self, endpoint: str) -> MemberStatus:
        errors = ("memberID:1 alarm:NOSPACE",) if self.has_alarm else ()
        return MemberStatus(endpoint, hash(endpoint), "3.6.13", 2 * GIB, 1, 1, 1, is_learner=False, errors=errors)

    async def full_members(self) -> tuple[int, ...]:
        return (1,) if self.has_alarm else ()

    async def clear_full(self, member_id: int) -> None:
        assert len(self.restarted) == 3
        self.has_alarm = False

    async def page(self, first: bytes, end: bytes, **options: object) -> rpc_pb2.RangeResponse:
        return rpc_pb2.RangeResponse()

    async def compact(self, timeout: float) -> None:
        pass

    async def defragment(self, endpoint: str, timeout: float) -> None:
        pass


@pytest.fixture(params=["host", "laptop"])
def machine(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the command as root on a host of the cluster, or with a context."""
    if request.param == "host":
        monkeypatch.setattr(this_host, "require_root", lambda command: None)
    else:
        chosen = contexts.ChosenConfig(tmp_path / "kfctl.json", "prod", is_remote=True)
        monkeypatch.setattr(contexts, "current", lambda: chosen)


@pytest.mark.usefixtures("machine")
async def test_the_quota_is_raised_once_by_two_commands_and_again_after_a_lowering(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    members = FullMembers()
    async with serving(tmp_path) as running:
        world = running.world
        state = await running.start("bootstrap", arguments())
        for entry in ENTRIES:
            host, _ = await running.join(entry.name, entry.role)
            host.fault = members.agent
        assert (await running.end(state.id)).error == ""
        for method in ("status", "full_members", "clear_full", "page", "compact", "defragment"):
            monkeypatch.setattr(running.fakes.etcd, method, getattr(members, method), raising=False)
        config = tmp_path / "kfctl.json"
        credentials.save(config, credentials.admitted(world.fleet_address, world.operator))

        with pytest.raises(Refused):  # the disks are too small
            await QuotaRaise(config, 8 * GIB, LONG, "text").run()
        await QuotaRaise(config, 4 * GIB, LONG, "text", dry_run=True).run()
        assert members.restarted == []

        commands = [QuotaRaise(config, 4 * GIB, LONG, "text").run() for _ in range(2)]
        await within(LONG, asyncio.gather(*commands))
        records = world.coordinator.records
        assert not members.has_alarm
        assert etcd_quota.quota_bytes(records.require_cluster().cluster) == 4 * GIB
        assert not any(host.settings for host in records.hosts())
        changes = [record.state.status for record in records.operations() if record.state.kind == "configure"]
        assert changes == ["succeeded"]

        # An outdated cluster.yaml lowers the quota again. Its rollout stops at the first member, which is then full.
        first_member = records.control_plane_hosts()[0].name
        lowered = etcd_quota.with_quota(ComponentSettings(), 2 * GIB)
        world.coordinator.publisher.update_host(first_member, settings={"etcd": lowered})
        members.has_alarm = True
        await within(LONG, QuotaRaise(config, 4 * GIB, LONG, "text").run())
        assert not members.has_alarm
        assert not any(host.settings for host in records.hosts())
