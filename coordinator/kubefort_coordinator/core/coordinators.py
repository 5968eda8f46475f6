"""Decide whether every control-plane host runs a coordinator, and say what that means for those who join.

The setting `store` is what the operator wants. A self-upgrade, an etcd restore, a takeover and the removal of hosts
leave etcd without changing it, and lifecycle.replication.replicas returns there.
"""

import contextlib
from collections.abc import Iterator, Mapping

import kubefort
from kubefort.kubeadm.addresses import API_PORT, split_endpoint
from kubefort.model.hosts import reasons
from kubefort.model.hosts.coordinators import MIN_CONTROL_PLANES, notice
from kubefort.model.settings.cluster import Cluster
from kubefort.system.retry import within

from kubefort_coordinator.core.context import Coordinator

COPY_TIMEOUT_S = 600.0


def wanted(coordinator: Coordinator) -> bool:
    """Return whether the cluster should run a coordinator on every control-plane host, or does."""
    record = coordinator.records.cluster()
    if record is None or not record.bootstrapped or not record.cluster.may_replicate:
        return False
    is_large = len(coordinator.hosts.control_planes("enrolled")) >= MIN_CONTROL_PLANES
    is_replicated_already = bool(record.store_epoch)
    return is_large or record.cluster.store == "etcd" or is_replicated_already


def blocker(coordinator: Coordinator) -> str | None:
    """Return what must happen before the state can move to etcd, completing "waiting for ...", or None."""
    control_planes = coordinator.hosts.control_planes("node")
    if len(control_planes) < MIN_CONTROL_PLANES:
        return f"{MIN_CONTROL_PLANES} control-plane hosts (found {len(control_planes)})"
    if coordinator.records.settings().address not in [host.address for host in control_planes]:
        return "the coordinator to run on a control-plane host"
    if coordinator.records.are_operators_unconfirmed():  # with several coordinators, root can get no key that acts
        return "root to confirm the restored operators with `kfctl restore`"
    has_stacked_etcd = not coordinator.records.require_cluster().cluster.external_etcd
    for host in control_planes:
        if coordinator.sessions.session(host.name).connections <= 0:
            return f"the agent on {host.name} to connect"
        if has_stacked_etcd and host.etcd is None:
            return f"{host.name} to rejoin etcd"
        # An older coordinator may be unable to read what a newer one writes.
        if host.self_upgrade is not None or coordinator.sessions.version_of(host.name) != kubefort.__version__:
            return f"{host.name} to run Kubefort {kubefort.__version__}"
    return None


def on_one_host(cluster: Cluster, control_planes: Mapping[str, str]) -> str | None:
    """Return a warning if the API endpoint is the address of a control-plane host (address → name), or else None."""
    endpoint_address = cluster.endpoint.rpartition(":")[0].strip("[]")
    name = control_planes.get(endpoint_address)
    return f"the cluster depends on {name}, because its address is the API endpoint" if name else None


def warnings(cluster: Cluster, planes: Mapping[str, str]) -> Iterator[str]:
    """Yield what to tell an operator who gives a cluster these control-plane hosts (address or name → name)."""
    dependency = on_one_host(cluster, planes) if len(planes) > 1 else None
    if dependency:
        yield f"{dependency}; to survive its loss, set `vip`, or `loadBalancer: external`, with `kfctl apply`"
    if len(planes) >= MIN_CONTROL_PLANES and cluster.may_replicate:
        yield f"{notice(list(planes.values()))}; to keep one coordinator, set `store: sqlite` with `kfctl config edit`"


def join_addresses(coordinator: Coordinator) -> list[str]:
    """Return the addresses for a join command, the leader's first.

    Until the other control-plane hosts are known, the API's address stands for them: `kfctl join` asks there.
    """
    record = coordinator.records.cluster()
    addresses = [coordinator.records.settings().address]
    if record is not None and record.bootstrapped and record.cluster.may_replicate:
        control_planes = coordinator.hosts.control_planes("node")
        addresses += [plane.address for plane in control_planes]
        api_address = _api_address(record.cluster)
        if api_address and len(control_planes) < MIN_CONTROL_PLANES:
            addresses.append(api_address)
    return list(dict.fromkeys(addresses))


def _api_address(cluster: Cluster) -> str | None:
    """Return the virtual IP, or else the endpoint's host if it uses the API servers' own port, or else None."""
    host, port = split_endpoint(cluster.endpoint)
    if cluster.vip:
        return cluster.vip.address
    return host if port == API_PORT else None


async def copied(coordinator: Coordinator) -> list[str]:
    """Wait until the other coordinators have the bundles. Return the hosts that may not have them, and copy later."""
    record = coordinator.records.cluster()
    leader_address = coordinator.records.settings().address
    # The epoch is 0 while there is a single coordinator.
    is_replicated = record is not None and bool(record.store_epoch)
    control_planes = coordinator.hosts.control_planes("node") if is_replicated else []
    standbys = [host.name for host in control_planes if host.address != leader_address]
    sessions = coordinator.sessions

    def is_copying(name: str) -> bool:
        status = sessions.session(name).status
        if status is None or not sessions.session(name).connections or coordinator.hosts.is_paused(name):
            return False
        is_working = any(resource.reason in (reasons.COMPARING, reasons.APPLYING) for resource in status.pending)
        return is_working or status.observed_generation < coordinator.publisher.generation(name)

    async def wait_for_copies() -> None:
        while any(map(is_copying, standbys)):
            await coordinator.changed.wait(coordinator.changed.count, 1.0)

    with contextlib.suppress(TimeoutError):
        await within(COPY_TIMEOUT_S, wait_for_copies())
    return [name for name in standbys if sessions.not_converged(name, coordinator.publisher.generation(name))]
