"""The set-address operation: switch the named hosts to addresses that they have.

Hosts that have lost their address are out of service, and may have each other's, so they switch first and together.
The others still work, and switch in a rollout.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar

from kubefort.kubeadm.addresses import canonical, ip_version, parse_address
from kubefort.model.operations.operation import SetAddressArguments
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.text import format_names
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import second_address
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import Admission, Lifecycle, OperationType, Preview, Replanning
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase, Wait
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle import rollout
from kubefort_coordinator.lifecycle.addons import content
from kubefort_coordinator.lifecycle.addons.phases import InstallAddon
from kubefort_coordinator.lifecycle.address_changes import host_addresses
from kubefort_coordinator.lifecycle.address_changes.phases import AnnounceAddresses, WaitForAddresses
from kubefort_coordinator.lifecycle.hosts import host_health
from kubefort_coordinator.lifecycle.rollout.shift_traffic import downtime_warning


def _uses_address(coordinator: Coordinator, name: str, address: str) -> bool:
    """Return whether `address` is already the host's recorded address, or its second address."""
    host = coordinator.records.require_host(name)
    cluster = coordinator.records.require_cluster().cluster
    return bool(address) and canonical(address) in (host.address, second_address(cluster, host))


@dataclass(frozen=True)
class SwitchAddress(Phase):
    """Change the host's record, once etcd can do without the host's member."""

    address: str = ""
    name: ClassVar[str] = "switch-address"
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return f"Switch {self.host} to {self.address}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if _uses_address(coordinator, self.host, self.address):
            return DONE
        if coordinator.sessions.facts_of(self.host) is None:
            return Wait(f"the agent on {self.host} to connect", 1.0)
        host = coordinator.records.require_host(self.host)
        # The member of a host that has lost its address is down anyway.
        if host.role == CONTROL_PLANE and not host_addresses.has_lost_address(coordinator, host):
            blocker = await host_health.stop_blocker(coordinator, host.name, "etcd")
            if blocker:
                return Wait(blocker, 1.0)
        moved = _checked_records(coordinator, {self.host: self.address})
        host_addresses.move(coordinator, moved, host_addresses.settings_after(coordinator, moved))
        return DONE


@dataclass(frozen=True, kw_only=True)
class SwitchLostAddresses(Phase):
    """Change the records of hosts that have lost their address, in one transaction. `addresses` is by host name."""

    addresses: dict[str, str]
    name: ClassVar[str] = "switch-lost-addresses"
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return f"Switch {format_names([f'{name} to {address}' for name, address in self.addresses.items()])}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        pending = _pending_addresses(self.addresses, coordinator)
        for name in pending:
            if coordinator.sessions.facts_of(name) is None:
                return Wait(f"the agent on {name} to connect", 1.0)
        if pending:
            moved = _checked_records(coordinator, pending)
            host_addresses.move(coordinator, moved, host_addresses.settings_after(coordinator, moved))
        return DONE


def _replaces_lost_address(coordinator: Coordinator, host: HostRecord, address: str) -> bool:
    """Return whether a host reports that it no longer has its address of the IP family of `address`."""
    facts = coordinator.sessions.facts_of(host.name)
    if facts is None or parse_address(address) is None:
        return False
    if ip_version(address) == ip_version(host.address):
        return host.address not in facts.addresses
    return second_address(coordinator.records.require_cluster().cluster, host) not in facts.addresses


def _checked_records(coordinator: Coordinator, addresses: dict[str, str]) -> list[HostRecord]:
    """Return the records of these hosts at their new addresses. Raises InvalidInput or Refused if those cannot work."""
    hosts = [coordinator.records.require_host(name) for name in addresses]
    moved = [host_addresses.with_address(coordinator, host, addresses[host.name]) for host in hosts]
    for host in hosts:
        host_addresses.require_vip_nearby(coordinator, host)
    host_addresses.check(coordinator, moved, host_addresses.settings_after(coordinator, moved))
    return moved


def resolve(arguments: SetAddressArguments, coordinator: Coordinator) -> SetAddressArguments:
    """Put the hosts in order. Those that have lost their address go first, because the others may depend on them."""
    coordinator.records.require_bootstrapped_cluster()
    hosts = [coordinator.records.require_host(name) for name in arguments.addresses]
    lost = [host.name for host in hosts if _replaces_lost_address(coordinator, host, arguments.addresses[host.name])]
    return rollout.resolve(replace(arguments, lost=tuple(lost)), coordinator, arguments.addresses, first=lost)


