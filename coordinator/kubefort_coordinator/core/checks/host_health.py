"""Per-host health checks for rollouts. Each returns what it is waiting for, or "" if the check passes."""

from __future__ import annotations

from kubefort.errors import Unavailable
from kubefort.kubeadm.certificates import CA_FILES, CA_NAMES
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.pki.ca import issued_before, key_id

from kubefort_coordinator.core.checks.etcd_members import (
    failure,
    has_exited,
    list_members,
    member_health,
    member_of,
    prepare_stop,
)
from kubefort_coordinator.core.clients.kubernetes.client import readiness
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired import version_overrides
from kubefort_coordinator.core.desired.render import running_version

MAX_RAFT_LAG = 200
"""Raft entries that a member may be behind its leader and still count as in sync."""
SETTLED_S = 0.5
"""Seconds that a host must stay healthy: two polls in a row. The health gate enforces the longer --min-healthy-time."""
OFFLINE_AFTER_S = 15.0
"""Seconds of silence after which a host is no longer waited for. An agent reconnects within 10 seconds."""
PAUSED_GRACE_S = 10.0
"""Seconds that a paused host gets to report that it already matches its spec."""


def not_converged(coordinator: Coordinator, host: str) -> str:
    """Return what a host must still do to match its published spec, or "" if it has converged.

    Raises Refused if waiting cannot help: the host is paused, and has not converged within PAUSED_GRACE_S.
    """
    if coordinator.records.require_host(host).contested:
        return f"an operator: two machines use the client certificate of {host}; run `kfctl node revoke {host}`"
    if blocker := coordinator.terms.blocker(host):
        return blocker
    wait = coordinator.sessions.not_converged(host, coordinator.publisher.generation(host))
    wait = wait and (_switched_off(coordinator, host) or wait)
    stuck = bool(wait) and coordinator.hosts.is_paused(host)
    if coordinator.timers.elapsed("paused-not-converged", host, active=stuck) > PAUSED_GRACE_S:
        coordinator.hosts.require_unpaused(host)
    return wait


def health_blocker(coordinator: Coordinator, host: str) -> str:
    """Check that the host is connected, has converged, and has healthy components."""
    absent = "" if coordinator.sessions.session(host).connections else f"the agent on {host} to connect"
    return _switched_off(coordinator, host) or absent or settled_blocker(coordinator, host)


def _switched_off(coordinator: Coordinator, host: str) -> str:
    """Check that Kubefort has not cut the host's power. Its connection and its last status outlast that."""
    is_off = coordinator.records.require_host(host).power.off_at
    return f"{host}, which was powered off; run `kfctl node power on {host}`" if is_off else ""


def settled_blocker(coordinator: Coordinator, host: str) -> str:
    """Check that the host has converged and that its agent last reported all components as healthy."""
    status = coordinator.sessions.session(host).status
    bad = [condition for condition in status.conditions if not condition.ok] if status else []
    unhealthy = f"{bad[0].name} on {host} to be healthy ({bad[0].message})" if bad else ""
    return not_converged(coordinator, host) or unhealthy


def certificates_blocker(coordinator: Coordinator, host: str) -> str:
    """Check that the host's certificates are signed by the current CAs, are recent enough, and are being served."""
    record = coordinator.records.require_host(host)
    status = coordinator.sessions.session(host).status
    # An external CA may omit the key identifier from the certificates that it signs.
    signers = {"", *(key_id(coordinator.credentials.ca(name, host).certificate) for name in CA_FILES)}
    reported = status.certificates if status else ()
    found = [each for each in reported if each.name.partition(" ")[0] not in CA_NAMES]
    for each in found:
        too_old = each.name != "kubelet" and issued_before(each.not_before, record.renew_before)
        if each.issuer_key_id not in signers or too_old:
            return f"{host} to renew its certificate {each.name}"
        if each.served == "another":
            return f"{host} to serve its new certificate {each.name}"
    return "" if found else f"{host} to report its certificates"


def other_control_plane_blocker(coordinator: Coordinator, host: str) -> str:
    """Check that at least one other control-plane host is healthy, or that there is no other."""
    others = [plane.name for plane in coordinator.hosts.control_planes() if plane.name != host]
    waits = [
        f"{name}, which is paused" if coordinator.hosts.is_paused(name) else health_blocker(coordinator, name)
        for name in others
    ]
    return "" if not waits or not all(waits) else waits[0]


