"""Which Service gets which address."""

from dataclasses import replace
from typing import Any
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from kubefort.model.network.service_addresses import ADDRESSES_ANNOTATION, DEFAULT_CLASS, ServiceLoadBalancer
from kubefort_coordinator.features.service_addresses import allocation
from kubefort_coordinator.features.service_addresses.allocation import allocate
from kubefort_coordinator.features.service_addresses.client import LoadBalancerService, service_of

from tests.support.coordinator.services import POOL as CASE_POOL
from tests.support.coordinator.services import case

A, B, C, SIX = "10.0.0.1", "10.0.0.2", "10.0.0.3", "fd00::1"
POOL = ServiceLoadBalancer((f"{A}-{C}", SIX))
HOST = "10.0.0.9"
CLAIM = "metallb.io/address-pool"


def summary(found: dict[str, Any]) -> LoadBalancerService:
    service = service_of(found)
    assert service is not None
    return service


@pytest.mark.parametrize(
    ("fields", "addresses", "reason"),
    [
        ({}, (A,), ""),
        ({"requested_ip": C}, (C,), ""),
        ({"families": (6, 4), "requested": f"{B}, FD00:0::1"}, (SIX, B), ""),
        ({"families": (4, 6), "requested_ip": B}, (B, SIX), ""),
        ({"requested_ip": B, "ingress": (A,), "own_status": True}, (B,), ""),
        ({"ingress": (C,)}, (C,), ""),
        ({"ingress": (HOST,), "own_status": True}, (A,), ""),
        ({"load_balancer_class": DEFAULT_CLASS, "claimed_in": CLAIM}, (A,), ""),
        ({"requested_ip": HOST}, (), "AddressNotInPool"),
        ({"requested_ip": SIX}, (), "InvalidAddressRequest"),
        ({"requested_ip": A, "requested": B}, (), "InvalidAddressRequest"),
        ({"requested": "::ffff:10.0.0.1", "families": (6,)}, (), "InvalidAddressRequest"),
        ({"requested": "\x1b[2J\ud800"}, (), "InvalidAddressRequest"),
        ({"balanced": False, "ingress": (A,), "own_status": True}, (), ""),
        ({"claimed_in": CLAIM, "ingress": (A,), "own_status": True}, (), ""),
        ({"unproxied": "service.kubernetes.io/headless"}, (), "InvalidAddressRequest"),
        ({"claimed_in": CLAIM}, None, "LeftToOtherLoadBalancer"),
        ({"load_balancer_class": "example.org/other"}, None, ""),
        ({"load_balancer_class": "example.org/other", "ingress": (HOST,)}, None, ""),
        ({"load_balancer_class": "example.org/other", "ingress": (A,)}, None, "LeftToOtherLoadBalancer"),
        ({"ingress": (HOST,)}, None, "LeftToOtherLoadBalancer"),
        ({"ingress": ("",)}, None, "LeftToOtherLoadBalancer"),
        ({"balanced": False}, None, ""),
    ],
)
def test_one_service(fields: dict[str, Any], addresses: tuple[str, ...] | None, reason: str) -> None:
    found = allocate(POOL, [LoadBalancerService("a/web", **fields)], {}, ())
    assert found.addresses.get("a/web") == addresses
    assert [each.reason for each in found.problems] == ([reason] if reason else [])
    assert all(each.message.isprintable() for each in found.problems)


def test_required_class() -> None:
    services = [LoadBalancerService("a/plain"), LoadBalancerService("a/own", load_balancer_class=DEFAULT_CLASS)]
    found = allocate(
        ServiceLoadBalancer((A,), require_class=True), [*services, LoadBalancerService("a/b", claimed_in=CLAIM)], {}, ()
    )
    assert (found.addresses, found.problems) == ({"a/own": (A,)}, [])


def test_service_of_a_former_load_balancer_is_reported_and_keeps_its_address_once_it_is_released() -> None:
    (found,) = case("service-left-by-other-balancer.yaml")
    left = allocate(CASE_POOL, [summary(found), LoadBalancerService("a/new", requested_ip="192.0.2.201")], {}, ())
    assert left.addresses == {"a/new": ()}
    assert [each.reason for each in left.problems] == ["LeftToOtherLoadBalancer", "AddressInUse"]
    assert "metallb.io/ip-allocated-from-pool" in left.problems[0].message
    found["metadata"]["annotations"].clear()
    taken = allocate(CASE_POOL, [summary(found)], {}, ())
    assert (taken.addresses, taken.problems) == ({"shop/web": ("192.0.2.201",)}, [])


