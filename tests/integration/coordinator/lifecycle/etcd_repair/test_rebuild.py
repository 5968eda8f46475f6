"""Automatic repair of three real etcd members: rebuilding a member that lost its data, and freeing space."""

import asyncio
import contextlib
import os
import shutil
import signal
import socket
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from kubefort.errors import KubefortError, Unavailable
from kubefort.model.hosts.spec import EtcdMembership, NodeSpec
from kubefort.model.hosts.status import Condition, Facts, NodeStatus
from kubefort.model.operations.operation import ConfigureArguments
from kubefort.model.reports.crash_signatures import termination_log
from kubefort.model.settings import etcd_quota
from kubefort.model.settings.cluster import Cluster, ComponentSettings
from kubefort.pki import identity
from kubefort.system import paths
from kubefort.system.paths import ETCD_DATA
from kubefort.system.supervisor import Supervisor
from kubefort_agent.core.resources.etcd_origin import EtcdOrigin
from kubefort_agent.system import Host
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.daemon import scheduler
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.state.records.documents import ClusterRecord, CoordinatorSettings, HostRecord
from kubefort_coordinator.lifecycle.etcd_repair import contents, defragment_phases, space
from kubefort_coordinator.lifecycle.etcd_repair import decision as etcd_repair
from kubefort_coordinator.lifecycle.hosts.etcd_members import peer_url
from kubefort_coordinator.lifecycle.replication import full_etcd
from kubefort_coordinator.registry import with_features

from tests.support.coordinator.control_plane import ControlPlane
from tests.support.coordinator.kinds import OPERATION_TYPES
from tests.support.servers.binaries import etcd
from tests.support.servers.processes import Process, eventually

pytestmark = pytest.mark.e2e

NAMES = ("cp1", "cp2", "cp3")
VALUE = b"x" * 1000
QUOTA = 16 << 20


class Agent:
    """Runs only the etcd member of a host, and restarts it whenever it exits."""

    def __init__(self, coordinator: Coordinator, name: str, directory: Path) -> None:
        self.coordinator, self.name, self.directory = coordinator, name, directory
        self.host = Host(root=directory / name)
        for path in ("proc", "var/lib/etcd"):
            self.host.path(path).mkdir(parents=True)
        self.data, self.log = self.host.path(ETCD_DATA), directory / f"{name}.log"
        self.process: Process | None = None
        self.free_mib: int | None = None
        self.quota: int | None = QUOTA

    async def obey(self) -> None:
        while True:
            spec = self.coordinator.publisher.spec(self.name)
            if self.quota != etcd_quota.quota_bytes(spec.cluster):
                self.quota = etcd_quota.quota_bytes(spec.cluster)
                self.kill()
            if spec.etcd is None:
                self.kill()
            elif self.process is None or not self.process.running:
                origin = EtcdOrigin(spec.etcd.token, self.name, "")
                if spec.etcd.token and await origin.diff(self.host):
                    await origin.apply(self.host)
                self.process = self.start(spec, spec.etcd)
            conditions = (await self.condition(),) if spec.etcd is not None else ()
            facts = self.coordinator.records.require_host(self.name).facts
            status = NodeStatus(spec.generation, True, facts, conditions, etcd_free_mib=self.free_mib)
            self.coordinator.sessions.status(self.name, status)
            await self.coordinator.changed.wait(self.coordinator.changed.count, 0.3)

    def start(self, spec: NodeSpec, membership: EtcdMembership) -> Process:
        client, peer = (f"https://{spec.node.address}:{port}" for port in (2379, 2380))
        members = ",".join(f"{name}={url}" for name, url in membership.initial_cluster)
        argv = [str(etcd()), f"--name={self.name}", f"--data-dir={self.data}", "--election-timeout=3000"]
        argv += [f"--quota-backend-bytes={self.quota}"]
        argv += [f"--initial-cluster={members}", f"--initial-cluster-state={membership.initial_cluster_state}"]
        argv += [f"--listen-client-urls={client}", f"--advertise-client-urls={client}"]
        argv += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
        for prefix in ("", "peer-"):
            argv += [f"--{prefix}trusted-ca-file={self.directory}/ca.crt", f"--{prefix}client-cert-auth"]
            argv += [f"--{prefix}cert-file={self.directory}/tls.crt", f"--{prefix}key-file={self.directory}/tls.key"]
        return Process(self.log, *argv)

    async def condition(self) -> Condition:
        host = self.coordinator.records.require_host(self.name)
        async with self.coordinator.etcd(host) as client:
            with contextlib.suppress(KubefortError):
                status = await client.status(client.endpoints[0])
                return Condition("etcd", status.leader != 0 and not status.errors)
        return Condition("etcd", False, log=termination_log("etcd", self.log.read_text(errors="replace").splitlines()))

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()


