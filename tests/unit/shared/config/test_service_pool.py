"""Validation of serviceLoadBalancer."""

import pytest
from kubefort.config.validation import validate
from kubefort.model.network.service_addresses import AddressPool, ServiceLoadBalancer, usable_addresses
from kubefort.model.settings.cluster import Cluster, HostEntry, VirtualIP


def severities(pool: ServiceLoadBalancer) -> set[str]:
    cluster = Cluster("v1.34.3", endpoint="10.0.0.50:6443", vip=VirtualIP("10.0.0.100"), service_load_balancer=pool)
    return {each.severity for each in validate(cluster, [HostEntry("cp1", "control-plane", "10.0.0.1")])}


@pytest.mark.parametrize("text", ["10.0.0.200-10.0.0.220", "10.0.0.200 - 10.0.0.200", "10.0.0.192/28", "10.0.0.7"])
def test_valid(text: str) -> None:
    assert severities(ServiceLoadBalancer((text,))) == set()


@pytest.mark.parametrize(
    "texts",
    [
        *("", "pool", "10.0.0.200-220", "10.0.0.220-10.0.0.200", "10.0.0.200-fd00::1", "10.0.0.201/28", "010.0.0.7"),
        *("10.0.0.99-10.0.0.101", "10.0.0.1", "10.0.0.50", "10.244.3.1", "10.96.0.1", "10.0.0.192/28 10.0.0.200"),
        *("172.16.0.0/12", "fd00::/64", "0.0.0.0/0", "10.0.0.255", "10.0.0.0", "fd00::", "127.0.0.2", "224.0.0.18"),
        *("169.254.169.254", "fe80::1", "fd00::1%eth0", "::ffff:10.0.0.7"),
    ],
)
def test_invalid(texts: str) -> None:
    assert "error" in severities(ServiceLoadBalancer(tuple(texts.split())))


def test_other_fields() -> None:
    invalid = ({"vrid": 51}, {"vrid": 0}, {"interface": "a b"}, {"load_balancer_class": ""}, {"node_grace_seconds": -1})
    for fields in invalid:
        assert severities(ServiceLoadBalancer(("10.0.0.7",), **fields)) == {"error"}


def test_ipvs_needs_strict_arp() -> None:
    proxy: dict[str, object] = {"mode": "ipvs", "ipvs": {"strictARP": False}}
    cluster = Cluster("v1.34.3", kube_proxy=proxy, service_load_balancer=ServiceLoadBalancer(("10.0.0.7",)))
    assert [each.path for each in validate(cluster) if each.severity == "error"] == ["kubeProxy.ipvs.strictARP"]


def test_network_and_broadcast_addresses_are_skipped() -> None:
    assert severities(ServiceLoadBalancer(("10.0.1.0/24",))) == {"warning"}
    assert usable_addresses(("10.0.1.254-10.0.2.1", "fd00::/127")) == ("10.0.1.254", "10.0.2.1", "fd00::1")


@pytest.mark.parametrize(
    ("pool", "expected"),
    [
        (AddressPool("b", ("10.0.1.7",), interface="eth1"), set()),
        (AddressPool("b", ("10.0.1.7",), "bgp"), {"warning"}),
        (AddressPool("b", ("10.0.1.7",), "bgp", interface="eth1"), {"error", "warning"}),
        (AddressPool("b", ("10.0.1.7",), interface="a b"), {"error"}),
        (AddressPool("b", ("10.0.0.6-10.0.0.8",)), {"error"}),
        (AddressPool("b", ("10.0.0.100",)), {"error"}),
        (AddressPool("b", ("172.16.0.0/20",)), {"error"}),
        (AddressPool("b", ()), {"error"}),
        (AddressPool("default", ("10.0.1.7",)), {"error"}),
        (AddressPool("Not valid", ("10.0.1.7",)), {"error"}),
    ],
)
def test_second_pool(pool: AddressPool, expected: set[str]) -> None:
    assert severities(ServiceLoadBalancer(("10.0.0.7",), pools=(pool,))) == expected


def test_new_addresses_replace_those_of_the_first_layer_2_pool() -> None:
    routed, near = AddressPool("a", ("10.0.1.7",), "bgp"), AddressPool("b", ("10.0.0.7",))
    new = ("10.0.2.7",)
    assert ServiceLoadBalancer(pools=(routed, near)).with_layer2(new).all_pools == (routed, AddressPool("b", new))
    assert ServiceLoadBalancer(pools=(routed,)).with_layer2(new).all_pools == (AddressPool("default", new), routed)