@pytest.mark.parametrize(
    ("annotations", "addresses"),
    [
        ({"metallb.io/loadBalancerIPs": B}, (B,)),
        ({"metallb.universe.tf/loadBalancerIPs": B}, (B,)),
        ({"kube-vip.io/loadbalancerIPs": B}, (B,)),
        ({"lbipam.cilium.io/ips": B}, (B,)),
        ({"kube-vip.io/loadbalancerIPs": HOST, ADDRESSES_ANNOTATION: C}, (C,)),
        ({"kube-vip.io/loadbalancerIPs": HOST}, None),
        ({"kube-vip.io/loadbalancerIPs": "0.0.0.0"}, None),
        ({"kube-vip.io/loadbalancerIPs": B, "kube-vip.io/vipHost": "w1"}, None),
        ({"metallb.io/loadBalancerIPs": "nonsense"}, None),
    ],
)
def test_requests_for_other_load_balancers_are_honoured_or_reported(
    annotations: dict[str, str], addresses: tuple[str, ...] | None
) -> None:
    metadata = {"namespace": "a", "name": "web", "annotations": annotations}
    found = allocate(POOL, [summary({"metadata": metadata, "spec": {"type": "LoadBalancer"}})], {}, ())
    assert found.addresses.get("a/web") == addresses
    assert [each.reason for each in found.problems] == ([] if addresses else ["LeftToOtherLoadBalancer"])


@pytest.mark.parametrize("annotated", [True, False])
def test_two_services_that_request_one_address_share_it(annotated: bool) -> None:
    found = case("services-one-address.yaml")
    for each in () if annotated else found:
        del each["metadata"]["annotations"]
    result = allocate(CASE_POOL, map(summary, found), {}, ())
    assert (result.addresses, result.problems) == (dict.fromkeys(("lan/dns-tcp", "lan/dns-udp"), ("192.0.2.202",)), [])


TCP, UDP, PODS = frozenset({("TCP", 53)}), frozenset({("UDP", 53)}), frozenset({("app", "dns")})


@pytest.mark.parametrize(
    ("first", "second", "shared"),
    [
        ({"sharing_key": "k"}, {"sharing_key": "k", "key": "b/udp"}, True),
        ({"local": True, "selector": PODS}, {"local": True, "selector": PODS}, True),
        ({}, {"key": "b/udp"}, False),
        ({}, {"key": "b/udp", "sharing_key": "k"}, False),
        ({"sharing_key": "j"}, {"key": "b/udp", "sharing_key": "k"}, False),
        ({"requested_ip": ""}, {}, False),
        ({}, {"ports": TCP | UDP}, False),
        ({"selector": PODS}, {"local": True, "selector": PODS}, False),
        ({"local": True, "selector": PODS}, {"local": True}, False),
    ],
)
def test_sharing_needs_the_consent_of_both_and_one_node_that_suits_both(
    first: dict[str, Any], second: dict[str, Any], shared: bool
) -> None:
    one = replace(
        LoadBalancerService("a/tcp", created="2", requested_ip=A, ports=TCP, ingress=(A,), own_status=True), **first
    )
    two = replace(LoadBalancerService("a/udp", created="1", requested_ip=A, ports=UDP), **second)
    found = allocate(POOL, [one, two], {A: one.key}, ())
    assert found.addresses == {one.key: (A,), two.key: (A,) if shared else ()}
    assert [each.reason for each in found.problems] == ([] if shared else ["AddressInUse"])


def test_sharing_key_alone_shares_an_address_that_outlives_its_first_service() -> None:
    ports = {"a/1": TCP, "a/2": UDP, "a/3": UDP}
    services = [LoadBalancerService(key, sharing_key="k", ports=each) for key, each in ports.items()]
    assert allocate(POOL, services, {}, ()).addresses == {"a/1": (A,), "a/2": (A,), "a/3": (B,)}
    rest = [LoadBalancerService("a/0"), replace(services[1], ingress=(A,), own_status=True)]
    assert allocate(POOL, rest, {A: "a/1"}, ()).addresses == {"a/0": (B,), "a/2": (A,)}


def test_request_takes_nothing_from_a_service_that_has_the_address() -> None:
    services = [LoadBalancerService("a/thief", created="1", requested_ip=A), LoadBalancerService("b/web", created="2")]
    found = allocate(POOL, services, {A: "b/web"}, ())
    assert found.addresses == {"a/thief": (), "b/web": (A,)}
    assert [(each.subject, each.reason) for each in found.problems] == [("a/thief", "AddressInUse")]


