"""Which Service gets which address."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from kubefort.model import health
from kubefort.model.service_addresses import DEFAULT_CLASS, ServiceLoadBalancer
from kubefort_coordinator.clients.kubernetes.services import Service
from kubefort_coordinator.cluster.services.allocation import allocate

A, B, C, SIX = "10.0.0.1", "10.0.0.2", "10.0.0.3", "fd00::1"
POOL = ServiceLoadBalancer((f"{A}-{C}", SIX))
HOST = "10.0.0.9"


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
        ({"load_balancer_class": DEFAULT_CLASS, "metallb": True}, (A,), ""),
        ({"requested_ip": HOST}, (), health.ADDRESS_NOT_IN_POOL),
        ({"requested_ip": SIX}, (), health.INVALID_ADDRESS_REQUEST),
        ({"requested_ip": A, "requested": B}, (), health.INVALID_ADDRESS_REQUEST),
        ({"requested": "::ffff:10.0.0.1", "families": (6,)}, (), health.INVALID_ADDRESS_REQUEST),
        ({"requested": "\x1b[2J\ud800"}, (), health.INVALID_ADDRESS_REQUEST),
        ({"balanced": False, "ingress": (A,), "own_status": True}, (), ""),
        ({"metallb": True, "ingress": (A,), "own_status": True}, (), ""),
        ({"unproxied": "service.kubernetes.io/headless"}, (), health.INVALID_ADDRESS_REQUEST),
        ({"metallb": True}, None, ""),
        ({"load_balancer_class": "example.org/other"}, None, ""),
        ({"ingress": (HOST,)}, None, ""),
        ({"ingress": ("",)}, None, ""),
    ],
)
def test_one_service(fields: dict[str, Any], addresses: tuple[str, ...] | None, reason: str) -> None:
    found = allocate(POOL, [Service("a/web", **fields)], {}, ())
    assert found.addresses.get("a/web") == addresses
    assert [each.reason for each in found.notices] == ([reason] if reason else [])
    assert all(each.message.isprintable() for each in found.notices)


def test_required_class() -> None:
    services = [Service("a/plain"), Service("a/own", load_balancer_class=DEFAULT_CLASS)]
    assert allocate(ServiceLoadBalancer((A,), require_class=True), services, {}, ()).addresses == {"a/own": (A,)}


def test_request_takes_nothing_from_a_service_that_has_the_address() -> None:
    services = [Service("a/thief", created="1", requested_ip=A), Service("b/web", created="2")]
    found = allocate(POOL, services, {A: "b/web"}, ())
    assert found.addresses == {"a/thief": (), "b/web": (A,)}
    assert [(each.service, each.reason) for each in found.notices] == [("a/thief", health.ADDRESS_IN_USE)]


def test_free_choice_avoids_requested_foreign_and_reserved_addresses() -> None:
    services = [Service("a/any"), Service("b/asks", requested_ip=A), Service("c/metallb", metallb=True, ingress=(B,))]
    found = allocate(POOL, services, {}, (C,))
    assert found.addresses == {"a/any": (), "b/asks": (A,)}
    assert [each.reason for each in found.notices] == [health.POOL_EXHAUSTED]


def test_statuses_win_over_a_restored_record() -> None:
    services = [Service("a/old", ingress=(B,), own_status=True), Service("b/new", ingress=(A,), own_status=True)]
    assert allocate(POOL, services, {A: "a/old"}, ()).addresses == {"a/old": (B,), "b/new": (A,)}


def test_required_dual_stack_gets_both_or_nothing() -> None:
    services = [Service("a/both", families=(4, 6), needs_all=True), Service("b/prefers", families=(4, 6))]
    found = allocate(ServiceLoadBalancer((A,)), services, {}, ())
    assert found.addresses == {"a/both": (), "b/prefers": (A,)}
    assert [each.service for each in found.notices] == ["a/both"]


_ADDRESS = st.sampled_from([A, B, C, SIX, HOST])
_KEYS = st.sampled_from([f"a/{letter}" for letter in "abcdef"])
_SERVICES = st.builds(
    Service,
    key=_KEYS,
    families=st.sampled_from([(4,), (6,), (4, 6), (6, 4)]),
    needs_all=st.booleans(),
    requested=st.just("") | _ADDRESS | st.text(max_size=5),
    ingress=st.lists(_ADDRESS, max_size=2).map(tuple),
    own_status=st.booleans(),
)


@given(st.lists(_SERVICES, unique_by=lambda each: each.key), st.dictionaries(_ADDRESS, _KEYS))
def test_addresses_are_unique_in_the_pool_and_kept(services: list[Service], recorded: dict[str, str]) -> None:
    first = allocate(POOL, services, recorded, (C,)).addresses
    owners = {address: key for key, addresses in first.items() for address in addresses}
    assert len(owners) == sum(map(len, first.values()))
    assert owners.keys() <= {A, B, SIX}
    written = [
        replace(each, ingress=first[each.key], own_status=True) if each.key in first else each for each in services
    ]
    again = allocate(POOL, written, owners, (C,)).addresses
    assert all(address in again[key] for address, key in owners.items())
