"""A resource that cannot be built or applied does not hold back the routes and the virtual IP, nor they each other."""

from __future__ import annotations

import asyncio
from pathlib import Path

import msgspec
import pytest
from kubefort.errors import InvalidInput
from kubefort.model.spec import Balancer, Node, NodeSpec
from kubefort_agent.components import haproxy, nginx
from kubefort_agent.host import Host
from kubefort_agent.host.facts import HostFacts
from kubefort_agent.reconcile.converge import converge
from kubefort_agent.resources import Resource, Route

from tests.support.agent.reconciler import SPEC, Broken, Life, Wanted, file, stage


@pytest.fixture
def routes(host: Host, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    table: dict[str, str] = {}

    async def replace(destination: str, via: str) -> None:
        await asyncio.sleep(0)
        table[destination] = via

    def known(root: Path) -> list[tuple[str, str]]:
        return list(table.items())

    monkeypatch.setattr(host.routes, "replace", replace)
    monkeypatch.setattr(host.routes, "known", known)
    return table


async def test_failure_holds_back_only_its_own_chain(host: Host, routes: dict[str, str]) -> None:
    life, vip = Life(host, Wanted()), file("vip")
    bad, good = Route("10.244.1.0/24", "not an address"), Route("10.244.2.0/24", "192.0.2.3")
    resources = (Route("no subnet", "192.0.2.2"), file("before"), Broken(), file("after"), bad, good, vip)
    outcome = await converge(
        host, resources, life.ledger, life.report.in_progress, is_due=lambda _: True, repair=False, vip={vip.key}
    )
    assert [key for key, _ in outcome.applied] == [file("before").key, good.key, vip.key]
    assert routes == {good.destination: good.via}
    assert not outcome.in_sync


async def test_routes_are_kept_if_the_other_resources_cannot_be_built(host: Host, routes: dict[str, str]) -> None:
    class Unbuildable(Wanted):
        def resources(self, spec: NodeSpec, facts: HostFacts) -> tuple[Resource, ...]:
            if spec.peers:
                raise ValueError("not an address")
            return self.list

    life = Life(host, Unbuildable(file("kept")))
    assert await life.cycle(SPEC)
    peers = (Node("bad", "a..b", "worker", ("10.244.1.0/24",)), Node("w2", "192.0.2.3", "worker", ("10.244.2.0/24",)))
    assert not await life.cycle(stage(generation=2, stage="node", peers=peers))
    assert routes == {"10.244.2.0/24": "192.0.2.3"}
    assert host.path("/etc/kept").exists()


@pytest.mark.parametrize("text", ["a..b", "192.0.2.9\n    server evil 203.0.113.1", "::1%x;\n"])
def test_load_balancer_settings_take_only_addresses(text: str) -> None:
    good = Balancer("haproxy", 8443, ("192.0.2.1",))
    for bad in (msgspec.structs.replace(good, servers=(text,)), msgspec.structs.replace(good, address=text)):
        for render in (haproxy.settings, nginx.settings):
            with pytest.raises(InvalidInput):
                render(bad)
