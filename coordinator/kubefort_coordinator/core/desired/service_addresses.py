"""Put Service addresses and their keys into specs. No I/O.

These fields change whenever a pod or a Service does. They are published without a new generation, so that nothing that
waits for a generation is delayed by them.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import msgspec
from kubefort.model.hosts.spec import NodeSpec, VipKeyReference
from kubefort.model.network.service_addresses import MAX_ANNOUNCERS, ServiceAddress, in_pool

from kubefort_coordinator.core.pki.keystore import SERVICE_KEY
from kubefort_coordinator.core.state.records.documents import ClusterRecord

SERVICE_FIELDS = ("service_addresses", "service_key", "other_service_keys")


def by_node(addresses: Iterable[ServiceAddress]) -> dict[str, list[ServiceAddress]]:
    """Return advertise address → the Service addresses that concern this node."""
    found: dict[str, list[ServiceAddress]] = {}
    for each in addresses:
        for node in (*each.candidates, *each.draining):
            found.setdefault(node, []).append(_alone(each, node) if each.bgp else each)
    return found


def _alone(entry: ServiceAddress, node: str) -> ServiceAddress:
    candidates, draining = ((node,), ()) if node in entry.candidates else ((), (node,))
    peers = tuple(
        fromkey for fromkey in dict.fromkeys((*entry.candidates, *entry.draining, *entry.peers)) if fromkey != node
    )
    return msgspec.structs.replace(entry, candidates=candidates, draining=draining, peers=peers[: 2 * MAX_ANNOUNCERS])


def with_addresses(spec: NodeSpec, record: ClusterRecord, addresses: Iterable[ServiceAddress]) -> NodeSpec:
    """Return the spec with those of the addresses that are still in the pool, and with their keys."""
    pool = record.cluster.service_load_balancer
    keys = record.service_keys
    own = tuple(address for address in addresses if in_pool(pool, address.address))
    if not own or not spec.reaches("node"):
        return spec
    others = (_key(keys.other),) if keys.other else ()
    return msgspec.structs.replace(
        spec, service_addresses=own, service_key=_key(keys.signing), other_service_keys=others
    )


def key_id(version: int) -> int:
    """Return the ID, from 1 to 255, that advertisements carry for a version of the key."""
    return (version - 1) % 255 + 1


def in_term(version: int, term: int) -> int:
    """Return the version with the same ID that belongs to a coordinator's term.

    Hosts cache a key by its name, so a restored coordinator must not repeat a version that its predecessor created.
    """
    return max(version, term * 255 + key_id(version))


def _key(version: int) -> VipKeyReference:
    return VipKeyReference(key_id(version), f"{SERVICE_KEY}{version}")


def key_names(spec: NodeSpec) -> list[str]:
    """Return the names of the Service keys that a host may fetch."""
    return [key.secret for key in (spec.service_key, *spec.other_service_keys) if key is not None]


def with_addresses_of(spec: NodeSpec, other: NodeSpec) -> NodeSpec:
    """Return `spec` with the SERVICE_FIELDS of `other`."""
    fields: dict[str, Any] = {name: getattr(other, name) for name in SERVICE_FIELDS}
    return msgspec.structs.replace(spec, **fields)
