"""The relocate operation, `kfctl address set --all`: bring back a cluster whose hosts started with other addresses.

All addresses change in one transaction. etcd keeps its members and its data: the agents redirect the old peer URLs
until etcd has quorum again and has learned the new ones.
"""

from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.kubeadm.addresses import canonical, host_port, network_of, parse_address, public_port, split_endpoint
from kubefort.model.network.service_addresses import parse_range
from kubefort.model.operations.operation import RelocateArguments
from kubefort.model.settings.cluster import CONTROL_PLANE, Cluster
from kubefort.model.text import format_names
from msgspec.structs import replace

from kubefort_coordinator.core import coordinators as replication
from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.clients.etcd.quorum import quorum
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import (
    Admission,
    OperationType,
    Precedence,
    Preview,
    Resumption,
    checked_by_phases,
)
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase, Wait
from kubefort_coordinator.core.state.records.documents import CoordinatorSettings, HostRecord
from kubefort_coordinator.lifecycle.addons import content
from kubefort_coordinator.lifecycle.addons.phases import InstallAddon
from kubefort_coordinator.lifecycle.address_changes import host_addresses
from kubefort_coordinator.lifecycle.address_changes.phases import AnnounceAddresses, WaitForAddresses
from kubefort_coordinator.lifecycle.health.phases import final_check
from kubefort_coordinator.lifecycle.hosts import vip
from kubefort_coordinator.lifecycle.objects import kube_proxy
from kubefort_coordinator.lifecycle.objects.phases import ApplyCoreComponents, ApplyObjects
from kubefort_coordinator.lifecycle.replication.store_phases import ReturnToEtcd


@dataclass(frozen=True)
class _RelocationPlan:
    """What a relocation changes, as far as the connected hosts show it.

    Attributes:
        moved: The new records of the hosts that change.
        cluster: The new settings.
        waiting_for: Text that completes "waiting for ...", or None if every host is connected.
    """

    moved: list[HostRecord]
    cluster: Cluster
    waiting_for: str | None


def _included_hosts(arguments: RelocateArguments, coordinator: Coordinator) -> list[HostRecord]:
    return [host for host in coordinator.hosts.members() if host.name not in arguments.skipped]


def _new_address(arguments: RelocateArguments, coordinator: Coordinator, host: HostRecord) -> str | None:
    """Return the address that a connected host has on the new network, or None if only the operator can tell."""
    if host.name in arguments.addresses:
        return arguments.addresses[host.name]
    if not host_addresses.has_lost_address(coordinator, host):
        return host.address
    if host_addresses.connects_locally(coordinator, host.name):
        candidate = arguments.address or host_addresses.detect_new_address(coordinator, host)
    else:
        candidate = coordinator.sessions.session(host.name).source
    return candidate if candidate in host_addresses.gained_addresses(coordinator, host) else None


def _with_requested_settings(arguments: RelocateArguments, cluster: Cluster) -> Cluster:
    """Return the settings with the virtual IP, Service addresses and endpoint from the flags. Raises InvalidInput."""
    hint = "leave out the flag, and add the setting with `kfctl apply` afterwards"
    if arguments.vip:
        if cluster.vip is None:
            raise InvalidInput("cannot set --vip: the cluster has no virtual IP", hint)
        address = canonical(arguments.vip)
        with_new_vip = replace(cluster, vip=replace(cluster.vip, address=address))
        cluster = host_addresses.with_endpoint(with_new_vip, cluster.vip.address, address)
    if arguments.service_addresses:
        if (pool := cluster.service_load_balancer) is None:
            raise InvalidInput("cannot set --service-addresses: the cluster has no serviceLoadBalancer", hint)
        cluster = replace(cluster, service_load_balancer=pool.with_layer2(arguments.service_addresses))
    if arguments.endpoint:
        # A bare IPv6 address has colons too, but no port.
        has_port = parse_address(arguments.endpoint) is None and ":" in arguments.endpoint
        endpoint = arguments.endpoint if has_port else host_port(arguments.endpoint, public_port(cluster))
        cluster = replace(cluster, endpoint=endpoint)
    return cluster


def _connection_blocker(arguments: RelocateArguments, coordinator: Coordinator) -> str | None:
    """Return which hosts have yet to connect, as text that completes "waiting for ...", or None if all have."""
    hosts = _included_hosts(arguments, coordinator)
    absent = [host.name for host in hosts if coordinator.sessions.facts_of(host.name) is None]
    if not absent:
        return None
    address = arguments.address or coordinator.records.settings().address
    hint = f"run `kfctl address reconnect {address}` on each; to go on without one, re-run with --skip HOST"
    return f"{format_names(absent)} to connect: {hint}"


