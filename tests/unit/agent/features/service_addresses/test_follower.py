"""Service addresses and a slow pass do not hold each other back."""

import asyncio
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from kubefort.model.hosts.spec import Node, NodeSpec, VipKeyReference
from kubefort.model.network import vip_services
from kubefort.model.network.service_addresses import ServiceAddress, ServiceLoadBalancer
from kubefort.model.settings.cluster import Cluster, VirtualIP
from kubefort.system import files
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.secret import CACHE_DIRECTORY
from kubefort_agent.features.service_addresses import follower
from kubefort_agent.features.service_addresses.resources import ServicesConfig
from kubefort_agent.system import Host

from tests.support.agent.reconciler import Life, Wanted, file
from tests.support.servers.processes import eventually

POOL = ServiceLoadBalancer(("192.0.2.200-192.0.2.220",), interface="eth0")


@dataclass(frozen=True)
class Download(Resource):
    key: str = "download"
    finished: asyncio.Event = field(default_factory=asyncio.Event)

    async def diff(self, host: Host) -> tuple[str, ...]:
        return () if self.finished.is_set() else ("missing",)

    async def apply(self, host: Host) -> None:
        await self.finished.wait()


def spec_with(*addresses: str) -> NodeSpec:
    return NodeSpec(
        1,
        Cluster("v1.36.2", vip=VirtualIP("192.0.2.100"), service_load_balancer=POOL),
        Node("n1", "192.0.2.1", "control-plane"),
        "node",
        service_addresses=tuple(ServiceAddress(each, "shop/web", ("192.0.2.1",)) for each in addresses),
        service_key=VipKeyReference(1, "service-key-1"),
    )


async def test_addresses_change_during_a_download(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(follower, "INTERVAL_S", 0.01)
    files.write(host.path(CACHE_DIRECTORY / "service-key-1"), bytes(32), 0o600)
    first, download, path = spec_with("192.0.2.200"), Download(), Path(host.path(vip_services.CONFIG_PATH))
    life = Life(host, Wanted(download, file("between"), ServicesConfig(first)))
    running = asyncio.create_task(life.cycle(first))
    await asyncio.sleep(0)

    for addresses in (("192.0.2.201",), (), ("192.0.2.202",)):

        async def configured(expected: tuple[str, ...] = addresses) -> None:
            found = vip_services.load(path)
            assert tuple(each.address for each in (found.addresses if found else ())) == expected

        life.reconciler.accept(spec_with(*addresses), "n1")
        await eventually(configured, seconds=20)
    download.finished.set()
    assert await running
    await configured()
    assert life.report.converged, "an operation that waits for generation 1 must not wait for the addresses to rest"
