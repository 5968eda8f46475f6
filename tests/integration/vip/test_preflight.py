"""Test the agent's preflight check of a virtual IP that the host does not hold yet, on a real network."""

import asyncio
import tempfile
from pathlib import Path

import pytest
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.network.bgp import AddressMode
from kubefort.model.settings.cluster import CONTROL_PLANE, WORKER, Cluster, Role, VirtualIP
from kubefort_agent import system
from kubefort_agent.features.virtual_ip.checks import next_virtual_ip, virtual_ip

from tests.support.netns.hosts import VIP, VIP6, Host, Lab
from tests.support.netns.switch import inside


def check(
    host: Host,
    address: str = VIP,
    member: Host | None = None,
    to: VirtualIP | None = None,
    mode: AddressMode = "layer2",
    role: Role = CONTROL_PLANE,
) -> dict[str, str]:
    ipv6 = ":" in address

    def node(one: Host) -> Node:
        return Node(f"n{one.number}", one.address6 if ipv6 else one.address, role)

    cluster = Cluster("v1.36.2", vip=VirtualIP(address, mode=mode))
    spec = NodeSpec(1, cluster, node(host), "enrolled", peers=(node(member),) if member else ())
    agent = system.Host(Path(tempfile.mkdtemp(dir=host.directory)))
    agent.path("/proc").symlink_to("/proc/thread-self")  # /proc/net would show the namespace of the main thread
    checking = next_virtual_ip(agent, spec, to) if to else virtual_ip(agent, spec)
    return {found.name: found.message for found in inside(host.namespace, lambda: asyncio.run(checking))}


@pytest.mark.parametrize(("address", "interval_ms"), [(VIP, 100), (VIP, 1000), (VIP6, 1000)])
def test_foreign_router_with_the_same_vrid_and_address_is_reported_but_a_member_is_not(
    lab: Lab, address: str, interval_ms: int
) -> None:
    foreign, new = lab.host(), lab.host()
    source = foreign.address6 if ":" in address else foreign.address
    foreign.vip(addresses=[f"{address}/{128 if ':' in address else 32}"], source=source, interval_ms=interval_ms)
    lab.wait_holder(1, address=address)
    found = check(new, address)
    assert set(found) == {"VirtualIP-VRID", "VirtualIP-Address"}
    assert all(fact in found["VirtualIP-VRID"] for fact in ("VRID 51", f"{source} for {address}"))
    assert f"{address} is in use by" in found["VirtualIP-Address"]
    assert check(new, address, member=foreign) == {}


@pytest.mark.parametrize("address", [VIP, VIP6])
def test_address_in_use_is_reported(lab: Lab, address: str) -> None:
    other, new = lab.host(), lab.host()
    assert check(new, address) == {}
    other.inside("ip", "address", "add", address, "dev", "eth0", *(("nodad",) if ":" in address else ()))
    found = check(new, address)
    assert set(found) == {"VirtualIP-Address"}
    assert f"{address} is in use by" in found["VirtualIP-Address"]


def test_a_layer_2_address_needs_one_subnet_and_an_address_for_bgp_must_be_outside_it(lab: Lab) -> None:
    host, far = lab.host(), lab.host()
    far.address = "10.98.0.2"
    host.inside("ip", "route", "add", "default", "via", "10.99.0.254")
    for to in (None, VirtualIP("10.99.0.101", "eth0")):  # a join, and `kfctl apply`
        assert set(check(host, member=far, to=to)) == {"VirtualIP-Subnet"}
    assert check(host, "192.0.2.10", member=far, mode="bgp") == {}
    for role in (CONTROL_PLANE, WORKER):
        assert set(check(host, mode="bgp", role=role)) == {"VirtualIP-Subnet"}


def test_a_member_checks_the_next_virtual_ip_while_it_holds_the_current_one(lab: Lab) -> None:
    holder, backup, other = lab.host(), lab.host(), lab.host()
    holder.vip()
    lab.wait_holder(1)
    for host, member in ((holder, backup), (backup, holder)):
        assert check(host, member=member, to=VirtualIP(VIP, interval_ms=200)) == {}
    assert check(holder, member=backup, to=VirtualIP("10.99.0.101")) == {}
    assert set(check(holder, member=backup, to=VirtualIP(other.address))) == {"VirtualIP-Address"}
    other.vip(vrid=77, addresses=["10.99.0.102/32"])
    assert set(check(holder, member=backup, to=VirtualIP(VIP, vrid=77))) == {"VirtualIP-VRID"}
    holder.inside("ip", "link", "add", "second", "up", "link", "eth0", "type", "macvlan")
    assert set(check(holder, member=backup, to=VirtualIP("10.99.0.101", "second"))) == {"VirtualIP-Interface"}
