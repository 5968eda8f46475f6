"""From Services to specs, and from the hosts' reports to drains, findings and key rotations."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from kfctl.output import vip
from kubefort.errors import InvalidInput
from kubefort.model.network.service_addresses import ServiceLoadBalancer
from kubefort.model.operations.operation import (
    ApplyArguments,
    DrainSettings,
    ServicePoolArguments,
    VipRotateKeyArguments,
)
from kubefort.model.reports.health import healthy
from kubefort.model.reports.overview import Overview
from kubefort.model.settings.cluster import VirtualIP
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.service_addresses import key_names
from kubefort_coordinator.core.engine.phase import DONE
from kubefort_coordinator.features.service_addresses import holders, keys, pool
from kubefort_coordinator.features.service_addresses.client import (
    Endpoints,
    LoadBalancerService,
    NodeState,
    endpoints_of,
)
from kubefort_coordinator.features.service_addresses.decision import decide
from kubefort_coordinator.features.service_addresses.progress import ServiceProgress
from kubefort_coordinator.lifecycle.apply import planner
from kubefort_coordinator.lifecycle.objects.phases import ApplyCoreComponents
from kubefort_coordinator.lifecycle.rollout.cordon_record import CORDON, Cordon
from kubefort_coordinator.lifecycle.rollout.evict import Eviction
from kubefort_coordinator.registry import with_features
from msgspec.structs import replace

from tests.support.coordinator.health import overview_of
from tests.support.coordinator.kinds import OPERATION_TYPES
from tests.support.coordinator.services import NODES, POOL, candidates, case, report, set_pool, with_pool

WEB, ADDRESS = "shop/web", "192.0.2.200"
STATES = {name: NodeState(ready=True, excluded=name == "cp1") for name in NODES}


def run_pass(coordinator: Coordinator, later: float = 0.0) -> None:
    now = coordinator.monotonic() + later
    coordinator.monotonic = lambda: now
    decide(coordinator, {WEB: LoadBalancerService(WEB)}, STATES, {})


def overview(coordinator: Coordinator) -> Overview:
    return overview_of(coordinator)


@pytest.fixture
def coordinator(tmp_path: Path) -> Iterator[Coordinator]:
    """Yield a coordinator whose one address is held by w1, with w2 and w3 as backups."""
    result = with_pool(tmp_path)
    run_pass(result)
    for name in NODES:
        report(result, name, held=(ADDRESS,) if name == "w1" else ())
    run_pass(result, holders.SETTLE_S + 1)
    yield result
    result.close()


def test_only_candidates_get_the_address_and_the_key_without_a_new_generation(coordinator: Coordinator) -> None:
    specs = {name: coordinator.publisher.spec(name) for name in NODES}
    assert {name for name, spec in specs.items() if spec.service_addresses} == {"w1", "w2", "w3"}
    assert {name for name, spec in specs.items() if key_names(spec)} == {"w1", "w2", "w3"}
    assert {spec.generation for spec in specs.values()} == {1}


def test_restarted_coordinator_publishes_the_same_specs(coordinator: Coordinator) -> None:
    before = [coordinator.publisher.spec(name) for name in NODES]
    restarted = with_features(Coordinator(coordinator.directory))
    restarted.publisher.publish()
    run_pass(restarted)
    assert [restarted.publisher.spec(name) for name in NODES] == before
    restarted.close()


def test_turning_off_withdraws_addresses_without_the_api(coordinator: Coordinator) -> None:
    set_pool(coordinator, None)
    assert not any(coordinator.publisher.spec(name).service_addresses for name in NODES)


async def test_drain_waits_for_the_new_holder_and_for_connections(coordinator: Coordinator) -> None:
    coordinator.publisher.update_part("w1", CORDON, Cordon())
    with mock.patch("kubefort_coordinator.lifecycle.rollout.cordon.hold", return_value=None):
        assert await Eviction(coordinator, "w1", DrainSettings()).step()  # it returns before it reads any pod
    run_pass(coordinator)
    (entry,) = coordinator.publisher.spec("w1").service_addresses
    assert entry.draining == (NODES["w1"],)
    assert NODES["w1"] not in entry.candidates
    assert holders.move_away(coordinator, "w1")
    report(coordinator, "w1")
    assert holders.move_away(coordinator, "w1")
    report(coordinator, candidates(coordinator, WEB)[0], held=(ADDRESS,))
    report(coordinator, "w1", draining=(ADDRESS,))
    run_pass(coordinator, 20)
    assert holders.move_away(coordinator, "w1")
    report(coordinator, "w1")
    assert not holders.move_away(coordinator, "w1")
    run_pass(coordinator)
    assert not coordinator.publisher.spec("w1").service_addresses


def test_former_holder_shares_the_address_for_its_connections_until_it_is_drained(coordinator: Coordinator) -> None:
    states = STATES | {"w1": NodeState(ready=True, cordoned=True)}
    for _ in range(2):
        decide(coordinator, {WEB: LoadBalancerService(WEB)}, states, {})
        report(coordinator, "w1")
        coordinator.memory(ServiceProgress).changed.clear()
    (entry,) = coordinator.publisher.spec("w1").service_addresses
    assert entry.draining == (NODES["w1"],)
    coordinator.publisher.update_part("w1", CORDON, Cordon())
    run_pass(coordinator)
    assert not coordinator.publisher.spec("w1").service_addresses


def test_hosts_keep_their_addresses_after_a_restore_until_the_endpoints_are_known(coordinator: Coordinator) -> None:
    record, services = coordinator.records.require_cluster(), {WEB: LoadBalancerService(WEB, local=True)}
    coordinator.records.put_cluster(replace(record, term=record.term + 1))
    for endpoints, term in (({}, record.term), ({WEB: Endpoints(WEB, frozenset({"w4"}))}, record.term + 1)):
        decide(coordinator, services, STATES, endpoints)
        stored = coordinator.records.services()
        assert stored is not None
        assert stored.term == term


def holders_of_four(coordinator: Coordinator, later: float, *not_ready: str) -> list[str]:
    """Run a pass for four Services, and return the preferred holder of each."""
    now, services = (
        coordinator.monotonic() + later,
        {key: LoadBalancerService(key) for key in (WEB, "z/a", "z/b", "z/c")},
    )
    coordinator.monotonic = lambda: now
    decide(coordinator, services, STATES | {name: NodeState(excluded=name == "cp1") for name in not_ready}, {})
    return [candidates(coordinator, key)[0] for key in services]


GRACE = POOL.node_grace_seconds


def test_node_that_is_briefly_not_ready_changes_nothing(coordinator: Coordinator) -> None:
    holders_of_four(coordinator, 0)
    before = coordinator.records.service_addresses()
    for later, names in ((1, ["w1"]), (GRACE - 1, ["w1"]), (1, []), (1, ["w1"]), (GRACE - 1, []), (GRACE, [])):
        holders_of_four(coordinator, later, *names)
        assert coordinator.records.service_addresses() == before
    assert not coordinator.memory(ServiceProgress).lapses


def test_node_that_stays_not_ready_loses_its_addresses_until_it_stays_ready(coordinator: Coordinator) -> None:
    holders_of_four(coordinator, 0)
    assert "w1" in holders_of_four(coordinator, 1, "w1")
    without = holders_of_four(coordinator, GRACE, "w1")
    assert "w1" not in without
    for later, names in ((1, []), (GRACE - 1, ["w1"]), (1, []), (GRACE - 1, [])):
        assert holders_of_four(coordinator, later, *names) == without
    assert "w1" in holders_of_four(coordinator, 1)


def test_node_that_is_not_ready_and_silent_is_replaced_at_once(coordinator: Coordinator) -> None:
    report(coordinator, "w2", silent_peers=(NODES["w1"],))
    assert "w1" in holders_of_four(coordinator, 0)
    assert "w1" not in holders_of_four(coordinator, 0, "w1")


def test_first_node_that_is_ready_after_an_outage_of_the_api_takes_nothing(coordinator: Coordinator) -> None:
    before, names = holders_of_four(coordinator, 0), list(NODES)
    assert holders_of_four(coordinator, 1, *names) == holders_of_four(coordinator, 10 * GRACE, *names) == before
    while names:
        names.pop()
        assert holders_of_four(coordinator, 2, *names) == before
    assert holders_of_four(coordinator, GRACE) == before


@pytest.mark.parametrize(
    ("conditions", "stays"),
    [({}, True), ({"serving": False, "terminating": False}, True), ({"serving": False}, False)],
)
def test_node_of_the_only_pod_keeps_the_address_until_another_is_ready_or_the_pod_has_ended(
    coordinator: Coordinator, conditions: dict[str, bool], stays: bool
) -> None:
    (found,), services = case("endpoint-terminating.yaml"), {WEB: LoadBalancerService(WEB, local=True)}
    found["endpoints"][0]["conditions"] |= conditions
    decide(coordinator, services, STATES, {WEB: endpoints_of(found)})
    assert candidates(coordinator, WEB) == (["w1"] if stays else [])
    found["endpoints"].append({"nodeName": "w4"})
    decide(coordinator, services, STATES, {WEB: endpoints_of(found)})
    assert candidates(coordinator, WEB) == ["w4"]


@pytest.mark.parametrize(("port", "reason"), [(0, "AddressNotHeld"), (30000, "NoEligibleNode")])
def test_holder_that_cannot_forward_is_reported(coordinator: Coordinator, port: int, reason: str) -> None:
    decide(coordinator, {WEB: LoadBalancerService(WEB, health_check_node_port=port)}, STATES, {})
    for name in NODES:
        report(coordinator, name, held=(ADDRESS,) if name == "w1" else (), unable=(ADDRESS,))
    assert [each.reason for each in holders.faults(coordinator)] == [reason]


def test_backup_that_holds_the_address_is_the_former_holder_after_a_change(coordinator: Coordinator) -> None:
    report(coordinator, "w1")
    report(coordinator, "w2", held=(ADDRESS,))
    decide(coordinator, {WEB: LoadBalancerService(WEB)}, STATES | {"w2": NodeState(ready=True, cordoned=True)}, {})
    assert [each.former for each in coordinator.records.service_addresses()] == [NODES["w2"]]


@pytest.mark.parametrize("local", [False, True])
def test_only_nodes_in_the_network_of_an_address_are_its_candidates(coordinator: Coordinator, local: bool) -> None:
    (cluster,) = case("two-networks.cluster.yaml")
    set_pool(coordinator, ServiceLoadBalancer(tuple(cluster["serviceLoadBalancer"]["addresses"])))
    services, endpoints = {WEB: LoadBalancerService(WEB, local=local)}, {WEB: Endpoints(WEB, frozenset(NODES))}
    for name in NODES:
        report(coordinator, name, networks=())
    decide(coordinator, services, STATES, endpoints)
    assert len(candidates(coordinator, WEB)) == 3  # They report why none of them holds it.
    report(coordinator, "w4", networks=("198.51.100.0/24",))
    report(coordinator, "w3", networks=("198.51.100.0/25", "fd00::/64"))
    decide(coordinator, services, STATES, endpoints)
    assert candidates(coordinator, WEB) == ["w4"]


def test_shared_address_is_one_entry_for_the_nodes_and_is_listed_for_each_service(coordinator: Coordinator) -> None:
    before = coordinator.records.service_addresses()
    services = {key: LoadBalancerService(key, sharing_key="k", ports=frozenset({(key, 1)})) for key in ("a/dns", WEB)}
    assert decide(coordinator, services, STATES, {}) == dict.fromkeys(services, (ADDRESS,))
    assert coordinator.records.service_addresses() == (replace(before[0], shared_with=("a/dns",)),)
    assert [(each.service, each.holders) for each in holders.overview(coordinator)] == [
        (WEB, ("w1",)),
        ("a/dns", ("w1",)),
    ]


def test_pool_rolls_out_kube_proxy_only_in_ipvs_mode(coordinator: Coordinator) -> None:
    for mode in ("iptables", "ipvs"):
        cluster = coordinator.records.require_cluster().cluster
        coordinator.publisher.update_cluster(cluster=replace(cluster, kube_proxy={"mode": mode}))
        phases = OPERATION_TYPES["service-pool"].phases(ServicePoolArguments(), coordinator)
        assert any(isinstance(each, ApplyCoreComponents) for each in phases) == (mode == "ipvs")


def test_host_that_never_lets_go_delays_a_drain_only_for_a_while(coordinator: Coordinator) -> None:
    coordinator.publisher.update_part("w1", CORDON, Cordon())
    assert holders.move_away(coordinator, "w1")
    run_pass(coordinator, holders.MOVE_TIMEOUT_S + 1)
    assert not holders.move_away(coordinator, "w1")
    assert "ServiceAddressNotMoved" in [event.reason for _, event in coordinator.records.events()]


@pytest.mark.parametrize(
    ("name", "fields", "reason"),
    [
        ("w4", {"held": (ADDRESS,), "conflicts": {ADDRESS: "02:00:00:00:00:01"}}, ""),
        ("w2", {"held": (ADDRESS,)}, "AddressHeldTwice"),
        ("w1", {}, "AddressNotHeld"),
        ("w1", {"conflicts": {ADDRESS: "02:00:00:00:00:01"}}, "AddressConflict"),
    ],
)
async def test_findings(coordinator: Coordinator, name: str, fields: dict[str, Any], reason: str) -> None:
    report(coordinator, name, **fields)
    seen = overview(coordinator)
    found = [each.reason for each in seen.findings if each.reason.startswith("Address")]
    assert found == ([reason] if reason else [])
    assert healthy(seen.service_problems) == (not reason)
    services = vip.document(seen)["services"]
    assert isinstance(services, list)
    assert services[0]["holder"] == ("" if reason else "w1")
    assert WEB in vip.page(seen)


def test_the_last_report_of_a_dead_holder_makes_no_second_holder(coordinator: Coordinator) -> None:
    coordinator.sessions.session("w1").kernel_overdue_s = lambda: 1.0
    assert overview(coordinator).service_addresses[0].holders == ("w1",)
    report(coordinator, "w2", held=(ADDRESS,))
    seen = overview(coordinator)
    assert (seen.service_addresses[0].holders, seen.service_problems) == (("w2",), ())


async def test_revoked_host_loses_its_address_and_its_key_is_replaced(coordinator: Coordinator) -> None:
    (old,) = map(coordinator.pki.secret, key_names(coordinator.publisher.spec("w1")))
    assert not keys.rotation_due(coordinator, 1000.0)
    coordinator.publisher.update_host("w1", key_hashes=())
    keys.mark_exposed(coordinator)
    run_pass(coordinator)
    assert keys.rotation_due(coordinator, 1000.0)
    steps = []
    for phase in OPERATION_TYPES["vip-rotate-key"].phases(VipRotateKeyArguments(), coordinator):
        for name in candidates(coordinator, WEB):
            assert await phase.run(coordinator) != DONE
            spec = coordinator.publisher.spec(name)
            assert spec.service_key is not None
            ids = tuple(key.id for key in (spec.service_key, *spec.other_service_keys))
            report(coordinator, name, send_key_id=ids[0], key_ids=ids)
        assert await phase.run(coordinator) == DONE
        steps.append(ids)
    assert steps == [(1, 2), (2, 1), (2,)]
    (new,) = key_names(coordinator.publisher.spec("w2"))
    assert coordinator.pki.secret(new) != old
    assert not key_names(coordinator.publisher.spec("w1"))
    assert not keys.rotation_due(coordinator, 1000.0)


def test_rotation_is_not_scheduled_while_a_host_of_the_virtual_ip_is_down(coordinator: Coordinator) -> None:
    keys.mark_exposed(coordinator)
    assert keys.rotation_due(coordinator, 1000.0)
    record = coordinator.records.require_cluster()
    coordinator.records.put_cluster(replace(record, cluster=replace(record.cluster, vip=VirtualIP("192.0.2.100"))))
    assert not keys.rotation_due(coordinator, 1000.0)


def plan(coordinator: Coordinator, setting: str) -> list[object]:
    content = f"apiVersion: kubefort.dev/v1\nkind: Cluster\n{setting}\n".encode()
    return [each for _, each in planner.plan(ApplyArguments(content=content, name="f"), coordinator).operations]


async def test_apply_changes_and_removes_the_pool(coordinator: Coordinator) -> None:
    smaller = ServicePoolArguments(ServiceLoadBalancer(("192.0.2.203",)))
    assert plan(coordinator, "") == []
    assert plan(coordinator, "serviceLoadBalancer: null") == [ServicePoolArguments()]
    assert plan(coordinator, "serviceLoadBalancer: {addresses: [192.0.2.203]}") == [smaller]
    (lost,) = await pool.consequences(smaller, coordinator)
    assert (lost.kind, WEB in lost.message) == ("service", True)
    with pytest.raises(InvalidInput):
        plan(coordinator, f"serviceLoadBalancer: {{addresses: [{NODES['w2']}]}}")