def test_free_choice_avoids_requested_foreign_and_reserved_addresses() -> None:
    services = [
        LoadBalancerService("a/any"),
        LoadBalancerService("b/asks", requested_ip=A),
        LoadBalancerService("c/metallb", claimed_in=CLAIM, ingress=(B,)),
    ]
    found = allocate(POOL, services, {}, (C,))
    assert found.addresses == {"a/any": (), "b/asks": (A,)}
    assert [each.reason for each in found.problems] == ["LeftToOtherLoadBalancer", "AddressPoolExhausted"]


def test_statuses_win_over_a_restored_record() -> None:
    services = [
        LoadBalancerService("a/old", ingress=(B,), own_status=True),
        LoadBalancerService("b/new", ingress=(A,), own_status=True),
    ]
    assert allocate(POOL, services, {A: "a/old"}, ()).addresses == {"a/old": (B,), "b/new": (A,)}


def test_required_dual_stack_gets_both_or_nothing() -> None:
    services = [
        LoadBalancerService("a/both", families=(4, 6), needs_all=True),
        LoadBalancerService("b/prefers", families=(4, 6)),
    ]
    found = allocate(ServiceLoadBalancer((A,)), services, {}, ())
    assert found.addresses == {"a/both": (), "b/prefers": (A,)}
    assert [each.subject for each in found.problems] == ["a/both"]


_ADDRESS = st.sampled_from([A, B, C, SIX, HOST])
_KEYS = st.sampled_from([f"a/{letter}" for letter in "abcdef"])
_SERVICES = st.builds(
    LoadBalancerService,
    key=_KEYS,
    families=st.sampled_from([(4,), (6,), (4, 6), (6, 4)]),
    needs_all=st.booleans(),
    requested=st.just("") | _ADDRESS | st.text(max_size=5),
    ingress=st.lists(_ADDRESS, max_size=2).map(tuple),
    own_status=st.booleans(),
    ports=st.sampled_from([TCP, UDP]),
    sharing_key=st.sampled_from(["", "k"]),
)


@given(st.lists(_SERVICES, unique_by=lambda each: each.key), st.dictionaries(_ADDRESS, _KEYS))
def test_addresses_are_unique_in_the_pool_and_kept(
    services: list[LoadBalancerService], recorded: dict[str, str]
) -> None:
    found = allocate(POOL, services, recorded, (C,))
    first, owners = found.addresses, {address: each[0].key for address, each in found.owners.items()}
    used = [(address, each.ports) for each in services for address in first.get(each.key, ())]
    assert len(used) == len({*used})
    assert {address for address, _ in used} == owners.keys()
    assert owners.keys() <= {A, B, SIX}
    written = [
        replace(each, ingress=first[each.key], own_status=True) if each.key in first else each for each in services
    ]
    again = allocate(POOL, written, owners, (C,)).addresses
    assert all(address in again[key] for key, addresses in first.items() for address in addresses)


def sharing(number: int, port: int, **fields: Any) -> LoadBalancerService:
    return LoadBalancerService(f"a/{number:04}", sharing_key="key", ports=frozenset({("TCP", port)}), **fields)


def test_the_services_on_one_address_are_limited_and_leave_the_others_free() -> None:
    found = allocate(POOL, [*(sharing(each, each) for each in range(2000)), LoadBalancerService("b/web")], {}, ())
    assert (len(found.owners[A]), found.addresses["b/web"]) == (allocation.MAX_SHARING, (B,))
    assert [each.reason for each in found.problems] == ["AddressInUse"] * (2000 - allocation.MAX_SHARING)


def test_assigned_addresses_stay_beyond_the_limit() -> None:
    found = allocate(POOL, [sharing(each, each, ingress=(A,)) for each in range(2000)], {}, ())
    assert (len(found.owners[A]), found.problems) == (2000, [])


@pytest.mark.parametrize("ports", [1, 2000])
def test_the_work_for_one_sharing_key_is_linear(ports: int) -> None:
    services, real = [sharing(each, each % ports) for each in range(2000)], allocation._Owners.sharing_blocker
    with mock.patch.object(allocation._Owners, "sharing_blocker", autospec=True, side_effect=real) as compare:
        allocate(ServiceLoadBalancer(("10.0.0.1-10.0.0.200",)), services, {}, ())
    assert compare.call_count <= 10 * len(services)
