"""The operation that changes how clients reach the API servers: the load balancer, the virtual IP and the endpoint.

It makes before it breaks, so the cluster works wherever it stops:

    check ─▶ certificates ─▶ serve the new and the old ─▶ switch the clients ─▶ health gate ─▶ stop the old

The settings change in one write, at the switch. From the certificates to the end, `HostRecord.balancer` is set, which
tells `kfctl apply` that a change is unfinished.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import ClassVar, Literal

import msgspec
from kubefort.config.components import address_problems
from kubefort.config.validation import validate
from kubefort.errors import InvalidInput, Refused, Unavailable, describe
from kubefort.kubeadm.addresses import API_PORT, LOOPBACK, canonical, host_port, public_port, split_endpoint
from kubefort.kubeadm.names import BALANCERS
from kubefort.model.hosts.spec import BalancerKind, VipKeyReference
from kubefort.model.operations.operation import ConfigureArguments, LoadBalancerArguments, Loss
from kubefort.model.settings.cluster import CONTROL_PLANE, Cluster, RunMode, VirtualIP
from kubefort.model.settings.removed_flags import in_version
from kubefort.model.text import format_names
from kubefort.system import tls
from kubefort.system.retry import within

from kubefort_coordinator.core import rollout
from kubefort_coordinator.core.checks import bgp_peers, host_health, preflight, vip
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.load_balancers import (
    default_endpoint,
    endpoint_after,
    kind_for,
    kind_of,
    kind_on,
    require_image,
)
from kubefort_coordinator.core.desired.render import with_fields, with_run_modes
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import (
    Admission,
    Lifecycle,
    OperationType,
    Preview,
    Replanning,
    Resumption,
)
from kubefort_coordinator.core.engine.phase import DONE, BatchPhase, Done, Outcome, Pause, Phase, Wait, wait_for_all
from kubefort_coordinator.core.phases import objects, writes
from kubefort_coordinator.core.phases.kube_proxy import WaitForKubeProxy
from kubefort_coordinator.core.phases.objects import ApplyCoreComponents, ApplyObjects
from kubefort_coordinator.core.phases.shift_traffic import HandOverVirtualIP
from kubefort_coordinator.features.addons import content
from kubefort_coordinator.features.addons.phases import install_phases
from kubefort_coordinator.features.address_changes.host_addresses import split_control_plane

POLL_INTERVAL_S = 1.0
CONNECT_TIMEOUT_S = 5.0
UNCHANGED = LoadBalancerArguments("none", "none")
_FIX = "fix cluster.yaml or --endpoint, and re-run the command"


def resolve(arguments: LoadBalancerArguments, coordinator: Coordinator) -> LoadBalancerArguments:
    """Choose the order of the hosts."""
    return rollout.resolve(arguments, coordinator, [host.name for host in coordinator.hosts.members()])


def phases(arguments: LoadBalancerArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    """Return two rollouts. The second has all hosts in one batch, because the endpoint is a setting of the cluster."""
    record = coordinator.records.require_cluster()
    members = coordinator.hosts.members()
    balancer = kind_of(arguments.to)
    replaces = arguments.previous in BALANCERS and arguments.to in BALANCERS  # they use the same port
    moves = replaces and record.cluster.vip is not None
    checked = bool(arguments.endpoint or arguments.changes_vip or record.other_vips)
    is_repair = _is_repair(coordinator)

    def start(batch: rollout.Batch) -> list[Phase]:
        handover = [HandOverVirtualIP(batch[0])] if moves else []
        return [*handover, StartBalancers(hosts=batch, kind=balancer, arguments=arguments)] if balancer else []

    def keeps_balancer(name: str) -> bool:
        spec = coordinator.publisher.spec(name)
        runs = spec.balancer and (spec.balancer.kind, spec.cluster.component(spec.balancer.kind).run_mode)
        return arguments.to == arguments.previous and runs == (balancer, arguments.run_mode)

    switch = (
        *((ServeVirtualIP(arguments=arguments),) if arguments.changes_vip and arguments.vip else ()),
        *((CheckEndpoint(arguments=arguments),) if checked else ()),
        SwitchEndpoint(arguments=arguments),
        ApplyObjects(is_repair=is_repair),
        ApplyCoreComponents(is_repair=is_repair),
        WaitForKubeProxy(max_unavailable=arguments.max_unavailable),
        *install_phases(content.using_endpoint(coordinator)),
    )
    balanced = (member.name for member in members if kind_for(arguments.to, member.role))
    starting = rollout.batches(arguments, coordinator, (name for name in balanced if not keeps_balancer(name)))
    everyone = tuple(host.name for host in members)
    return (
        *((CheckAddresses(arguments=arguments),) if checked else ()),
        writes.TryWrites(writes=lambda: [] if is_repair else _writes(arguments, coordinator)),
        AddEndpointSANs(arguments=arguments),
        *rollout.phases(arguments, coordinator, start, order=starting, restarts=()),
        *rollout.phases(arguments, coordinator, lambda _: switch, order=[everyone], restarts=()),
        StopOldEndpoint(arguments=arguments),
    )


def _is_repair(coordinator: Coordinator) -> bool:
    """Return whether the endpoint has gone with its host, or an earlier change has left two of them."""
    record = coordinator.records.require_cluster()
    host, _ = split_endpoint(record.cluster.endpoint)
    return record.removed_endpoint == host or bool(record.other_vips)


def _writes(arguments: LoadBalancerArguments, coordinator: Coordinator) -> list[writes.Write]:
    return objects.all_writes(coordinator, requested(coordinator, arguments))


async def live_warnings(arguments: LoadBalancerArguments, coordinator: Coordinator) -> list[str]:
    return await writes.plan_warnings(coordinator, _writes(arguments, coordinator), is_repair=_is_repair(coordinator))


def check(
    arguments: LoadBalancerArguments, coordinator: Coordinator, earlier: ConfigureArguments | None = None
) -> None:
    """Raise Refused or InvalidInput if the cluster is not ready for the change, or would not work after it.

    `earlier` is a change that runs first. It can add the BGP peers that the virtual IP needs.
    """
    cluster = coordinator.records.require_bootstrapped_cluster().cluster
    if cluster.load_balancer != arguments.previous:
        raise Refused(
            f"the load balancer has changed to {cluster.load_balancer} (expected {arguments.previous})",
            "re-run the command",
        )
    if arguments.changes_vip and cluster.vip != arguments.previous_vip:
        raise Refused("the virtual IP has changed since the plan was made", "re-run the command")
    served = coordinator.records.require_cluster().vips
    if arguments.changes_vip and arguments.vip and served and served[0].mode != arguments.vip.mode:
        raise Refused(
            f"cannot change vip.mode from {served[0].mode} to {arguments.vip.mode} in one step",
            'apply `vip: null` with `endpoint: ""` first, and then the new `vip`; the API stays available',
        )
    rollout.check(arguments, coordinator)
    if arguments.to == "external" != arguments.previous and not arguments.endpoint:
        raise InvalidInput("an external load balancer requires an endpoint", "pass --endpoint HOST:PORT")
    changed = requested(coordinator, arguments)
    if earlier is not None and "bgp" in earlier.fields:
        changed = with_fields(changed, {"bgp": earlier.fields["bgp"]})
    planes = [host.address for host in coordinator.hosts.control_planes()]
    found = (*validate(in_version(changed)), *address_problems(changed, planes))
    problems = [str(each) for each in found if each.severity == "error"] or list(_conflicts(coordinator, changed))
    if problems:
        raise InvalidInput("; ".join(problems), _FIX)
    bgp_peers.require(changed, coordinator.hosts.control_planes(), earlier.nodes if earlier else {})
    require_image(changed, coordinator.publisher.artifacts())


def _conflicts(coordinator: Coordinator, new: Cluster) -> Iterator[str]:
    """Yield what is wrong with valid settings, given the hosts and what they serve now."""
    old = coordinator.records.require_cluster().cluster
    members = coordinator.hosts.members()
    if new.vip and (
        owners := [member.name for member in members if canonical(member.address) == canonical(new.vip.address)]
    ):
        yield f"vip.address: {new.vip.address} is the address of host {owners[0]}; choose an unused address"
    if old.vip is None:
        yield from islice(split_control_plane(coordinator, coordinator.hosts.control_planes(), new, ()), 1)
    address, port = split_endpoint(new.endpoint)
    instead = f'set it to "" for {default_endpoint(new, members)}'
    if canonical(address) in _released(coordinator, new):
        yield f"endpoint: {address} is the virtual IP that this change releases; {instead}"
    elif port == public_port(old) != public_port(new) == API_PORT and new.load_balancer != "external":
        yield f"endpoint: {port} is the port of the load balancer that this change stops; {instead}"


def _released(coordinator: Coordinator, new: Cluster) -> set[str]:
    """Return the virtual IPs that are served now, and not with the settings `new`."""
    served = {canonical(vip.address) for vip in coordinator.records.require_cluster().vips}
    return served - {canonical(new.vip.address) if new.vip else ""}


def warnings(arguments: LoadBalancerArguments, coordinator: Coordinator) -> tuple[str, ...]:
    """Name the hosts that cannot switch, and say what the new endpoint does not survive."""
    members = coordinator.hosts.members()
    new = requested(coordinator, arguments)
    away = [host.name for host in members if not coordinator.sessions.session(host.name).connections]
    why = "the agent is not connected; the node keeps the old API endpoint, which may stop working, until it is"
    if new.endpoint != coordinator.records.require_cluster().cluster.endpoint:
        why += "; a node that is off stops the operation at kube-proxy's rollout, so start or remove it first"
    found = [f"{format_names(away)}: {why}"] if away else []
    address = split_endpoint(new.endpoint)[0]
    if host := next((member.name for member in members if member.address == address), ""):
        unused = '; to use the virtual IP, set `endpoint: ""`' if new.vip else ""
        if unused or len(coordinator.hosts.control_planes()) > 1:
            found.append(f"the endpoint {new.endpoint} is unavailable whenever {host} is{unused}")
    if new.load_balancer == "external" and (released := _released(coordinator, new)):
        found.append(f"your load balancer must not forward to {format_names(sorted(released))}, which is released")
    return tuple(found)


async def consequences(arguments: LoadBalancerArguments, coordinator: Coordinator) -> list[Loss]:
    """Return the addresses and the port at which the API stops answering."""
    old = coordinator.records.require_cluster().cluster
    new = requested(coordinator, arguments)
    gone = sorted(_released(coordinator, new))
    if public_port(old) not in (public_port(new), API_PORT):
        gone.append(f"port {public_port(old)}")
    return [
        Loss("service", f"the API stops answering at {each}: kubeconfigs that use it stop working") for each in gone
    ]


def requested(coordinator: Coordinator, arguments: LoadBalancerArguments) -> Cluster:
    """Return the cluster settings with the requested load balancer, virtual IP and endpoint. Idempotent."""
    cluster = coordinator.records.require_cluster().cluster
    balancer = kind_of(arguments.to)
    changed = msgspec.structs.replace(
        with_run_modes(cluster, {balancer: arguments.run_mode} if balancer else {}),
        load_balancer=arguments.to,
        vip=arguments.vip if arguments.changes_vip else cluster.vip,
    )
    address = arguments.endpoint or endpoint_after(cluster, changed, coordinator.hosts.control_planes())
    return msgspec.structs.replace(changed, endpoint=host_port(*split_endpoint(address)))


def title(arguments: LoadBalancerArguments) -> str:
    old = arguments.previous_vip
    new = arguments.vip
    if arguments.to != arguments.previous:
        return f"Change the load balancer from {arguments.previous} to {arguments.to}"
    if new and new != old:
        return f"Change the virtual IP {old.address}" if old else f"Add the virtual IP {new.address}"
    return f"Remove the virtual IP {old.address}" if old and not new else "Reconfigure the API endpoint"


@dataclass(frozen=True)
class _EndpointPhase(Phase):
    arguments: LoadBalancerArguments = UNCHANGED


@dataclass(frozen=True)
class CheckAddresses(_EndpointPhase):
    """Before anything changes, check that the virtual IP is free and that the endpoint leads to this cluster."""

    name: ClassVar[str] = "check-addresses"
    title: ClassVar[str] = "Check the new addresses"
    deadline: ClassVar[float] = 120.0
    timeout_hint: ClassVar[str] = "nothing was changed; run `kfctl doctor`, fix the problem, and re-run the command"

    async def run(self, coordinator: Coordinator) -> Outcome:
        new = requested(coordinator, self.arguments)
        found: list[preflight.HostCheck] = []
        record = coordinator.records.require_cluster()
        planes = coordinator.hosts.control_planes()
        if away := [host.name for host in planes if not coordinator.sessions.session(host.name).connections]:
            return Wait(f"the agent on {away[0]} to connect", POLL_INTERVAL_S)
        if self.arguments.changes_vip and new.vip:
            found = await preflight.of_virtual_ip(coordinator, new.vip)
        if any(check.severity == "error" for _, check in found):
            hint = "nothing was changed; correct `vip` in cluster.yaml, and re-run the command"
            raise Refused(f"cannot use the virtual IP: {preflight.report(found)}", hint)
        address, port = split_endpoint(new.endpoint)
        # What this operation is about to serve is left to CheckEndpoint.
        later = [self.arguments.vip.address] if self.arguments.vip else []
        if port == public_port(new):
            later += [plane.address for plane in planes] + [vip.address for vip in record.vips]
        try:
            if (await _addresses(address)).isdisjoint(map(canonical, later)):
                await _connect(coordinator, address, port, None)
        except (OSError, TimeoutError) as error:
            raise Refused(
                f"cannot reach this cluster at {new.endpoint}: {describe(error)}",
                f"nothing was changed; make it lead to the API servers without ending TLS, or {_FIX}",
            ) from error
        return Done(preflight.report(found))


@dataclass(frozen=True)
class AddEndpointSANs(_EndpointPhase):
    """Add the old and new addresses to the API server certificates, and wait until those are served.

    Also record each host's current load balancer, so that it changes only in that host's phase.
    """

    name: ClassVar[str] = "add-endpoint-sans"
    title: ClassVar[str] = "Add the endpoint addresses to the API server certificates"
    deadline: ClassVar[float] = 300.0

    async def run(self, coordinator: Coordinator) -> Outcome:
        record = coordinator.records.require_cluster()
        with coordinator.publisher.transaction():
            for host in (member for member in coordinator.hosts.members() if not member.balancer):
                kind: BalancerKind | Literal["none"] = kind_on(record, host) or "none"
                modes: dict[str, RunMode] = {} if kind == "none" else {kind: record.cluster.component(kind).run_mode}
                coordinator.publisher.update_host(host.name, balancer=kind, run_modes={**modes, **host.run_modes})
        old, new = (
            {split_endpoint(each.endpoint)[0], *((each.vip.address,) if each.vip else ())}
            for each in (record.cluster, requested(coordinator, self.arguments))
        )
        names = old ^ new | ({LOOPBACK} if self.arguments.to == "local" else set())
        if not names <= set(record.endpoint_sans):
            coordinator.publisher.update_cluster(endpoint_sans=tuple(sorted(names.union(record.endpoint_sans))))
        return await wait_for_sans(coordinator, names)


async def wait_for_sans(coordinator: Coordinator, names: Iterable[str]) -> Outcome:
    """Add `names` to the certificate SANs, and wait until every API server serves a certificate valid for them."""
    needed = sorted(set(names))
    cluster = coordinator.records.require_cluster().cluster
    sans = (*cluster.cert_sans, *(name for name in needed if name not in cluster.cert_sans))
    coordinator.publisher.update_cluster(cluster=msgspec.structs.replace(cluster, cert_sans=sans))
    hosts = coordinator.hosts.control_planes()
    waits = [host_health.not_converged(coordinator, host.name) for host in hosts]
    if any(waits):
        return wait_for_all(waits, POLL_INTERVAL_S)
    examples = [name.replace("*", "any") for name in needed]
    return wait_for_all(
        [await _check_san(coordinator, host.address, name) for host in hosts for name in examples], POLL_INTERVAL_S
    )


async def _check_san(coordinator: Coordinator, address: str, name: str, port: int = API_PORT) -> str:
    """Return "" if the API server at `address` serves a certificate for `name`, otherwise what to wait for."""
    try:
        await _connect(coordinator, address, port, name)
    except ssl.SSLCertVerificationError:
        return f"the API server at {address} to serve a certificate for {name}"
    except (OSError, TimeoutError) as error:
        raise Unavailable(f"cannot connect to the API server at {address}: {describe(error)}") from error
    return ""


async def _connect(coordinator: Coordinator, address: str, port: int, name: str | None) -> None:
    """Raise OSError or TimeoutError unless a server has a certificate from the cluster CA, for `name` if given."""
    context = tls.client_context(coordinator.credentials.ca("kubernetes").certificate)
    context.check_hostname = name is not None
    _, writer = await within(
        CONNECT_TIMEOUT_S, asyncio.open_connection(address, port, ssl=context, server_hostname=name)
    )
    writer.transport.abort()


async def _addresses(name: str) -> set[str]:
    """Return the IP addresses of a DNS name, or the address itself. Raises OSError or TimeoutError."""
    lookup = asyncio.get_running_loop().getaddrinfo(name, None, type=socket.SOCK_STREAM)
    return {canonical(str(each[4][0])) for each in await within(CONNECT_TIMEOUT_S, lookup)}


def _serve(coordinator: Coordinator, cluster: Cluster, *more: VirtualIP) -> None:
    """Record the settings. The hosts go on serving the virtual IPs that they have, and also serve `more`."""
    served = dict.fromkeys((*coordinator.records.require_cluster().vips, *more))
    coordinator.publisher.update_cluster(
        cluster=cluster, other_vips=tuple(each for each in served if each != cluster.vip)
    )


@dataclass(frozen=True)
class ServeVirtualIP(_EndpointPhase):
    """Serve the new virtual IP next to the old one, and accept its VRID. A cluster's first one needs a VRRP key."""

    name: ClassVar[str] = "serve-vip"
    deadline: ClassVar[float] = 300.0

    @property
    def title(self) -> str:
        return f"Serve the virtual IP {self.arguments.vip.address if self.arguments.vip else ''}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        record = coordinator.records.require_cluster()
        with coordinator.publisher.transaction():
            if not record.vips and not record.vip_keys:
                key = VipKeyReference(1, coordinator.pki.ensure_vip_key(1))
                coordinator.publisher.update_cluster(vip_keys=(key,), vip_rotated=coordinator.clock())
            _serve(coordinator, record.cluster, *filter(None, (self.arguments.vip,)))
        return _wait_for_hosts(coordinator, [host.name for host in coordinator.hosts.control_planes()], virtual_ip=True)


