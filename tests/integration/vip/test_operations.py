"""Test the coordinator's VIP operations against real kubefort-vip processes, configured as the agent does it."""

import asyncio
import json
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import msgspec
import pytest
from kubefort.model.hosts.spec import NodeSpec, VipKeyReference
from kubefort.model.hosts.status import Facts, NodeStatus
from kubefort.model.network import vip
from kubefort.model.operations.operation import OperationState, VipMoveArguments, VipRotateKeyArguments
from kubefort.model.settings.cluster import Cluster, VirtualIP
from kubefort.system.retry import within
from kubefort_agent import system
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.features.virtual_ip.resources import vip_file
from kubefort_agent.features.virtual_ip.vip_status import VipWatcher
from kubefort_agent.vip import client
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.state.records.documents import ClusterRecord, CoordinatorSettings, HostRecord
from kubefort_coordinator.registry import with_features

from tests.support.coordinator.kinds import OPERATION_TYPES
from tests.support.netns.hosts import VIP, Host, Lab, wait_for
from tests.support.netns.traffic import serve, traffic

VIRTUAL = VirtualIP(VIP)


class VipCluster:
    """A real coordinator and three hosts, each with only the VIP part of an agent."""

    def __init__(self, lab: Lab, directory: Path, *, keys: bool) -> None:
        self.lab, self.directory = lab, directory
        self.coordinator = with_features(Coordinator(directory / "coordinator"))
        records = self.coordinator.records
        records.put_settings(CoordinatorSettings("10.99.0.1"))
        record = ClusterRecord(Cluster("v1.36.2", vip=VIRTUAL), "cp1", bootstrapped=True)
        if keys:
            record = msgspec.structs.replace(
                record, vip_keys=(VipKeyReference(1, self.coordinator.pki.ensure_vip_key(1)),)
            )
        records.put_cluster(record)
        self.hosts: dict[str, Host] = {}
        self.applied: dict[str, NodeSpec] = {}
        self.reports: dict[str, StatusReporter] = {}
        self.watches: dict[str, VipWatcher] = {}
        for index in range(3):
            host = lab.host()
            name = f"cp{host.number}"
            self.hosts[name] = host
            facts = Facts(hostname=name, machine_id=name, address=host.address)
            records.put_host(HostRecord(name, "control-plane", host.address, facts, index, stage="node"))
            self.coordinator.sessions.connected(name)
            self.reports[name] = report = StatusReporter(name)
            self.watches[name] = VipWatcher(
                Scope(system.Host(), report, partial(self.coordinator.publisher.spec, name))
            )
        self.coordinator.publisher.publish()
        for name in self.hosts:
            self.apply_spec(name, self.coordinator.publisher.spec(name))

    def apply_spec(self, name: str, spec: NodeSpec) -> None:
        """Replace the configuration file without signalling kubefort-vip, as the agent does."""
        secrets = {key.id: self.coordinator.pki.secret(key.secret).hex() for key in spec.vip_keys}
        made = msgspec.structs.replace(vip_file(spec, VIRTUAL, "eth0", secrets), health=None)
        path = self.hosts[name].config.with_suffix(".new")
        path.write_bytes(vip.encode(made))
        path.rename(self.hosts[name].config)
        self.applied[name] = spec

    async def agents(self) -> None:
        while True:
            for name in self.hosts:
                spec = self.coordinator.publisher.spec(name)
                if spec != self.applied[name]:
                    self.apply_spec(name, spec)
                with pytest.MonkeyPatch.context() as patch:
                    patch.setattr(client, "status", partial(client.status, self.hosts[name].run_dir / "vip.sock"))
                    await self.watches[name].check()
                facts = self.coordinator.records.require_host(name).facts
                found = self.reports[name].status().vip
                self.coordinator.sessions.status(name, NodeStatus(spec.generation, True, facts, vip=found))
            await asyncio.sleep(0.1)

    async def perform(self, kind: str, arguments: VipMoveArguments | VipRotateKeyArguments) -> OperationState:
        id = self.runner.begin(kind, arguments).id

        async def end() -> OperationState:
            return [state async for state in self.runner.watch(id)][-1]

        return await within(60.0, end())

    async def start(self) -> None:
        for host in self.hosts.values():
            host.start()
        await asyncio.to_thread(self.lab.wait_holder, 1)
        self.runner = Runner(self.coordinator, OPERATION_TYPES)
        self.tasks = [asyncio.create_task(self.agents()), asyncio.create_task(self.runner.run())]
        while any(self.coordinator.sessions.session(name).status is None for name in self.hosts):
            await asyncio.sleep(0.05)

    def reported(self, name: str) -> list[str]:
        """Return the reasons of the events that a host's agent reported."""
        return [event.reason for event in self.reports[name].events]

    async def close(self) -> None:
        for task in self.tasks:
            task.cancel()
        await asyncio.wait(self.tasks)
        self.coordinator.close()


