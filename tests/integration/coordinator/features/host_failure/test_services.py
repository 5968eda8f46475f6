"""What the coordinator writes for a dead host is what Kubernetes writes later. The control plane is real."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from kubefort_coordinator.core.clients.etcd.client import EtcdClient
from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.features.host_failure import api_servers, endpoint_slices, endpoints

from tests.lab.artifacts import CURRENT, fetch_binaries
from tests.support.parity import sample
from tests.support.parity.api_server import ApiServer, api_server
from tests.support.servers.processes import eventually, free_ports, run_process

pytestmark = [pytest.mark.e2e, pytest.mark.xdist_group("services")]

Object = dict[str, Any]
LIVE = "192.0.2.10"
DEAD = "192.0.2.1"
"""A prefix of LIVE, whose key in etcd must stay all the same."""
NOW = "2027-01-05T06:00:00Z"
SERVICES: dict[str, Object] = {
    "plain": {},
    "headless": {"clusterIP": "None"},
    "publishing": {"publishNotReadyAddresses": True},
    "close": {"trafficDistribution": "PreferClose"},
}


@dataclass(frozen=True)
class ControlPlane:
    """An API server that advertises the address LIVE, and the directory with its keys."""

    server: ApiServer
    directory: Path

    @property
    def api(self) -> KubernetesClient:
        return self.server.client

    def etcd(self) -> EtcdClient:
        pair = self.server.ca.issue("coordinator")
        return EtcdClient([self.server.etcd_url], self.server.ca.certificate, pair.certificate, pair.key)

    @contextlib.contextmanager
    def controller_manager(self) -> Iterator[None]:
        """Run the EndpointSlice controller, and kill it at the end of the block."""
        self.server.ca.issue("manager", "system:masters").write(self.directory, "manager")
        user = {"client-certificate": "manager.crt", "client-key": "manager.key"}
        kubeconfig = {
            "clusters": [{"name": "test", "cluster": {"server": self.server.url, "certificate-authority": "ca.crt"}}],
            "users": [{"name": "test", "user": user}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        (self.directory / "manager.conf").write_text(json.dumps(kubeconfig))
        binary = str(fetch_binaries(CURRENT) / "kube-controller-manager")
        flags = ("--controllers=endpointslice,serviceaccount", "--leader-elect=false", "--secure-port=0")
        with run_process(self.directory / "manager.log", binary, f"--kubeconfig={self.directory}/manager.conf", *flags):
            yield

    @contextlib.contextmanager
    def second_api_server(self) -> Iterator[None]:
        """Run an API server that advertises the address DEAD, and kill it at the end of the block."""
        (port,) = free_ports(1)
        flags = (f"--advertise-address={DEAD}", f"--secure-port={port}")
        with run_process(self.directory / "second.log", *self.server.argv, *flags):
            yield


@pytest.fixture(scope="module")
async def control_plane(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ControlPlane]:
    directory = tmp_path_factory.mktemp("control-plane")
    flags = ("--endpoint-reconciler-type=lease", f"--advertise-address={LIVE}")
    async with api_server(directory, CURRENT, *flags) as server:
        yield ControlPlane(server, directory)


async def create_ready_pod(api: KubernetesClient, node: str, address: str) -> None:
    zone = {"topology.kubernetes.io/zone": node}
    await api.apply({"apiVersion": "v1", "kind": "Node", "metadata": {"name": node, "labels": zone}})
    metadata = {"name": f"web-{node}", "namespace": "shop", "labels": {"app": "web"}}
    spec = {"nodeName": node, "containers": [{"name": "web", "image": "web"}]}
    await api.apply({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
    await set_ready(api, f"web-{node}", podIP=address, podIPs=[{"ip": address}])


async def set_ready(api: KubernetesClient, pod: str, **status: Any) -> None:
    status["conditions"] = [{"type": "Ready", "status": "True"}]
    path = f"/api/v1/namespaces/shop/pods/{pod}/status"
    await api.request("PATCH", path, {"status": status}, "application/merge-patch+json")


async def create_shop(api: KubernetesClient) -> None:
    """Create a pod on each of the nodes "dead" and "live", and all SERVICES for them."""
    await api.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}})
    await api.apply(
        {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default", "namespace": "shop"}}
    )
    await create_ready_pod(api, "dead", "10.244.0.2")
    await create_ready_pod(api, "live", "10.244.1.2")
    for name, fields in SERVICES.items():
        spec = {"selector": {"app": "web"}, "ports": [{"port": 80}], **fields}
        metadata = {"name": name, "namespace": "shop"}
        await api.apply({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec})


async def published(api: KubernetesClient) -> dict[tuple[str, str], Object]:
    """Return (Service, node) → the endpoint, for the slices of the controller manager."""
    owner = "endpointslice.kubernetes.io/managed-by=endpointslice-controller.k8s.io"
    by_service_and_node = {}
    for endpoint_slice in await api.list("EndpointSlice", "shop", endpoint_slices.API_VERSION, labels=owner):
        service = endpoint_slice["metadata"]["labels"]["kubernetes.io/service-name"]
        for endpoint in endpoint_slice["endpoints"] or ():
            by_service_and_node[service, endpoint["nodeName"]] = endpoint
    return by_service_and_node


async def wait_until_serving(api: KubernetesClient, *nodes: str) -> dict[tuple[str, str], Object]:
    """Wait until exactly the pods on these nodes serve in all SERVICES, and return what is `published`."""

    async def serving() -> dict[tuple[str, str], Object]:
        current = await published(api)
        assert len(current) == 2 * len(SERVICES)
        for (_, node), endpoint in current.items():
            assert endpoint["conditions"]["serving"] == (node in nodes)
        return current

    return await eventually(serving)


async def test_the_slices_are_what_the_controller_manager_writes_and_it_restores_them(
    control_plane: ControlPlane,
) -> None:
    api = control_plane.api
    await create_shop(api)
    with control_plane.controller_manager():
        before = await wait_until_serving(api, "dead", "live")
    assert "hints" in before["close", "dead"]
    foreign_labels = {"kubernetes.io/service-name": "plain", "endpointslice.kubernetes.io/managed-by": "mesh"}
    foreign: Object = {"apiVersion": endpoint_slices.API_VERSION, "kind": "EndpointSlice", "addressType": "IPv4"}
    foreign["metadata"] = {"name": "mesh", "namespace": "shop", "labels": foreign_labels}
    foreign_slice = await api.apply({**foreign, "endpoints": [before["plain", "dead"]]})

    removable = await endpoints.removable_on(api, "dead", set())
    marked = await endpoints.remove(api, removable.pods, "it is dead", NOW)
    await endpoint_slices.publish_not_ready(api, removable.slices, marked, NOW)
    by_coordinator = await published(api)
    assert await api.get("EndpointSlice", "mesh", "shop", endpoint_slices.API_VERSION) == foreign_slice

    with control_plane.controller_manager():
        await set_ready(api, "web-dead")
        assert await wait_until_serving(api, "dead", "live") == before
        # Slices that were read before the controller manager's writes must not replace them.
        await endpoint_slices.publish_not_ready(api, removable.slices, marked, NOW)
        assert await published(api) == before
        removable = await endpoints.removable_on(api, "dead", set())
        await endpoints.remove(api, removable.pods, "it is dead", NOW)
        assert await wait_until_serving(api, "live") == by_coordinator


async def api_service(api: KubernetesClient) -> tuple[list[Object], list[Object]]:
    """Return the addresses in the Endpoints of the `kubernetes` Service, and the endpoints of its EndpointSlice."""
    legacy = await api.get("Endpoints", "kubernetes", "default")
    endpoint_slice = await api.get("EndpointSlice", "kubernetes", "default", endpoint_slices.API_VERSION)
    assert legacy is not None
    assert endpoint_slice is not None
    return legacy["subsets"][0]["addresses"], endpoint_slice["endpoints"]


async def wait_for_both_servers(api: KubernetesClient) -> None:
    async def has_both() -> None:
        assert [len(listed) for listed in await api_service(api)] == [2, 2]

    await eventually(has_both)


async def test_an_api_server_leaves_its_service_and_returns_by_itself_if_it_is_alive(
    control_plane: ControlPlane,
) -> None:
    api = control_plane.api
    cluster = sample.cluster(CURRENT)
    dead_key = api_servers.lease_key(cluster, DEAD)
    live_key = api_servers.lease_key(cluster, LIVE)
    alone = await eventually(lambda: api_service(api))
    async with control_plane.etcd() as etcd:
        assert not await api_servers.remove(api, etcd, cluster, LIVE, [DEAD]), "the last endpoint must stay"
        assert await etcd.get(live_key) is not None

        with control_plane.second_api_server():
            await wait_for_both_servers(api)
            assert not await api_servers.remove(api, etcd, cluster, DEAD, ["192.0.2.3"]), "no live server would remain"
            assert await etcd.get(dead_key) is not None
            await api_servers.remove(api, etcd, cluster, DEAD, [LIVE])
            await wait_for_both_servers(api)

        async def removed() -> None:
            await api_servers.remove(api, etcd, cluster, DEAD, [LIVE])  # the live server may write meanwhile
            assert await api_service(api) == alone

        await eventually(removed)
        assert await etcd.get(dead_key) is None
        # With its next renewal, the live server rebuilds the Service.
        renewal = await etcd.get(live_key)
        assert renewal is not None
        while await etcd.get(live_key) == renewal:
            await asyncio.sleep(0.2)
        assert await api_service(api) == alone