def _moved_hosts(arguments: RelocateArguments, coordinator: Coordinator) -> list[HostRecord]:
    """Return the new records of the connected hosts that change. Raises InvalidInput or Refused."""
    moved = []
    without_address = []
    for host in _included_hosts(arguments, coordinator):
        if coordinator.sessions.facts_of(host.name) is None:
            continue
        address = _new_address(arguments, coordinator, host)
        if not address:
            without_address.append(host.name)
            continue
        new_record = host_addresses.with_address(coordinator, host, address)
        if new_record != host:
            moved.append(new_record)
            if not arguments.vip:
                host_addresses.require_vip_nearby(coordinator, host)
    if without_address:
        names = format_names(without_address)
        raise Refused(
            f"cannot tell the new address of {names}: the agent does not connect from a new one",
            f"re-run the command with the argument {without_address[0]}=ADDRESS",
        )
    return moved


def _checked_plan(arguments: RelocateArguments, coordinator: Coordinator) -> _RelocationPlan:
    """Plan with the hosts that are connected now. Raises InvalidInput or Refused if the result cannot work."""
    moved = _moved_hosts(arguments, coordinator)
    cluster = _with_requested_settings(arguments, host_addresses.settings_after(coordinator, moved))
    if blocker := _connection_blocker(arguments, coordinator):
        # A host that is still missing may free an address, so only the settings can be checked.
        host_addresses.check(coordinator, moved=(), cluster=cluster)
        return _RelocationPlan(moved, cluster, waiting_for=blocker)
    if not moved and cluster != coordinator.records.require_cluster().cluster:
        raise Refused(
            "cannot change these settings here: no host has a new address",
            "run `kfctl apply -f cluster.yaml`, which changes these settings without downtime",
        )
    host_addresses.check(coordinator, moved, cluster, arguments.skipped)
    return _RelocationPlan(moved, cluster, waiting_for=None)


def _moves_coordinator(arguments: RelocateArguments, coordinator: Coordinator) -> bool:
    """Return whether the request has another address for the coordinator than the records."""
    return bool(arguments.address) and canonical(arguments.address) != coordinator.records.settings().address


def _quorum_problem(arguments: RelocateArguments, coordinator: Coordinator) -> str | None:
    """Return a message if etcd has no quorum without the skipped hosts, or else None."""
    members = [host.name for host in coordinator.hosts.control_planes("etcd")]
    skipped = [name for name in members if name in arguments.skipped]
    if members and len(members) - len(skipped) < quorum(len(members)):
        return f"etcd has no quorum without {format_names(skipped)}"
    return None


@dataclass(frozen=True, kw_only=True)
class SwitchAddresses(Phase):
    """Wait until the hosts have connected, and then change all addresses at once."""

    arguments: RelocateArguments
    name: ClassVar[str] = "switch-addresses"
    title: ClassVar[str] = "Wait for the hosts, and switch to their new addresses"
    deadline: ClassVar[float] = 86400.0
    exclusive: ClassVar[bool] = True

    async def run(self, coordinator: Coordinator) -> Outcome:
        # This runs whenever a host connects, so do not plan until all have.
        if blocker := _connection_blocker(self.arguments, coordinator):
            return Wait(blocker)
        plan = _checked_plan(self.arguments, coordinator)
        with coordinator.publisher.transaction():
            host_addresses.move(coordinator, plan.moved, plan.cluster)
            if plan.moved:
                # An interrupted change of the virtual IP may have left addresses of the old network.
                coordinator.publisher.update_cluster(other_vips=())
            if self.arguments.address and (plan.moved or _moves_coordinator(self.arguments, coordinator)):
                coordinator.records.put_settings(CoordinatorSettings(canonical(self.arguments.address), moved=True))
            if plan.moved:
                self._mark_hosts_left_behind(coordinator)
        if problem := _quorum_problem(self.arguments, coordinator):
            raise KubefortError(
                f"the hosts use their new addresses, but {problem}",
                "re-run the command without --skip when they are back; if they are lost, run `kfctl restore`",
            )
        return DONE

    def _mark_hosts_left_behind(self, coordinator: Coordinator) -> None:
        for host in coordinator.records.hosts():
            if host.name in self.arguments.skipped or not host.joined:
                coordinator.publisher.update_host(host.name, left_behind=True)


@dataclass(frozen=True)
class WaitForVirtualIP(Phase):
    """Wait until a host holds the virtual IP, so that the endpoint works when the command returns."""

    name: ClassVar[str] = "wait-for-vip"
    title: ClassVar[str] = "Wait for a host to hold the virtual IP"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if coordinator.records.require_cluster().announces_vip:
            return DONE if vip.holders(coordinator) else Wait("a host to announce the virtual IP", 1.0)
        return DONE if len(vip.holders(coordinator)) == 1 else Wait("one host to hold the virtual IP", 1.0)


def resolve(arguments: RelocateArguments, coordinator: Coordinator) -> RelocateArguments:
    return replace(arguments, hosts=tuple(host.name for host in _included_hosts(arguments, coordinator)))


