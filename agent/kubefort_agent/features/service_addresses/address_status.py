"""Poll kubefort-vip for the state of the Service addresses, and include it in the NodeStatus."""

import asyncio
import time
from pathlib import Path

import msgspec
from kubefort import findings
from kubefort.kubeadm.run_modes import VIP, holds_service_addresses
from kubefort.model.bounds import is_address
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check, ServiceAddressStatus
from kubefort.model.network import vip_services
from kubefort.model.network.service_addresses import ServiceLoadBalancer
from kubefort.model.network.vip_services import ServicesStatus

from kubefort_agent.core.watchers.watcher import FindingsUpdate, HostWatcher, Scope
from kubefort_agent.features.service_addresses.resources import usable_networks
from kubefort_agent.system.network.conntrack import destinations_in_use
from kubefort_agent.vip import client

_NETWORKS_INTERVAL_S = 30.0
_GRACE_POLLS = 10
"""kubefort-vip does not respond while it starts or restarts, and its peers get their specs at other times."""


async def read_status(spec: NodeSpec, root: Path) -> ServiceAddressStatus | None:
    """Return the host's report, or None if kubefort-vip does not respond with a valid status. Raises TimeoutError."""
    document = await client.status(root / vip_services.SOCKET_PATH.relative_to("/"))
    try:
        status = msgspec.convert(document, ServicesStatus)
    except msgspec.ValidationError:
        return None
    if not document:  # kubefort-vip is not running, or its reply is unusable
        return None
    # An invalid address would make the coordinator refuse the whole NodeStatus. Those in the spec are valid.
    listed = {*status.held, *status.draining, *status.unable, *status.silent_peers}
    not_in_spec = listed - {address.address for address in spec.service_addresses}
    if not all(map(is_address, not_in_spec)):
        return None

    # A layer 2 address counts as draining only while it has connections. For BGP, kubefort-vip's word is taken.
    bgp_addresses = {address.address for address in spec.service_addresses if address.bgp}
    draining_bgp = bgp_addresses.intersection(status.draining)
    handed_over = tuple(address for address in status.draining if address not in bgp_addresses)
    draining_layer2 = await _with_connections(spec, handed_over)
    return ServiceAddressStatus(
        held=status.held,
        draining=(*draining_layer2, *sorted(draining_bgp)),
        unable=status.unable,
        conflicts=status.conflicts,
        silent_peers=status.silent_peers,
        key_ids=status.key_ids,
        send_key_id=status.send_key_id,
        warnings=status.warnings,
    )


async def _with_connections(spec: NodeSpec, addresses: tuple[str, ...]) -> tuple[str, ...]:
    """Return the addresses that still have connections from other machines, or all of them if that is unknown."""
    if not addresses:
        return ()
    # The connections of the host and its pods do not depend on the holder.
    local_sources = [
        source for source in (spec.node.address, spec.node.second_address, *spec.cluster.pod_subnets) if source
    ]
    try:
        used = await asyncio.to_thread(destinations_in_use, addresses, local_sources)
    except OSError:
        return addresses
    return tuple(address for address in addresses if address in used)


def problems(status: ServiceAddressStatus | None) -> tuple[Check, ...]:
    """Return the host's own problems. The coordinator judges holders and conflicts, because it sees all hosts."""
    if status is None:
        message = f"{VIP} does not respond, so this host can neither hold Service addresses nor update their routes"
        return (findings.ADDRESSES_NOT_SERVED.check(message),)
    checks = [findings.ADDRESSES_DEGRADED.check(warning) for warning in status.warnings]
    if status.silent_peers:
        message = f"no advertisements for Service addresses arrive from {', '.join(status.silent_peers[:5])}"
        checks.append(findings.ADDRESS_PEERS_SILENT.check(message))
    return tuple(checks)


class ServiceAddressWatcher(HostWatcher):
    name = "service-addresses"
    interval_s = 1.0
    deadline_s = 30.0

    def __init__(self, scope: Scope) -> None:
        super().__init__(scope)
        self._bad_polls = 0
        self._settings: ServiceLoadBalancer | None = None
        self._networks_due_at = 0.0

    def is_needed(self, spec: NodeSpec) -> bool:
        return spec.cluster.service_load_balancer is not None or holds_service_addresses(spec)

    def forget(self) -> None:
        self._report.publish(service_addresses=None)

    async def check(self) -> FindingsUpdate:
        spec = self._spec()
        self._report_networks(spec.cluster.service_load_balancer if spec else None)
        status = None
        checks: tuple[Check, ...] = ()
        if spec is not None and holds_service_addresses(spec):
            timed_out = False
            try:
                status = await read_status(spec, self._host.root)
            except TimeoutError:
                timed_out = True
            if self._report.grace.is_unknown(self.name, ok=status is not None, timed_out=timed_out):
                return None  # the last report stays
            checks = problems(status)
        self._bad_polls = self._bad_polls + 1 if checks else 0
        self._report.publish(service_addresses=status)
        return checks if self._bad_polls >= _GRACE_POLLS else ()

    def _report_networks(self, settings: ServiceLoadBalancer | None) -> None:
        if settings != self._settings or time.monotonic() >= self._networks_due_at:
            self._settings = settings
            self._networks_due_at = time.monotonic() + _NETWORKS_INTERVAL_S
            self._report.publish(service_networks=usable_networks(settings, self._host.root) if settings else None)
