"""The operation that changes how clients reach the API servers: the load balancer, the virtual IP and the endpoint.

It makes before it breaks, so the cluster works wherever it stops:

    check ─▶ certificates ─▶ serve the new and the old ─▶ switch the clients ─▶ health gate ─▶ stop the old

The settings change in one write, at the switch. From the certificates to the end, `HostRecord.balancer` is set, which
tells `kfctl apply` that a change is unfinished.
"""

import asyncio
import socket
import ssl
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import ClassVar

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
from kubefort_coordinator.core.engine.phase import (
    DONE,
    Done,
    Outcome,
    Pause,
    Phase,
    Wait,
    operation_id,
    wait_for_all,
)
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord
from kubefort_coordinator.lifecycle import rollout
from kubefort_coordinator.lifecycle.addons import content
from kubefort_coordinator.lifecycle.addons.phases import install_phases
from kubefort_coordinator.lifecycle.address_changes.host_addresses import split_control_plane
from kubefort_coordinator.lifecycle.hosts import bgp_peers, host_health, preflight, vip
from kubefort_coordinator.lifecycle.objects import phases as objects
from kubefort_coordinator.lifecycle.objects import writes
from kubefort_coordinator.lifecycle.objects.kube_proxy import WaitForKubeProxy
from kubefort_coordinator.lifecycle.objects.phases import ApplyCoreComponents, ApplyObjects
from kubefort_coordinator.lifecycle.rollout.batch_phase import BatchPhase
from kubefort_coordinator.lifecycle.rollout.shift_traffic import HandOverVirtualIP

POLL_INTERVAL_S = 1.0
CONNECT_TIMEOUT_S = 5.0
UNCHANGED = LoadBalancerArguments("none", "none")
_FIX_HINT = "fix cluster.yaml or --endpoint, and re-run the command"


def resolve(arguments: LoadBalancerArguments, coordinator: Coordinator) -> LoadBalancerArguments:
    """Choose the order of the hosts."""
    return rollout.resolve(arguments, coordinator, [host.name for host in coordinator.hosts.members()])