async def stop_blocker(coordinator: Coordinator, host: str, component: str) -> str:
    """Check that the cluster tolerates a brief stop of a component, and move etcd leadership away if necessary.

    Raises Refused if the host is paused.
    """
    coordinator.hosts.require_unpaused(host)
    if component not in CONTROL_PLANE_COMPONENTS:
        return ""
    is_repair = failure(coordinator, host, component) or has_exited(coordinator, host)  # the others may need it first
    wait = "" if is_repair else other_control_plane_blocker(coordinator, host)
    return wait or (
        await prepare_stop(coordinator, coordinator.records.require_host(host)) if component == "etcd" else ""
    )


async def started_blocker(coordinator: Coordinator, host: str, component: str) -> str:
    """Check that the host is healthy after a component has started, and that its etcd member and API server respond."""
    wait = settled_blocker(coordinator, host)
    record = coordinator.records.require_host(host)
    if wait or record.role != CONTROL_PLANE:
        return wait
    if component == "etcd":
        async with coordinator.etcd() as client:
            own = member_of(await list_members(client, coordinator.records), record)
            if own is None or not all(view.healthy for view in await member_health(client, [own])):
                return f"the etcd member on {host} to be healthy"
    ready, why = await coordinator.kubernetes(host).ready()
    return "" if ready else f"the API server on {host} to be ready ({why})"


async def api_server_blocker(coordinator: Coordinator, host: str, version: str) -> str:
    """Check that the host's API server is ready and runs `version`."""
    kubernetes = coordinator.kubernetes(host)
    ready, why = await kubernetes.ready()
    if not ready:
        return f"the API server on {host} to be ready ({why})"
    found = await kubernetes.version()
    if found != version:
        return f"the API server on {host} to report {version} (it reports {found})"
    return ""


async def etcd_blocker(coordinator: Coordinator, host: str) -> str:
    """Check that all etcd members are healthy, and that the host's member has caught up with the leader.

    Raises Unavailable if only other members are unhealthy, because that is no fault of this host.
    """
    record = coordinator.records.require_host(host)
    async with coordinator.etcd() as client:
        members = await list_members(client, coordinator.records)
        own = member_of(members, record)
        if unhealthy := [view for view in await member_health(client, members) if not view.healthy or view.learner]:
            wait = f"etcd on {', '.join(view.name for view in unhealthy)} to be healthy"
            if own is None or all(view.id != own.id for view in unhealthy):
                raise Unavailable(wait)
            return wait
        if own is None:
            external = coordinator.records.require_cluster().cluster.external_etcd
            return "" if external else f"{host} to appear in the etcd member list"
        status = await client.status(own.client_urls[0])
        leader = next((member for member in members if member.id == status.leader), own)
        ahead = (await client.status(leader.client_urls[0])).raft_index
        if ahead - status.raft_applied_index > MAX_RAFT_LAG:
            return f"etcd on {host} to catch up ({ahead - status.raft_applied_index} entries behind)"
    return ""


async def kubelet_blocker(coordinator: Coordinator, host: str, version: str) -> str:
    """Check that the host has converged, and that its node is Ready with the kubelet expected for `version`."""
    wait = not_converged(coordinator, host)
    if wait:
        return wait
    version = version_overrides.source(
        coordinator.bundles, version, coordinator.records.require_host(host).overrides, "kubelet"
    )
    found = await coordinator.kubernetes().get("Node", host)
    reported = ((found or {}).get("status") or {}).get("nodeInfo", {}).get("kubeletVersion", "none")
    if found is None or reported != version:
        return f"the kubelet on {host} to report {version} (it reports {reported})"
    ready, why = readiness(found)
    return "" if ready else f"node {host} to be Ready ({why})"


async def node_blocker(coordinator: Coordinator, host: str, version: str) -> str:
    """Check the host's components and kubelet, and on a control-plane host also its API server and etcd."""
    wait = settled_blocker(coordinator, host)
    if not wait and coordinator.records.require_host(host).role == CONTROL_PLANE:
        wait = await api_server_blocker(coordinator, host, version) or await etcd_blocker(coordinator, host)
    return wait or await kubelet_blocker(coordinator, host, version)


async def keys_blocker(coordinator: Coordinator, host: str) -> str:
    """Check that the host is healthy and that all its components use the current keys and certificates."""
    version = running_version(coordinator.records.require_cluster(), coordinator.records.require_host(host))
    return await node_blocker(coordinator, host, version) or certificates_blocker(coordinator, host)


async def stability_blocker(coordinator: Coordinator, name: str, version: str) -> str:
    """Check that the host runs `version` and has been healthy for SETTLED_S. Raises Unavailable."""
    try:
        wait = await node_blocker(coordinator, name, version)
    except Unavailable:
        coordinator.timers.reset("healthy", name)
        raise
    lasted = coordinator.timers.elapsed("healthy", name, active=not wait)
    return wait or (f"{name} to stay healthy" if lasted < SETTLED_S else "")
