"""Several pools: which one a Service gets its address from, and which nodes announce an address of a BGP pool."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from kubefort.errors import InvalidInput
from kubefort.model.hosts.status import BgpStatus, NodeStatus
from kubefort.model.network.bgp import Bgp, BgpPeer
from kubefort.model.network.service_addresses import MAX_ANNOUNCERS, POOL_ANNOTATION, AddressPool, ServiceLoadBalancer
from kubefort.model.operations.operation import ApplyArguments, ServicePoolArguments
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.features.service_addresses import holders
from kubefort_coordinator.features.service_addresses import pool as service_pool
from kubefort_coordinator.features.service_addresses.allocation import allocate
from kubefort_coordinator.features.service_addresses.client import Endpoints, LoadBalancerService, NodeState, service_of
from kubefort_coordinator.features.service_addresses.decision import decide
from kubefort_coordinator.features.service_addresses.placement import Demand, EligibleNode, spread
from kubefort_coordinator.lifecycle.apply import planner
from kubefort_coordinator.lifecycle.rollout.cordon_record import CORDON, Cordon

from tests.support.coordinator.services import NODES, candidates, report, set_pool, with_pool

WEB, NEAR, SPARE, PUBLIC, SIX = "shop/web", "192.0.2.200", "192.0.2.201", "198.51.100.1", "2001:db8::1"
ROUTED = AddressPool("public", (PUBLIC, SIX), "bgp", auto_assign=False)
POOLS = ServiceLoadBalancer((NEAR,), pools=(ROUTED, AddressPool("spare", (SPARE,))))
HAS_NEAR = {"ingress": (NEAR,), "own_status": True}


@pytest.mark.parametrize(
    ("fields", "addresses", "reason"),
    [
        ({}, (NEAR,), ""),
        ({"families": (4, 6)}, (NEAR,), ""),
        ({"families": (6,)}, (), "AddressPoolExhausted"),
        ({"pool": "default"}, (NEAR,), ""),
        ({"pool": "public", "families": (6, 4)}, (SIX, PUBLIC), ""),
        ({"pool": "spare", "families": (4, 6), "needs_all": True}, (), "AddressPoolExhausted"),
        ({"requested_ip": PUBLIC}, (PUBLIC,), ""),
        ({"pool": "spare", "requested_ip": PUBLIC}, (), "AddressNotInPool"),
        ({"pool": "public", **HAS_NEAR}, (PUBLIC,), ""),
        ({"ingress": (PUBLIC,), "own_status": True}, (PUBLIC,), ""),
        ({"pool": "\x1b[2J\ud800"}, (), "UnknownAddressPool"),
        ({"pool": "pubic", **HAS_NEAR}, (NEAR,), "UnknownAddressPool"),
    ],
)
def test_one_service(fields: dict[str, Any], addresses: tuple[str, ...], reason: str) -> None:
    result = allocate(POOLS, [LoadBalancerService(WEB, **fields)], {}, ())
    assert (result.addresses[WEB], [each.reason for each in result.problems]) == (addresses, [reason] if reason else [])
    assert all(each.message.isprintable() for each in result.problems)


def test_only_pools_with_auto_assign_are_used_unasked() -> None:
    result = allocate(POOLS, [LoadBalancerService(f"a/{number}") for number in range(3)], {}, ())
    assert [*result.addresses.values()] == [(NEAR,), (SPARE,), ()]
    assert [each.reason for each in result.problems] == ["AddressPoolExhausted"]


def test_services_share_an_address_only_in_the_pool_that_they_name() -> None:
    names = ("public", "spare", "public")
    services = [
        LoadBalancerService(f"a/{n}", sharing_key="k", pool=each, ports=frozenset({("TCP", n)}))
        for n, each in enumerate(names)
    ]
    assert [*allocate(POOLS, services, {}, ()).addresses.values()] == [(PUBLIC,), (SPARE,), (PUBLIC,)]


def test_annotation_is_read() -> None:
    metadata = {"namespace": "shop", "name": "web", "annotations": {POOL_ANNOTATION: " public "}}
    assert service_of({"metadata": metadata, "spec": {"type": "LoadBalancer"}}) == LoadBalancerService(
        WEB, pool="public"
    )


def fleet(*sizes: int, **fields: Any) -> list[EligibleNode]:
    """Return racks of these sizes. The name and address of a node start with the number of its rack."""
    names = [(f"{rack}-{number}", str(rack)) for rack, size in enumerate(sizes) for number in range(size)]
    return [EligibleNode(name, name, rack=rack, **fields) for name, rack in names]


def announcers(members: list[EligibleNode], previous: tuple[str, ...] = ()) -> tuple[str, ...]:
    return spread(members, [Demand(PUBLIC, previous)])[PUBLIC]


def racks(nodes: tuple[str, ...]) -> Counter[str]:
    return Counter(each.partition("-")[0] for each in nodes)


@given(st.lists(st.integers(0, 12), min_size=1, max_size=12), st.randoms(use_true_random=False))
def test_announcers_are_in_as_many_racks_as_possible_and_stay(sizes: list[int], random: Any) -> None:
    members = fleet(*sizes)
    previous = tuple(each.address for each in random.sample(members, min(len(members), random.randint(0, 8))))
    chosen = announcers(members, previous)
    assert len({*chosen}) == len(chosen) == min(len(members), MAX_ANNOUNCERS)
    assert len(racks(chosen)) == min(sum(map(bool, sizes)), MAX_ANNOUNCERS)
    assert announcers(members, chosen) == chosen
    for gone in chosen[:1]:
        assert {*announcers([each for each in members if each.address != gone], chosen)} >= {*chosen[1:]}


def test_addresses_spread_over_a_large_fleet_and_a_join_changes_none() -> None:
    demands = [Demand(f"198.51.{number // 250}.{number % 250}") for number in range(1000)]
    placed = spread(fleet(*[40] * 125), demands)
    assert max(Counter(node for nodes in placed.values() for node in nodes).values()) <= 12
    assert spread(fleet(*[41] * 126), [replace(each, previous=placed[each.address]) for each in demands]) == placed


def test_control_planes_announce_only_if_the_workers_could_fail_together() -> None:
    planes = [EligibleNode(f"{rack}-cp", f"{rack}-cp", reserve=True, rack=str(rack)) for rack in range(3)]
    assert announcers(planes + fleet(1, 1)) == ("0-0", "1-0")
    assert announcers(planes + fleet(2)) == ("0-0", "0-1", "1-cp", "2-cp")
    assert racks(chosen := announcers(planes + fleet(20))) == {"0": 6, "1": 1, "2": 1}
    assert announcers(planes + fleet(20), chosen) == chosen


def test_a_silent_node_keeps_announcing_and_one_that_is_not_ready_only_if_no_other_can() -> None:
    well, silent, unready = fleet(3)
    members = [well, replace(silent, steady=False), replace(unready, ready=False)]
    assert announcers(members) == ("0-0",)
    assert announcers(members, ("0-1", "0-2")) == ("0-0", "0-1")
    assert announcers(members[2:], ("0-2",)) == ("0-2",)


def run_pass(coordinator: Coordinator, *pods: str, pool: str = "public") -> None:
    """Decide after all earlier changes have settled. With `pods`, the Service is Local and has pods on these nodes."""
    now = coordinator.monotonic() + holders.SETTLE_S + 1
    service = LoadBalancerService(WEB, pool=pool, local=bool(pods), health_check_node_port=30000 if pods else 0)
    states = {name: NodeState(ready=True, excluded=name == "cp1") for name in NODES}
    decide(coordinator, {WEB: service}, states, {WEB: Endpoints(WEB, frozenset(pods))})
    coordinator.monotonic = lambda: now


def exports(coordinator: Coordinator, name: str, *prefixes: str, **fields: Any) -> None:
    report(coordinator, name, **fields)
    status = coordinator.sessions.session(name).status
    assert status is not None
    coordinator.sessions.status(name, msgspec.structs.replace(status, bgp=BgpStatus(normal=prefixes)))


@pytest.fixture
def coordinator(tmp_path: Path) -> Iterator[Coordinator]:
    """Yield a coordinator whose workers w1 to w3 have an IPv4 peer. Only w4 is in the network of the layer 2 pools."""
    result = with_pool(tmp_path)
    peers = (BgpPeer("10.0.1.1", 1, hosts=("w1", "w2")), BgpPeer("10.0.2.1", 1, hosts=("w3",)), BgpPeer("fd00::1", 1))
    cluster = result.records.require_cluster().cluster
    result.publisher.update_cluster(cluster=msgspec.structs.replace(cluster, bgp=Bgp(65010, peers)))
    set_pool(result, POOLS)
    for name in NODES:
        report(result, name, ("192.0.2.192/26",) if name == "w4" else ())
    yield result
    result.close()


def test_each_pool_uses_only_the_nodes_that_can_serve_it(coordinator: Coordinator) -> None:
    run_pass(coordinator)
    assert candidates(coordinator, WEB) == ["w1", "w2", "w3"]
    run_pass(coordinator, "w2", "w4")
    assert candidates(coordinator, WEB) == ["w2"]
    run_pass(coordinator, pool="spare")
    assert candidates(coordinator, WEB) == ["w4"]


def test_announcers_follow_the_peers_and_the_labels(coordinator: Coordinator) -> None:
    run_pass(coordinator)
    settings = Bgp(65010, (BgpPeer("10.0.1.1", 1, host_selector={"edge": "yes"}),))
    cluster = coordinator.records.require_cluster().cluster
    coordinator.publisher.update_cluster(cluster=msgspec.structs.replace(cluster, bgp=settings))
    run_pass(coordinator)
    assert candidates(coordinator, WEB) == []
    assert [each.reason for each in holders.faults(coordinator)] == ["AddressNotHeld"]
    coordinator.publisher.update_host("w4", labels={"edge": "yes"})
    run_pass(coordinator)
    assert candidates(coordinator, WEB) == ["w4"]


def test_apply_replaces_the_pools(coordinator: Coordinator) -> None:
    pool = f"{{name: public, addresses: [{PUBLIC}, '{SIX}'], mode: bgp, autoAssign: false}}"
    content = f"apiVersion: kubefort.dev/v1\nkind: Cluster\nserviceLoadBalancer: {{pools: [{pool}]}}\n"
    steps = planner.plan(ApplyArguments(content=content.encode(), name="f"), coordinator)
    with_omitted_addresses = ServiceLoadBalancer(addresses=("192.0.2.200",), pools=(ROUTED,))
    assert steps.operations == (("service-pool", ServicePoolArguments(with_omitted_addresses)),)


@pytest.mark.parametrize(
    ("mode", "order"), [("bgp", ["configure", "service-pool"]), ("layer2", ["service-pool", "configure"])]
)
def test_apply_changes_the_sessions_before_a_bgp_pool(coordinator: Coordinator, mode: str, order: list[str]) -> None:
    content = f"""
        apiVersion: kubefort.dev/v1
        kind: Cluster
        bgp: {{localAS: 65011, peers: [{{address: 192.0.2.254, as: 65001}}]}}
        serviceLoadBalancer: {{pools: [{{name: a, addresses: [{PUBLIC}], mode: {mode}}}]}}
    """
    steps = planner.plan(ApplyArguments(content=content.encode(), name="f"), coordinator)
    assert [name for name, _ in steps.operations] == order


def test_announcers_know_each_other_and_those_that_the_last_change_dropped(coordinator: Coordinator) -> None:
    run_pass(coordinator, "w1", "w2")
    for _ in range(2):
        run_pass(coordinator, "w1", "w3")
        (entry,) = coordinator.publisher.spec("w3").service_addresses
        assert (entry.bgp, entry.candidates, entry.peers) == (True, (NODES["w3"],), (NODES["w1"], NODES["w2"]))
    assert not coordinator.publisher.spec("w2").service_addresses


def test_drain_waits_for_another_announcer_and_then_for_the_withdrawal(coordinator: Coordinator) -> None:
    run_pass(coordinator, "w1")
    exports(coordinator, "w1", f"{PUBLIC}/32", held=(PUBLIC,))
    coordinator.publisher.update_part("w1", CORDON, Cordon())
    exports(coordinator, "w2", held=(PUBLIC,))  # its session is down
    for _ in range(2):
        run_pass(coordinator, "w1", "w2")
        (entry,) = coordinator.publisher.spec("w1").service_addresses
        assert (entry.candidates, entry.draining) == ((), (NODES["w1"],))
        assert holders.move_away(coordinator, "w1")
    exports(coordinator, "w2", f"{PUBLIC}/32", held=(PUBLIC,))
    run_pass(coordinator, "w1", "w2")
    assert not coordinator.publisher.spec("w1").service_addresses
    assert holders.move_away(coordinator, "w1")
    exports(coordinator, "w1")
    assert not holders.move_away(coordinator, "w1")


def test_an_address_needs_one_announcer_that_a_peer_hears(coordinator: Coordinator) -> None:
    run_pass(coordinator)
    for prefixes, reasons in (((), ["AddressNotHeld"]), ((f"{PUBLIC}/32",), [])):
        for name in ("w1", "w2"):
            exports(coordinator, name, *prefixes, held=(PUBLIC,))
        assert [each.reason for each in holders.faults(coordinator)] == reasons
    (row,) = holders.overview(coordinator)
    assert (row.holders, row.pool, row.bgp) == (("w1", "w2"), "public", True)


def test_an_address_stays_announced_while_kubefort_vip_does_not_respond(coordinator: Coordinator) -> None:
    run_pass(coordinator)
    for name in NODES:
        exports(coordinator, name, f"{PUBLIC}/32")
    coordinator.sessions.session("w3").connections = 0
    assert [*holders.faults(coordinator)] == []
    assert holders.overview(coordinator)[0].holders == ("w1", "w2")


def test_apply_refuses_to_remove_the_last_peer_of_a_pool_that_stays(coordinator: Coordinator) -> None:
    def plan(settings: str) -> list[str]:
        content = f"apiVersion: kubefort.dev/v1\nkind: Cluster\n{settings}".encode()
        return [name for name, _ in planner.plan(ApplyArguments(content=content, name="f"), coordinator).operations]

    for settings in ("bgp: null", "bgp: {localAS: 65010, peers: [{address: 10.0.1.1, as: 1}]}"):
        with pytest.raises(InvalidInput, match="public"):
            plan(settings)
    assert plan("bgp: null\nserviceLoadBalancer: null") == ["service-pool", "configure"]


def test_a_bgp_pool_in_a_subnet_of_the_hosts_gets_a_warning(coordinator: Coordinator) -> None:
    facts = coordinator.records.require_host("w1").facts
    facts = msgspec.structs.replace(facts, addresses=(NODES["w1"],), networks=("192.0.2.0/24",))
    coordinator.sessions.status("w1", NodeStatus(1, True, facts))
    on_link = ServiceLoadBalancer(pools=(AddressPool("spare", (SPARE,), "bgp"),))
    assert [
        len(service_pool.OPERATION_TYPE.preview.warnings(ServicePoolArguments(each), coordinator))
        for each in (POOLS, on_link)
    ] == [0, 1]


async def test_pool_changes_its_mode_after_a_confirmation(coordinator: Coordinator) -> None:
    run_pass(coordinator, pool="spare")
    changed = ServiceLoadBalancer(pools=(AddressPool("spare", (SPARE,), "bgp"),))
    assert await service_pool.consequences(ServicePoolArguments(POOLS), coordinator) == []
    for pool in (changed, None):
        (loss,) = await service_pool.consequences(ServicePoolArguments(pool), coordinator)
        assert (loss.kind, WEB in loss.message) == ("service", True)
    set_pool(coordinator, changed)
    run_pass(coordinator, pool="spare")
    assert candidates(coordinator, WEB) == ["w1", "w2", "w3"]
    assert not coordinator.publisher.spec("w4").service_addresses
