"""Per-host health checks for rollouts. Each returns what it is waiting for, or None if the check passes."""

from kubefort.errors import Unavailable
from kubefort.kubeadm.certificates import CA_FILES, CA_NAMES
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.pki.ca import issued_before, key_id

from kubefort_coordinator.core import feature
from kubefort_coordinator.core.clients.kubernetes.client import readiness
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired import version_overrides
from kubefort_coordinator.core.desired.render import running_version
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle.hosts.etcd_members import (
    failure,
    has_exited,
    list_members,
    member_health,
    member_of,
    prepare_stop,
)

MAX_RAFT_LAG = 200
"""Raft entries that a member may be behind its leader and still count as in sync."""
SETTLED_S = 0.5
"""Seconds that a host must stay healthy: two polls in a row. The health gate enforces the longer --min-healthy-time."""
OFFLINE_AFTER_S = 15.0
"""Seconds of silence after which a host is no longer waited for. An agent reconnects within 10 seconds."""
PAUSED_GRACE_S = 10.0
"""Seconds that a paused host gets to report that it already matches its spec."""


def not_converged(coordinator: Coordinator, host: str) -> str | None:
    """Return what a host must still do to match its published spec, or None if it has converged.

    Raises Refused if waiting cannot help: the host is paused, and has not converged within PAUSED_GRACE_S.
    """
    if coordinator.records.require_host(host).contested:
        return f"an operator: two machines use the client certificate of {host}; run `kfctl node revoke {host}`"
    if blocker := coordinator.terms.blocker(host):
        return blocker
    wait = coordinator.sessions.not_converged(host, coordinator.publisher.generation(host))
    is_stuck = bool(wait) and coordinator.hosts.is_paused(host)
    stuck_for_s = coordinator.timers.elapsed("paused-not-converged", host, active=is_stuck)  # 0 unless it is stuck
    if stuck_for_s > PAUSED_GRACE_S:
        coordinator.hosts.require_unpaused(host)  # raises Refused, because a stuck host is paused
    if not wait:
        return None
    return _powered_off_blocker(coordinator, host) or wait


def health_blocker(coordinator: Coordinator, host: str) -> str | None:
    """Check that the host is connected, has converged, and has healthy components."""
    if wait := _powered_off_blocker(coordinator, host):
        return wait
    if not coordinator.sessions.session(host).connections:
        return f"the agent on {host} to connect"
    return settled_blocker(coordinator, host)


def _powered_off_blocker(coordinator: Coordinator, host: str) -> str | None:
    """Check that Kubefort has not cut the host's power. Its connection and its last status outlast that."""
    if feature.absence(coordinator, coordinator.records.require_host(host)).is_powered_off:
        return f"{host}, which was powered off; run `kfctl node power on {host}`"
    return None


def settled_blocker(coordinator: Coordinator, host: str) -> str | None:
    """Check that the host has converged and that its agent last reported all components as healthy."""
    if wait := not_converged(coordinator, host):
        return wait
    status = coordinator.sessions.session(host).status
    if status is None:
        return None
    for condition in status.conditions:
        if not condition.ok:
            return f"{condition.name} on {host} to be healthy ({condition.message})"
    return None


def certificates_blocker(coordinator: Coordinator, host: str) -> str | None:
    """Check that the host's certificates are signed by the current CAs, are recent enough, and are being served."""
    record = coordinator.records.require_host(host)
    status = coordinator.sessions.session(host).status
    issuer_key_ids = {key_id(coordinator.credentials.ca(name, host).certificate) for name in CA_FILES}
    issuer_key_ids.add("")  # an external CA may omit the key identifier from the certificates that it signs
    reported = status.certificates if status else ()
    leaf_certificates = [certificate for certificate in reported if not _is_ca(certificate.name)]
    if not leaf_certificates:
        return f"{host} to report its certificates"

    for certificate in leaf_certificates:
        # The kubelet renews its own certificate.
        is_too_old = certificate.name != "kubelet" and issued_before(certificate.not_before, record.renew_before)
        if certificate.issuer_key_id not in issuer_key_ids or is_too_old:
            return f"{host} to renew its certificate {certificate.name}"
        # The file is new, but the component still serves another certificate.
        if certificate.served == "another":
            return f"{host} to serve its new certificate {certificate.name}"
    return None


def _is_ca(certificate_name: str) -> bool:
    first_word, _, _ = certificate_name.partition(" ")
    return first_word in CA_NAMES


def other_control_plane_blocker(coordinator: Coordinator, host: str) -> str | None:
    """Check that at least one other control-plane host is healthy, or that there is no other."""
    waits: list[str | None] = []
    for plane in coordinator.hosts.control_planes():
        if plane.name == host:
            continue
        if coordinator.hosts.is_paused(plane.name):
            waits.append(f"{plane.name}, which is paused")
        else:
            waits.append(health_blocker(coordinator, plane.name))
    are_all_others_unhealthy = bool(waits) and all(waits)  # the entry of a healthy host is None
    if are_all_others_unhealthy:
        return waits[0]
    return None


