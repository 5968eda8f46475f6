"""Adding, changing and removing the virtual IP and the endpoint with `kfctl apply`, on simulated hosts."""

import json
import socket
from dataclasses import dataclass, field
from typing import Any

import msgspec
import pytest
from kubefort.diagnosis.cluster import diagnose
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.addresses import split_endpoint
from kubefort.kubeadm.certificates import certificate
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import BgpSession, BgpStatus, Check, Facts, NodeStatus
from kubefort.model.operations.operation import (
    ApplyArguments,
    ConfigureArguments,
    LoadBalancerArguments,
    Loss,
    OperationState,
    Plan,
    ResetArguments,
)
from kubefort.model.settings.addons import API_HOST, Addon
from kubefort.model.settings.cluster import VirtualIP
from kubefort_coordinator.core.api import claims, fleet_view
from kubefort_coordinator.core.engine import planner
from kubefort_coordinator.core.operations import reset
from kubefort_coordinator.core.state.records.documents import ClusterRecord
from kubefort_coordinator.features.addons import content
from kubefort_coordinator.features.addons.records import ADDON_TABLE
from kubefort_coordinator.features.apply import view
from kubefort_coordinator.features.apply.planner import plan as plan_file
from kubefort_coordinator.features.reconfigure import load_balancer

from tests.support.coordinator.crash_injection import Killer, live_through
from tests.support.coordinator.kinds import PLANNERS
from tests.support.coordinator.running import CONTROL_PLANES, QUICK_GATE, Running
from tests.support.vip.status import serving

FIRST, A, B, NAME = "192.0.2.1", "192.0.2.100", "192.0.2.101", "api.example"


@dataclass
class Site:
    """A cluster without a virtual IP, on a network that has what the hosts' specs ask for. `dns` holds its names."""

    running: Running
    dns: dict[str, str] = field(default_factory=dict)

    @property
    def record(self) -> ClusterRecord:
        return self.running.world.coordinator.records.require_cluster()

    def specs(self) -> list[NodeSpec]:
        return [host.specs[-1] for host in self.running.world.hosts]

    def serves(self, address: str, name: str | None) -> bool:
        """Return whether an address leads to an API server, and only to those with a certificate for `name`."""
        planes = [each for each in self.specs() if each.is_control_plane]
        shared = all(address in [each.address for each in spec.vips] for spec in planes)
        servers = [each for each in planes if shared or each.node.address == address]
        served = filter(None, (certificate("apiserver", each.cluster, each.node, each.peers) for each in servers))
        return bool(servers) and all(name in (None, *each.dns_names, *each.ip_addresses) for each in served)

    async def addresses(self, name: str) -> set[str]:
        if name[0].isalpha() and name not in self.dns:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return {self.dns.get(name, name)}

    async def connect(self, _: object, address: str, port: int, name: str | None) -> None:
        if port != 6443 or not self.serves(self.dns.get(address, address), name):
            raise ConnectionRefusedError

    def status(self, spec: NodeSpec, status: NodeStatus) -> NodeStatus:
        """Report kubefort-vip, and assert that the endpoint of every host works at every moment."""
        if all(host.specs for host in self.running.world.hosts):
            for name in (split_endpoint(each.cluster.endpoint)[0] for each in self.specs()):
                assert self.serves(self.dns.get(name, name), name), name
        vip = msgspec.to_builtins(serving(spec, holder=spec.node.name == "cp-1")) if spec.vips else {}
        peers = spec.cluster.bgp.peers if spec.cluster.bgp else ()
        announced = tuple(f"{each.address}/32" for each in spec.vips if each.mode == "bgp")
        bgp = BgpStatus(tuple(BgpSession(each.address, "established") for each in peers), announced)
        return msgspec.structs.replace(status, vip=vip, bgp=bgp if peers else None)

    def start(self, **settings: Any) -> Plan:
        file = json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", **settings}).encode()
        world, arguments = self.running.world, ApplyArguments("cluster.yaml", file, gate=QUICK_GATE, yes=True)
        return planner.start(PLANNERS["apply"], arguments, world.server.runner, world.coordinator)

    async def apply(self, status: str = "succeeded", **settings: Any) -> OperationState:
        ended = await self.running.end(self.start(**settings).operations[0].id)
        assert ended.status == status, ended.error
        assert status != "succeeded" or self.start(**settings).operations == ()
        return ended

    def assert_serves_only(self, endpoint: str, *vips: str) -> None:
        for spec in self.specs():
            assert spec.cluster.endpoint == f"{endpoint}:6443"
            assert [each.address for each in spec.vips] == ([*vips] if spec.is_control_plane else [])
        for name in ("cluster-info", "kube-proxy", "kubeadm-config"):
            objects = self.running.fakes.kubernetes.objects
            maps = [each for each in objects if (each["kind"], each["metadata"]["name"]) == ("ConfigMap", name)]
            assert f"{endpoint}:6443" in json.dumps(maps[-1]), name


