"""Check that hosts have the BGP peers that they need, and that their sessions are established."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from kubefort.config.bgp import host_problems
from kubefort.errors import InvalidInput
from kubefort.kubeadm.addresses import canonical
from kubefort.model.bgp import peers_of
from kubefort.model.cluster import Cluster, HostEntry
from kubefort.model.operation import NodeChange

from kubefort_coordinator.clients.kubernetes.node_labels import apply_label_change
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.state.records import HostRecord


def require(cluster: Cluster, hosts: Iterable[HostRecord], changes: Mapping[str, NodeChange]) -> None:
    """Raise InvalidInput if a host, with its labels after `changes`, has no peer for something that it announces."""
    for host in hosts if cluster.bgp else ():
        labels, _ = apply_label_change(host.labels, host.taints, changes.get(host.name, NodeChange()))
        for problem in host_problems(cluster, HostEntry(host.name, host.role, labels=labels)):
            raise InvalidInput(str(problem), "run `kfctl config view` to see the peers; nothing was changed")


def not_established(coordinator: Coordinator, name: str) -> str:
    """Return what to wait for until the host has a session with each peer in its spec, or ""."""
    spec, status = coordinator.publisher.spec(name), coordinator.sessions.session(name).status
    sessions = status.bgp.sessions if status and status.bgp and not status.bgp.unknown else ()
    reported = {canonical(each.peer): each for each in sessions}
    for peer in peers_of(spec.cluster.bgp, spec.node):
        session = reported.get(canonical(peer.address))
        if session is None or not session.established:
            cause = f" ({session.failure}: {session.evidence})" if session and session.failure else ""
            return f"the BGP session of {name} with {peer.address}{cause}"
    return ""
