"""Phases that add and remove API server load balancers without interrupting clients."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Iterable
from dataclasses import dataclass
from typing import ClassVar

import msgspec
from kubefort.errors import Unavailable, describe
from kubefort.kubeadm.addresses import API_PORT, LOOPBACK, endpoint, host_port, public_port, split_endpoint
from kubefort.kubeadm.names import BALANCERS
from kubefort.model.cluster import CONTROL_PLANE, Cluster
from kubefort.model.operation import LoadBalancerArguments
from kubefort.model.spec import BalancerKind
from kubefort.system import tls
from kubefort.system.retry import within

from kubefort_coordinator.clients.kubernetes.workloads import rollout_status
from kubefort_coordinator.cluster.health import host_health
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.load_balancers import kind_of
from kubefort_coordinator.desired.render import node_of, with_run_modes
from kubefort_coordinator.engine.phase import Outcome, Phase, wait_for_all

POLL_INTERVAL_S = 1.0
UNCHANGED = LoadBalancerArguments("none", "none")


def requested(coordinator: Coordinator, arguments: LoadBalancerArguments) -> Cluster:
    """Return the cluster settings with the requested load balancer. Idempotent.

    The endpoint keeps its address and gets the matching port, unless it belonged to an external load balancer.
    """
    cluster = coordinator.records.require_cluster().cluster
    balancer = kind_of(arguments.to)
    changed = with_run_modes(cluster, {balancer: arguments.run_mode} if balancer else {})
    changed = msgspec.structs.replace(changed, load_balancer=arguments.to)
    host, port = split_endpoint(cluster.endpoint)
    if arguments.endpoint:
        address = host_port(*split_endpoint(arguments.endpoint))
    elif arguments.previous == "external":
        first, *others = (node_of(cluster, each) for each in coordinator.hosts.control_planes())
        address = endpoint(msgspec.structs.replace(changed, endpoint=""), first, tuple(others))
    else:
        address = host_port(host, public_port(changed) if port == public_port(cluster) else port)
    return msgspec.structs.replace(changed, endpoint=address)


@dataclass(frozen=True)
class AddEndpointSANs(Phase):
    """Add the old and new endpoints to the API server certificates, and wait until those are served."""

    arguments: LoadBalancerArguments = UNCHANGED
    name: ClassVar[str] = "add-endpoint-sans"
    deadline: ClassVar[float] = 300.0

    @property
    def title(self) -> str:
        return "Add the endpoint addresses to the API server certificates"

    async def run(self, coordinator: Coordinator) -> Outcome:
        record = coordinator.records.require_cluster()
        old, new = (
            split_endpoint(each.endpoint)[0] for each in (record.cluster, requested(coordinator, self.arguments))
        )
        needed = {old, new} if old != new else set()
        needed |= {LOOPBACK} if self.arguments.to == "local" else set()
        return await wait_for_sans(coordinator, needed)


async def wait_for_sans(coordinator: Coordinator, names: Iterable[str]) -> Outcome:
    """Add `names` to the certificate SANs, and wait until every API server serves a certificate valid for them."""
    needed, cluster = sorted({*names}), coordinator.records.require_cluster().cluster
    sans = (*cluster.cert_sans, *(name for name in needed if name not in cluster.cert_sans))
    coordinator.publisher.update_cluster(cluster=msgspec.structs.replace(cluster, cert_sans=sans))
    hosts = coordinator.hosts.control_planes()
    waits = [host_health.not_converged(coordinator, host.name) for host in hosts]
    if any(waits):
        return wait_for_all(waits, POLL_INTERVAL_S)
    context = tls.client_context(coordinator.credentials.ca("kubernetes").certificate)
    examples = [name.replace("*", "any") for name in needed]
    return wait_for_all(
        [await _check_san(context, host.address, name) for host in hosts for name in examples], POLL_INTERVAL_S
    )


async def _check_san(context: ssl.SSLContext, address: str, name: str, port: int = API_PORT) -> str:
    """Return "" if the API server at `address` serves a certificate for `name`, otherwise what to wait for."""
    try:
        _, writer = await within(5.0, asyncio.open_connection(address, port, ssl=context, server_hostname=name))
    except ssl.SSLCertVerificationError:
        return f"the API server at {address} to serve a certificate for {name}"
    except (OSError, TimeoutError) as error:
        raise Unavailable(f"cannot connect to the API server at {address}: {describe(error)}") from error
    writer.transport.abort()
    return ""


@dataclass(frozen=True)
class CheckEndpoint(Phase):
    """Wait until the operator's load balancer leads to this cluster, because every node switches to it at once."""

    arguments: LoadBalancerArguments = UNCHANGED
    name: ClassVar[str] = "check-endpoint"
    deadline: ClassVar[float] = 120.0
    timeout_hint: ClassVar[str] = (
        "no node was switched; make the load balancer forward TCP to the API servers, then re-run the command"
    )

    @property
    def title(self) -> str:
        return f"Check that {self.arguments.endpoint} reaches the API servers"

    async def run(self, coordinator: Coordinator) -> Outcome:
        address, port = split_endpoint(self.arguments.endpoint)
        context = tls.client_context(coordinator.credentials.ca("kubernetes").certificate)
        return wait_for_all([await _check_san(context, address, address, port)], POLL_INTERVAL_S)


