"""The state of the virtual IP as control-plane hosts report it, and the coordinator state that controls it."""

from typing import NamedTuple

from kubefort.kubeadm.addresses import canonical
from kubefort.model.hosts.spec import VipKeyReference
from kubefort.model.network.vip import VipStatus, status_of

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord
from kubefort_coordinator.lifecycle.hosts.bgp_peers import not_established

KEY_IDS = 255
"""Key IDs run from 1 to this number."""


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
    names = []
    for candidate in candidates(coordinator):
        status = reported(coordinator, candidate.name)
        if status and status.holder:
            names.append(candidate.name)
    return names


def not_serving(coordinator: Coordinator) -> str | None:
    """Return what to wait for until every kubefort-vip uses the recorded virtual IPs and they are served, or None."""
    record = coordinator.records.require_cluster()
    if not record.vips:
        return None
    wanted = _wanted_configuration(record)
    holding_hosts = []
    last_reason = ""
    for host in coordinator.hosts.control_planes("node"):
        status = reported(coordinator, host.name)
        if status is None:
            return f"kubefort-vip on {host.name} to respond"
        if _loaded_configuration(status) != wanted:
            return f"kubefort-vip on {host.name} to load its new configuration"
        if status.holder:
            holding_hosts.append(host.name)
        last_reason = f"{host.name}: {status.reason}"

    if record.announces_vip:
        return unannounced(coordinator)
    if len(holding_hosts) == 1:
        return None
    detail = " and ".join(holding_hosts) if holding_hosts else last_reason
    return f"one host to hold the virtual IP ({detail})"


class _VipConfiguration(NamedTuple):
    """The settings that the status of kubefort-vip shows. With BGP, it reports 0 for those of VRRP."""

    addresses: set[str]
    vrids: set[int]
    first_vrid: int
    interval_ms: int


def _wanted_configuration(record: ClusterRecord) -> _VipConfiguration:
    vips = record.vips
    if record.announces_vip:
        return _VipConfiguration({canonical(vip.address) for vip in vips}, vrids={0}, first_vrid=0, interval_ms=0)
    addresses = {vip.address for vip in vips}
    vrids = {vip.vrid for vip in vips}
    return _VipConfiguration(addresses, vrids, vips[0].vrid, vips[0].interval_ms)


def _loaded_configuration(status: VipStatus) -> _VipConfiguration:
    addresses = {cidr.partition("/")[0] for cidr in status.addresses}
    return _VipConfiguration(addresses, {status.vrid, *status.other_vrids}, status.vrid, status.interval_ms)


def unannounced(coordinator: Coordinator) -> str | None:
    """Return what to wait for if the virtual IP is for BGP and no host announces it, or None."""
    if not coordinator.records.require_cluster().announces_vip:
        return None
    blockers = [not_announcing(coordinator, host.name) for host in coordinator.hosts.control_planes("node")]
    if blockers and all(blockers):
        return f"a host to announce the virtual IP ({blockers[0]})"
    return None


def exports(coordinator: Coordinator, name: str) -> bool:
    """Return whether a host last reported that its BGP peers get the virtual IPs, with any preference."""
    status = coordinator.sessions.session(name).status
    vips = coordinator.records.require_cluster().vips
    return status is not None and status.bgp is not None and all(status.bgp.announces(vip.address) for vip in vips)


def not_announcing(coordinator: Coordinator, name: str) -> str | None:
    """Return why the routers cannot be relied on to send the connections for the virtual IP to a host, or None."""
    status = reported(coordinator, name)
    if status is None:
        return f"kubefort-vip on {name} does not respond"
    if status.preference != "normal":
        return f"{name}: {status.reason}"
    if not status.health.healthy:
        return f"{name}: {status.health.reason}"
    if exports(coordinator, name):
        return None
    if session := not_established(coordinator, name):
        return f"{session} is not established"
    return f"{name} has no BGP session that carries the virtual IP"


def blocker(coordinator: Coordinator, name: str) -> str | None:
    """Return why a host cannot take over the virtual IP now, or None if it can."""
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
    return None


def successor(coordinator: Coordinator) -> str | None:
    """Return the first host that could take over the virtual IP, or None if there is none."""
    holding_hosts = holders(coordinator)
    for candidate in candidates(coordinator):
        if candidate.name not in holding_hosts and not blocker(coordinator, candidate.name):
            return candidate.name
    return None


def clear_preferences(coordinator: Coordinator) -> None:
    """Stop shifting traffic: the virtual IP stays with its holder, and all API servers get connections again."""
    if coordinator.records.cluster() is not None:
        coordinator.publisher.update_cluster(vip_holder="", drained_api_server="")


def send_key(keys: tuple[VipKeyReference, ...], chosen: int) -> int:
    """Return the ID of the key that signs advertisements: `chosen`, or else the newest. The ID 0 stands for none."""
    if chosen:
        return chosen
    return keys[-1].id if keys else 0


def free_key_id(keys: tuple[VipKeyReference, ...]) -> int:
    """Return the first unused key ID after the newest key's, wrapping from 255 to 1."""
    used = {key.id for key in keys}
    newest_id = keys[-1].id if keys else 0
    ids_after_newest = [(newest_id + offset) % KEY_IDS + 1 for offset in range(KEY_IDS)]
    return next(key_id for key_id in ids_after_newest if key_id not in used)
