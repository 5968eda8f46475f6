"""A resource that cannot be built or applied does not hold back the routes and the virtual IP, nor they each other."""

import threading

import msgspec
import pytest
from kubefort.errors import InvalidInput
from kubefort.model.hosts.spec import Balancer, Node, NodeSpec
from kubefort_agent.core.components import haproxy, nginx
from kubefort_agent.core.reconcile import missing_data
from kubefort_agent.core.reconcile.converge import converge
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.route import PodRoutes
from kubefort_agent.system import Host
from kubefort_agent.system.facts import HostFacts

from tests.support.agent.kernel_routes import FakeRoutes
from tests.support.agent.reconciler import SPEC, Broken, Life, Wanted, file, stage


@pytest.fixture
def routes(host: Host) -> FakeRoutes:
    host.routes = fake = FakeRoutes()
    return fake


async def test_failure_holds_back_only_its_own_chain(host: Host, routes: FakeRoutes) -> None:
    life, vip = Life(host, Wanted()), file("vip")
    bad = (("no subnet", "192.0.2.2"), ("10.244.1.0/24", "not an address"), ("10.9.0.0/24", "192.0.2.2"))
    pods = PodRoutes(("10.244.0.0/16",), peers=(*bad, ("10.244.2.0/24", "192.0.2.3")))
    resources = (file("before"), Broken(), file("after"), pods, vip)
    outcome = await converge(
        host, resources, life.ledger, life.report.in_progress, is_due=lambda _: True, repair=False, vip={vip.key}
    )
    assert [key for key, _ in outcome.applied] == [file("before").key, vip.key]
    assert routes.table == {"10.244.2.0/24": "192.0.2.3"}
    assert pods in outcome.failed
    assert not outcome.in_sync


async def test_routes_are_kept_if_the_other_resources_cannot_be_built(host: Host, routes: FakeRoutes) -> None:
    class Unbuildable(Wanted):
        def resources(self, spec: NodeSpec, facts: HostFacts) -> tuple[Resource, ...]:
            if spec.peers:
                raise ValueError("not an address")
            return self.list

    life = Life(host, Unbuildable(file("kept")))
    assert await life.cycle(SPEC)
    peers = (Node("bad", "a..b", "worker", ("10.244.1.0/24",)), Node("w2", "192.0.2.3", "worker", ("10.244.2.0/24",)))
    assert not await life.cycle(stage(generation=2, stage="node", peers=peers))
    assert routes.table == {"10.244.2.0/24": "192.0.2.3"}
    assert host.path("/etc/kept").exists()


@pytest.mark.parametrize("hangs", [False, True])
async def test_guard_that_cannot_decide_holds_back_files_and_healing_but_not_the_routes(
    host: Host, routes: FakeRoutes, hangs: bool
) -> None:
    life, released = Life(host, Wanted(file("guarded"))), threading.Event()
    assert await life.cycle(SPEC)
    host.path("/etc/guarded").unlink()
    peers = (Node("w2", "192.0.2.3", "worker", ("10.244.2.0/24",)),)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(missing_data, "TIMEOUT_S", 0.05)
        patch.setattr(missing_data.DataGate, "_find", lambda *_: released.wait(60) if hangs else 1 / 0)
        assert not await life.cycle(stage(generation=2, stage="node", peers=peers))
    assert routes.table == {"10.244.2.0/24": "192.0.2.3"}
    assert (host.path("/etc/guarded").exists(), life.report.waits_for_disk) == (False, True)
    released.set()
    while not await life.cycle():
        pass
    assert (host.path("/etc/guarded").exists(), life.report.waits_for_disk) == (True, False)


@pytest.mark.parametrize("text", ["a..b", "192.0.2.9\n    server evil 203.0.113.1", "::1%x;\n"])
def test_load_balancer_settings_take_only_addresses(text: str) -> None:
    good = Balancer("haproxy", 8443, ("192.0.2.1",))
    for bad in (msgspec.structs.replace(good, servers=(text,)), msgspec.structs.replace(good, address=text)):
        for render in (haproxy.settings, nginx.settings):
            with pytest.raises(InvalidInput):
                render(bad)