@dataclass(frozen=True)
class StartBalancers(Phase):
    """Start the load balancer on the hosts, replacing the previous one if there is one."""

    kind: BalancerKind = "haproxy"
    arguments: LoadBalancerArguments = UNCHANGED
    hosts: tuple[str, ...] = ()
    name: ClassVar[str] = "start-balancers"

    @property
    def title(self) -> str:
        return f"Start {self.kind} ({self.arguments.run_mode}) on {', '.join(self.hosts)}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        with coordinator.publisher.transaction():
            for name in self.hosts:
                modes = coordinator.records.require_host(name).run_modes
                modes = {**modes, self.kind: self.arguments.run_mode}
                coordinator.publisher.update_host(name, balancer=self.kind, run_modes=modes)
        return _wait_for_hosts(coordinator, self.hosts)


@dataclass(frozen=True)
class UseLoadBalancer(Phase):
    """Switch the nodes and the virtual IP's health check to the new endpoint. The old one keeps working."""

    arguments: LoadBalancerArguments = UNCHANGED
    name: ClassVar[str] = "use-load-balancer"

    @property
    def title(self) -> str:
        return "Switch every kubelet to the new API endpoint"

    async def run(self, coordinator: Coordinator) -> Outcome:
        coordinator.publisher.update_cluster(cluster=requested(coordinator, self.arguments))
        return _wait_for_hosts(coordinator, [host.name for host in coordinator.hosts.members()])


@dataclass(frozen=True)
class WaitForKubeProxy(Phase):
    """Wait until the kube-proxy DaemonSet has rolled out on every node."""

    name: ClassVar[str] = "wait-for-kube-proxy"

    @property
    def title(self) -> str:
        return "Wait for kube-proxy to roll out"

    async def run(self, coordinator: Coordinator) -> Outcome:
        proxy = await coordinator.kubernetes().get("DaemonSet", "kube-proxy", "kube-system", "apps/v1")
        return wait_for_all([rollout_status(proxy)] if proxy else [], POLL_INTERVAL_S)


@dataclass(frozen=True)
class StopOldBalancers(Phase):
    """Stop the load balancers that the cluster settings no longer include."""

    name: ClassVar[str] = "stop-old-balancers"

    @property
    def title(self) -> str:
        return "Stop the old load balancers"

    async def run(self, coordinator: Coordinator) -> Outcome:
        hosts = coordinator.hosts.members()
        with coordinator.publisher.transaction():
            for host in hosts:
                modes = {name: mode for name, mode in host.run_modes.items() if name not in BALANCERS}
                coordinator.publisher.update_host(host.name, balancer="", run_modes=modes)
        return _wait_for_hosts(coordinator, [host.name for host in hosts])


def _wait_for_hosts(coordinator: Coordinator, names: Iterable[str]) -> Outcome:
    """Wait until the hosts have converged and are healthy. A disconnected worker catches up when it reconnects."""

    def waited_for(name: str) -> str:
        disconnected = coordinator.sessions.session(name).connections <= 0
        if disconnected and coordinator.records.require_host(name).role != CONTROL_PLANE:
            return ""
        return host_health.settled(coordinator, name)

    return wait_for_all([waited_for(name) for name in names], POLL_INTERVAL_S)
