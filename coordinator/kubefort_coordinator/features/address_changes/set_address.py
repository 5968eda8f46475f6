"""The set-address operation: switch running hosts to addresses that the operator has added, in a rollout."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar

from kubefort.kubeadm.addresses import canonical
from kubefort.model.operations.operation import SetAddressArguments
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.text import format_names
from msgspec.structs import replace

from kubefort_coordinator.core import rollout
from kubefort_coordinator.core.checks import host_health
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import second_address
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import Admission, Lifecycle, OperationType, Preview, Replanning
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase, Wait
from kubefort_coordinator.core.phases.shift_traffic import downtime_warning
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.features.addons import content
from kubefort_coordinator.features.addons.phases import InstallAddon
from kubefort_coordinator.features.address_changes import host_addresses
from kubefort_coordinator.features.address_changes.phases import AnnounceAddresses, WaitForAddresses


def _has(coordinator: Coordinator, name: str, address: str) -> bool:
    host = coordinator.records.require_host(name)
    cluster = coordinator.records.require_cluster().cluster
    return bool(address) and canonical(address) in (host.address, second_address(cluster, host))


@dataclass(frozen=True)
class SwitchAddress(Phase):
    """Change the host's record, once etcd can do without its member. One that has lost its address is down anyway."""

    address: str = ""
    name: ClassVar[str] = "switch-address"
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return f"Switch {self.host} to {self.address}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if _has(coordinator, self.host, self.address):
            return DONE
        if coordinator.sessions.facts_of(self.host) is None:
            return Wait(f"the agent on {self.host} to connect", 1.0)
        host = coordinator.records.require_host(self.host)
        stops = host.role == CONTROL_PLANE and not host_addresses.is_lost(coordinator, host)
        if stops and (wait := await host_health.stop_blocker(coordinator, host.name, "etcd")):
            return Wait(wait, 1.0)
        moved = _checked(coordinator, {self.host: self.address})
        host_addresses.move(coordinator, moved, host_addresses.settings_after(coordinator, moved))
        return DONE


def _checked(coordinator: Coordinator, addresses: dict[str, str]) -> list[HostRecord]:
    hosts = [coordinator.records.require_host(name) for name in addresses]
    moved = [host_addresses.at(coordinator, host, addresses[host.name]) for host in hosts]
    for host in hosts:
        host_addresses.require_vip_nearby(coordinator, host)
    host_addresses.check(coordinator, moved, host_addresses.settings_after(coordinator, moved))
    return moved


def resolve(arguments: SetAddressArguments, coordinator: Coordinator) -> SetAddressArguments:
    """Put the hosts in order. Those that have lost their address go first, because the others may depend on them."""
    coordinator.records.require_bootstrapped_cluster()
    hosts = [coordinator.records.require_host(name) for name in arguments.addresses]
    lost = [host.name for host in hosts if host_addresses.is_lost(coordinator, host)]
    return rollout.resolve(arguments, coordinator, arguments.addresses, first=lost)


def replan(arguments: SetAddressArguments, coordinator: Coordinator) -> SetAddressArguments:
    """Leave out the hosts that were removed."""
    addresses = {name: new for name, new in arguments.addresses.items() if coordinator.records.host(name)}
    return replace(rollout.without_removed(arguments, coordinator), addresses=addresses)


def check(arguments: SetAddressArguments, coordinator: Coordinator) -> None:
    """Raise InvalidInput or Refused unless each host has its new address, and the cluster can use it."""
    rollout.check(arguments, coordinator)
    _checked(coordinator, {name: new for name, new in arguments.addresses.items() if not _has(coordinator, name, new)})


def phases(arguments: SetAddressArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    def step(batch: rollout.Batch) -> Iterator[Phase]:
        yield from (SwitchAddress(name, arguments.addresses[name]) for name in batch)
        if coordinator.records.require_host(batch[0]).role == CONTROL_PLANE:
            yield AnnounceAddresses(batch[0], batch)
            yield from (InstallAddon(addon=each.name) for each in content.using_endpoint(coordinator))
        yield WaitForAddresses(hosts=batch)

    def serves_no_more(name: str) -> bool:
        lost = host_addresses.is_lost(coordinator, coordinator.records.require_host(name))
        return lost or _has(coordinator, name, arguments.addresses[name])

    return rollout.phases(arguments, coordinator, step, done=serves_no_more)


def warnings(arguments: SetAddressArguments, coordinator: Coordinator) -> tuple[str, ...]:
    """Say what the operator has to change, and which downtime to expect."""
    cluster = coordinator.records.require_cluster().cluster
    found = []
    moved = [
        host_addresses.at(coordinator, coordinator.records.require_host(name), new)
        for name, new in arguments.addresses.items()
        if not _has(coordinator, name, new)
    ]
    if any(host.role == CONTROL_PLANE for host in moved):
        found += downtime_warning(coordinator)
        if cluster.load_balancer == "external":
            found.append("change the backend in your load balancer before you remove the old address")
    if (endpoint := host_addresses.settings_after(coordinator, moved).endpoint) != cluster.endpoint:
        found.append(f"the endpoint becomes {endpoint}: kubeconfigs on other machines need the new server")
    for host in moved:
        if coordinator.records.require_host(host.name).address == coordinator.records.settings().address:
            which = (
                "each machine outside the cluster that has kfctl" if host.role == CONTROL_PLANE else "each other host"
            )
            found.append(
                f"the coordinator runs on {host.name}: run `kfctl address reconnect {host.address}` on {which}"
            )
    if cluster.external_cas:
        found.append("each host is out of service until your CA has signed its new certificates; run `kfctl certs csr`")
    return tuple(found)


OPERATION_TYPE: OperationType[SetAddressArguments] = OperationType(
    name="set-address",
    arguments=SetAddressArguments,
    title=lambda arguments: f"Change the address of {format_names(list(arguments.addresses))}",
    phases=phases,
    hosts=lambda arguments: arguments.hosts,
    needs=concurrency.ROLLING,
    admission=Admission(
        resolve=resolve,
        check=check,
        is_satisfied=lambda arguments, coordinator: all(
            _has(coordinator, *each) for each in arguments.addresses.items()
        ),
    ),
    preview=Preview(warnings=warnings),
    lifecycle=Lifecycle(on_end=rollout.ended),
    replanning=Replanning(replan=replan),
)
