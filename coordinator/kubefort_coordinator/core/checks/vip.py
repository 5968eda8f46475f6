"""The state of the virtual IP as control-plane hosts report it, and the coordinator state that controls it."""

from __future__ import annotations

from kubefort.kubeadm.addresses import canonical
from kubefort.model.hosts.spec import VipKeyReference
from kubefort.model.network.vip import VipStatus, status_of

from kubefort_coordinator.core.checks.bgp_peers import not_established
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import HostRecord

KEY_IDS = 255


def candidates(coordinator: Coordinator) -> list[HostRecord]:
    """Return the hosts that run kubefort-vip in priority order (by name); empty if the cluster has no virtual IP."""
    record = coordinator.records.cluster()
    if record is None or record.cluster.vip is None:
        return []
    return sorted(coordinator.hosts.control_planes("node"), key=lambda host: host.name)


def reported(coordinator: Coordinator, name: str) -> VipStatus | None:
    """Return the last status of kubefort-vip on a host; None if the host is disconnected or it does not respond."""
    status = coordinator.sessions.status_of(name)
    return status_of(status.vip) if status else None


def holders(coordinator: Coordinator) -> list[str]:
    """Return the hosts that report holding the virtual IP."""
    return [
        candidate.name
        for candidate in candidates(coordinator)
        if (s := reported(coordinator, candidate.name)) and s.holder
    ]


def not_serving(coordinator: Coordinator) -> str:
    """Return what to wait for until every kubefort-vip uses the recorded virtual IPs and they are served, or ""."""
    record = coordinator.records.require_cluster()
    held = []
    if not (vips := record.vips):
        return ""
    wanted = {vip.address for vip in vips}, {vip.vrid for vip in vips}, vips[0].vrid, vips[0].interval_ms
    if record.announces_vip:
        wanted = {canonical(vip.address) for vip in vips}, {0}, 0, 0
    reason = ""
    for host in coordinator.hosts.control_planes("node"):
        if (status := reported(coordinator, host.name)) is None:
            return f"kubefort-vip on {host.name} to respond"
        addresses = {address.partition("/")[0] for address in status.addresses}
        if (addresses, {status.vrid, *status.other_vrids}, status.vrid, status.interval_ms) != wanted:
            return f"kubefort-vip on {host.name} to load its new configuration"
        held += [host.name] if status.holder else []
        reason = f"{host.name}: {status.reason}"
    if record.announces_vip:
        return unannounced(coordinator)
    return "" if len(held) == 1 else f"one host to hold the virtual IP ({' and '.join(held) or reason})"


def unannounced(coordinator: Coordinator) -> str:
    """Return what to wait for if the virtual IP is for BGP and no host announces it, or ""."""
    hosts = coordinator.hosts.control_planes("node") if coordinator.records.require_cluster().announces_vip else ()
    blockers = [not_announcing(coordinator, host.name) for host in hosts]
    return f"a host to announce the virtual IP ({blockers[0]})" if blockers and all(blockers) else ""


def exports(coordinator: Coordinator, name: str) -> bool:
    """Return whether a host last reported that its BGP peers get the virtual IPs, with any preference."""
    status = coordinator.sessions.session(name).status
    vips = coordinator.records.require_cluster().vips
    return status is not None and status.bgp is not None and all(status.bgp.announces(vip.address) for vip in vips)


def not_announcing(coordinator: Coordinator, name: str) -> str:
    """Return why the routers cannot be relied on to send the connections for the virtual IP to a host, or ""."""
    if (status := reported(coordinator, name)) is None:
        return f"kubefort-vip on {name} does not respond"
    if status.preference != "normal" or not status.health.healthy:
        return f"{name}: {status.health.reason if status.preference == 'normal' else status.reason}"
    if exports(coordinator, name):
        return ""
    session = not_established(coordinator, name)
    return f"{session} is not established" if session else f"{name} has no BGP session that carries the virtual IP"


def blocker(coordinator: Coordinator, name: str) -> str:
    """Return why a host cannot take over the virtual IP now, or "" if it can."""
    if coordinator.sessions.session(name).connections <= 0:
        return f"the agent on {name} is not connected"
    if coordinator.hosts.is_paused(name):
        return f"{name} is paused"
    status = reported(coordinator, name)
    if status is None:
        return f"kubefort-vip on {name} does not respond"
    if status.state == "initialize":
        return f"kubefort-vip on {name} has not joined the VRRP group: {status.reason}"
    if not status.health.healthy:
        return f"the API server on {name} is unhealthy: {status.health.reason}"
    return ""


def successor(coordinator: Coordinator) -> str:
    """Return the first host that could take over the virtual IP, or "" if there is none."""
    held = holders(coordinator)
    others = [candidate.name for candidate in candidates(coordinator) if candidate.name not in held]
    return next((name for name in others if not blocker(coordinator, name)), "")


def clear_preferences(coordinator: Coordinator) -> None:
    """Stop shifting traffic: the virtual IP stays with its holder, and all API servers get connections again."""
    if coordinator.records.cluster() is not None:
        coordinator.publisher.update_cluster(vip_holder="", drained_api_server="")


def send_key(keys: tuple[VipKeyReference, ...], chosen: int) -> int:
    """Return the ID of the key that signs advertisements, or 0 if there is none."""
    return chosen or (keys[-1].id if keys else 0)


def free_key_id(keys: tuple[VipKeyReference, ...]) -> int:
    """Return the first unused key ID after the newest key's, wrapping from 255 to 1."""
    used = {key.id for key in keys}
    start = keys[-1].id if keys else 0
    return next(id for id in ((start + n) % KEY_IDS + 1 for n in range(KEY_IDS)) if id not in used)
