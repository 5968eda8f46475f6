"""When the key of the Service advertisements must be rotated."""

from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.service_addresses import by_node
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.features.service_addresses.holders import involved, reported
from kubefort_coordinator.lifecycle.hosts.host_health import not_converged


def mark_exposed(coordinator: Coordinator) -> None:
    """Record that a host that is no longer trusted may know the key, even if the pool is turned off for now."""
    record = coordinator.records.cluster()
    if record is not None and record.service_keys.rotated:
        coordinator.records.put_cluster(replace(record, service_keys=replace(record.service_keys, exposed=True)))


def participants(coordinator: Coordinator) -> list[HostRecord]:
    """Return the hosts that a rotation waits for. A former candidate that is down must not block it."""
    entries_by_node = by_node(coordinator.records.service_addresses())
    hosts = []
    for host in involved(coordinator):
        is_candidate = any(host.address in entry.candidates for entry in entries_by_node[host.address])
        if is_candidate or coordinator.sessions.session(host.name).connections:
            hosts.append(host)
    return hosts


def rotation_due(coordinator: Coordinator, max_age_s: float) -> bool:
    """Return whether the key is old, exposed or half rotated, and all hosts that use it are ready for a new one."""
    record = coordinator.records.cluster()
    if record is None or not record.bootstrapped or record.cluster.service_load_balancer is None:
        return False
    keys = record.service_keys
    # `other` is the version of a second accepted key, which exists only during a rotation. `rotated` is a time, or 0.
    is_half_rotated = bool(keys.other)
    is_old = bool(keys.rotated) and coordinator.clock() - keys.rotated >= max_age_s
    if not (keys.exposed or is_half_rotated or is_old):
        return False
    if coordinator.hosts.are_busy():
        return False

    for host in participants(coordinator):
        if coordinator.hosts.is_paused(host.name) or not_converged(coordinator, host.name):
            return False
        vip_daemon_responds = reported(coordinator, host.name) is not None
        if not vip_daemon_responds:
            return False
    return True