def replan(arguments: SetAddressArguments, coordinator: Coordinator) -> SetAddressArguments:
    """Leave out the hosts that were removed."""
    addresses = {name: new for name, new in arguments.addresses.items() if coordinator.records.host(name)}
    lost = tuple(name for name in arguments.lost if name in addresses)
    return replace(rollout.without_removed(arguments, coordinator), addresses=addresses, lost=lost)


def check(arguments: SetAddressArguments, coordinator: Coordinator) -> None:
    """Raise InvalidInput or Refused unless each host has its new address, and the cluster can use it."""
    rollout.check(arguments, coordinator)
    _checked_records(coordinator, _pending_addresses(arguments.addresses, coordinator))


def _pending_addresses(addresses: dict[str, str], coordinator: Coordinator) -> dict[str, str]:
    """Return the new addresses, by host name, that are not recorded yet."""
    return {name: new for name, new in addresses.items() if not _uses_address(coordinator, name, new)}


def is_satisfied(arguments: SetAddressArguments, coordinator: Coordinator) -> bool:
    return all(_uses_address(coordinator, name, new) for name, new in arguments.addresses.items())


def _after_switch(coordinator: Coordinator, hosts: tuple[str, ...]) -> Iterator[Phase]:
    """Yield the phases that make the cluster follow the new records of these hosts."""
    control_planes = tuple(name for name in hosts if coordinator.records.require_host(name).role == CONTROL_PLANE)
    if control_planes:
        yield AnnounceAddresses(host=control_planes[0], hosts=control_planes)
        for addon in content.using_endpoint(coordinator):
            yield InstallAddon(addon=addon.name)
    yield WaitForAddresses(hosts=hosts)


def phases(arguments: SetAddressArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    def step(batch: rollout.Batch) -> Iterator[Phase]:
        for name in batch:
            yield SwitchAddress(host=name, address=arguments.addresses[name])
        yield from _after_switch(coordinator, batch)

    def is_switched_or_lost(name: str) -> bool:
        lost = host_addresses.has_lost_address(coordinator, coordinator.records.require_host(name))
        return lost or _uses_address(coordinator, name, arguments.addresses[name])

    repair: list[Phase] = []
    if arguments.lost:
        repair.append(SwitchLostAddresses(addresses={name: arguments.addresses[name] for name in arguments.lost}))
        repair += _after_switch(coordinator, arguments.lost)
    working_hosts = [name for name in arguments.hosts if name not in arguments.lost]
    order = rollout.batches(arguments, coordinator, working_hosts)
    return (*repair, *rollout.phases(arguments, coordinator, step, order=order, done=is_switched_or_lost))


def warnings(arguments: SetAddressArguments, coordinator: Coordinator) -> tuple[str, ...]:
    """Return warnings about what the operator has to change, and which downtime to expect."""
    records = coordinator.records
    cluster = records.require_cluster().cluster
    moved = [
        host_addresses.with_address(coordinator, records.require_host(name), address)
        for name, address in _pending_addresses(arguments.addresses, coordinator).items()
    ]
    lines = []
    if any(host.role == CONTROL_PLANE for host in moved):
        lines += downtime_warning(coordinator)
        if cluster.load_balancer == "external":
            lines.append("change the backend in your load balancer before you remove the old address")
    endpoint = host_addresses.settings_after(coordinator, moved).endpoint
    if endpoint != cluster.endpoint:
        lines.append(f"the endpoint becomes {endpoint}: kubeconfigs on other machines need the new server")
    for host in moved:
        runs_coordinator = records.require_host(host.name).address == records.settings().address
        if not runs_coordinator:
            continue
        machines = (
            "each machine outside the cluster that has kfctl" if host.role == CONTROL_PLANE else "each other host"
        )
        lines.append(f"the coordinator runs on {host.name}: run `kfctl address reconnect {host.address}` on {machines}")
    if cluster.external_cas:
        lines.append("each host is out of service until your CA has signed its new certificates; run `kfctl certs csr`")
    return tuple(lines)


OPERATION_TYPE: OperationType[SetAddressArguments] = rollout.operation_type(
    OperationType(
        name="set-address",
        arguments=SetAddressArguments,
        title=lambda arguments: f"Change the address of {format_names(list(arguments.addresses))}",
        phases=phases,
        hosts=lambda arguments: arguments.hosts,
        needs=concurrency.ROLLING,
        admission=Admission(resolve=resolve, check=check, is_satisfied=is_satisfied),
        preview=Preview(warnings=warnings),
        lifecycle=Lifecycle(on_end=rollout.ended),
        replanning=Replanning(replan=replan),
    )
)
