"""Change the address and the VRRP settings of a running group, in the steps that the coordinator takes."""

import json
import socket
import time
from typing import Any

import pytest

from tests.support.netns.hosts import VIP, VIP6, Host, Lab, wait_for
from tests.support.netns.services import Cluster, pool
from tests.support.netns.switch import inside
from tests.support.netns.traffic import serve, traffic

pytestmark = pytest.mark.alone

NEW, NEW6 = "10.99.0.101", "fd99::101"


@pytest.mark.parametrize(
    ("old", "new", "holder_first"),
    [
        (VIP, NEW, True),
        *(pytest.param(*each, marks=pytest.mark.slow) for each in ((VIP, NEW, False), (VIP6, NEW6, True))),
    ],
)
def test_no_request_or_connection_is_dropped(lab: Lab, old: str, new: str, holder_first: bool) -> None:
    one, two, client = lab.host(), lab.host(), lab.host()
    ipv6 = ":" in old

    def settings(host: Host, *addresses: str, **more: Any) -> dict[str, Any]:
        cidrs = [f"{each}/{128 if ipv6 else 32}" for each in addresses]
        return {"addresses": cidrs, "source": host.address6 if ipv6 else host.address, "interval_ms": 200, **more}

    def step(*addresses: str, vrid: int, other_vrids: list[int], **more: Any) -> None:
        for host in (one, two) if holder_first else (two, one):
            host.write(**settings(host, *addresses, vrid=vrid, other_vrids=other_vrids, **more))
            wanted = (vrid, other_vrids)
            wait_for(lambda h=host, w=wanted: ((s := h.status())["vrid"], s["other_vrids"]) == w, "the reload")  # type: ignore[misc]
            heard = two.status()["received"]
            wait_for(lambda h=heard: two.status()["received"] > h + 4, "more than a master down interval")  # type: ignore[misc]

    def assert_undisturbed(running: Any) -> None:
        result = json.loads(running.communicate("\n", timeout=30)[0])
        assert (result["errors"], result["after"], [*result["requests"]]) == ([], ["1"] * 21, ["1"])

    for host in (one, two):
        serve(host)
        host.vip(**settings(host, old))
        lab.wait_holder(1, address=old)
    transitions, before = one.status()["transitions"], traffic(client, old)
    step(old, new, vrid=51, other_vrids=[77])
    after = traffic(client, new)
    step(old, new, vrid=77, other_vrids=[51], interval_ms=300)
    assert_undisturbed(before)
    with inside(client.namespace, lambda: socket.create_connection((old, 6443), 20)) as forgotten:
        step(new, vrid=77, other_vrids=[], interval_ms=300)
        with pytest.raises(ConnectionResetError):
            forgotten.recv(1)
    assert_undisturbed(after)
    assert (one.holds(old), one.status()["transitions"]) == (False, transitions)
    one.kill()
    lab.wait_holder(2, address=new)


def test_the_address_moves_to_another_interface_with_its_connections(lab: Lab) -> None:
    one, client = lab.host(), lab.host()
    one.inside("ip", "link", "add", "second", "link", "eth0", "type", "macvlan", "mode", "bridge")
    one.inside("ip", "link", "set", "second", "up")
    one.inside("sysctl", "-qw", "net.ipv4.conf.all.rp_filter=0", "net.ipv4.conf.second.rp_filter=0")
    serve(one)
    one.vip()
    lab.wait_holder(1)
    running = traffic(client, VIP)
    one.write(interface="second", vrrp_interface="eth0")
    wait_for(lambda: not one.holds(), "the address to leave eth0")
    assert VIP in one.inside("ip", "address", "show", "dev", "second")
    result = json.loads(running.communicate("\n", timeout=30)[0])
    assert (result["errors"], result["after"]) == ([], ["1"] * 21)


def test_the_virtual_ip_is_removed_and_added_while_service_addresses_stay(lab: Lab) -> None:
    (node,) = Cluster(lab, 1, pool(1)).nodes
    host = node.host.start("services.sock")
    host.write()
    lab.wait_holder(1)
    host.config.unlink()
    assert host.ask("leave")["ok"]
    wait_for(lambda: not (host.run_dir / "vip.sock").exists(), "the router to stop")
    assert (host.holds(), (host.run_dir / "services.sock").exists()) == (False, True)
    host.write()
    lab.wait_holder(1)


def test_a_host_that_has_left_stays_away_until_its_file_changes(lab: Lab) -> None:
    host = lab.host().vip()
    lab.wait_holder(1)
    assert host.ask("leave")["ok"]
    time.sleep(2)  # long enough to read the file again and to win an election
    assert (host.holds(), (host.run_dir / "vip.sock").exists()) == (False, False)
    host.write()
    lab.wait_holder(1)
