"""The cluster as its hosts describe it while no coordinator can be used. `doctor`, `status` and `restore` share it.

A host that says nothing is never taken to agree: it may lead, or know of a restore that the others have missed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from kubefort.model.hosts.coordinators import ReplicaStatus
from kubefort.model.reports.etcd_status import EtcdMember

from kfctl.local import probes
from kfctl.local.probes import AddressResponse, Own


@dataclass(frozen=True)
class ClusterView:
    """What the control-plane hosts have answered.

    Attributes:
        host: The name of this host.
        answers: By the name of the host. A member of the cluster that is listed here has answered itself.
        is_member: This host has joined the cluster, or has its etcd data.
        has_replica: This host runs one of several coordinators.
        etcd: The etcd members, or None if they could not be asked.
    """

    host: str
    answers: Mapping[str, AddressResponse] = field(default_factory=dict)
    is_member: bool = True
    has_replica: bool = False
    etcd: tuple[EtcdMember, ...] | None = None

    @property
    def up(self) -> list[str]:
        """The hosts that run. A new host may be on another network, whose machines can have the same addresses."""
        return [name for name, each in self.answers.items() if each.verified or (each.reachable and self.is_member)]

    @property
    def down(self) -> list[str]:
        """The hosts that are off, or cut off from this one."""
        return [name for name in self.answers if name not in self.up]

    @property
    def has_majority(self) -> bool:
        """Whether enough hosts run for etcd to have quorum."""
        return len(self.up) > len(self.down)

    @property
    def copies(self) -> dict[str, ReplicaStatus]:
        """What each host has said about its copy of the coordinator state."""
        return {name: each.replica for name, each in self.answers.items() if each.replica}

    @property
    def silent(self) -> list[str]:
        """The other hosts that have said nothing about a leader or their copy, whether they are up or down."""
        return [name for name in self.answers if name not in self.copies and name != self.host]

    @property
    def with_leader(self) -> list[str]:
        """The hosts whose coordinator serves, follows a leader, or is about to take over."""
        led = [name for name, each in self.copies.items() if each.sees_leader]
        led += [name for name, each in self.copies.items() if each.taking_over and name != self.host]
        return [name for name, each in self.answers.items() if each.serving or name in led]

    @property
    def rejecting(self) -> list[str]:
        """The hosts that do not know this one as the control-plane host that it takes itself for."""
        return [name for name, each in self.answers.items() if each.rejects and self.host in self.answers]

    @property
    def newest(self) -> str:
        """The host that has begun to take over, or else has the newest known copy, preferably this one; or ""."""
        ranks = {name: (each.taking_over, each.position, name == self.host) for name, each in self.copies.items()}
        return max(ranks, key=ranks.__getitem__, default="")

    @property
    def keep_off(self) -> list[str]:
        """The hosts that are down, and that are known to be revoked, removed or left out of a restore."""
        if any(each.taking_over for each in self.copies.values()):
            return self.down
        newest = self.copies.get(self.newest)
        return [name for name in self.down if newest and (name in newest.keep_off or name not in newest.control_planes)]


async def gather(own: Own, more: Mapping[str, str] | None = None, cas: str = "", is_member: bool = True) -> ClusterView:
    """Ask this host's control-plane hosts and `more` (name → address) at once, and then any that only they know.

    `cas` has further CA certificates (PEM) of the cluster. Takes about 6 seconds for each round if hosts are silent.
    """
    stored = own.stored
    answers = dict[str, AddressResponse]()
    cas = "\n".join((cas, own.ca, stored.cas if stored else ""))

    async def ask(name: str, address: str) -> None:
        answer = await probes.ask(address, cas)
        if name == own.host and is_member:  # also if it has lost its address, or its coordinator has stopped
            answer = replace(answer, reachable=True, replica=answer.replica or (stored.replica if stored else None))
        answers[name] = answer

    async def etcd() -> tuple[EtcdMember, ...] | None:
        return await probes.etcd_members() if own.state == "replica" else None

    hosts = {**(more or {}), **(stored.replica.control_planes if stored else {})}
    hosts |= {plane.name: plane.address for plane in own.spec.control_planes()} if own.spec else {}
    members, _ = await asyncio.gather(etcd(), asyncio.gather(*(ask(*each) for each in hosts.items())))
    view = ClusterView(own.host, answers, is_member, own.state == "replica", members)
    known = view.copies[view.newest].control_planes if view.newest else {}
    await asyncio.gather(*(ask(name, address) for name, address in known.items() if name not in hosts))
    return replace(view, answers={name: answers[name] for name in {**hosts, **known}})
