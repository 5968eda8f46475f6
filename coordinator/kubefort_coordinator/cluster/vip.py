"""The virtual IP as the control-plane hosts report it, and what of the record steers it."""

from __future__ import annotations

from kubefort.model.spec import VipKey
from kubefort.model.vip import VipStatus
from kubefort.model.vip_status import status_of

from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.state.records import HostRecord

KEY_IDS = 255


def candidates(coordinator: Coordinator) -> list[HostRecord]:
    """The hosts that run kubefort-vip, by name: the order of its priorities. None without a virtual IP."""
    record = coordinator.records.cluster()
    if record is None or record.cluster.vip is None:
        return []
    return sorted(coordinator.hosts.control_planes("node"), key=lambda host: host.name)


def reported(coordinator: Coordinator, name: str) -> VipStatus | None:
    """What kubefort-vip on a host said last; None where the host is not connected or kubefort-vip does not answer."""
    session = coordinator.sessions.session(name)
    return status_of(session.status.vip) if session.connections > 0 and session.status is not None else None


def holders(coordinator: Coordinator) -> list[str]:
    """The hosts that say they hold the address."""
    return [each.name for each in candidates(coordinator) if (s := reported(coordinator, each.name)) and s.holder]


def blocker(coordinator: Coordinator, name: str) -> str:
    """Why a host cannot take the address now, "" where it can."""
    if coordinator.sessions.session(name).connections <= 0:
        return f"the agent of {name} is not connected"
    if coordinator.hosts.is_paused(name):
        return f"{name} is paused"
    status = reported(coordinator, name)
    if status is None:
        return f"kubefort-vip on {name} does not answer"
    if status.state == "initialize":
        return f"kubefort-vip on {name} is not in the group: {status.reason}"
    if not status.health.healthy:
        return f"the API server of {name} is not well: {status.health.reason}"
    return ""


def successor(coordinator: Coordinator) -> str:
    """The first host that does not hold the address and could; "" where there is none."""
    held = holders(coordinator)
    others = [each.name for each in candidates(coordinator) if each.name not in held]
    return next((name for name in others if not blocker(coordinator, name)), "")


def clear_preferences(coordinator: Coordinator) -> None:
    """At the end of what led clients: whoever has the address keeps it, and every API server gets connections."""
    if coordinator.records.cluster() is not None:
        coordinator.publisher.update_cluster(vip_holder="", drained_api_server="")


def send_key(keys: tuple[VipKey, ...], chosen: int) -> int:
    """The id of the key that adverts are signed with; 0 where there is none."""
    return chosen or (keys[-1].id if keys else 0)


def free_key_id(keys: tuple[VipKey, ...]) -> int:
    """The id of the next key: one more than the newest, 1 after 255, none that is in use."""
    used = {key.id for key in keys}
    start = keys[-1].id if keys else 0
    return next(id for id in ((start + n) % KEY_IDS + 1 for n in range(KEY_IDS)) if id not in used)
