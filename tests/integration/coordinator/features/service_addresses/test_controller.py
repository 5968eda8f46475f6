"""Run the controller of Service addresses against the real API server, of the oldest and the newest version."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
from kubefort.model.document import Object
from kubefort.model.network.service_addresses import ADDRESSES_ANNOTATION, ServiceLoadBalancer
from kubefort.model.versions import NO_BALANCERS
from kubefort_coordinator.core.clients.kubernetes import watch
from kubefort_coordinator.core.clients.kubernetes.client import MERGE, KubernetesClient
from kubefort_coordinator.core.clients.kubernetes.paths import SERVICE_NAME
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.features.service_addresses import controller as service_addresses
from kubefort_coordinator.features.service_addresses.progress import ServiceProgress

from tests.lab.artifacts import CURRENT, OLDEST
from tests.support.coordinator.services import NODES, POOL, candidates, set_pool, with_pool
from tests.support.parity.api_server import api_server
from tests.support.servers.processes import eventually, free_ports

pytestmark = [pytest.mark.timeout(600), pytest.mark.slow]

SERVICES = "/api/v1/namespaces/default/services"


class Api:
    def __init__(self, client: KubernetesClient) -> None:
        self.client = client

    async def node(self, name: str) -> None:
        metadata = {"name": name, "labels": {NO_BALANCERS: ""} if name == "cp1" else {}}
        status = {"conditions": [{"type": "Ready", "status": "True"}]}
        await self.client.request("POST", "/api/v1/nodes", {"metadata": metadata, "status": status})

    async def service(self, name: str, annotations: Object | None = None, **spec: Any) -> None:
        metadata = {"name": name, "namespace": "default", "annotations": annotations}
        spec = {"type": "LoadBalancer", "ports": [{"port": 53, "protocol": "UDP"}], **spec}
        await self.client.create_if_missing({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec})

    async def endpoints(self, service: str, **ready: bool) -> None:
        endpoints = [
            {"addresses": [f"10.244.0.{number}"], "conditions": {"ready": ready[node]}, "nodeName": node}
            for number, node in enumerate(ready, 1)
        ]
        await self.client.apply(
            {
                "apiVersion": "discovery.k8s.io/v1",
                "kind": "EndpointSlice",
                "metadata": {"name": service, "namespace": "default", "labels": {SERVICE_NAME: service}},
                "addressType": "IPv4",
                "endpoints": endpoints,
            }
        )

    async def has(self, **expected: int) -> None:
        """Wait until exactly these Services have an address, which ends in the given number."""

        async def check() -> None:
            found = {
                each["metadata"]["name"]: int(entry["ip"].rpartition(".")[2])
                for each in await self.client.list("Service")
                for entry in each["status"]["loadBalancer"].get("ingress", ())
            }
            assert found == expected

        await eventually(check, seconds=30)

    async def warnings(self) -> list[tuple[str, str]]:
        events = await self.client.list("Event", "default", fields="type=Warning,source=kubefort-load-balancer")
        return sorted((each["involvedObject"]["name"], each["reason"]) for each in events)


async def until(condition: Callable[[], object]) -> None:
    async def check() -> None:
        assert condition()

    await eventually(check, seconds=30)


@contextlib.asynccontextmanager
async def controller(coordinator: Coordinator) -> AsyncIterator[None]:
    task = asyncio.create_task(service_addresses.Addresses(coordinator, Runner(coordinator, {})).run())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait({task})


@pytest.mark.parametrize("version", [OLDEST, CURRENT])
async def test_life_of_services(version: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch, "WATCH_S", 2)  # so that watches are resumed, past a server that is down
    (tmp_path / "coordinator").mkdir()
    coordinator = with_pool(tmp_path / "coordinator")
    async with api_server(tmp_path, version) as server:
        api, down = Api(server.client), f"https://127.0.0.1:{free_ports(1)[0]}"
        client = server.client_of("coordinator", "system:masters", down, server.url)
        monkeypatch.setattr(coordinator, "kubernetes", lambda: client)
        for name in NODES:
            await api.node(name)
        await api.service("metallb", {"metallb.io/address-pool": "theirs"})
        await api.service("foreign")
        status = {"status": {"loadBalancer": {"ingress": [{"ip": "198.51.100.7"}]}}}
        await api.client.request("PATCH", f"{SERVICES}/foreign/status", status, MERGE)
        await api.service("classy", loadBalancerClass="example.org/other")

        async with controller(coordinator):
            await api.service("web")
            await api.has(foreign=7, web=200)
            await api.service("asks", {ADDRESSES_ANNOTATION: "192.0.2.203"})
            await api.service("local", externalTrafficPolicy="Local")
            await api.has(foreign=7, web=200, asks=203, local=201)
            await api.service("twice", loadBalancerIP="192.0.2.203")
            await api.service("thief", loadBalancerIP=NODES["cp1"])
            await api.service("last")
            await api.service("late")
            await api.has(foreign=7, web=200, asks=203, local=201, last=202)
            assert candidates(coordinator, "default/local") == []
            await api.endpoints("local", w2=False, w4=True)
            await until(lambda: candidates(coordinator, "default/local") == ["w4"])
            await api.endpoints("local", w2=True, w4=False)
            await until(lambda: candidates(coordinator, "default/local") == ["w2"])
            await api.endpoints("local", w2=False, w4=False)
            await api.service("shares", loadBalancerIP="192.0.2.203", ports=[{"port": 53}])
            await api.has(foreign=7, web=200, asks=203, shares=203, local=201, last=202)
            assert candidates(coordinator, "default/local") == ["w2"]
            await api.client.delete("Service", "shares", "default")
            holder = candidates(coordinator, "default/web")[0]
            await api.client.patch_node(holder, {"spec": {"unschedulable": True}})
            await until(lambda: holder not in candidates(coordinator, "default/web"))
            assert not coordinator.memory(ServiceProgress).error
            set_pool(coordinator, ServiceLoadBalancer(POOL.addresses, node_grace_seconds=1))
            holder = candidates(coordinator, "default/web")[0]
            unknown = {"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}}
            await api.client.request("PATCH", f"/api/v1/nodes/{holder}/status", unknown, MERGE)
            await until(lambda: candidates(coordinator, "default/web")[0] != holder)

        # While the coordinator is down:
        await api.client.delete("Service", "asks", "default")
        await api.client.patch("Service", "last", {"spec": {"type": "NodePort"}}, "default")
        async with controller(coordinator):
            await api.has(foreign=7, web=200, twice=203, local=201, late=202)
            pending = [("late", "AddressPoolExhausted"), ("thief", "AddressNotInPool")]
            left = [(name, "LeftToOtherLoadBalancer") for name in ("foreign", "metallb")]
            assert await api.warnings() == sorted([*pending, *left, ("twice", "AddressInUse")])

        before = [(each.address, each.service, each.candidates) for each in coordinator.records.service_addresses()]
        client.servers = (down, down)
        async with controller(coordinator):
            await until(lambda: coordinator.memory(ServiceProgress).error)
            assert [(e.address, e.service, e.candidates) for e in coordinator.records.service_addresses()] == before
            client.servers = (down, server.url)
            set_pool(coordinator, ServiceLoadBalancer(("192.0.2.200",)))
            await api.has(foreign=7, web=200)
            set_pool(coordinator, None)
            await api.has(foreign=7)
            await until(lambda: coordinator.records.services() is None)
    coordinator.close()
