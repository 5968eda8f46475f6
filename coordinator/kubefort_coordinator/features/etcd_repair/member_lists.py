"""Compare the member list of each etcd member with the others' lists and with the hosts, for `kfctl doctor`."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from kubefort.errors import KubefortError
from kubefort.kubeadm.addresses import host_port
from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import Fix
from kubefort.model.reports.health import Problem, Reason
from kubefort.model.text import one_line
from kubefort.system.paths import PKI
from kubefort.system.retry import within

from kubefort_coordinator.core.checks.etcd_members import member_of
from kubefort_coordinator.core.clients.etcd.client import EtcdClusterMember
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import HostRecord

TIMEOUT_S = 2.0
_CHANGE_MEMBERS = (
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


async def check(coordinator: Coordinator) -> list[Problem]:
    """Return the differences. A member that does not answer has no say, and other checks report it."""
    record = coordinator.records.cluster()
    if record is None or not record.bootstrapped or record.cluster.external_etcd or _is_changing(coordinator):
        return []

    async def ask(host: HostRecord) -> Sequence[EtcdClusterMember]:
        with contextlib.suppress(KubefortError, TimeoutError):
            async with coordinator.etcd(host) as etcd:
                return await within(TIMEOUT_S, etcd.members())
        return ()

    asked = coordinator.hosts.control_planes("etcd")
    answers = await asyncio.gather(*map(ask, asked))
    lists = {host.name: members for host, members in zip(asked, answers, strict=True) if members}
    hosts = list(coordinator.records.control_plane_hosts())
    return [] if not lists or _is_changing(coordinator) else list(differences(hosts, lists))


def _is_changing(coordinator: Coordinator) -> bool:
    running = coordinator.records.running()
    return any(each.state.kind in _CHANGE_MEMBERS and not coordinator.hosts.is_worker_join(each) for each in running)


def differences(hosts: Sequence[HostRecord], lists: Lists) -> Iterator[Problem]:
    """Yield the problems in the `lists`, of which there is at least one. `hosts` are all control-plane hosts."""
    shapes = {name: frozenset((m.id, m.peer_urls, m.is_learner) for m in found) for name, found in lists.items()}
    usual, count = Counter(shapes.values()).most_common(1)[0]
    has_majority = 2 * count > len(lists)
    for name in (name for name in lists if shapes[name] != usual or not has_majority):
        rebuild = fixes.kfctl("etcd", "rebuild", name, "--force", when="if a restart does not help", destructive=True)
        message = f"etcd on {name} lists other members than the rest of the cluster"
        yield _problem(message, name, _restart(name), *([rebuild] if has_majority else []))
    if not has_majority:
        return
    agreed = {name: found for name, found in lists.items() if shapes[name] == usual}
    witness, members = next(iter(agreed.items()))
    for host in (each for each in hosts if each.etcd is not None):
        seen = {name: own for name, found in agreed.items() if (own := member_of(found, host))}
        lacking = [name for name, own in seen.items() if not own.is_learner and not (own.name and own.client_urls)]
        if not seen:
            rebuild = fixes.kfctl("etcd", "rebuild", host.name, destructive=True)
            yield _problem(f"etcd does not list the member on {host.name}", host.name, rebuild)
        elif host.joined and all(own.is_learner for own in seen.values()):  # no other member can be added meanwhile
            promote = fixes.kfctl("etcd", "rebuild", host.name, "--force", when="promotes it, and keeps its data")
            yield _problem(f"the etcd member on {host.name} is still a learner", host.name, promote)
        elif lacking or len(set(seen.values())) > 1:  # a member publishes its name and client URLs when it starts
            what = f"without a client URL on {', '.join(lacking)}" if lacking else "with different client URLs"
            yield _problem(f"the etcd member on {host.name} is listed {what}", host.name, _restart(host.name))
    known = {member_of(members, host) for host in hosts}
    address = next(host.address for host in hosts if host.name == witness)
    for each in (member for member in members if member not in known):
        name = one_line(f"{each.name or f'{each.id:x}'} ({', '.join(each.peer_urls)})", 200)
        when = "if its machine is gone, or is not meant to be a member"
        remove = fixes.run(
            *_etcdctl(address), "member", "remove", f"{each.id:x}", when=when, host=witness, destructive=True
        )
        yield _problem(f"etcd lists the member {name}, which is on no host of this cluster", "", remove)


def _restart(host: str) -> Fix:
    return fixes.kfctl("restart", "etcd", "--host", host)


def _etcdctl(address: str) -> tuple[str, ...]:
    client = PKI / "etcd/healthcheck-client"
    tls = (f"--cacert={PKI}/etcd/ca.crt", f"--cert={client}.crt", f"--key={client}.key")
    return ("etcdctl", f"--endpoints=https://{host_port(address, 2379)}", *tls)


def _problem(message: str, host: str, *found: Fix) -> Problem:
    hosts = (host,) if host else ()
    return Problem(Reason.ETCD_MEMBERS_DIFFER, message, hosts=hosts, severity="warning", subject="etcd", fixes=found)
