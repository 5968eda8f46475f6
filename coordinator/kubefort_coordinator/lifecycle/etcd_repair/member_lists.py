"""Compare the member list of each etcd member with the others' lists and with the hosts, for `kfctl doctor`."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from kubefort import findings
from kubefort.errors import KubefortError
from kubefort.kubeadm.addresses import host_port
from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import Fix
from kubefort.model.reports.health import Finding
from kubefort.model.text import one_line
from kubefort.system.paths import PKI
from kubefort.system.retry import within

from kubefort_coordinator.core.clients.etcd.client import EtcdClusterMember
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle.hosts.etcd_members import member_of

TIMEOUT_S = 2.0
_OPERATIONS_THAT_CHANGE_MEMBERS = (
    "bootstrap",
    "adopt",
    "join",
    "reset",
    "rebuild-etcd",
    "restore",
    "etcd-restore",
    "set-address",
    "relocate",
)

Lists = Mapping[str, Sequence[EtcdClusterMember]]
"""Host → the members that its etcd lists."""


async def check(coordinator: Coordinator) -> list[Finding]:
    """Return the problems in etcd's member lists. A member that does not answer is ignored; other checks report it."""
    record = coordinator.records.cluster()
    if record is None or not record.bootstrapped or record.cluster.external_etcd or _is_changing(coordinator):
        return []

    async def list_members_on(host: HostRecord) -> Sequence[EtcdClusterMember] | None:
        with contextlib.suppress(KubefortError, TimeoutError):
            async with coordinator.etcd(host) as etcd:
                return await within(TIMEOUT_S, etcd.members())
        return None

    etcd_hosts = coordinator.hosts.control_planes("etcd")
    answers = await asyncio.gather(*(list_members_on(host) for host in etcd_hosts))
    lists = {host.name: members for host, members in zip(etcd_hosts, answers, strict=True) if members}
    if not lists or _is_changing(coordinator):  # an operation may have started meanwhile
        return []
    return list(differences(coordinator.records.control_plane_hosts(), lists))


def _is_changing(coordinator: Coordinator) -> bool:
    """Return whether a running operation may add, remove or move members, so that the lists differ for a while."""
    for operation in coordinator.records.running():
        if operation.state.kind in _OPERATIONS_THAT_CHANGE_MEMBERS and not coordinator.hosts.is_worker_join(operation):
            return True
    return False


def differences(hosts: Sequence[HostRecord], lists: Lists) -> Iterator[Finding]:
    """Yield the problems in the `lists`, of which there is at least one. `hosts` are all control-plane hosts."""
    majority_lists = _majority_lists(lists)
    for name in lists:
        if name not in majority_lists:
            yield _disagreement(name, can_rebuild=bool(majority_lists))
    if not majority_lists:
        return

    for host in hosts:
        if host.etcd is None:
            continue
        if problem := _problem_with_member_of(host, majority_lists):
            yield problem

    witness_name, members = next(iter(majority_lists.items()))  # any host of the majority will do
    witness = next(host for host in hosts if host.name == witness_name)
    members_on_hosts = {member_of(members, host) for host in hosts}
    for member in members:
        if member not in members_on_hosts:
            yield _foreign_member(member, witness)


def _majority_lists(lists: Lists) -> Lists:
    """Return the lists that have the same membership as more than half of all lists. Empty if there is no majority."""
    memberships = {name: _membership(members) for name, members in lists.items()}
    most_common, count = Counter(memberships.values()).most_common(1)[0]
    if 2 * count <= len(lists):
        return {}
    return {name: members for name, members in lists.items() if memberships[name] == most_common}


def _membership(members: Sequence[EtcdClusterMember]) -> frozenset[object]:
    """Return what all lists must agree on. Names and client URLs are compared separately."""
    return frozenset((member.id, member.peer_urls, member.is_learner) for member in members)


def _disagreement(host: str, *, can_rebuild: bool) -> Finding:
    steps = [_restart_fix(host)]
    if can_rebuild:
        steps.append(
            fixes.kfctl("etcd", "rebuild", host, "--force", when="if a restart does not help", destructive=True)
        )
    return _problem(f"etcd on {host} lists other members than the rest of the cluster", host, *steps)


def _problem_with_member_of(host: HostRecord, lists: Lists) -> Finding | None:
    """Return what is wrong with the way in which the `lists` show the member on a host, or None."""
    entries: dict[str, EtcdClusterMember] = {}  # by the host whose etcd lists it
    for listing_host, members in lists.items():
        if entry := member_of(members, host):
            entries[listing_host] = entry
    if not entries:
        rebuild = fixes.kfctl("etcd", "rebuild", host.name, destructive=True)
        return _problem(f"etcd does not list the member on {host.name}", host.name, rebuild)

    # While there is a learner, no other member can be added.
    if host.joined and all(entry.is_learner for entry in entries.values()):
        promote = fixes.kfctl("etcd", "rebuild", host.name, "--force", when="promotes it, and keeps its data")
        return _problem(f"the etcd member on {host.name} is still a learner", host.name, promote)

    incomplete_on = [listing_host for listing_host, entry in entries.items() if _is_incomplete(entry)]
    if incomplete_on:
        defect = f"without a client URL on {', '.join(incomplete_on)}"
    elif len(set(entries.values())) > 1:
        defect = "with different client URLs"
    else:
        return None
    # A restart helps, because a member publishes its name and client URLs when it starts.
    return _problem(f"the etcd member on {host.name} is listed {defect}", host.name, _restart_fix(host.name))


def _is_incomplete(member: EtcdClusterMember) -> bool:
    """Return whether a voting member is listed without its name or without a client URL."""
    if member.is_learner:
        return False
    return not member.name or not member.client_urls


def _foreign_member(member: EtcdClusterMember, witness: HostRecord) -> Finding:
    """Return the problem of a member that is on no host. The command that removes it runs on `witness`."""
    member_id = f"{member.id:x}"
    name = one_line(f"{member.name or member_id} ({', '.join(member.peer_urls)})", 200)
    command = (*_etcdctl_command(witness.address), "member", "remove", member_id)
    when = "if its machine is gone, or is not meant to be a member"
    remove = fixes.run(*command, when=when, host=witness.name, destructive=True)
    return _problem(f"etcd lists the member {name}, which is on no host of this cluster", None, remove)


def _restart_fix(host: str) -> Fix:
    return fixes.kfctl("restart", "etcd", "--host", host)


def _etcdctl_command(address: str) -> tuple[str, ...]:
    client = PKI / "etcd/healthcheck-client"
    tls = (f"--cacert={PKI}/etcd/ca.crt", f"--cert={client}.crt", f"--key={client}.key")
    return ("etcdctl", f"--endpoints=https://{host_port(address, 2379)}", *tls)


def _problem(message: str, host: str | None, *steps: Fix) -> Finding:
    hosts = () if host is None else (host,)
    return findings.ETCD_MEMBERS_DIFFER.report(message, fixes=steps, hosts=hosts, subject="etcd")
