"""Take a dead host's API server out of the `kubernetes` Service, as the other API servers do up to 25 seconds later.

Every 10 seconds, each API server renews its key under /registry/masterleases/ in etcd, and rebuilds the Service's
Endpoints and EndpointSlice from all keys (pkg/controlplane/reconcilers). So the key must go first, and a server that
is alive returns by itself.
"""

import asyncio
import ipaddress
from collections.abc import Collection

from kubefort.config.node_settings import etcd_prefix
from kubefort.model.document import Object
from kubefort.model.settings.cluster import Cluster

from kubefort_coordinator.core.clients.etcd.client import EtcdClient
from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.features.host_failure.endpoint_slices import API_VERSION, patch_unless_changed

_NAMESPACE = "default"
_NAME = "kubernetes"


def is_removable(cluster: Cluster) -> bool:
    """Return whether the API servers keep their keys in an etcd that Kubefort manages, and restore a deleted one."""
    reconciler = cluster.component("kube-apiserver").flag("endpoint-reconciler-type", default="lease")
    return reconciler == "lease" and not cluster.external_etcd


def lease_key(cluster: Cluster, address: str) -> str:
    """Return the key in etcd of the API server at an IP address."""
    return f"/{etcd_prefix(cluster)}/masterleases/{_canonical(address)}"


def _canonical(address: str) -> str:
    """Return an IP address as Kubernetes writes it."""
    return str(ipaddress.ip_address(address))


def endpoints_patch(endpoints: Object, address: str, live_addresses: Collection[str]) -> Object | None:
    """Return the merge patch that takes `address` out of the Service's Endpoints.

    Return None if it is not there, or if none of `live_addresses` would remain.
    """
    subsets = endpoints.get("subsets") or []
    if len(subsets) != 1:  # an API server writes exactly one
        return None
    listed = subsets[0].get("addresses") or []
    remaining = [entry for entry in listed if entry["ip"] != address]
    has_live_server = any(entry["ip"] in live_addresses for entry in remaining)
    if remaining == listed or not has_live_server:
        return None
    return {"subsets": [{**subsets[0], "addresses": remaining}]}


def slice_patch(endpoint_slice: Object, address: str, live_addresses: Collection[str]) -> Object | None:
    """Like `endpoints_patch`, for the Service's EndpointSlice."""
    listed = endpoint_slice.get("endpoints") or []
    remaining = [endpoint for endpoint in listed if address not in endpoint["addresses"]]
    has_live_server = any(endpoint["addresses"][0] in live_addresses for endpoint in remaining)
    if remaining == listed or not has_live_server:
        return None
    return {"endpoints": remaining}


async def remove(
    api: KubernetesClient, etcd: EtcdClient, cluster: Cluster, address: str, live_addresses: Collection[str]
) -> bool:
    """Take the API server at an IP address out of the Service, and return whether kube-proxy has been told.

    Check `is_removable` first. Nothing changes unless the Service also has one of `live_addresses`.
    Raises the errors of both clients.
    """
    address = _canonical(address)
    live_addresses = {_canonical(live_address) for live_address in live_addresses}
    endpoints, endpoint_slice = await asyncio.gather(
        api.get("Endpoints", _NAME, _NAMESPACE), api.get("EndpointSlice", _NAME, _NAMESPACE, API_VERSION)
    )
    if endpoints is None or endpoint_slice is None:
        return False
    for_endpoints = endpoints_patch(endpoints, address, live_addresses)
    for_slice = slice_patch(endpoint_slice, address, live_addresses)
    if for_endpoints is None and for_slice is None:
        return False

    await etcd.delete(lease_key(cluster, address))
    if for_endpoints is not None:
        await patch_unless_changed(api, "Endpoints", "v1", endpoints, for_endpoints)
    if for_slice is None:
        return False
    return await patch_unless_changed(api, "EndpointSlice", API_VERSION, endpoint_slice, for_slice)