def phases(arguments: LoadBalancerArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    """Return the checks, a rollout that starts the load balancers, one that switches the clients, and the cleanup."""
    has_other_vips = bool(coordinator.records.require_cluster().other_vips)
    checks_addresses = bool(arguments.endpoint) or arguments.changes_vip or has_other_vips
    is_repair = _is_repair(coordinator)

    def required_writes() -> list[writes.Write]:
        return [] if is_repair else _api_writes(arguments, coordinator)

    planned: list[Phase] = []
    if checks_addresses:
        planned.append(CheckAddresses(arguments=arguments))
    planned.append(writes.TryWrites(writes=required_writes))
    planned.append(AddEndpointSANs(arguments=arguments))
    planned += _start_balancer_phases(arguments, coordinator)
    planned += _switch_phases(arguments, coordinator, checks_endpoint=checks_addresses, is_repair=is_repair)
    planned.append(StopOldEndpoint(arguments=arguments))
    return tuple(planned)


def _start_balancer_phases(arguments: LoadBalancerArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    """Return a rollout that starts the new load balancer on the hosts that need one and do not run it yet."""
    balancer = kind_of(arguments.to)
    # The old load balancer must stop first, because both use the same port. So the virtual IP leaves the host.
    replaces_balancer = arguments.previous in BALANCERS and arguments.to in BALANCERS
    moves_vip = replaces_balancer and coordinator.records.require_cluster().cluster.vip is not None

    def step(batch: rollout.Batch) -> Iterator[Phase]:
        if balancer is None:
            return
        if moves_vip:
            yield HandOverVirtualIP(batch[0])
        yield StartBalancers(hosts=batch, kind=balancer, arguments=arguments)

    hosts = []
    for host in coordinator.hosts.members():
        if kind_for(arguments.to, host.role) and not _keeps_balancer(arguments, coordinator, host.name):
            hosts.append(host.name)
    batches = rollout.batches(arguments, coordinator, hosts)
    return rollout.phases(arguments, coordinator, step, order=batches, restarts=())


def _keeps_balancer(arguments: LoadBalancerArguments, coordinator: Coordinator, name: str) -> bool:
    """Return whether the load balancer stays the same, and the host already runs it in the requested run mode."""
    spec = coordinator.publisher.spec(name)
    if arguments.to != arguments.previous or spec.balancer is None:
        return False
    kind = spec.balancer.kind
    return kind == kind_of(arguments.to) and spec.cluster.component(kind).run_mode == arguments.run_mode


def _switch_phases(
    arguments: LoadBalancerArguments, coordinator: Coordinator, *, checks_endpoint: bool, is_repair: bool
) -> tuple[Phase, ...]:
    """Return a rollout that switches the clients. It has one batch, because the endpoint is a cluster setting."""
    switch: list[Phase] = []
    if arguments.changes_vip and arguments.vip:
        switch.append(ServeVirtualIP(arguments=arguments))
    if checks_endpoint:
        switch.append(CheckEndpoint(arguments=arguments))
    switch += [
        SwitchEndpoint(arguments=arguments),
        ApplyObjects(is_repair=is_repair),
        ApplyCoreComponents(is_repair=is_repair),
        WaitForKubeProxy(max_unavailable=arguments.max_unavailable),
    ]
    switch += install_phases(content.using_endpoint(coordinator))
    all_hosts = tuple(host.name for host in coordinator.hosts.members())
    return rollout.phases(arguments, coordinator, lambda batch: switch, order=[all_hosts], restarts=(), stage="switch")


def _is_repair(coordinator: Coordinator) -> bool:
    """Return whether the host of the endpoint was removed, or an unfinished change has left a second virtual IP."""
    record = coordinator.records.require_cluster()
    host, _ = split_endpoint(record.cluster.endpoint)
    return record.removed_endpoint == host or bool(record.other_vips)


def _api_writes(arguments: LoadBalancerArguments, coordinator: Coordinator) -> list[writes.Write]:
    return objects.all_writes(coordinator, requested(coordinator, arguments))


async def live_warnings(arguments: LoadBalancerArguments, coordinator: Coordinator) -> list[str]:
    return await writes.plan_warnings(
        coordinator, _api_writes(arguments, coordinator), is_repair=_is_repair(coordinator)
    )


def check(
    arguments: LoadBalancerArguments, coordinator: Coordinator, earlier: ConfigureArguments | None = None
) -> None:
    """Raise Refused or InvalidInput if the cluster is not ready for the change, or would not work after it.

    `earlier` is a change that runs first. It can add the BGP peers that the virtual IP needs.
    """
    _require_current_plan(arguments, coordinator.records.require_bootstrapped_cluster().cluster)
    served_vips = coordinator.records.require_cluster().vips
    if arguments.changes_vip and arguments.vip and served_vips:
        current_mode = served_vips[0].mode
        if current_mode != arguments.vip.mode:
            raise Refused(
                f"cannot change vip.mode from {current_mode} to {arguments.vip.mode} in one step",
                'apply `vip: null` with `endpoint: ""` first, and then the new `vip`; the API stays available',
            )
    rollout.check(arguments, coordinator)
    becomes_external = arguments.to == "external" and arguments.previous != "external"
    if becomes_external and not arguments.endpoint:
        raise InvalidInput("an external load balancer requires an endpoint", "pass --endpoint HOST:PORT")

    new = requested(coordinator, arguments)
    if earlier is not None and "bgp" in earlier.fields:
        new = with_fields(new, {"bgp": earlier.fields["bgp"]})
    _require_valid_settings(coordinator, new)
    node_changes = earlier.nodes if earlier else {}
    bgp_peers.require(new, coordinator.hosts.control_planes(), node_changes)
    require_image(new, coordinator.publisher.artifacts())


def _require_current_plan(arguments: LoadBalancerArguments, cluster: Cluster) -> None:
    """Raise Refused if the load balancer or the virtual IP has changed since the arguments were chosen."""
    if cluster.load_balancer != arguments.previous:
        raise Refused(
            f"the load balancer has changed to {cluster.load_balancer} (expected {arguments.previous})",
            "re-run the command",
        )
    if arguments.changes_vip and cluster.vip != arguments.previous_vip:
        raise Refused("the virtual IP has changed since the plan was made", "re-run the command")


def _require_valid_settings(coordinator: Coordinator, new: Cluster) -> None:
    """Raise InvalidInput if the settings are invalid, or conflict with the hosts."""
    control_plane_addresses = [host.address for host in coordinator.hosts.control_planes()]
    problems = [*validate(in_version(new)), *address_problems(new, control_plane_addresses)]
    errors = [str(problem) for problem in problems if problem.severity == "error"]
    if not errors:
        errors = list(_conflicts(coordinator, new))
    if errors:
        raise InvalidInput("; ".join(errors), _FIX_HINT)


def _conflicts(coordinator: Coordinator, new: Cluster) -> Iterator[str]:
    """Yield what is wrong with valid settings, given the hosts and what they serve now."""
    old = coordinator.records.require_cluster().cluster
    members = coordinator.hosts.members()
    if new.vip:
        owners = [host.name for host in members if canonical(host.address) == canonical(new.vip.address)]
        if owners:
            yield f"vip.address: {new.vip.address} is the address of host {owners[0]}; choose an unused address"
    if old.vip is None:
        # A first virtual IP requires the control-plane hosts to share a subnet. One example is enough to report.
        subnet_errors = split_control_plane(coordinator, coordinator.hosts.control_planes(), new, ())
        yield from islice(subnet_errors, 1)

    address, port = split_endpoint(new.endpoint)
    advice = f'set it to "" for {default_endpoint(new, members)}'
    # Without a load balancer on the hosts, the public port is the API server's own.
    stops_balancer = public_port(old) != API_PORT and public_port(new) == API_PORT
    if canonical(address) in _released_vips(coordinator, new):
        yield f"endpoint: {address} is the virtual IP that this change releases; {advice}"
    elif stops_balancer and port == public_port(old) and new.load_balancer != "external":
        yield f"endpoint: {port} is the port of the load balancer that this change stops; {advice}"


def _released_vips(coordinator: Coordinator, new: Cluster) -> set[str]:
    """Return the virtual IPs that are served now, and not with the settings `new`."""
    released = {canonical(served.address) for served in coordinator.records.require_cluster().vips}
    if new.vip:
        released.discard(canonical(new.vip.address))
    return released


def warnings(arguments: LoadBalancerArguments, coordinator: Coordinator) -> tuple[str, ...]:
    """Warn about hosts that cannot switch, an endpoint that depends on one host, and released virtual IPs."""
    members = coordinator.hosts.members()
    new = requested(coordinator, arguments)
    lines = []

    disconnected = [host.name for host in members if not coordinator.sessions.session(host.name).connections]
    if disconnected:
        effect = "the agent is not connected; the node keeps the old API endpoint, which may stop working, until it is"
        if new.endpoint != coordinator.records.require_cluster().cluster.endpoint:
            effect += "; a node that is off stops the operation at kube-proxy's rollout, so start or remove it first"
        lines.append(f"{format_names(disconnected)}: {effect}")

    address, _ = split_endpoint(new.endpoint)
    hosts_at_endpoint = [host.name for host in members if host.address == address]
    if hosts_at_endpoint:
        warning = f"the endpoint {new.endpoint} is unavailable whenever {hosts_at_endpoint[0]} is"
        if new.vip:
            lines.append(f'{warning}; to use the virtual IP, set `endpoint: ""`')
        elif len(coordinator.hosts.control_planes()) > 1:
            lines.append(warning)

    if new.load_balancer == "external":
        released = sorted(_released_vips(coordinator, new))
        if released:
            lines.append(f"your load balancer must not forward to {format_names(released)}, which is released")
    return tuple(lines)


async def consequences(arguments: LoadBalancerArguments, coordinator: Coordinator) -> list[Loss]:
    """Return the addresses and the port at which the API stops answering."""
    old = coordinator.records.require_cluster().cluster
    new = requested(coordinator, arguments)
    closed = sorted(_released_vips(coordinator, new))
    if public_port(old) not in (public_port(new), API_PORT):
        closed.append(f"port {public_port(old)}")
    return [
        Loss("service", f"the API stops answering at {address}: kubeconfigs that use it stop working")
        for address in closed
    ]


def requested(coordinator: Coordinator, arguments: LoadBalancerArguments) -> Cluster:
    """Return the cluster settings with the requested load balancer, virtual IP and endpoint. Idempotent."""
    old = coordinator.records.require_cluster().cluster
    balancer = kind_of(arguments.to)
    new = with_run_modes(old, {balancer: arguments.run_mode} if balancer else {})
    new = msgspec.structs.replace(new, load_balancer=arguments.to)
    if arguments.changes_vip:
        new = msgspec.structs.replace(new, vip=arguments.vip)
    endpoint = arguments.endpoint or endpoint_after(old, new, coordinator.hosts.control_planes())
    address, port = split_endpoint(endpoint)
    return msgspec.structs.replace(new, endpoint=host_port(address, port))


def title(arguments: LoadBalancerArguments) -> str:
    if arguments.to != arguments.previous:
        return f"Change the load balancer from {arguments.previous} to {arguments.to}"
    old_vip = arguments.previous_vip
    new_vip = arguments.vip
    if old_vip and new_vip and old_vip != new_vip:
        return f"Change the virtual IP {old_vip.address}"
    if new_vip and not old_vip:
        return f"Add the virtual IP {new_vip.address}"
    if old_vip and not new_vip:
        return f"Remove the virtual IP {old_vip.address}"
    return "Reconfigure the API endpoint"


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
        served_vips = coordinator.records.require_cluster().vips
        control_planes = coordinator.hosts.control_planes()
        for host in control_planes:
            if not coordinator.sessions.session(host.name).connections:
                return Wait(f"the agent on {host.name} to connect", POLL_INTERVAL_S)

        vip_checks = []
        if self.arguments.changes_vip and new.vip:
            vip_checks = await preflight.of_virtual_ip(coordinator, new.vip)
        if any(check.severity == "error" for _, check in vip_checks):
            hint = "nothing was changed; correct `vip` in cluster.yaml, and re-run the command"
            raise Refused(f"cannot use the virtual IP: {preflight.report(vip_checks)}", hint)

        # Addresses that this operation is about to serve may not answer yet. CheckEndpoint checks them later.
        served_later = []
        if self.arguments.vip:
            served_later.append(self.arguments.vip.address)
        _, port = split_endpoint(new.endpoint)
        if port == public_port(new):  # the port at which the control-plane hosts will serve the API
            served_later += [host.address for host in control_planes]
            served_later += [served.address for served in served_vips]
        await _require_reachable(coordinator, new.endpoint, exempt_addresses=served_later)
        return Done(preflight.report(vip_checks))


async def _require_reachable(coordinator: Coordinator, endpoint: str, exempt_addresses: Iterable[str]) -> None:
    """Raise Refused unless the endpoint leads to this cluster, or resolves to one of `exempt_addresses`."""
    name, port = split_endpoint(endpoint)
    try:
        resolved = await _addresses(name)
        if resolved.isdisjoint(canonical(address) for address in exempt_addresses):
            await _connect(coordinator, name, port, None)
    except (OSError, TimeoutError) as error:
        raise Refused(
            f"cannot reach this cluster at {endpoint}: {describe(error)}",
            f"nothing was changed; make it lead to the API servers without ending TLS, or {_FIX_HINT}",
        ) from error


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
            for host in coordinator.hosts.members():
                if not host.balancer:
                    _pin_current_balancer(coordinator, record, host)

        old_addresses = _api_addresses(record.cluster)
        new_addresses = _api_addresses(requested(coordinator, self.arguments))
        # Clients use both endpoints during the switch, so the certificates need each address that comes or goes.
        sans = old_addresses.symmetric_difference(new_addresses)
        if self.arguments.to == "local":
            sans.add(LOOPBACK)
        if not sans.issubset(record.endpoint_sans):
            coordinator.publisher.update_cluster(endpoint_sans=tuple(sorted(sans.union(record.endpoint_sans))))
        return await wait_for_sans(coordinator, sans)


def _pin_current_balancer(coordinator: Coordinator, record: ClusterRecord, host: HostRecord) -> None:
    """Write the host's load balancer and its run mode to the host's record, so that they stop following the cluster."""
    kind = kind_on(record, host)
    modes: dict[str, RunMode] = {}
    if kind is not None:
        modes[kind] = record.cluster.component(kind).run_mode
    modes.update(host.run_modes)
    coordinator.publisher.update_host(host.name, balancer=kind or "none", run_modes=modes)


def _api_addresses(cluster: Cluster) -> set[str]:
    """Return the address of the endpoint, and the virtual IP if there is one."""
    endpoint_address, _ = split_endpoint(cluster.endpoint)
    addresses = {endpoint_address}
    if cluster.vip:
        addresses.add(cluster.vip.address)
    return addresses


async def wait_for_sans(coordinator: Coordinator, names: Iterable[str]) -> Outcome:
    """Add `names` to the certificate SANs, and wait until every API server serves a certificate valid for them."""
    needed = sorted(set(names))
    cluster = coordinator.records.require_cluster().cluster
    missing = tuple(name for name in needed if name not in cluster.cert_sans)
    coordinator.publisher.update_cluster(
        cluster=msgspec.structs.replace(cluster, cert_sans=(*cluster.cert_sans, *missing))
    )

    hosts = coordinator.hosts.control_planes()
    host_blockers = [host_health.not_converged(coordinator, host.name) for host in hosts]
    if any(host_blockers):
        return wait_for_all(host_blockers, POLL_INTERVAL_S)

    certificate_blockers = []
    for host in hosts:
        for name in needed:
            # A client cannot ask for a wildcard, so ask for a name that it matches.
            server_name = name.replace("*", "any")
            certificate_blockers.append(await _check_san(coordinator, host.address, server_name))
    return wait_for_all(certificate_blockers, POLL_INTERVAL_S)


async def _check_san(coordinator: Coordinator, address: str, name: str, port: int = API_PORT) -> str | None:
    """Return None if the API server at `address` serves a certificate for `name`, otherwise what to wait for."""
    try:
        await _connect(coordinator, address, port, name)
    except ssl.SSLCertVerificationError:
        return f"the API server at {address} to serve a certificate for {name}"
    except (OSError, TimeoutError) as error:
        raise Unavailable(f"cannot connect to the API server at {address}: {describe(error)}") from error
    return None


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
    results = await within(CONNECT_TIMEOUT_S, lookup)
    return {canonical(str(socket_address[0])) for *_, socket_address in results}


def _record_and_keep_vips(coordinator: Coordinator, cluster: Cluster, added_vip: VirtualIP | None = None) -> None:
    """Record the settings. The hosts go on serving the virtual IPs that they have, and also serve `added_vip`."""
    served_vips = list(coordinator.records.require_cluster().vips)
    if added_vip is not None:
        served_vips.append(added_vip)
    other_vips = tuple(served for served in dict.fromkeys(served_vips) if served != cluster.vip)
    coordinator.publisher.update_cluster(cluster=cluster, other_vips=other_vips)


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
            _record_and_keep_vips(coordinator, record.cluster, added_vip=self.arguments.vip)
        control_planes = [host.name for host in coordinator.hosts.control_planes()]
        return _wait_for_hosts(coordinator, control_planes, virtual_ip=True)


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
            stale = await _addresses(address) & _released_vips(coordinator, new)
        except OSError as error:
            raise Unavailable(f"cannot resolve {address}: {describe(error)}") from error
        if stale:
            return Pause(
                f"{address} resolves to {format_names(sorted(stale))}, which this change releases",
                f"point it at {new.vip.address if new.vip else 'the control-plane hosts'}, wait until the old DNS "
                f"record has expired, then run `kfctl operation resume {operation_id()}`",
            )
        blocker = await _check_san(coordinator, address, address, port)
        return wait_for_all([blocker], POLL_INTERVAL_S)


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
    """Record the new settings, which makes the hosts use the new endpoint. The old endpoint keeps working."""

    name: ClassVar[str] = "switch-endpoint"
    title: ClassVar[str] = "Switch every kubelet to the new API endpoint"

    async def run(self, coordinator: Coordinator) -> Outcome:
        _record_and_keep_vips(coordinator, requested(coordinator, self.arguments))
        names = [host.name for host in coordinator.hosts.members()]
        has_other_vips = bool(coordinator.records.require_cluster().other_vips)
        return _wait_for_hosts(coordinator, names, virtual_ip=has_other_vips)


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
                # Without a load balancer in its record, the host follows the cluster settings again.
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
    """Wait until the hosts have converged and are healthy, and then, if `virtual_ip` is set, until it is served."""
    blockers = []
    for name in names:
        is_offline = coordinator.sessions.disconnected_for(name) > host_health.OFFLINE_AFTER_S
        if is_offline and coordinator.records.require_host(name).role != CONTROL_PLANE:
            # It catches up when it returns. A worker that only reconnects, as to a new leader, uses the old endpoint.
            continue
        blockers.append(host_health.settled_blocker(coordinator, name))
    if virtual_ip and not any(blockers):
        blockers.append(vip.not_serving(coordinator))
    return wait_for_all(blockers, POLL_INTERVAL_S)


OPERATION_TYPE: OperationType[LoadBalancerArguments] = rollout.operation_type(
    OperationType(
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
)
