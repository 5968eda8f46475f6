"""Check that hosts have the BGP peers that they need, and that their sessions are established."""

from collections.abc import Iterable, Mapping

from kubefort.config.bgp import host_problems
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.addresses import canonical
from kubefort.model.network.bgp import Bgp, of_host, peers_of
from kubefort.model.operations.operation import NodeChange
from kubefort.model.settings.cluster import Cluster, HostEntry

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import cluster_of
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle.hosts import preflight
from kubefort_coordinator.lifecycle.hosts.node_labels import apply_label_change


def require(cluster: Cluster, hosts: Iterable[HostRecord], changes: Mapping[str, NodeChange]) -> None:
    """Raise InvalidInput if a host, with its labels after `changes`, has no peer for something that it announces."""
    if not cluster.bgp:
        return
    for host in hosts:
        for problem in host_problems(cluster, _entry_after_changes(host, changes)):
            raise InvalidInput(str(problem), "run `kfctl config view` to see the peers; nothing was changed")


async def check_hosts(
    coordinator: Coordinator, settings: Bgp | None, hosts: Iterable[HostRecord], changes: Mapping[str, NodeChange]
) -> str:
    """Ask the hosts that get other peers whether they can run BIRD. Return the warnings, or raise Refused."""
    cluster = coordinator.records.require_cluster().cluster
    new_settings_by_host: dict[str, Bgp] = {}
    if settings:
        for host in hosts:
            new = of_host(settings, _entry_after_changes(host, changes))
            old = of_host(cluster_of(cluster, host).bgp, host)
            if new and new.peers and new != old:
                new_settings_by_host[host.name] = new
    host_checks = await preflight.of_settings(coordinator, "BGP", new_settings_by_host)
    if any(check.severity == "error" for _, check in host_checks):
        hint = "no host got new peers; fix the errors, and re-run the command"
        raise Refused(f"cannot set up BGP: {preflight.report(host_checks)}", hint)
    return preflight.report(host_checks)


def _entry_after_changes(host: HostRecord, changes: Mapping[str, NodeChange]) -> HostEntry:
    labels, _ = apply_label_change(host.labels, host.taints, changes.get(host.name, NodeChange()))
    return HostEntry(host.name, host.role, labels=labels)


def not_established(coordinator: Coordinator, name: str) -> str | None:
    """Return what to wait for until the host has a session with each peer in its spec, or None."""
    spec = coordinator.publisher.spec(name)
    status = coordinator.sessions.session(name).status
    sessions_by_peer = {}
    if status and status.bgp and not status.bgp.unknown:
        sessions_by_peer = {canonical(session.peer): session for session in status.bgp.sessions}
    for peer in peers_of(spec.cluster.bgp, spec.node):
        session = sessions_by_peer.get(canonical(peer.address))
        if session is None or not session.established:
            cause = f" ({session.failure}: {session.evidence})" if session and session.failure else ""
            return f"the BGP session of {name} with {peer.address}{cause}"
    return None