@dataclass(frozen=True)
class CheckEndpoint(_EndpointPhase):
    """Wait until the new endpoint leads to this cluster, and not through an address that is about to be released."""

    name: ClassVar[str] = "check-endpoint"
    deadline: ClassVar[float] = 120.0
    timeout_hint: ClassVar[str] = (
        "no node was switched; make the endpoint forward TCP to the API servers, then re-run the command"
    )

    @property
    def title(self) -> str:
        return f"Check that {self.arguments.endpoint or 'the endpoint'} reaches the API servers"

    async def run(self, coordinator: Coordinator) -> Outcome:
        new = requested(coordinator, self.arguments)
        address, port = split_endpoint(new.endpoint)
        try:
            stale = await _addresses(address) & _released(coordinator, new)
        except OSError as error:
            raise Unavailable(f"cannot resolve {address}: {describe(error)}") from error
        if stale:
            return Pause(
                f"{address} resolves to {format_names(sorted(stale))}, which this change releases",
                f"point it at {new.vip.address if new.vip else 'the control-plane hosts'}, wait until the old DNS "
                f"record has expired, then run `kfctl operation resume {self.operation_id(coordinator)}`",
            )
        return wait_for_all([await _check_san(coordinator, address, address, port)], POLL_INTERVAL_S)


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
class SwitchEndpoint(_EndpointPhase):
    """Record the new settings, which all that the hosts derive from them follows. The old endpoint keeps working."""

    name: ClassVar[str] = "switch-endpoint"
    title: ClassVar[str] = "Switch every kubelet to the new API endpoint"

    async def run(self, coordinator: Coordinator) -> Outcome:
        _serve(coordinator, requested(coordinator, self.arguments))
        names = [host.name for host in coordinator.hosts.members()]
        return _wait_for_hosts(coordinator, names, virtual_ip=bool(coordinator.records.require_cluster().other_vips))