class Hosts:
    """Three control-plane hosts on loopback, and their coordinator."""

    def __init__(self, directory: Path) -> None:
        self.coordinator = with_features(Coordinator(directory / "coordinator"))
        records, pki = self.coordinator.records, self.coordinator.pki
        records.put_settings(CoordinatorSettings("127.0.0.1"))
        pki.ensure_fleet_ca()
        pki.ensure_cluster_keys("ECDSA-P256")
        components = {"etcd": ComponentSettings(extra_args={"quota-backend-bytes": str(QUOTA)})}
        records.put_cluster(ClusterRecord(Cluster("v1.36.2", components=components), "cp1", bootstrapped=True))
        network = f"127.{1 + os.getpid() % 250}.{os.getpid() // 250 % 250}"
        addresses = tuple(f"{network}.{number}" for number in (1, 2, 3))
        hosts = [
            HostRecord(name, "control-plane", address, Facts(name, name, address), index, "node", joined=True)
            for index, (name, address) in enumerate(zip(NAMES, addresses, strict=True))
        ]
        membership = EtcdMembership(tuple((host.name, peer_url(host)) for host in hosts), "new")
        for host in hosts:
            records.put_host(host)
            self.coordinator.publisher.update_host(host.name, etcd=membership)
            self.coordinator.sessions.connected(host.name)
        key = identity.new_key()
        signed = pki.cluster_ca("etcd").sign(
            identity.new_csr(key, "member"),
            "member",
            (),
            usages=("server", "client"),
            dns_names=(),
            ip_addresses=(*addresses, "127.0.0.1"),
        )
        for name, content in {"ca.crt": pki.cluster_ca("etcd").certificate, "tls.crt": signed, "tls.key": key}.items():
            (directory / name).write_text(content)
        self.kubernetes = ControlPlane()
        self.kubernetes.follow(self.coordinator)
        del self.coordinator.etcd  # the members are real
        self.agents = {name: Agent(self.coordinator, name, directory) for name in NAMES}
        self.runner = Runner(self.coordinator, OPERATION_TYPES)
        self.coordinator.memory(Supervisor).time_scale = 0.02
        work = (self.runner.run(), scheduler.Scheduler(self.coordinator, self.runner).run())
        self.tasks = [asyncio.create_task(each) for each in (*work, *(a.obey() for a in self.agents.values()))]

    async def close(self) -> None:
        for task in self.tasks:
            task.cancel()
        await asyncio.wait(self.tasks)
        for agent in self.agents.values():
            agent.kill()
        self.coordinator.close()

    async def healthy(self) -> None:
        assert [view.healthy for view in etcd_repair.reported(self.coordinator).values()] == [True] * 3

    async def fill(self) -> None:
        """Write until etcd is full."""
        async with self.coordinator.etcd() as client:

            async def write() -> None:
                for _ in range(60):
                    await client.put("/registry/events/a", VALUE * 500)

            with pytest.raises(KubefortError, match="database space exceeded"):
                await eventually(write, but=Unavailable)

    async def fill_with_objects(self) -> None:
        """Create custom resources until etcd is full, so that no defragmentation can help."""
        async with self.coordinator.etcd() as client:

            async def write() -> None:
                for number in range(200):
                    await client.put(f"/registry/example.com/widgets/default/{number:03}", VALUE * 200)

            with pytest.raises(KubefortError, match="database space exceeded"):
                await eventually(write, but=Unavailable)

    def raise_quota(self) -> str:
        """Begin to double the quota, and return the ID of the operation."""
        settings = etcd_quota.with_quota(ComponentSettings(), 2 * QUOTA)
        return self.runner.begin("configure", ConfigureArguments(components={"etcd": settings})).id

    async def ended(self, status: str) -> None:
        assert [state.status for state in self.runner.states()] == [status], self.runner.states()

    async def lose(self, *names: str) -> None:
        """Truncate the members' databases after the first page."""
        survivor = next(name for name in NAMES if name not in names)
        async with self.coordinator.etcd() as client:
            members = {member.name: member.id for member in await client.members()}
            for endpoint in client.endpoints:
                await eventually(partial(client.move_leader, endpoint, members[survivor]), but=KubefortError)
        for name in names:
            self.agents[name].kill()
            os.truncate(self.agents[name].data / "member/snap/db", 4096)


@pytest.fixture
async def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Hosts]:
    monkeypatch.setattr(etcd_repair, "CONFIRM_S", 1.0)
    made = Hosts(tmp_path)
    try:
        with made.kubernetes.answering():
            await eventually(made.healthy)
            yield made
    finally:
        await made.close()


