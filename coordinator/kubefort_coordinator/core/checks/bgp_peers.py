"""Check that hosts have the BGP peers that they need, and that their sessions are established."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from kubefort.config.bgp import host_problems
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.addresses import canonical
from kubefort.model.network.bgp import Bgp, of_host, peers_of
from kubefort.model.operations.operation import NodeChange
from kubefort.model.settings.cluster import Cluster, HostEntry

from kubefort_coordinator.core.checks import preflight
from kubefort_coordinator.core.clients.kubernetes.node_labels import apply_label_change
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import cluster_of
from kubefort_coordinator.core.state.records.documents import HostRecord


def require(cluster: Cluster, hosts: Iterable[HostRecord], changes: Mapping[str, NodeChange]) -> None:
    """Raise InvalidInput if a host, with its labels after `changes`, has no peer for something that it announces."""
    for host in hosts if cluster.bgp else ():
        for problem in host_problems(cluster, _after(host, changes)):
            raise InvalidInput(str(problem), "run `kfctl config view` to see the peers; nothing was changed")


async def check_hosts(
    coordinator: Coordinator, settings: Bgp | None, hosts: Iterable[HostRecord], changes: Mapping[str, NodeChange]
) -> str:
    """Ask the hosts that get other peers whether they can run BIRD. Return the warnings, or raise Refused."""
    cluster = coordinator.records.require_cluster().cluster
    asked = dict[str, Bgp]()
    for host in hosts if settings else ():
        new = of_host(settings, _after(host, changes))
        old = of_host(cluster_of(cluster, host).bgp, host)
        if new and new.peers and new != old:
            asked[host.name] = new
    found = await preflight.of_settings(coordinator, "BGP", asked)
    if any(check.severity == "error" for _, check in found):
        hint = "no host got new peers; fix the errors, and re-run the command"
        raise Refused(f"cannot set up BGP: {preflight.report(found)}", hint)
    return preflight.report(found)


def _after(host: HostRecord, changes: Mapping[str, NodeChange]) -> HostEntry:
    labels, _ = apply_label_change(host.labels, host.taints, changes.get(host.name, NodeChange()))
    return HostEntry(host.name, host.role, labels=labels)


def not_established(coordinator: Coordinator, name: str) -> str:
    """Return what to wait for until the host has a session with each peer in its spec, or ""."""
    spec = coordinator.publisher.spec(name)
    status = coordinator.sessions.session(name).status
    sessions = status.bgp.sessions if status and status.bgp and not status.bgp.unknown else ()
    reported = {canonical(each.peer): each for each in sessions}
    for peer in peers_of(spec.cluster.bgp, spec.node):
        session = reported.get(canonical(peer.address))
        if session is None or not session.established:
            cause = f" ({session.failure}: {session.evidence})" if session and session.failure else ""
            return f"the BGP session of {name} with {peer.address}{cause}"
    return ""