@pytest.fixture
async def cluster(lab: Lab, tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[VipCluster]:
    result = VipCluster(lab, tmp_path, keys=getattr(request, "param", True))
    await result.start()
    yield result
    await result.close()


@pytest.mark.alone
async def test_move_drops_no_request_or_connection(cluster: VipCluster) -> None:
    for host in cluster.hosts.values():
        serve(host)
    running = traffic(cluster.lab.host(), VIP)
    state = await cluster.perform("vip-move", VipMoveArguments("cp2"))
    assert state.status == "succeeded", state
    assert cluster.lab.holders() == [2]
    await asyncio.sleep(1)
    assert cluster.reported("cp1") == ["VipAcquired", "VipReleased"]
    assert cluster.reported("cp2") == ["VipAcquired"]
    assert "priority 254 (local priority 253)" in cluster.reports["cp1"].events[-1].message
    output, _ = running.communicate("\n", timeout=30)
    reported = json.loads(output)
    assert reported["errors"] == []
    assert reported["before"] == reported["after"] == ["1"] * 21
    assert reported["requests"].get("1", 0) > 10
    assert reported["requests"].get("2", 0) > 10


async def test_moves_rotate_through_the_hosts_and_no_host_takes_the_vip_back(cluster: VipCluster) -> None:
    for number, arguments in ((3, VipMoveArguments("cp3")), (1, VipMoveArguments()), (2, VipMoveArguments())):
        state = await cluster.perform("vip-move", arguments)
        assert state.status == "succeeded", state
        assert cluster.lab.holders() == [number]
        assert {cluster.coordinator.publisher.spec(name).vip_holder for name in cluster.hosts} == {""}

        def priorities_restored() -> bool:
            statuses = [host.status() for host in cluster.hosts.values()]
            return [status["priority"] for status in statuses] == [254, 253, 252]

        await asyncio.to_thread(wait_for, priorities_restored, "every host has its configured priority")
        received = sum(host.status()["received"] for host in cluster.hosts.values())
        more = lambda: sum(host.status()["received"] for host in cluster.hosts.values()) > received + 20  # noqa: B023, E731
        await asyncio.to_thread(wait_for, more, "ten advertisements")
        assert cluster.lab.holders() == [number]


@pytest.mark.parametrize("cluster", [True, False], indirect=True, ids=["rotation", "from-no-authentication"])
async def test_key_rotation_loses_no_advertisement(cluster: VipCluster) -> None:
    before = {name: host.status() for name, host in cluster.hosts.items()}
    state = await cluster.perform("vip-rotate-key", VipRotateKeyArguments())
    assert state.status == "succeeded", state
    key = cluster.coordinator.records.require_cluster().vip_keys[-1].id
    for name, host in cluster.hosts.items():
        status = host.status()
        assert (status["auth_mode"], status["auth_send_key_id"], status["auth_key_ids"]) == ("enforce", key, [key])
        assert status["transitions"] == before[name]["transitions"]
        assert status["rejected"] == {}
    assert cluster.lab.holders() == [1]
    # The backups accept advertisements that are signed with the new key.
    received = cluster.hosts["cp2"].status()["received"]
    wait_for(lambda: cluster.hosts["cp2"].status()["received"] > received + 3, "advertisements with the new key")