@pytest.mark.timeout(400)
async def test_a_lost_member_is_rebuilt_and_two_lost_ones_are_not_touched(hosts: Hosts) -> None:
    coordinator = hosts.coordinator
    async with coordinator.etcd() as client:
        await eventually(lambda: client.put("kept", VALUE), but=Unavailable)
        before = {member.name: member.id for member in await client.members()}
    await hosts.lose("cp2")

    async def rebuilt() -> None:
        assert [state.status for state in hosts.runner.states()] == ["succeeded"], [
            phase.waiting_for for state in hosts.runner.states() for phase in state.phases
        ]

    await eventually(rebuilt, seconds=120)
    await eventually(hosts.healthy)
    async with coordinator.etcd(coordinator.records.require_host("cp2")) as client:
        after = await client.members()
        assert await client.get("kept") == VALUE
    assert [(member.name, member.is_learner) for member in after] == [(name, False) for name in NAMES]
    assert {member.name for member in after if member.id != before[member.name]} == {"cp2"}
    (old,) = hosts.agents["cp2"].data.glob("member.before-*")
    assert (old / "snap/db").stat().st_size == 4096

    await hosts.lose("cp1", "cp3")

    async def both_lost() -> None:
        assert etcd_repair.damage(coordinator, "cp1")
        assert etcd_repair.damage(coordinator, "cp3")
        assert (
            min(coordinator.timers.elapsed("etcd-data-lost", name) for name in ("cp1", "cp3")) > etcd_repair.CONFIRM_S
        )

    await eventually(both_lost)
    assert etcd_repair.member_to_rebuild(coordinator) is None
    assert len(hosts.runner.states()) == 1
    assert all((hosts.agents[name].data / "member/snap/db").exists() for name in NAMES)
    assert not [*hosts.agents["cp1"].data.glob("member.before-*")]


@pytest.mark.timeout(400)
async def test_full_database_is_defragmented_and_accepts_writes_again(hosts: Hosts) -> None:
    async with hosts.coordinator.etcd() as client:
        await hosts.fill()
        full = [await client.status(url) for url in client.endpoints]
        await eventually(partial(hosts.ended, "succeeded"), seconds=120)
        assert await client.full_members() == ()
        await client.put("/registry/events/b", VALUE)
        for before in full:
            assert (await client.status(before.endpoint)).db_size < before.db_size / 4
    events = {event.reason: event.message for _, event in hosts.coordinator.records.events()}
    assert "the largest kinds are events (0.5 MiB in 1 key)" in events["EtcdNoSpace"]
    assert "EtcdSpaceFreed" in events


@pytest.mark.timeout(400)
async def test_a_member_that_hangs_does_not_keep_the_others_full(hosts: Hosts) -> None:
    async with hosts.coordinator.etcd(*hosts.coordinator.hosts.control_planes()[1:]) as client:
        members = {member.name: member for member in await client.members()}
        await eventually(
            partial(client.move_leader, members["cp1"].client_urls[0], members["cp2"].id), but=KubefortError
        )
        hung = hosts.agents["cp1"].process
        assert hung is not None
        os.kill(hung.pid, signal.SIGSTOP)
        await hosts.fill()
        await eventually(partial(hosts.ended, "succeeded"), seconds=300)
        await client.put("/registry/events/b", VALUE)


