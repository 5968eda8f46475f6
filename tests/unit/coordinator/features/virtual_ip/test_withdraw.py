"""The coordinator's part of `vip.mode: bgp`, with reports that the test makes up."""

import msgspec
import pytest
from kubefort.errors import InvalidInput, Refused
from kubefort.model.hosts.status import BgpStatus, NodeStatus
from kubefort.model.operations.operation import LoadBalancerArguments, VipMoveArguments, VipRotateKeyArguments
from kubefort.model.settings.cluster import VirtualIP
from kubefort_coordinator.core.checks import vip
from kubefort_coordinator.core.engine.phase import DONE, Wait
from kubefort_coordinator.core.phases.shift_traffic import HandOverVirtualIP
from kubefort_coordinator.features.reconfigure import load_balancer
from kubefort_coordinator.features.virtual_ip import rotate_key
from msgspec.structs import replace

from tests.support.coordinator.simulated_hosts import HOSTS, Fleet
from tests.support.vip.status import serving

ANYCAST = VirtualIP("198.51.100.1", mode="bgp")


@pytest.fixture
def anycast(fleet: Fleet) -> Fleet:
    fleet.deaf.update(HOSTS)
    fleet.coordinator.publisher.update_cluster(cluster=replace(fleet.record.cluster, vip=ANYCAST))
    for name in HOSTS:
        report(fleet, name)
    return fleet


def report(fleet: Fleet, name: str, *, session: bool = True, **changes: object) -> None:
    spec, facts = fleet.coordinator.publisher.spec(name), fleet.coordinator.records.require_host(name).facts
    status = msgspec.to_builtins(replace(serving(spec, holder=True), **changes))
    bgp = BgpStatus(normal=(f"{ANYCAST.address}/32",) if session and not spec.vip_leaving else ())
    fleet.coordinator.sessions.status(name, NodeStatus(spec.generation, True, facts, vip=status, bgp=bgp))


def leaving(fleet: Fleet) -> list[str]:
    return [name for name in (*HOSTS, "w1") if fleet.coordinator.publisher.spec(name).vip_leaving]


async def test_a_host_withdraws_only_while_another_one_announces(anycast: Fleet) -> None:
    async def waits(name: str) -> bool:
        return isinstance(await HandOverVirtualIP(name).run(anycast.coordinator), Wait)

    assert vip.not_serving(anycast.coordinator) is None
    report(anycast, "cp2", session=False)
    report(anycast, "cp3", preference="reduced")
    assert (await waits("cp1"), leaving(anycast)) == (True, [])
    report(anycast, "cp1", session=False)  # it has nothing to withdraw
    assert (await waits("cp1"), leaving(anycast)) == (False, [])
    report(anycast, "cp2")
    assert (await waits("cp1"), leaving(anycast)) == (True, ["cp1"])
    report(anycast, "cp1", preference="leaving", draining="serving")
    assert await waits("cp1")
    report(anycast, "cp1")
    assert not await waits("cp1")

    # Only cp1 can stand in for cp2, so it must return first.
    assert (await waits("cp2"), leaving(anycast)) == (True, [])
    report(anycast, "cp1")
    assert (await waits("cp2"), leaving(anycast)) == (True, ["cp2"])
    vip.clear_preferences(anycast.coordinator)
    assert (await HandOverVirtualIP("w1").run(anycast.coordinator), leaving(anycast)) == (DONE, [])


async def test_what_needs_vrrp_is_refused_and_never_scheduled(anycast: Fleet) -> None:
    with pytest.raises(Refused):
        anycast.runner.begin("vip-move", VipMoveArguments("cp2"))
    with pytest.raises(Refused):
        anycast.runner.begin("vip-rotate-key", VipRotateKeyArguments())
    to_layer2 = LoadBalancerArguments("none", "none", vip=VirtualIP("192.0.2.100"), previous_vip=ANYCAST)
    with pytest.raises(Refused, match=r"vip\.mode"):
        load_balancer.check(to_layer2, anycast.coordinator)
    anycast.now += 2 * rotate_key.ROTATE_AFTER_S
    assert not rotate_key.rotation_due(anycast.coordinator)


async def test_a_layer_2_address_is_refused_at_once_for_hosts_on_several_subnets(anycast: Fleet) -> None:
    coordinator = anycast.coordinator
    coordinator.publisher.update_cluster(cluster=replace(anycast.record.cluster, vip=None, endpoint="api:6443"))
    adding = LoadBalancerArguments("none", "none", vip=VirtualIP("192.0.2.100"))
    load_balancer.check(adding, coordinator)
    host = coordinator.records.require_host("cp1")
    facts = replace(host.facts, addresses=(host.address,), networks=(f"{host.address}/32",))
    coordinator.sessions.status("cp1", NodeStatus(coordinator.publisher.generation("cp1"), True, facts))
    with pytest.raises(InvalidInput, match="no subnet of cp1"):
        load_balancer.check(adding, coordinator)


async def test_a_join_waits_for_an_announcement_only_if_there_is_none(anycast: Fleet) -> None:
    for name in HOSTS:
        assert vip.unannounced(anycast.coordinator) is None
        report(anycast, name, session=False)
    assert "cp1" in (vip.unannounced(anycast.coordinator) or "")
