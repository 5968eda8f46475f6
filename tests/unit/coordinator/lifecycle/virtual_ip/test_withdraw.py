"""The coordinator's part of `vip.mode: bgp`, with reports that the test makes up."""

import msgspec
import pytest
from kubefort.errors import InvalidInput, Refused
from kubefort.model.hosts.status import BgpStatus, NodeStatus
from kubefort.model.operations.operation import LoadBalancerArguments, VipMoveArguments, VipRotateKeyArguments
from kubefort.model.settings.cluster import VirtualIP
from kubefort_coordinator.core.engine.phase import DONE, Wait
from kubefort_coordinator.lifecycle.hosts import vip
from kubefort_coordinator.lifecycle.reconfigure import load_balancer
from kubefort_coordinator.lifecycle.rollout.shift_traffic import HandOverVirtualIP
from kubefort_coordinator.lifecycle.virtual_ip import rotate_key
from msgspec.structs import replace

from tests.support.vip.status import serving

ANYCAST = VirtualIP("198.51.100.1", mode="bgp")
HOSTS = ("cp1", "cp2", "cp3")


@pytest.fixture
def anycast(simulate):
    cluster = simulate(3, 1)
    for name in HOSTS:
        cluster.host(name).is_silent = True
    change(cluster, vip=ANYCAST)
    for name in HOSTS:
        report(cluster, name)
    return cluster


def change(cluster, **changes):
    settings = cluster.coordinator.records.require_cluster().cluster
    cluster.coordinator.publisher.update_cluster(cluster=replace(settings, **changes))


def report(cluster, name, *, session=True, **changes):
    spec = cluster.coordinator.publisher.spec(name)
    status = msgspec.to_builtins(replace(serving(spec, holder=True), **changes))
    bgp = BgpStatus(normal=(f"{ANYCAST.address}/32",) if session and not spec.vip_leaving else ())
    reported = NodeStatus(spec.generation, True, cluster.host(name).facts, vip=status, bgp=bgp)
    cluster.coordinator.sessions.status(name, reported)


def leaving(cluster):
    return [name for name in (*HOSTS, "w1") if cluster.coordinator.publisher.spec(name).vip_leaving]


def test_a_host_withdraws_only_while_another_one_announces(anycast):
    def hand_over(name):
        return anycast.do(HandOverVirtualIP(name).run(anycast.coordinator))

    def waits(name):
        return isinstance(hand_over(name), Wait)

    assert vip.not_serving(anycast.coordinator) is None
    report(anycast, "cp2", session=False)
    report(anycast, "cp3", preference="reduced")
    assert (waits("cp1"), leaving(anycast)) == (True, [])
    report(anycast, "cp1", session=False)  # it has nothing to withdraw
    assert (waits("cp1"), leaving(anycast)) == (False, [])
    report(anycast, "cp2")
    assert (waits("cp1"), leaving(anycast)) == (True, ["cp1"])
    report(anycast, "cp1", preference="leaving", draining="serving")
    assert waits("cp1")
    report(anycast, "cp1")
    assert not waits("cp1")

    # Only cp1 can stand in for cp2, so it must return first.
    assert (waits("cp2"), leaving(anycast)) == (True, [])
    report(anycast, "cp1")
    assert (waits("cp2"), leaving(anycast)) == (True, ["cp2"])
    vip.clear_preferences(anycast.coordinator)
    assert (hand_over("w1"), leaving(anycast)) == (DONE, [])


def test_what_needs_vrrp_is_refused_and_never_scheduled(anycast):
    with pytest.raises(Refused):
        anycast.start("vip-move", VipMoveArguments("cp2"))
    with pytest.raises(Refused):
        anycast.start("vip-rotate-key", VipRotateKeyArguments())
    to_layer2 = LoadBalancerArguments("none", "none", vip=VirtualIP("192.0.2.100"), previous_vip=ANYCAST)
    with pytest.raises(Refused, match=r"vip\.mode"):
        load_balancer.check(to_layer2, anycast.coordinator)
    anycast.coordinator.publisher.update_cluster(vip_rotated=anycast.now - 2 * rotate_key.ROTATE_AFTER_S)
    assert not rotate_key.rotation_due(anycast.coordinator)


def test_a_layer_2_address_is_refused_at_once_for_hosts_on_several_subnets(anycast):
    coordinator = anycast.coordinator
    change(anycast, vip=None, endpoint="api:6443")
    adding = LoadBalancerArguments("none", "none", vip=VirtualIP("192.0.2.100"))
    load_balancer.check(adding, coordinator)
    host = coordinator.records.require_host("cp1")
    facts = replace(host.facts, addresses=(host.address,), networks=(f"{host.address}/32",))
    coordinator.sessions.status("cp1", NodeStatus(coordinator.publisher.generation("cp1"), True, facts))
    with pytest.raises(InvalidInput, match="no subnet of cp1"):
        load_balancer.check(adding, coordinator)


def test_a_join_waits_for_an_announcement_only_if_there_is_none(anycast):
    for name in HOSTS:
        assert vip.unannounced(anycast.coordinator) is None
        report(anycast, name, session=False)
    assert "cp1" in (vip.unannounced(anycast.coordinator) or "")