@pytest.mark.timeout(400)
async def test_without_a_leader_each_coordinator_defragments_its_own_member_and_those_without_one(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts.tasks[1].cancel()  # the scheduler
    await hosts.fill()
    records, disk = hosts.coordinator.records, SimpleNamespace(free=0)
    addresses = tuple(each.address for each in records.control_plane_hosts())
    monkeypatch.setattr(paths, "ETCD_DATA", hosts.agents["cp1"].data)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    async with hosts.coordinator.etcd() as client:

        async def turn(address: str) -> bool:
            config: Any = SimpleNamespace(address=address, addresses=addresses)
            await full_etcd._free_space(client, records, config, set())
            return bool(await client.full_members())

        with pytest.raises(KubefortError):
            await turn(addresses[0])
        disk.free = 1 << 30
        with socket.create_server((addresses[1], 0)) as follower:  # the third coordinator is down
            monkeypatch.setattr(paths, "METRICS_PORT", follower.getsockname()[1])
            assert [await turn(each) for each in addresses[:2]] == [True, False]


@pytest.mark.timeout(400)
async def test_a_higher_quota_leads_out_of_an_etcd_that_is_full_of_objects(hosts: Hosts) -> None:
    coordinator = hosts.coordinator
    await hosts.fill_with_objects()
    (finding,) = await space.check(coordinator)
    assert finding.detail.startswith("the largest kinds are example.com/widgets (")
    assert [fix.arguments for fix in finding.fixes] == [("kfctl", "etcd", "defrag", "--quota", "32Mi")]

    hosts.agents["cp3"].free_mib = 100

    async def reported() -> None:
        assert defragment_phases.free_bytes(coordinator) == {"cp3": (hosts.agents["cp3"].free_mib or 0) << 20}

    async def first_phase_is(id: str, status: str) -> None:
        assert hosts.runner.state(id).phases[0].status == status, hosts.runner.state(id)

    await eventually(reported)
    id = hosts.raise_quota()
    await eventually(partial(first_phase_is, id, "failed"), seconds=120)
    assert [agent.quota for agent in hosts.agents.values()] == [QUOTA] * 3

    # While one member hangs, no other may stop.
    hosts.agents["cp3"].free_mib = 1000
    await eventually(reported)
    hung = hosts.agents["cp2"].process
    assert hung is not None
    os.kill(hung.pid, signal.SIGSTOP)
    assert hosts.raise_quota() == id

    async def waits_for_cp2() -> None:
        assert "cp2" in hosts.runner.state(id).phases[0].waiting_for

    await eventually(waits_for_cp2, seconds=120)
    assert [agent.quota for agent in hosts.agents.values()] == [QUOTA] * 3
    os.kill(hung.pid, signal.SIGCONT)

    await eventually(partial(first_phase_is, id, "done"), seconds=240)
    assert [agent.quota for agent in hosts.agents.values()] == [2 * QUOTA] * 3
    async with coordinator.etcd() as client:
        await client.put("/registry/events/b", VALUE * 500)
        assert await client.full_members() == ()
    assert await space.check(coordinator) == []


@pytest.mark.timeout(400)
async def test_without_a_leader_the_alarm_stays_unless_there_is_headroom(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts.tasks[1].cancel()  # the scheduler
    await hosts.fill_with_objects()
    monkeypatch.setattr(paths, "ETCD_DATA", hosts.agents["cp1"].data)
    records = hosts.coordinator.records
    config: Any = SimpleNamespace(address=records.require_host("cp1").address, addresses=())
    async with hosts.coordinator.etcd() as client:
        for endpoint in client.endpoints:
            await client.defragment(endpoint, 60)
        size = max([(await client.status(endpoint)).db_size for endpoint in client.endpoints])
        # With this quota a request would fit, but little more. The agents get no new spec.
        settings = etcd_quota.with_quota(ComponentSettings(), size + (2 << 20))
        records.put_cluster(ClusterRecord(Cluster("v1.36.2", components={"etcd": settings}), "cp1", bootstrapped=True))
        with pytest.raises(KubefortError, match="etcd is still full"):
            await full_etcd._free_space(client, records, config, set())
        assert await client.full_members()


async def test_kinds_are_measured_by_bytes_whatever_their_keys_are_called(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    values = {f"/registry/events/default/{number}": 100 for number in range(60)}
    values |= {f"/registry/configmaps/a/{number}": 10 for number in range(40)}
    values |= {f"/registry/configmaps/z/{number:02}": 50_000 for number in range(40)}
    values |= {
        "/registry/example.com/widgets/one": 900_000,
        "/registry/example.com/widgets.x/one": 1,
        "/registry/minions/cp1": 70_000,
        "/kubefort/1/log/1/0": 500_000,
        "/registry/\x1b[2J`reboot`/x": 30_000,
        "/registry/flat": 1,
        "compact_rev_key": 1,
    }
    async with hosts.coordinator.etcd() as client:
        hosts.tasks[1].cancel()  # the scheduler, which writes a key of its own
        await eventually(partial(client.delete_prefix, "/kubefort"), but=Unavailable)
        for key, size in values.items():
            await eventually(partial(client.put, key, b"x" * size), but=Unavailable)
        kinds = await contents.largest_kinds(client)
        assert [(kind.name, kind.keys, kind.is_estimate) for kind in kinds] == [
            ("configmaps", 80, False),
            ("example.com/widgets", 1, False),
            (contents.OWN_STATE, 1, False),
            ("nodes", 1, False),
            (contents.OTHER_KEYS, 4, False),
            ("events", 60, False),
        ]
        assert sum(kind.size for kind in kinds) == sum(len(key) + size for key, size in values.items())

        # The first namespace is not typical, and the budget ends within the second one.
        monkeypatch.setattr(contents, "READ_BYTES", 2_000_000)
        estimate = (await contents.largest_kinds(client))[0]
        assert (estimate.name, estimate.keys, estimate.is_estimate) == ("configmaps", 80, True)
        assert estimate.size == pytest.approx(kinds[0].size, rel=0.01)

        monkeypatch.setattr(contents, "READ_BYTES", 1 << 30)
        monkeypatch.setattr(contents, "MAX_KINDS", 2)
        assert sum(kind.keys for kind in await contents.largest_kinds(client)) == len(values)
