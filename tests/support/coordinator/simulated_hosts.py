"""Simulate three control-plane hosts and their etcd members for a coordinator without a server."""

import asyncio
from pathlib import Path
from typing import Any

import msgspec
from kubefort.model.hosts.spec import NodeSpec, VipKeyReference
from kubefort.model.hosts.status import Facts, NodeStatus
from kubefort.model.network.vip import HealthStatus, VipStatus
from kubefort.model.operations.operation import OperationState
from kubefort.model.settings.cluster import Cluster, VirtualIP
from kubefort.system.retry import within
from kubefort_coordinator.core.clients.etcd.client import EtcdClusterMember, MemberStatus
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.state.records.documents import ClusterRecord, CoordinatorSettings, HostRecord
from kubefort_coordinator.features.registry import with_features

from tests.support.coordinator.kinds import OPERATION_TYPES
from tests.support.vip.status import ACTIVE, BACKUP

HOSTS = ("cp1", "cp2", "cp3")


class Fleet:
    """Three control-plane hosts and a worker. Hosts in `deaf` ignore new specs, and those in `sick` are unhealthy."""

    def __init__(self, directory: Path, *, keys: bool = True, vip: bool = True) -> None:
        self.now = 1_800_000_000.0
        self.passed = 0.0
        self.coordinator = with_features(Coordinator(directory, clock=lambda: self.now, monotonic=lambda: self.passed))
        records = self.coordinator.records
        records.put_settings(CoordinatorSettings("192.0.2.1"))
        self.coordinator.pki.ensure_vip_key(1)
        records.put_cluster(
            ClusterRecord(
                Cluster("v1.36.2", vip=VirtualIP("192.0.2.100") if vip else None),
                "cp1",
                bootstrapped=True,
                vip_keys=(VipKeyReference(1, "vip-key-1"),) if keys else (),
                vip_rotated=self.now,
            )
        )
        for index, name in enumerate((*HOSTS, "w1")):
            facts = Facts(hostname=name, machine_id=name, address=f"192.0.2.{index + 1}")
            role = "worker" if name == "w1" else "control-plane"
            records.put_host(HostRecord(name, role, facts.address, facts, index, stage="node"))  # type: ignore[arg-type]
            self.coordinator.sessions.connected(name)
        self.coordinator.publisher.publish()
        self.holder = "cp1"
        self.deaf: set[str] = set()
        self.sick: set[str] = set()
        self.history: list[tuple[str, tuple[int, ...], int | None, str]] = []
        self.runner = Runner(self.coordinator, OPERATION_TYPES)
        self.tasks = [asyncio.create_task(self.runner.run()), asyncio.create_task(self.apply_specs())]

    async def close(self) -> None:
        for task in self.tasks:
            task.cancel()
        await asyncio.wait(self.tasks)
        self.coordinator.close()

    async def apply_specs(self) -> None:
        """Make every host that is not in `deaf` apply each new spec."""
        done: dict[str, NodeSpec] = {}
        while True:
            seen = self.coordinator.changed.count
            for name in (*HOSTS, "w1"):
                spec = self.coordinator.publisher.spec(name)
                if name not in self.deaf and done.get(name) != spec:
                    done[name] = spec
                    self.take_up(name, spec)
            await self.coordinator.changed.wait(seen)

    def take_up(self, name: str, spec: NodeSpec) -> None:
        if spec.vip_holder == name and name not in self.sick and self.holder != name:
            former, self.holder = self.holder, name
            self.report(former)
        self.report(name, spec)

    def report(self, name: str, spec: NodeSpec | None = None, **changes: Any) -> None:
        spec = spec or self.coordinator.publisher.spec(name)
        vip = msgspec.to_builtins(msgspec.structs.replace(self.vip(name, spec), **changes))
        if name != "w1" and (not self.history or self.history[-1][1:] != self.state(spec)):
            self.history.append((name, *self.state(spec)))
        status = NodeStatus(spec.generation, True, self.coordinator.records.require_host(name).facts, vip=vip)
        self.coordinator.sessions.status(name, status if name != "w1" else msgspec.structs.replace(status, vip={}))

    def state(self, spec: NodeSpec) -> tuple[tuple[int, ...], int | None, str]:
        sent = (
            None if not spec.vip_keys or spec.vip_auth == "receive-only" else spec.vip_send_key or spec.vip_keys[-1].id
        )
        return tuple(key.id for key in spec.vip_keys), sent, spec.vip_auth if spec.vip_keys else "off"

    def vip(self, name: str, spec: NodeSpec) -> VipStatus:
        ids, sent, mode = self.state(spec)
        return msgspec.structs.replace(
            ACTIVE if self.holder == name else BACKUP,
            priority=254,
            auth_mode=mode,
            auth_send_key_id=sent,
            auth_key_ids=ids,
            health=HealthStatus(healthy=name not in self.sick, reason="answers 200"),
        )

    async def until_reported(self) -> None:
        while any(self.coordinator.sessions.session(name).status is None for name in HOSTS):
            await self.coordinator.changed.wait(self.coordinator.changed.count)

    async def end(self, id: str) -> OperationState:
        return [state async for state in self.runner.watch(id)][-1]

    async def waits(self, id: str, what: str = "") -> None:
        """Wait until an operation is waiting, for exactly `what` if that is given."""

        async def wait() -> None:
            async for state in self.runner.watch(id):
                if any(
                    phase.waiting_for and (what or phase.waiting_for) == phase.waiting_for for phase in state.phases
                ):
                    return
            raise AssertionError(f"{id} ended: {self.runner.state(id)}")

        await within(30.0, wait())

    @property
    def record(self) -> ClusterRecord:
        return self.coordinator.records.require_cluster()


class Etcd:
    """etcd members on cp1, cp2 and cp3, with the IDs 1, 2 and 3."""

    ids: tuple[int, ...] = (1, 2, 3)

    def __init__(self, leader: int = 1, sick: tuple[int, ...] = ()) -> None:
        self.leader, self.sick, self.moves = leader, sick, list[int]()

    async def __aenter__(self) -> Etcd:
        return self

    async def __aexit__(self, *_: object) -> None:
        return None

    async def members(self) -> tuple[EtcdClusterMember, ...]:
        def member(id: int) -> EtcdClusterMember:
            return EtcdClusterMember(
                id, f"cp{id}", (f"https://192.0.2.{id}:2380",), (f"https://192.0.2.{id}:2379",), False
            )

        return tuple(member(id) for id in self.ids)

    async def status(self, endpoint: str) -> MemberStatus:
        id = int(endpoint.rpartition(":")[0].rpartition(".")[2])
        errors = ("alarm",) if id in self.sick else ()
        return MemberStatus(endpoint, id, "3.6.13", 1, self.leader, 1, 1, False, errors)

    async def move_leader(self, endpoint: str, id: int) -> None:
        self.moves.append(id)
        self.leader = id