@pytest.fixture
async def site(running: Running, monkeypatch: pytest.MonkeyPatch) -> Site:
    site = Site(running)
    monkeypatch.setattr(load_balancer, "_connect", site.connect)
    monkeypatch.setattr(load_balancer, "_addresses", site.addresses)
    await running.bootstrap()
    for host in running.world.hosts:
        host.fault = site.status
    return site


async def test_every_host_has_a_working_endpoint_through_all_changes(site: Site) -> None:
    assert site.record.vip_keys == ()
    ended = await site.apply(vip={"address": A})
    site.assert_serves_only(A, A)
    assert all(spec.vip_keys and spec.vip_auth == "enforce" for spec in site.specs() if spec.is_control_plane)
    assert f"https://{A}:6443" in ended.phases[-1].warnings

    seen = len(site.running.world.host_named("cp-2").specs)
    await site.apply(vip={"address": B, "vrid": 77})
    site.assert_serves_only(B, B)
    steps = (tuple(each.vrid for each in spec.vips) for spec in site.running.world.host_named("cp-2").specs[seen:])
    assert [*dict.fromkeys(steps)] == [(51,), (51, 77), (77, 51), (77,)]

    site.dns[NAME] = B
    await site.apply(endpoint=f"{NAME}:6443")
    site.assert_serves_only(NAME, B)
    await site.apply(vip=None, endpoint="")
    site.assert_serves_only(FIRST)


async def test_an_address_for_bgp_is_added_changed_and_removed_but_does_not_change_its_mode(site: Site) -> None:
    bgp = {"localAS": 65010, "peers": [{"address": "192.0.2.254", "as": 65001}]}
    for address in ("198.51.100.1", "198.51.100.2"):
        settings: dict[str, Any] = {"bgp": bgp, "vip": {"address": address, "mode": "bgp"}}
        for operation in site.start(**settings).operations:
            ended = await site.running.end(operation.id)
            assert ended.status == "succeeded", ended.error
        site.assert_serves_only(address, address)
    with pytest.raises(Refused):
        site.start(vip={"address": A, "mode": "layer2"})
    await site.apply(vip=None, endpoint="")
    await site.apply(vip={"address": A})
    site.assert_serves_only(A, A)


@pytest.mark.slow
async def test_a_change_survives_a_crash_at_every_journal_entry(site: Site) -> None:
    world = site.running.world
    await site.apply(vip={"address": A})
    await world.stop()
    world.patch = Killer().patch(site.running.fakes)
    await world.start()
    ended = await live_through(world, site.start(vip={"address": B}).operations[0].id)
    assert (ended.status, ended.error) == ("succeeded", "")
    site.assert_serves_only(B, B)


@pytest.mark.parametrize("then", [A, B, "192.0.2.102"])
async def test_any_file_finishes_a_change_that_was_aborted_after_the_switch(site: Site, then: str) -> None:
    world = site.running.world
    await site.apply(vip={"address": A})
    worker = world.host_named("w-1")
    worker.fault = lambda spec, status: msgspec.structs.replace(status, converged=B not in spec.cluster.endpoint)
    id = site.start(vip={"address": B}).operations[0].id
    await world.until(lambda: site.record.cluster.vip == VirtualIP(B))
    world.server.runner.abort(id)
    await world.delivered()
    assert site.serves(A, A)
    assert site.serves(B, B)
    worker.fault = site.status
    world.coordinator.publisher.publish(force=["w-1"])
    await site.apply(vip={"address": then})
    site.assert_serves_only(then, then)


async def test_an_address_is_not_released_while_the_endpoint_resolves_to_it(site: Site) -> None:
    site.dns[NAME] = A
    await site.apply(vip={"address": A}, endpoint=f"{NAME}:6443")
    paused = await site.apply("paused", vip={"address": B})
    assert site.serves(A, NAME)
    assert site.serves(B, NAME)
    site.dns[NAME] = B
    site.running.world.server.runner.resume(paused.id)
    assert (await site.running.end(paused.id)).status == "succeeded"
    site.assert_serves_only(NAME, B)


async def test_what_cannot_work_is_refused_before_anything_changes(site: Site) -> None:
    await site.apply(vip={"address": A})
    before = site.record, site.specs()
    for settings, words in (
        ({"vip": {"address": "192.0.2.4"}}, "host w-1"),
        ({"vip": {"address": "10.96.0.5"}}, "inside serviceSubnets"),
        ({"vip": {"address": B}, "endpoint": f"{A}:6443"}, f"for {B}:6443"),
        ({"vip": None, "endpoint": f"{A}:6443"}, f"for {FIRST}:6443"),
    ):
        with pytest.raises(InvalidInput, match=words):
            site.start(**settings)
    site.running.world.host_named(CONTROL_PLANES[2]).preflight = (Check("VirtualIP-Address", "error", "is in use"),)
    assert "cp-3: [VirtualIP-Address]" in (await site.apply("failed", vip={"address": B})).error
    for endpoint in (f"{NAME}:6443", f"{B}:6443", f"{A}:443"):
        assert endpoint in (await site.apply("failed", endpoint=endpoint)).error
    assert (site.record, site.specs()) == before
    assert site.start().operations == ()


