"""The cluster as its hosts describe it while no coordinator can be used. `doctor`, `status` and `restore` share it.

Nothing is assumed about a host that does not answer: it may lead, or know of a restore that the others have missed.
"""

import asyncio
import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from kubefort.model.hosts.coordinators import ReplicaStatus
from kubefort.model.reports.etcd_status import EtcdMember
from kubefort.system import startup

from kfctl.local import probes
from kfctl.local.probes import AddressResponse, LocalState


@dataclass(frozen=True)
class ClusterView:
    """What the control-plane hosts have answered.

    Attributes:
        host: The name of this host.
        answers: By the name of the host. A member of the cluster that is listed here has answered itself.
        is_member: This host has joined the cluster, or has its etcd data.
        has_replica: This host runs one of several coordinators.
        etcd: The etcd members, or None if they could not be asked.
        moved_to: Name → address, for the hosts that have answered at the address of another one.
        uptime_s: The seconds since this host has booted.
    """

    host: str
    answers: Mapping[str, AddressResponse] = field(default_factory=dict)
    is_member: bool = True
    has_replica: bool = False
    etcd: tuple[EtcdMember, ...] | None = None
    moved_to: Mapping[str, str] = field(default_factory=dict)
    uptime_s: float = math.inf

    @property
    def up(self) -> list[str]:
        """The hosts that run.

        A host that is not a member may be on another network, where unrelated machines have the same addresses.
        It therefore counts only the hosts that show a certificate of the cluster.
        """
        return [
            name for name, answer in self.answers.items() if answer.verified or (answer.reachable and self.is_member)
        ]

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
        return {name: answer.replica for name, answer in self.answers.items() if answer.replica}

    @property
    def silent(self) -> list[str]:
        """The other hosts that have said nothing about a leader or their copy, whether they are up or down."""
        return [name for name in self.answers if name not in self.copies and name != self.host]

    @property
    def with_leader(self) -> list[str]:
        """The hosts whose coordinator serves, follows a leader, or is about to take over."""
        hosts = []
        for name, answer in self.answers.items():
            replica = answer.replica
            sees_leader = replica is not None and replica.sees_leader
            is_other_taking_over = replica is not None and replica.taking_over and name != self.host
            if answer.serving or sees_leader or is_other_taking_over:
                hosts.append(name)
        return hosts

    @property
    def rejecting(self) -> list[str]:
        """The hosts that do not accept this one as a control-plane host, although it considers itself one."""
        is_control_plane = self.host in self.answers
        if not is_control_plane:
            return []
        return [name for name, answer in self.answers.items() if answer.rejects]

    @property
    def newest(self) -> str | None:
        """The host with the best copy of the coordinator state, or None if no copy is known.

        A host that has begun to take over comes first, then the newest copy, and among equal copies this host's.
        """
        copies = self.copies
        return max(
            copies, key=lambda name: (copies[name].taking_over, copies[name].position, name == self.host), default=None
        )

    @property
    def keep_off(self) -> list[str]:
        """The hosts that are down, and that are known to be revoked, removed or left out of a restore."""
        if any(copy.taking_over for copy in self.copies.values()):
            return self.down
        if self.newest is None:
            return []
        newest_copy = self.copies[self.newest]
        return [name for name in self.down if name in newest_copy.keep_off or name not in newest_copy.control_planes]


def _by_answering_host(
    addresses: Mapping[str, str], answers: Mapping[str, AddressResponse]
) -> tuple[dict[str, AddressResponse], dict[str, str]]:
    """Return the answers by the host that gave them, instead of the host that was asked, and ClusterView.moved_to."""
    by_host = dict(answers)
    answered_for: dict[str, str] = {}
    for asked, answer in answers.items():
        if answer.replica is not None and answer.replica.host in answers and answer.replica.host != asked:
            answered_for[answer.replica.host] = asked
            by_host[asked] = AddressResponse()
    for name, asked in answered_for.items():
        by_host[name] = answers[asked]
    return by_host, {name: addresses[asked] for name, asked in answered_for.items()}


async def gather(
    local: LocalState, extra_hosts: Mapping[str, str] | None = None, extra_cas: str = "", *, is_member: bool = True
) -> ClusterView:
    """Ask the control-plane hosts that this host knows and `extra_hosts` (name → address), then any that they know.

    `extra_cas` has further CA certificates (PEM) of the cluster. Each round takes about 6 seconds if hosts are silent.
    """
    stored = local.stored
    has_replica = local.state == "replica"
    cas = "\n".join((extra_cas, local.ca, stored.cas if stored else ""))

    async def ask_all(hosts: Mapping[str, str]) -> dict[str, AddressResponse]:
        answers = await asyncio.gather(*(probes.ask(address, cas) for address in hosts.values()))
        return dict(zip(hosts, answers, strict=True))

    async def ask_etcd() -> tuple[EtcdMember, ...] | None:
        return await probes.etcd_members() if has_replica else None

    hosts = dict(extra_hosts or {})
    if stored is not None:
        hosts.update(stored.replica.control_planes)
    if local.spec is not None:
        hosts.update({host.name: host.address for host in local.spec.control_planes()})
    etcd_members, answers = await asyncio.gather(ask_etcd(), ask_all(hosts))
    answers, moved_to = _by_answering_host(hosts, answers)
    if is_member and local.host in answers:
        # This host is up and knows its copy, even if it has lost its address or its coordinator has stopped.
        own_answer = answers[local.host]
        stored_copy = stored.replica if stored else None
        answers[local.host] = replace(own_answer, reachable=True, replica=own_answer.replica or stored_copy)
    view = ClusterView(
        local.host,
        answers,
        is_member=is_member,
        has_replica=has_replica,
        etcd=etcd_members,
        moved_to=moved_to,
        uptime_s=startup.age_s(),
    )
    if view.newest is None:
        return view
    # The newest copy of the coordinator state may list hosts that this host does not know. Ask them too.
    newest_copy = view.copies[view.newest]
    unasked_hosts = {name: address for name, address in newest_copy.control_planes.items() if name not in hosts}
    return replace(view, answers=answers | await ask_all(unasked_hosts))
