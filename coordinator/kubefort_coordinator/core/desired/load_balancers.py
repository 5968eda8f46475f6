"""Decide which API server load balancer each host runs, which backends it has, and where clients connect. No I/O."""

from collections.abc import Collection, Iterable, Mapping

from kubefort.errors import Refused
from kubefort.kubeadm.addresses import API_PORT, LOOPBACK, host_port, public_port, split_endpoint
from kubefort.kubeadm.names import BALANCER_IMAGES, BALANCERS
from kubefort.model.hosts.spec import STAGES, Artifact, Balancer, BalancerKind
from kubefort.model.settings.cluster import CONTROL_PLANE, WORKER, Cluster, LoadBalancer, Role, RunMode

from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord


def balanced(record: ClusterRecord | None) -> bool:
    """Return whether the cluster uses load balancers that Kubefort manages."""
    return record is not None and record.cluster.load_balancer in (*BALANCERS, "local")


def kind_of(kind: LoadBalancer) -> BalancerKind | None:
    """Return the load balancer to run, or None. `local` uses haproxy, because it can probe /readyz."""
    if kind == "local":
        return "haproxy"
    return next((balancer for balancer in BALANCERS if balancer == kind), None)


def kind_for(kind: LoadBalancer, role: Role) -> BalancerKind | None:
    """Return the load balancer that a host with this role runs, or None."""
    balancing_role = WORKER if kind == "local" else CONTROL_PLANE
    return kind_of(kind) if role == balancing_role else None


def require_image(cluster: Cluster, artifacts: Iterable[Artifact]) -> None:
    """Raise Refused if the load balancer runs in a container and the bundle has no image for it."""
    balancer = kind_of(cluster.load_balancer)
    if balancer is None or cluster.component(balancer).run_mode == "systemd":
        return
    if not any(artifact.kind == "image" and artifact.name == balancer for artifact in artifacts):
        version = cluster.kubernetes_version
        raise Refused(
            f"the bundle for {version} has no {balancer} image",
            f"recreate it with `kfctl bundle create {version} --image {BALANCER_IMAGES[balancer]}` and add it,\n"
            f"or use the systemd run mode, which requires the distribution's {balancer} package on the hosts",
        )


def default_endpoint(cluster: Cluster, hosts: Iterable[HostRecord]) -> str:
    """Return the endpoint that an empty setting stands for: the virtual IP, or else a control-plane host.

    If `cluster.endpoint` has the address of a control-plane host, that host stays. Otherwise it is the first by name.
    """
    hosts_by_name = sorted(hosts, key=lambda host: host.name)
    control_plane_addresses = [host.address for host in hosts_by_name if host.role == CONTROL_PLANE]
    address, _ = split_endpoint(cluster.endpoint)
    if cluster.vip:
        address = cluster.vip.address
    elif control_plane_addresses and address not in control_plane_addresses:
        address = control_plane_addresses[0]
    return host_port(address, public_port(cluster))


def endpoint_after(old: Cluster, new: Cluster, hosts: Collection[HostRecord]) -> str:
    """Return the endpoint after a change of the load balancer or the virtual IP, if the operator gives none.

    An address that Kubefort would have chosen follows the virtual IP, and such a port follows the load balancer.
    """
    address, port = split_endpoint(old.endpoint)
    new_default = default_endpoint(new, hosts)
    if old.load_balancer == "external":
        return old.endpoint if new.load_balancer == "external" else new_default
    if old.vip != new.vip:
        old_default_address, _ = split_endpoint(default_endpoint(old, hosts))
        if address == old_default_address:
            address, _ = split_endpoint(new_default)
    if port == public_port(old):
        port = public_port(new)
    return host_port(address, port)


def kind_on(record: ClusterRecord, host: HostRecord) -> BalancerKind | None:
    """Return the load balancer that a host should run now, even while the cluster switches to another kind."""
    if host.balancer:
        return None if host.balancer == "none" else host.balancer
    return kind_for(record.cluster.load_balancer, host.role)


def balancer_of(record: ClusterRecord, host: HostRecord, hosts: Iterable[HostRecord]) -> Balancer | None:
    """Return the load balancer part of a host's spec. Control planes use another port: the API server has 6443."""
    balancer = kind_on(record, host)
    if balancer is None:
        return None
    servers = api_servers(record, hosts)
    if host.role == CONTROL_PLANE:
        return Balancer(balancer, record.cluster.load_balancer_port, servers)
    return Balancer(balancer, API_PORT, servers, LOOPBACK)


def api_servers(record: ClusterRecord, hosts: Iterable[HostRecord]) -> tuple[str, ...]:
    """Return the backend addresses: the joined control planes, except the drained one unless it is the only one.

    A joining host is added when its node is Ready. Until any host has joined, the first host is the only backend.
    """
    control_planes = [host for host in hosts if host.role == CONTROL_PLANE]
    serving_stages = STAGES[STAGES.index("control-plane") :]
    backends = [host for host in control_planes if host.joined and host.stage in serving_stages]
    if not backends:
        backends = [host for host in control_planes if host.name == record.first]
    if not backends:
        backends = control_planes
    undrained = [host for host in backends if host.name != record.drained_api_server]
    if undrained:
        backends = undrained
    return tuple(sorted(host.address for host in backends))


def balancer_mode(host: HostRecord) -> Mapping[str, RunMode]:
    """Return the host's load balancer run mode if it overrides the cluster's."""
    return {name: mode for name, mode in host.run_modes.items() if name in BALANCERS}