async def test_an_add_on_with_the_api_address_follows_before_the_old_one_is_released(site: Site) -> None:
    coordinator, addons = site.running.world.coordinator, (Addon("network", ("a",)), Addon("web", ("b",)))
    coordinator.publisher.update_cluster(cluster=msgspec.structs.replace(site.record.cluster, addons=addons))
    uses = msgspec.structs.replace(content.record_of(coordinator, addons[0]), variables={API_HOST: FIRST})
    ADDON_TABLE.put(coordinator.records, uses)
    arguments = LoadBalancerArguments("none", "none", vip=VirtualIP(A))
    names = [getattr(each, "addon", each.name) for each in load_balancer.phases(arguments, coordinator)]
    assert names.index("switch-endpoint") < names.index("network") < names.index("stop-old-endpoint")
    assert "web" not in names


async def test_a_complete_file_keeps_the_addresses_that_the_api_has_had(site: Site) -> None:
    await site.apply(certSans=["own.example"])
    await site.apply(vip={"address": A})
    await site.apply(vip={"address": B})
    coordinator = site.running.world.coordinator
    data = view.of_cluster(coordinator)
    data["certSans"] = []
    steps = plan_file(ApplyArguments("f", json.dumps(data).encode()), coordinator)
    assert [step for _, step in steps.operations] == [ConfigureArguments(removed_sans=("own.example",))]
    assert [(A in each, B in each) for each in steps.kept] == [(True, False)]


async def test_a_worker_cannot_join_with_a_released_address_that_its_certificate_would_lack(site: Site) -> None:
    await site.apply(vip={"address": A})
    await site.apply(vip={"address": B})
    records = site.running.world.coordinator.records
    worker = msgspec.structs.replace(records.require_host("w-1"), name="w-2", address=A, facts=Facts("w-2", "2", A))
    verified, signed = (
        msgspec.structs.replace(
            site.record, cluster=msgspec.structs.replace(site.record.cluster, kubelet_serving_certificates=each)
        )
        for each in ("verified", "signed")
    )
    with pytest.raises(Refused, match="certSans"):
        claims.check_addresses(verified, worker, records)
    claims.check_addresses(signed, worker, records)
    claims.check_addresses(verified, msgspec.structs.replace(worker, role="control-plane"), records)


async def test_a_disconnected_worker_is_named_and_switches_when_it_returns(site: Site) -> None:
    world, worker = site.running.world, site.running.world.host_named("w-1")
    await worker.stop()
    await world.until(lambda: not world.coordinator.sessions.session("w-1").connections)
    ended = await site.apply(vip={"address": A})
    assert any(each.startswith("w-1") and "kube-proxy" in each for each in ended.warnings)
    worker.start()
    await world.until(lambda: worker.specs[-1].cluster.endpoint == f"{A}:6443")


async def test_releasing_the_virtual_ip_is_a_loss_and_adding_one_is_not(site: Site) -> None:
    async def kinds(**settings: Any) -> list[str]:
        file = json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", **settings}).encode()
        request, world = (PLANNERS["apply"], ApplyArguments("f", file)), site.running.world
        plan = await planner.preview(*request, world.server.runner, world.coordinator)
        return [each.kind for each in plan.operations[0].losses]

    assert await kinds(vip={"address": A}) == []
    await site.apply(vip={"address": A})
    assert await kinds(vip={"address": B}) == ["service"]


async def test_an_endpoint_on_a_removed_host_is_an_error_until_it_is_changed(site: Site) -> None:
    coordinator = site.running.world.coordinator

    def errors() -> list[str]:
        found = diagnose(fleet_view.without_hosts(coordinator, ()))
        return [each.severity for each in found if each.reason == "EndpointRemoved"]

    await site.apply(endpoint="192.0.2.2:6443")
    for host in site.running.world.hosts:
        host.fault = lambda spec, status: status
    request = ResetArguments("cp-2", force=True)
    assert [each.kind for each in await reset.live_warnings(request, coordinator) if isinstance(each, Loss)] == [
        "service"
    ]
    assert (await site.running.end((await site.running.start("reset", request)).id)).status == "succeeded"
    assert errors() == ["error"]
    await site.apply(endpoint="")
    assert (errors(), site.record.cluster.endpoint) == ([], f"{FIRST}:6443")
