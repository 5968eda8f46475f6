"""The operation that changes the load balancer in front of the API servers on a running cluster.

It updates the certificates, starts the new load balancers, switches the clients, and then stops the old ones.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Iterable
from dataclasses import dataclass
from typing import ClassVar, Literal

import msgspec
from kubefort.config.validation import validate
from kubefort.errors import InvalidInput, Refused, Unavailable, describe
from kubefort.kubeadm.addresses import API_PORT, LOOPBACK, endpoint, host_port, public_port, split_endpoint
from kubefort.kubeadm.names import BALANCERS
from kubefort.model.cluster import CONTROL_PLANE, Cluster
from kubefort.model.operation import LoadBalancerArguments
from kubefort.model.spec import BalancerKind
from kubefort.system import tls
from kubefort.system.retry import within

from kubefort_coordinator import rollout
from kubefort_coordinator.clients.kubernetes.workloads import rollout_status
from kubefort_coordinator.cluster.health import host_health
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.load_balancers import kind_for, kind_of, kind_on, require_image
from kubefort_coordinator.desired.render import node_of, with_run_modes
from kubefort_coordinator.engine.operation import OperationType
from kubefort_coordinator.engine.phase import BatchPhase, Outcome, Phase, wait_for_all
from kubefort_coordinator.phases.objects import ApplyCoreComponents, ApplyObjects
from kubefort_coordinator.phases.shift_traffic import HandOverVirtualIP
from kubefort_coordinator.util.text import format_names

POLL_INTERVAL_S = 1.0
UNCHANGED = LoadBalancerArguments("none", "none")


def resolve(arguments: LoadBalancerArguments, coordinator: Coordinator) -> LoadBalancerArguments:
    """Choose the order of the hosts."""
    return rollout.resolve(arguments, coordinator, [host.name for host in coordinator.hosts.members()])


def phases(arguments: LoadBalancerArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    """Return two rollouts. The second has all hosts in one batch, because the endpoint is a setting of the cluster."""
    members, balancer = coordinator.hosts.members(), kind_of(arguments.to)
    replaces = arguments.previous in BALANCERS and arguments.to in BALANCERS  # they use the same port
    moves = replaces and coordinator.records.require_cluster().cluster.vip is not None

    def start(batch: rollout.Batch) -> list[Phase]:
        handover = [HandOverVirtualIP(batch[0])] if moves else []
        return [*handover, StartBalancers(hosts=batch, kind=balancer, arguments=arguments)] if balancer else []

    switch = (
        *((CheckEndpoint(arguments=arguments),) if arguments.to == "external" else ()),
        UseLoadBalancer(arguments=arguments),
        ApplyObjects(),
        ApplyCoreComponents(),
        WaitForKubeProxy(),
        StopOldBalancers(),
    )
    starting = rollout.batches(
        arguments, coordinator, (each.name for each in members if kind_for(arguments.to, each.role))
    )
    everyone = tuple(host.name for host in members)
    return (
        AddEndpointSANs(arguments=arguments),
        *rollout.phases(arguments, coordinator, start, order=starting, restarts=()),
        *rollout.phases(arguments, coordinator, lambda _: switch, order=[everyone], restarts=()),
    )


def check(arguments: LoadBalancerArguments, coordinator: Coordinator) -> None:
    """Raise Refused or InvalidInput if the cluster is not ready for the change or lacks what the new kind needs."""
    record = coordinator.records.require_bootstrapped_cluster()
    if record.cluster.load_balancer != arguments.previous:
        raise Refused(
            f"the load balancer has changed to {record.cluster.load_balancer} (expected {arguments.previous})",
            "re-run the command",
        )
    rollout.check(arguments, coordinator)
    if arguments.to == "external" and not arguments.endpoint:
        raise InvalidInput("an external load balancer requires an endpoint", "pass --endpoint HOST:PORT")
    changed = requested(coordinator, arguments)
    problems = [each for each in validate(changed) if each.severity == "error"]
    if problems:
        raise InvalidInput("; ".join(map(str, problems)), "pass a different --endpoint HOST:PORT")
    require_image(changed, coordinator.publisher.artifacts())


def begin(_: LoadBalancerArguments, coordinator: Coordinator) -> None:
    """Record each host's current load balancer, so that it changes only in that host's phase."""
    record = coordinator.records.require_cluster()
    for host in coordinator.hosts.members():
        balancer = kind_on(record, host)
        kept: BalancerKind | Literal["none"] = balancer or "none"
        modes = (
            {balancer: record.cluster.component(balancer).run_mode, **host.run_modes} if balancer else host.run_modes
        )
        coordinator.publisher.update_host(host.name, balancer=kept, run_modes=modes)


def warnings(_: LoadBalancerArguments, coordinator: Coordinator) -> tuple[str, ...]:
    """Name the hosts that cannot switch. The operation does not wait for a disconnected worker."""
    away = [
        host.name for host in coordinator.hosts.members() if not coordinator.sessions.session(host.name).connections
    ]
    why = "the agent is not connected; the node keeps the old API endpoint, which may stop working, until it is"
    return (f"{format_names(away)}: {why}",) if away else ()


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
class StartBalancers(BatchPhase):
    """Start the load balancer on the hosts, replacing the previous one if there is one."""

    kind: BalancerKind = "haproxy"
    arguments: LoadBalancerArguments = UNCHANGED
    name: ClassVar[str] = "start-balancers"

    @property
    def title(self) -> str:
        return f"Start {self.kind} ({self.arguments.run_mode}) on {format_names(self.hosts)}"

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


OPERATION_TYPE = OperationType(
    name="load-balancer",
    arguments=LoadBalancerArguments,
    title=lambda arguments: f"Change the load balancer from {arguments.previous} to {arguments.to}",
    hosts=lambda arguments: (),
    phases=phases,
    resolve=resolve,
    check=check,
    begin=begin,
    warnings=warnings,
    ended=rollout.ended,
)