async def stop_blocker(coordinator: Coordinator, host: str, component: str) -> str | None:
    """Check that the cluster tolerates a brief stop of a component, and move etcd leadership away if necessary.

    Raises Refused if the host is paused.
    """
    coordinator.hosts.require_unpaused(host)
    if component not in CONTROL_PLANE_COMPONENTS:
        return None
    # A repair does not wait for another healthy host, because the others may need this one to recover.
    has_component_failed = failure(coordinator, host, component) is not None
    is_repair = has_component_failed or has_exited(coordinator, host)  # the latter: its etcd member keeps exiting
    if not is_repair:
        wait = other_control_plane_blocker(coordinator, host)
        if wait:
            return wait
    if component == "etcd":
        return await prepare_stop(coordinator, coordinator.records.require_host(host))
    return None


async def started_blocker(coordinator: Coordinator, host: str, component: str) -> str | None:
    """Check that the host is healthy after a component has started, and that its etcd member and API server respond."""
    if wait := settled_blocker(coordinator, host):
        return wait
    record = coordinator.records.require_host(host)
    if record.role != CONTROL_PLANE:
        return None
    if component == "etcd" and not await _is_etcd_member_healthy(coordinator, record):
        return f"the etcd member on {host} to be healthy"
    is_ready, reason = await coordinator.kubernetes(host).ready()
    if not is_ready:
        return f"the API server on {host} to be ready ({reason})"
    return None


async def _is_etcd_member_healthy(coordinator: Coordinator, host: HostRecord) -> bool:
    async with coordinator.etcd() as client:
        member = member_of(await list_members(client, coordinator.records), host)
        if member is None:
            return False
        return all(health.healthy for health in await member_health(client, [member]))


async def api_server_blocker(coordinator: Coordinator, host: str, version: str) -> str | None:
    """Check that the host's API server is ready and runs `version`."""
    kubernetes = coordinator.kubernetes(host)
    is_ready, reason = await kubernetes.ready()
    if not is_ready:
        return f"the API server on {host} to be ready ({reason})"
    reported_version = await kubernetes.version()
    if reported_version != version:
        return f"the API server on {host} to report {version} (it reports {reported_version})"
    return None


async def etcd_blocker(coordinator: Coordinator, host: str) -> str | None:
    """Check that all etcd members are healthy, and that the host's member has caught up with the leader.

    Raises Unavailable if only other members are unhealthy, because that is no fault of this host.
    """
    record = coordinator.records.require_host(host)
    async with coordinator.etcd() as client:
        members = await list_members(client, coordinator.records)
        host_member = member_of(members, record)
        health = await member_health(client, members)
        if unhealthy := [member for member in health if not member.healthy or member.learner]:
            wait = f"etcd on {', '.join(member.name for member in unhealthy)} to be healthy"
            if host_member is not None and any(member.id == host_member.id for member in unhealthy):
                return wait
            raise Unavailable(wait)

        if host_member is None:
            if coordinator.records.require_cluster().cluster.external_etcd:
                return None
            return f"{host} to appear in the etcd member list"

        status = await client.status(host_member.client_urls[0])
        # If the leader is not among the members, compare what the host's member has applied with its own log.
        leader = next((member for member in members if member.id == status.leader), host_member)
        leader_status = await client.status(leader.client_urls[0])
        lag = leader_status.raft_index - status.raft_applied_index
        if lag > MAX_RAFT_LAG:
            return f"etcd on {host} to catch up ({lag} entries behind)"
    return None


async def kubelet_blocker(coordinator: Coordinator, host: str, version: str) -> str | None:
    """Check that the host has converged, and that its node is Ready with the kubelet expected for `version`."""
    if wait := not_converged(coordinator, host):
        return wait
    overrides = coordinator.records.require_host(host).overrides
    expected_version = version_overrides.source(coordinator.bundles, version, overrides, "kubelet")
    node = await coordinator.kubernetes().get("Node", host)
    if node is None:
        return f"the kubelet on {host} to report {expected_version} (it reports none)"
    node_info = (node.get("status") or {}).get("nodeInfo", {})
    reported_version = node_info.get("kubeletVersion", "none")
    if reported_version != expected_version:
        return f"the kubelet on {host} to report {expected_version} (it reports {reported_version})"
    is_ready, reason = readiness(node)
    if not is_ready:
        return f"node {host} to be Ready ({reason})"
    return None


async def node_blocker(coordinator: Coordinator, host: str, version: str) -> str | None:
    """Check the host's components and kubelet, and on a control-plane host also its API server and etcd."""
    if wait := settled_blocker(coordinator, host):
        return wait
    if coordinator.records.require_host(host).role == CONTROL_PLANE:
        if wait := await api_server_blocker(coordinator, host, version):
            return wait
        if wait := await etcd_blocker(coordinator, host):
            return wait
    return await kubelet_blocker(coordinator, host, version)


async def keys_blocker(coordinator: Coordinator, host: str) -> str | None:
    """Check that the host is healthy and that all its components use the current keys and certificates."""
    version = running_version(coordinator.records.require_cluster(), coordinator.records.require_host(host))
    return await node_blocker(coordinator, host, version) or certificates_blocker(coordinator, host)


async def stability_blocker(coordinator: Coordinator, name: str, version: str) -> str | None:
    """Check that the host runs `version` and has been healthy for SETTLED_S. Raises Unavailable."""
    try:
        wait = await node_blocker(coordinator, name, version)
    except Unavailable:
        coordinator.timers.reset("healthy", name)
        raise
    healthy_for_s = coordinator.timers.elapsed("healthy", name, active=not wait)
    if wait:
        return wait
    if healthy_for_s < SETTLED_S:
        return f"{name} to stay healthy"
    return None