def phases(arguments: RelocateArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    hosts = _included_hosts(arguments, coordinator)
    cluster = coordinator.records.require_cluster().cluster
    steps: list[Phase] = [
        SwitchAddresses(arguments=arguments),
        AnnounceAddresses(hosts=tuple(host.name for host in hosts if host.role == CONTROL_PLANE)),
        ApplyObjects(is_repair=True),
        ApplyCoreComponents(is_repair=True),
    ]
    steps += [InstallAddon(addon=addon.name) for addon in content.using_endpoint(coordinator)]
    steps.append(WaitForAddresses(hosts=arguments.hosts))
    steps += kube_proxy.speed_up(coordinator, is_repair=True)
    if cluster.vip:
        steps.append(WaitForVirtualIP())
    steps += feature.phases(coordinator, hooks.AfterRelocation(cluster))
    # The final check includes the add-ons, which need the pods of a skipped host.
    if not arguments.skipped:
        steps.append(final_check(cluster, arguments.hosts))
    if replication.wanted(coordinator):
        steps.append(ReturnToEtcd())
    return tuple(steps)


def check(arguments: RelocateArguments, coordinator: Coordinator) -> None:
    """Raise InvalidInput or Refused for what is already known not to work."""
    coordinator.records.require_bootstrapped_cluster()
    if arguments.address and parse_address(arguments.address) is None:
        raise InvalidInput(f'"{arguments.address}" is not an IP address')
    for name in (*arguments.skipped, *arguments.addresses):
        coordinator.records.require_host(name)
    hosts = _included_hosts(arguments, coordinator)
    if not any(host.role == CONTROL_PLANE for host in hosts):
        raise InvalidInput("cannot skip every control-plane host")
    coordinator.hosts.require_unpaused(*(host.name for host in hosts))
    _checked_plan(arguments, coordinator)  # raises if the result cannot work


def is_satisfied(arguments: RelocateArguments, coordinator: Coordinator) -> bool:
    """Return whether every host is connected at its address, and no earlier change is unfinished."""
    plan = _checked_plan(arguments, coordinator)
    records = coordinator.records
    if plan.moved or plan.waiting_for or _moves_coordinator(arguments, coordinator):
        return False
    relocations = [operation.state for operation in records.operations() if operation.state.kind == OPERATION_TYPE.name]
    return not relocations or relocations[-1].status == "succeeded"


def warnings(arguments: RelocateArguments, coordinator: Coordinator) -> tuple[str, ...]:
    """Return the changes that are known so far, and what the operator has to change outside the cluster."""
    plan = _checked_plan(arguments, coordinator)
    current = coordinator.records.require_cluster().cluster
    lines = []
    if plan.moved:
        changes = [
            f"{host.name} ({coordinator.records.require_host(host.name).address} -> {host.address})"
            for host in plan.moved
        ]
        lines.append(f"these hosts get new addresses: {format_names(changes)}")
    if plan.waiting_for:
        lines.append(f"the operation will wait for {plan.waiting_for}")
    if problem := _quorum_problem(arguments, coordinator):
        lines.append(problem)

    if plan.cluster.endpoint != current.endpoint:
        lines.append(f"the endpoint becomes {plan.cluster.endpoint}: kubeconfigs on other machines need the new server")
    endpoint_host, _ = split_endpoint(plan.cluster.endpoint)
    is_dns_name = parse_address(endpoint_host) is None
    if is_dns_name or current.load_balancer == "external":
        lines.append(f"make sure that {endpoint_host} leads to the new addresses")

    for addresses in _service_ranges_off_subnet(plan, coordinator):
        lines.append(f"the Service addresses {addresses} are on no subnet of the hosts; pass --service-addresses")
    if current.external_etcd:
        lines.append(f"the external etcd must still be reachable at {', '.join(current.external_etcd)}")
    if current.external_cas:
        lines.append("the cluster stays down until your CA has signed the new certificates; run `kfctl certs csr`")
    return tuple(lines)


def _service_ranges_off_subnet(plan: _RelocationPlan, coordinator: Coordinator) -> list[str]:
    """Return the layer 2 ranges of Service addresses that are on no subnet of the moved hosts."""
    subnets: set[str] = set()
    for host in plan.moved:
        if facts := coordinator.sessions.facts_of(host.name):
            subnets.update(facts.networks)
    pool = plan.cluster.service_load_balancer
    if pool is None or not subnets:
        return []
    return [text for text in pool.ranges("layer2") if not network_of(str(parse_range(text).first), subnets)]


OPERATION_TYPE: OperationType[RelocateArguments] = OperationType(
    name="relocate",
    arguments=RelocateArguments,
    title=lambda _: "Switch all hosts to their new addresses",
    phases=phases,
    hosts=lambda arguments: arguments.hosts,
    needs=concurrency.RESTORE,
    admission=Admission(resolve=resolve, check=check, is_satisfied=is_satisfied),
    preview=Preview(warnings=warnings),
    resumption=Resumption(revalidate=checked_by_phases),
    precedence=Precedence(preempts=lambda arguments, running, coordinator: running.state.kind == "relocate"),
)
