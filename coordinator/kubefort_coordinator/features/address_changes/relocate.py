"""The relocate operation: bring back a cluster whose hosts were switched off and moved to another network.

All addresses change in one transaction. etcd keeps its members and its data: the agents redirect the old peer URLs
until etcd has quorum again and has learned the new ones.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.kubeadm.addresses import canonical, host_port, network_of, parse_address, public_port, split_endpoint
from kubefort.model.network.service_addresses import parse_range
from kubefort.model.operations.operation import RelocateArguments
from kubefort.model.settings.cluster import CONTROL_PLANE, Cluster
from kubefort.model.text import format_names
from msgspec.structs import replace

from kubefort_coordinator.core.checks import replication, vip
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
from kubefort_coordinator.core.phases import kube_proxy
from kubefort_coordinator.core.phases.objects import ApplyCoreComponents, ApplyObjects
from kubefort_coordinator.core.state.records.documents import CoordinatorSettings, HostRecord
from kubefort_coordinator.features.addons import content
from kubefort_coordinator.features.addons.phases import InstallAddon
from kubefort_coordinator.features.address_changes import host_addresses
from kubefort_coordinator.features.address_changes.phases import AnnounceAddresses, WaitForAddresses
from kubefort_coordinator.features.health.phases import final_check
from kubefort_coordinator.features.replication.store_phases import ReturnToEtcd
from kubefort_coordinator.features.service_addresses.pool import UpdateServices


@dataclass(frozen=True)
class _RelocationPlan:
    """The records of the hosts that change, the new settings, and what is still missing for "waiting for ..."."""

    moved: list[HostRecord]
    cluster: Cluster
    missing: str


def _included(arguments: RelocateArguments, coordinator: Coordinator) -> list[HostRecord]:
    return [host for host in coordinator.hosts.members() if host.name not in arguments.skipped]


def _new_address(arguments: RelocateArguments, coordinator: Coordinator, host: HostRecord) -> str:
    """Return the address of a connected host, or "" if only the operator can tell."""
    if host.name in arguments.addresses or not host_addresses.is_lost(coordinator, host):
        return arguments.addresses.get(host.name, host.address)
    is_own = host_addresses.connects_locally(coordinator, host.name)
    source = arguments.address if is_own else coordinator.sessions.session(host.name).source
    return source if source in host_addresses.gained(coordinator, host) else ""


def _settings(arguments: RelocateArguments, cluster: Cluster) -> Cluster:
    hint = "leave out the flag, and add the setting with `kfctl apply` afterwards"
    if arguments.vip:
        if cluster.vip is None:
            raise InvalidInput("cannot set --vip: the cluster has no virtual IP", hint)
        address = canonical(arguments.vip)
        moved = replace(cluster, vip=replace(cluster.vip, address=address))
        cluster = host_addresses.with_endpoint(moved, cluster.vip.address, address)
    if arguments.service_addresses:
        if (pool := cluster.service_load_balancer) is None:
            raise InvalidInput("cannot set --service-addresses: the cluster has no serviceLoadBalancer", hint)
        cluster = replace(cluster, service_load_balancer=pool.with_layer2(arguments.service_addresses))
    if arguments.endpoint:
        has_port = parse_address(arguments.endpoint) is None and ":" in arguments.endpoint
        endpoint = arguments.endpoint if has_port else host_port(arguments.endpoint, public_port(cluster))
        cluster = replace(cluster, endpoint=endpoint)
    return cluster


def _missing(arguments: RelocateArguments, coordinator: Coordinator) -> str:
    hosts = _included(arguments, coordinator)
    absent = [host.name for host in hosts if coordinator.sessions.facts_of(host.name) is None]
    how = f"run `kfctl address reconnect {arguments.address}` on each; to go on without one, re-run with --skip HOST"
    return f"{format_names(absent)} to connect: {how}" if absent else ""


def _plan(arguments: RelocateArguments, coordinator: Coordinator) -> _RelocationPlan:
    """Plan with the hosts that are connected now. Raises InvalidInput or Refused if the result cannot work."""
    moved = []
    unclear = []
    for host in _included(arguments, coordinator):
        if coordinator.sessions.facts_of(host.name) is None:
            continue
        if not (address := _new_address(arguments, coordinator, host)):
            unclear.append(host.name)
        elif (record := host_addresses.at(coordinator, host, address)) != host:
            moved.append(record)
            if not arguments.vip:
                host_addresses.require_vip_nearby(coordinator, host)
    if unclear:
        raise Refused(
            f"cannot tell the new address of {format_names(unclear)}: the agent does not connect from a new one",
            f"re-run the command with --host-address {unclear[0]}=ADDRESS",
        )
    cluster = _settings(arguments, host_addresses.settings_after(coordinator, moved))
    if missing := _missing(
        arguments, coordinator
    ):  # a host that is still missing may free an address, so only the settings can be checked
        host_addresses.check(coordinator, (), cluster)
        return _RelocationPlan(moved, cluster, missing)
    if not moved and cluster != coordinator.records.require_cluster().cluster:
        raise Refused(
            "no host has a new address, so the cluster is not being relocated",
            "run `kfctl apply -f cluster.yaml`, which changes these settings without downtime",
        )
    host_addresses.check(coordinator, moved, cluster, arguments.skipped)
    return _RelocationPlan(moved, cluster, "")


def _without_quorum(arguments: RelocateArguments, coordinator: Coordinator) -> str:
    members = [host.name for host in coordinator.hosts.control_planes("etcd")]
    skipped = [name for name in members if name in arguments.skipped]
    is_lost = members and len(members) - len(skipped) < quorum(len(members))
    return f"etcd has no quorum without {format_names(skipped)}" if is_lost else ""


@dataclass(frozen=True, kw_only=True)
class SwitchAddresses(Phase):
    """Wait until the hosts have connected, and then change all addresses at once."""

    arguments: RelocateArguments
    name: ClassVar[str] = "switch-addresses"
    title: ClassVar[str] = "Wait for the hosts, and switch to their new addresses"
    deadline: ClassVar[float] = 86400.0
    exclusive: ClassVar[bool] = True

    async def run(self, coordinator: Coordinator) -> Outcome:
        if missing := _missing(self.arguments, coordinator):  # this runs whenever a host connects, so do not plan yet
            return Wait(missing)
        plan = _plan(self.arguments, coordinator)
        with coordinator.publisher.transaction():
            host_addresses.move(coordinator, plan.moved, plan.cluster)
            if plan.moved:  # an interrupted change of the virtual IP may have left addresses of the old network
                coordinator.publisher.update_cluster(other_vips=())
            if plan.moved or coordinator.records.settings().address != canonical(self.arguments.address):
                coordinator.records.put_settings(CoordinatorSettings(canonical(self.arguments.address), moved=True))
            for host in coordinator.records.hosts() if plan.moved else ():
                if host.name in self.arguments.skipped or not host.joined:
                    coordinator.publisher.update_host(host.name, left_behind=True)
        if why := _without_quorum(self.arguments, coordinator):
            raise KubefortError(
                f"the hosts use their new addresses, but {why}",
                "re-run the command without --skip when they are back; if they are lost, run `kfctl restore`",
            )
        return DONE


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
    return replace(arguments, hosts=tuple(host.name for host in _included(arguments, coordinator)))


def phases(arguments: RelocateArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    hosts = _included(arguments, coordinator)
    cluster = coordinator.records.require_cluster().cluster
    return (
        SwitchAddresses(arguments=arguments),
        AnnounceAddresses(hosts=tuple(host.name for host in hosts if host.role == CONTROL_PLANE)),
        ApplyObjects(is_repair=True),
        ApplyCoreComponents(is_repair=True),
        *(InstallAddon(addon=each.name) for each in content.using_endpoint(coordinator)),
        WaitForAddresses(hosts=arguments.hosts),
        *kube_proxy.speed_up(coordinator, is_repair=True),
        *((WaitForVirtualIP(),) if cluster.vip else ()),
        *((UpdateServices(),) if cluster.service_load_balancer else ()),
        *(() if arguments.skipped else (final_check(cluster, arguments.hosts),)),  # add-ons need a missing host's pods
        *((ReturnToEtcd(),) if replication.wanted(coordinator) else ()),
    )


def check(arguments: RelocateArguments, coordinator: Coordinator) -> None:
    """Raise InvalidInput or Refused for what is already known not to work."""
    coordinator.records.require_bootstrapped_cluster()
    if parse_address(arguments.address) is None:
        raise InvalidInput(f'"{arguments.address}" is not an IP address')
    for name in (*arguments.skipped, *arguments.addresses):
        coordinator.records.require_host(name)
    hosts = _included(arguments, coordinator)
    if not any(host.role == CONTROL_PLANE for host in hosts):
        raise InvalidInput("cannot skip every control-plane host")
    coordinator.hosts.require_unpaused(*(host.name for host in hosts))
    _plan(arguments, coordinator)


def satisfied(arguments: RelocateArguments, coordinator: Coordinator) -> bool:
    """Return whether every host is connected at its address, and no earlier change is unfinished."""
    plan = _plan(arguments, coordinator)
    records = coordinator.records
    last = [
        operation.state.status for operation in records.operations() if operation.state.kind == OPERATION_TYPE.name
    ][-1:]
    unchanged = not plan.moved and not plan.missing and records.settings().address == canonical(arguments.address)
    return unchanged and last in ([], ["succeeded"])


def warnings(arguments: RelocateArguments, coordinator: Coordinator) -> tuple[str, ...]:
    """Show the changes that are known so far, and what the operator has to change outside the cluster."""
    plan = _plan(arguments, coordinator)
    old = coordinator.records.require_cluster().cluster
    changes = [f"{h.name} ({coordinator.records.require_host(h.name).address} -> {h.address})" for h in plan.moved]
    found = [f"these hosts get new addresses: {format_names(changes)}"] if changes else []
    found += [f"the operation will wait for {plan.missing}"] if plan.missing else []
    found += filter(None, [_without_quorum(arguments, coordinator)])
    name = split_endpoint(plan.cluster.endpoint)[0]
    if plan.cluster.endpoint != old.endpoint:
        found.append(f"the endpoint becomes {plan.cluster.endpoint}: kubeconfigs on other machines need the new server")
    if parse_address(name) is None or old.load_balancer == "external":
        found.append(f"make sure that {name} leads to the new addresses")
    facts = filter(None, (coordinator.sessions.facts_of(host.name) for host in plan.moved))
    networks = {network for each in facts for network in each.networks}
    pool = plan.cluster.service_load_balancer
    for text in pool.ranges("layer2") if pool and networks else ():
        if not network_of(str(parse_range(text).first), networks):
            found.append(f"the Service addresses {text} are on no subnet of the hosts; pass --service-addresses")
    if old.external_etcd:
        found.append(f"the external etcd must still be reachable at {', '.join(old.external_etcd)}")
    if old.external_cas:
        found.append("the cluster stays down until your CA has signed the new certificates; run `kfctl certs csr`")
    return tuple(found)


OPERATION_TYPE: OperationType[RelocateArguments] = OperationType(
    name="relocate",
    arguments=RelocateArguments,
    title=lambda _: "Relocate the cluster",
    phases=phases,
    hosts=lambda arguments: arguments.hosts,
    needs=concurrency.RESTORE,
    admission=Admission(resolve=resolve, check=check, is_satisfied=satisfied),
    preview=Preview(warnings=warnings),
    resumption=Resumption(revalidate=checked_by_phases),
    precedence=Precedence(preempts=lambda arguments, running, coordinator: running.state.kind == "relocate"),
)