@dataclass(frozen=True)
class StopOldEndpoint(_EndpointPhase):
    """Stop the load balancers and release the virtual IPs that the cluster settings no longer include."""

    name: ClassVar[str] = "stop-old-endpoint"
    title: ClassVar[str] = "Stop serving the old API endpoint"

    async def run(self, coordinator: Coordinator) -> Outcome:
        arguments = self.arguments
        hosts = coordinator.hosts.members()
        with coordinator.publisher.transaction():
            coordinator.publisher.update_cluster(other_vips=())
            for host in hosts:
                modes = {name: mode for name, mode in host.run_modes.items() if name not in BALANCERS}
                coordinator.publisher.update_host(host.name, balancer="", run_modes=modes)
        outcome = _wait_for_hosts(coordinator, [host.name for host in hosts], virtual_ip=arguments.changes_vip)
        if outcome is not DONE:
            return outcome
        return Done(
            f"the API endpoint https://{coordinator.records.require_cluster().cluster.endpoint}: reissue each "
            "kubeconfig from `kfctl kubeconfig` that has another server, and each copy of ~/.kube/config; "
            "those that Kubefort wrote on the hosts are up to date"
        )


def _wait_for_hosts(coordinator: Coordinator, names: Iterable[str], *, virtual_ip: bool = False) -> Outcome:
    """Wait until the hosts have converged and are healthy. A disconnected worker catches up when it reconnects."""

    def waited_for(name: str) -> str | None:
        disconnected = coordinator.sessions.session(name).connections <= 0
        if disconnected and coordinator.records.require_host(name).role != CONTROL_PLANE:
            return None
        return host_health.settled_blocker(coordinator, name)

    waits = [waited_for(name) for name in names]
    return wait_for_all([vip.not_serving(coordinator)] if virtual_ip and not any(waits) else waits, POLL_INTERVAL_S)


OPERATION_TYPE: OperationType[LoadBalancerArguments] = OperationType(
    name="load-balancer",
    arguments=LoadBalancerArguments,
    title=title,
    phases=phases,
    needs=concurrency.ROLLING,
    admission=Admission(resolve=resolve, check=check),
    preview=Preview(warnings=warnings, live_warnings=live_warnings, consequences=consequences),
    lifecycle=Lifecycle(on_end=rollout.ended),
    resumption=Resumption(revalidate=rollout.check, repeated_phases=(CheckEndpoint.name,)),
    replanning=Replanning(replan=rollout.without_removed),
)
