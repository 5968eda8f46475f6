"""Which pods and API servers of a dead host leave their Services, and on what evidence."""

from typing import Any
from unittest.mock import AsyncMock

import pytest
from kubefort.model.reports.health import Life
from kubefort.model.settings.cluster import Cluster, ComponentSettings
from kubefort_coordinator.core.clients.kubernetes.client import WebhookFailed
from kubefort_coordinator.features.host_failure import api_servers, endpoints
from kubefort_coordinator.features.host_failure.dead_hosts import blocker, is_agreed
from kubefort_coordinator.features.host_failure.endpoint_slices import ManagerLease, is_manager_working
from kubefort_coordinator.features.host_failure.endpoints import removable
from kubefort_coordinator.lifecycle.hosts.witnesses import Statement
from kubefort_coordinator.lifecycle.hosts.witnesses import Testimony as Found


def pod(*volumes: str, ready: str = "True") -> dict[str, Any]:
    return {
        "metadata": {"namespace": "shop", "name": "web-dead"},
        "spec": {"nodeName": "dead", "volumes": [{"name": "v", kind: {}} for kind in volumes]},
        "status": {"conditions": [{"type": "Ready", "status": ready}]},
    }


def slice_of(service: str, *nodes: str, family: str = "IPv4", namespace: str = "shop") -> dict[str, Any]:
    """The pod on the node "unready" is not ready."""
    endpoints = [
        {"targetRef": {"name": f"web-{node}"}, "nodeName": node, "conditions": {"ready": node != "unready"}}
        for node in nodes
    ]
    metadata = {"namespace": namespace, "labels": {"kubernetes.io/service-name": service}}
    return {"metadata": metadata, "addressType": family, "endpoints": endpoints}


@pytest.mark.parametrize(
    ("slices", "is_removed"),
    [
        ([slice_of("web", "dead", "live")], True),
        ([slice_of("web", "dead"), slice_of("web", "live")], True),
        ([], False),
        ([slice_of("web", "live")], False),
        ([slice_of("web", "dead")], False),
        ([slice_of("web", "dead", "unready")], False),
        ([slice_of("web", "dead", "silent")], False),
        ([slice_of("web", "dead", "live"), slice_of("primary", "dead")], False),
        ([slice_of("web", "dead"), slice_of("web", "live", family="IPv6")], False),
        ([slice_of("web", "dead"), slice_of("web", "live", namespace="other")], False),
    ],
)
def test_a_pod_leaves_only_if_each_of_its_services_keeps_an_endpoint(slices: list[Any], is_removed: bool) -> None:
    assert bool(removable([pod()], slices, {"dead", "silent"})) == is_removed


@pytest.mark.parametrize(
    ("found", "is_removed"),
    [
        (pod("configMap", "emptyDir", "projected"), True),
        *((pod("secret", kind), False) for kind in ("persistentVolumeClaim", "ephemeral", "iscsi", "future")),
        (pod(ready="False"), False),
    ],
)
def test_a_pod_with_a_persistent_volume_stays(found: Any, is_removed: bool) -> None:
    assert bool(removable([found], [slice_of("web", "dead", "live")], {"dead"})) == is_removed


@pytest.mark.parametrize(
    ("hosts", "answering", "vanished", "acts"),
    [(3, 2, 1, True), (5, 4, 1, True), (5, 3, 2, False), (4, 2, 1, False), (50, 45, 5, True), (5000, 4989, 11, False)],
)
def test_nothing_happens_in_an_outage_or_a_partition(hosts: int, answering: int, vanished: int, acts: bool) -> None:
    assert (not blocker(hosts, answering, vanished)) == acts


@pytest.mark.parametrize(
    ("lives", "agreed"),
    [
        (("gone", "gone"), True),
        (("gone", "gone", "unknown"), True),
        (("gone", "gone", "alive"), False),
        (("gone",), False),
    ],
)
def test_several_witnesses_must_agree(lives: tuple[Life, ...], agreed: bool) -> None:
    assert is_agreed(Found(tuple(Statement("w", life, "") for life in lives))) == agreed


@pytest.mark.parametrize(
    ("earlier", "later", "is_working"),
    [
        (ManagerLease("cp1_a", "10:00"), ManagerLease("cp1_a", "10:02"), True),
        (ManagerLease("cp1_a", "10:00"), ManagerLease("cp1_a", "10:00"), False),
        (ManagerLease("cp1_a", "10:00"), ManagerLease("cp2_b", "10:16"), False),
        (ManagerLease(None, None), ManagerLease(None, None), False),
    ],
)
def test_only_a_controller_manager_that_keeps_its_lease_is_left_to_write_the_slices(
    earlier: ManagerLease, later: ManagerLease, is_working: bool
) -> None:
    assert is_manager_working(earlier, later) == is_working


def with_api_server_flag(name: str, value: str) -> Cluster:
    return Cluster("v1.36.2", components={"kube-apiserver": ComponentSettings(extra_args={name: value})})


@pytest.mark.parametrize(
    ("cluster", "is_removable"),
    [
        (Cluster("v1.36.2"), True),
        (Cluster("v1.36.2", external_etcd=("https://192.0.2.9:2379",)), False),
        (with_api_server_flag("endpoint-reconciler-type", "none"), False),
        (with_api_server_flag("endpoint-reconciler-type", "master-count"), False),
    ],
)
def test_an_api_server_is_removed_only_if_its_key_can_go_and_would_return(cluster: Cluster, is_removable: bool) -> None:
    assert api_servers.is_removable(cluster) == is_removable


def test_the_key_of_an_api_server_follows_the_prefix_and_the_spelling_of_kubernetes() -> None:
    cluster = with_api_server_flag("etcd-prefix", "/shop/")
    assert api_servers.lease_key(cluster, "2001:DB8:0::1") == "/shop/masterleases/2001:db8::1"


async def test_a_webhook_that_is_down_for_one_pod_does_not_hide_that_another_was_marked() -> None:
    pods = [{"metadata": {"namespace": name, "name": "web", "resourceVersion": "1"}} for name in ("guarded", "shop")]
    api = AsyncMock()
    api.request.side_effect = [WebhookFailed("failed calling webhook"), {}]
    assert await endpoints.remove(api, pods, "it is dead", "2027-01-05T06:00:00Z") == pods[1:]


async def test_a_webhook_that_is_down_for_endpoints_does_not_keep_an_api_server_in_the_slice() -> None:
    addresses = ("192.0.2.1", "192.0.2.2")
    metadata = {"namespace": "default", "name": "kubernetes", "resourceVersion": "1"}
    api = AsyncMock()
    api.get.side_effect = [
        {"metadata": metadata, "subsets": [{"addresses": [{"ip": address} for address in addresses]}]},
        {"metadata": metadata, "endpoints": [{"addresses": [address]} for address in addresses]},
    ]
    api.patch.side_effect = [WebhookFailed("failed calling webhook"), {}]
    assert await api_servers.remove(api, AsyncMock(), Cluster("v1.36.2"), addresses[0], addresses[1:])
