"""Load balancers before the API servers: which host runs which, and who gets connections. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from kubefort.errors import Refused
from kubefort.kubeadm.addresses import API_PORT, LOOPBACK
from kubefort.kubeadm.names import BALANCER_IMAGES, BALANCERS
from kubefort.model.cluster import CONTROL_PLANE, WORKER, Cluster, LoadBalancer, Role, RunMode
from kubefort.model.spec import STAGES, Artifact, Balancer, BalancerKind

from kubefort_coordinator.state.records import ClusterRecord, HostRecord


def balanced(record: ClusterRecord | None) -> bool:
    """Whether there are load balancers of ours."""
    return record is not None and record.cluster.load_balancer in (*BALANCERS, "local")


def kind_of(kind: LoadBalancer) -> BalancerKind | None:
    """The program that runs on each control plane, or for `local` on each worker: haproxy, which asks for /readyz."""
    return "haproxy" if kind == "local" else next((each for each in BALANCERS if each == kind), None)


def kind_for(kind: LoadBalancer, role: Role) -> BalancerKind | None:
    """What a host of that role runs."""
    return kind_of(kind) if role == (WORKER if kind == "local" else CONTROL_PLANE) else None


def require_image(cluster: Cluster, artifacts: Iterable[Artifact]) -> None:
    """Raises Refused where the load balancer shall run as containers, and the bundle has no image of it."""
    program = kind_of(cluster.load_balancer)
    if program is None or cluster.component(program).run_mode == "systemd":
        return
    if not any(each.kind == "image" and each.name == program for each in artifacts):
        version = cluster.kubernetes_version
        raise Refused(
            f"the bundle of {version} has no image of {program}",
            f"make it again with `kfctl bundle create {version} --image {BALANCER_IMAGES[program]}` and add it,\n"
            f"or choose the run mode systemd, which needs the distribution's package {program} on the hosts",
        )


def kind_on(record: ClusterRecord, host: HostRecord) -> BalancerKind | None:
    """What a host shall run now, also while the cluster's kind changes."""
    if host.balancer:
        return None if host.balancer == "none" else host.balancer
    return kind_for(record.cluster.load_balancer, host.role)


def balancer_of(record: ClusterRecord, host: HostRecord, hosts: Iterable[HostRecord]) -> Balancer | None:
    """The host's part of its spec. A control plane has its own port for it, for its API server has 6443 already."""
    program = kind_on(record, host)
    if program is None:
        return None
    servers = api_servers(record, hosts)
    if host.role == CONTROL_PLANE:
        return Balancer(program, record.cluster.load_balancer_port, servers)
    return Balancer(program, API_PORT, servers, LOOPBACK)


def api_servers(record: ClusterRecord, hosts: Iterable[HostRecord]) -> tuple[str, ...]:
    """Addresses of API servers that get connections: of members, and not the one that is to stop, if there is another.

    One that joins comes in when its node is Ready. Until the first has joined, it is the only one.
    """
    planes = [each for each in hosts if each.role == CONTROL_PLANE]
    serving = [each for each in planes if each.joined and STAGES.index(each.stage) >= STAGES.index("control-plane")]
    chosen = serving or [each for each in planes if each.name == record.first] or planes
    left = [each for each in chosen if each.name != record.drained_api_server]
    return tuple(sorted(each.address for each in left or chosen))


def balancer_mode(host: HostRecord) -> Mapping[str, RunMode]:
    """How the host's load balancer runs, where that differs from the cluster's settings."""
    return {name: mode for name, mode in host.run_modes.items() if name in BALANCERS}
