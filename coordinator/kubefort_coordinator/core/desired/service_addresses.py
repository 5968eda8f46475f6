"""Put Service addresses and their keys into specs. No I/O.

These fields change whenever a pod or a Service does. They are published without a new generation, so that nothing that
waits for a generation is delayed by them.
"""

from collections.abc import Iterable
from typing import Any

import msgspec
from kubefort.model.hosts.spec import NodeSpec, VipKeyReference
from kubefort.model.network.service_addresses import MAX_ANNOUNCERS, ServiceAddress, in_pool

from kubefort_coordinator.core.pki.keystore import SERVICE_KEY
from kubefort_coordinator.core.state.records.documents import ClusterRecord

SERVICE_FIELDS = ("service_addresses", "service_key", "other_service_keys")
_KEY_IDS = 255


def by_node(addresses: Iterable[ServiceAddress]) -> dict[str, list[ServiceAddress]]:
    """Return advertise address → the Service addresses that concern this node."""
    addresses_by_node: dict[str, list[ServiceAddress]] = {}
    for entry in addresses:
        for node in (*entry.candidates, *entry.draining):
            addresses_by_node.setdefault(node, []).append(_bgp_entry_for(entry, node) if entry.bgp else entry)
    return addresses_by_node


def _bgp_entry_for(entry: ServiceAddress, node: str) -> ServiceAddress:
    """Return a BGP address as one node sees it: only that node is listed, and all others are its peers."""
    all_nodes = dict.fromkeys((*entry.candidates, *entry.draining, *entry.peers))
    peers = tuple(peer for peer in all_nodes if peer != node)[: 2 * MAX_ANNOUNCERS]
    if node in entry.candidates:
        return msgspec.structs.replace(entry, candidates=(node,), draining=(), peers=peers)
    return msgspec.structs.replace(entry, candidates=(), draining=(node,), peers=peers)


def with_addresses(spec: NodeSpec, record: ClusterRecord, addresses: Iterable[ServiceAddress]) -> NodeSpec:
    """Return the spec with those of the addresses that are still in the pool, and with their keys."""
    pool = record.cluster.service_load_balancer
    keys = record.service_keys
    pool_addresses = tuple(address for address in addresses if in_pool(pool, address.address))
    if not pool_addresses or not spec.reaches("node"):
        return spec
    other_keys = (_key_reference(keys.other),) if keys.other else ()
    return msgspec.structs.replace(
        spec, service_addresses=pool_addresses, service_key=_key_reference(keys.signing), other_service_keys=other_keys
    )


def key_id(version: int) -> int:
    """Return the ID, from 1 to 255, that advertisements carry for a version of the key."""
    return (version - 1) % _KEY_IDS + 1


def in_term(version: int, term: int) -> int:
    """Return the version with the same ID that belongs to a coordinator's term.

    Hosts cache a key by its name, so a restored coordinator must not repeat a version that its predecessor created.
    """
    return max(version, term * _KEY_IDS + key_id(version))


def _key_reference(version: int) -> VipKeyReference:
    return VipKeyReference(key_id(version), f"{SERVICE_KEY}{version}")


def key_names(spec: NodeSpec) -> list[str]:
    """Return the names of the Service keys that a host may fetch."""
    return [key.secret for key in (spec.service_key, *spec.other_service_keys) if key is not None]


def with_addresses_of(spec: NodeSpec, source: NodeSpec) -> NodeSpec:
    """Return `spec` with the SERVICE_FIELDS of `source`."""
    fields: dict[str, Any] = {name: getattr(source, name) for name in SERVICE_FIELDS}
    return msgspec.structs.replace(spec, **fields)
