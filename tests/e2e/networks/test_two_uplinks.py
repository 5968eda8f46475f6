"""Two hosts with their addresses on lo, and an uplink with a BGP peer in each of two racks. The tests run in order.

eth0 is in rack 1, and eth1 in rack 2. The control-plane host runs BIRD 2, and the worker BIRD 3.
"""

import pytest
from kubefort.model.hosts.status import BgpFailure

from tests.lab import Host, Lab, LabError, bundle, debian, network
from tests.lab.artifacts import CURRENT
from tests.lab.container import ContainerHost
from tests.lab.racks import HOST_AS, PASSWORD, Router
from tests.support.cluster import blackout, checks, racks, services
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(900)

SCRIPT = """#!/bin/sh -e
sysctl -qw net.ipv4.conf.all.ignore_routes_with_linkdown=1 net.ipv4.conf.all.rp_filter=2
ip address replace {own}/32 dev lo
hops='nexthop via {first_gateway} dev eth0'
if [ -e /sys/class/net/eth1 ]; then
    ip address replace {second}/24 dev eth1
    ip link set eth1 up
    hops="$hops nexthop via {second_gateway} dev eth1"
fi
ip route replace default src {own} $hops
"""
UNIT = """[Unit]
DefaultDependencies=no
Before=sysinit.target
[Service]
Type=oneshot
ExecStart=/etc/uplinks
[Install]
WantedBy=sysinit.target
"""
ON_ANY_NETWORK = (
    *("EndpointOnOneHost", "BackupMissing", "SnapshotMissing"),
    *("KubernetesOutdated", "EtcdOutdated", "ContainerdOutdated", "RuncOutdated"),
)
"""The warnings about a new cluster with one control-plane host, and about the lab's versions."""


def routers(lab: Lab) -> tuple[Router, Router]:
    return lab.racks.routers[1], lab.racks.routers[2]


def uplink(host: Host, router: Router) -> str:
    """Return a host's address in a rack. All its addresses end with the same number."""
    return f"{router.prefix}.{router.number}.{host.address.rpartition('.')[2]}"


def plug_second_uplink(lab: Lab, host: Host) -> None:
    assert isinstance(host, ContainerHost)
    host.add_cable("eth1", network.bridge_name(routers(lab)[1].subnet))
    host.run("/etc/uplinks")


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    bundle.ensure(CURRENT)
    hosts = lab.create_all({"cp1": "trixie", "w1": "trixie"}, racks={"cp1": 1, "w1": 1})
    (one, two), prefix = routers(lab), lab.racks.prefix
    for third, host in enumerate(hosts, 201):
        host.address = f"{prefix}.{third}.{host.address.rpartition('.')[2]}"
        for router in (one, two):
            router.run("sysctl", "-w", "net.ipv4.conf.all.send_redirects=0", "net.ipv4.conf.lan.send_redirects=0")
            # For the join. The host's own announcement is more specific.
            router.run("ip", "route", "add", f"{prefix}.{third}.0/24", "via", uplink(host, router))
        gateways = {"first_gateway": one.address, "second_gateway": two.address}
        host.write("/etc/uplinks", SCRIPT.format(own=host.address, second=uplink(host, two), **gateways), 0o755)
        host.write("/etc/systemd/system/uplinks.service", UNIT)
        host.run("systemctl", "enable", "uplinks.service")
        plug_second_uplink(lab, host)
    hosts[0].run("ping", "-c", "1", "-w", "10", hosts[1].address)
    hosts[1].put(debian.archive("trixie", "bird3"), "/root/bird3.deb")
    install = "dpkg --purge bird2; dpkg --install /root/bird3.deb; systemctl disable --now bird.service"
    hosts[1].run("sh", "-ec", install, env={"DEBIAN_FRONTEND": "noninteractive"}, timeout=120)
    hosts[0].write("/root/bgp.password", f"{PASSWORD}\n", 0o600)
    for host in hosts:
        host.run("sync", "--file-system", "/etc")

    peers = [
        {"address": each.address, "as": each.asn, "passwordFile": "bgp.password", "bfd": True} for each in (one, two)
    ]
    operator = Operator(lab, "trixie", CURRENT, hosts[:1], hosts[1:])
    operator.settings = {
        "bgp": {"localAS": HOST_AS, "peers": peers, "announceHostAddresses": True},
        "serviceLoadBalancer": {"pools": [{"name": "public", "addresses": [f"{prefix}.101.0/28"], "mode": "bgp"}]},
    }
    operator.build_from_file()
    return operator


def wait_for_findings(operator: Operator, *expected: tuple[str, str]) -> None:
    """Wait until `kfctl doctor` has exactly these reasons and subjects."""

    def found() -> bool:
        seen = [each for each in racks.findings(operator) if each["reason"] not in ON_ANY_NETWORK]
        if {(each["reason"], each.get("subject", "")) for each in seen} != {*expected}:
            raise LabError(str(seen))
        return True

    operator.retry(f"doctor finds {expected or 'nothing'}", found, 120)


def assert_served(operator: Operator) -> None:
    """Check the traffic between pods, and from a client outside to the Service."""
    checks.pod_network_works(operator, 90)
    address = services.address_of(operator)
    operator.retry("30 pages in a row", lambda: {services.fetch(address) for _ in range(30)} == {services.PAGE}, 60)


def assert_both_uplinks_are_used(operator: Operator) -> None:
    address, worker = services.address_of(operator), operator.workers[0]

    def used() -> bool:
        for router in routers(operator.lab):
            found = [router.next_hops(host.address) for host in operator.hosts], router.next_hops(address)
            if (
                found[0] != [{uplink(host, router)} for host in operator.hosts]
                or uplink(worker, router) not in found[1]
            ):
                raise LabError(f"{router.name} has the next hops {found}")
        return True

    operator.retry("both routers use the uplinks in their racks", used, 90)
    assert_served(operator)
    wait_for_findings(operator)


def test_both_sessions_carry_the_addresses_on_lo_and_a_service(operator: Operator) -> None:
    for host in operator.hosts:
        addresses = operator.get("node", host.name)["status"]["addresses"]
        assert [each["address"] for each in addresses if each["type"] == "InternalIP"] == [host.address]
    checks.deploy_echo(operator)
    services.publish(operator)
    assert_both_uplinks_are_used(operator)
    checks.nothing_to_change(operator)


def test_a_host_keeps_working_without_its_first_uplink(operator: Operator) -> None:
    worker, (one, _) = operator.workers[0], routers(operator.lab)
    worker.pull_cable()
    try:
        lost = uplink(worker, one)
        operator.retry("rack 1 takes the way through the spine", lambda: one.next_hops(worker.address) - {lost}, 30)
        assert_served(operator)

        def is_named() -> bool:
            seen = racks.findings(operator)
            down = [each for each in seen if each["reason"] == "BgpSessionDown" and lost in each["detail"]]
            if not down or any(each["severity"] == "error" for each in seen):
                raise LabError(str(seen))
            return True

        operator.retry("doctor warns about the session from that uplink", is_named, 90)
    finally:
        worker.plug_cable()
    assert_both_uplinks_are_used(operator)


def test_the_cluster_returns_after_a_power_cut_with_an_uplink_that_is_down_at_boot(operator: Operator) -> None:
    blackout.survive(operator)
    assert_served(operator)
    wait_for_findings(operator, ("BgpSessionDown", BgpFailure.NOT_ADJACENT))
    for host in operator.hosts:
        plug_second_uplink(operator.lab, host)
    assert_both_uplinks_are_used(operator)
    checks.nothing_to_change(operator)
    print(operator.steps.table())
