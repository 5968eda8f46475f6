"""The real BIRD, with the configuration that the agent writes, against real FRR."""

import json
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from kubefort.errors import InvalidInput
from kubefort.model.document import encode
from kubefort.model.network.bgp import BGP_PORT, Bgp, BgpPeer, Preference
from kubefort.model.settings.host_files import secret_name
from kubefort.system import files
from kubefort.system.process import CommandFailed
from kubefort_agent.core.resources.secret import CACHE_DIRECTORY
from kubefort_agent.features.bgp.bird import ACCEPT_RULES, ACCEPT_TABLE, configuration
from kubefort_agent.features.bgp.bird_config import BINARY, CONFIG, BirdConfig
from kubefort_agent.system import Host
from msgspec.structs import replace

from tests.support.agent.specs import CP1
from tests.support.bgp.fabric import Fabric, Machine
from tests.support.netns.hosts import wait_for

pytestmark = pytest.mark.e2e

API, API6 = "192.0.2.10/32", "2001:db8::10/128"
PASSWORD = "a#b;{c}'$%/*"
STORED = f"stored:{'0' * 32}"


@pytest.fixture
def fabric() -> Iterator[Fabric]:
    with Fabric() as made:
        yield made


@pytest.mark.parametrize("local_as", [pytest.param(4200000000, id="eBGP"), pytest.param(65001, id="iBGP")])
def test_a_router_uses_the_hosts_with_the_best_preference(fabric: Fabric, local_as: int) -> None:
    router = fabric.router(hosts_as=local_as, password=PASSWORD)
    one, two = fabric.host(router, bird=3), fabric.host(router)
    peers = tuple(router.peer(ipv6=ipv6, bfd=True, password_file=STORED) for ipv6 in (False, True))
    one.bird(Bgp(local_as, peers), PASSWORD)
    two.bird(Bgp(local_as, peers), PASSWORD)
    for prefix in (API, API6):
        for first, second, used in (
            (Preference.NORMAL, Preference.NORMAL, (one, two)),
            (Preference.REDUCED, Preference.NORMAL, (two,)),
            (Preference.REDUCED, Preference.LEAVING, (one,)),
            (None, Preference.LEAVING, (two,)),
            (Preference.NORMAL, Preference.LEAVING, (one,)),
            (None, None, ()),
        ):
            one.announce(prefix, first)
            two.announce(prefix, second)
            router.wait_next_hops(prefix, *used)


@pytest.mark.slow
@pytest.mark.parametrize("internal", [False, True])
def test_the_preference_counts_across_racks(fabric: Fabric, internal: bool) -> None:
    racks = [fabric.router(hosts_as=65000 + number if internal else 65010) for number in (1, 2)]
    spine = fabric.router()
    hosts = [fabric.host(rack) for rack in racks]
    for rack, host in zip(racks, hosts, strict=True):
        fabric.connect(rack, spine)
        host.bird(Bgp(65010, (rack.peer(local_as=rack.asn if internal else 0),)))
        host.announce(API)
    spine.wait_next_hops(API, "10.98.13.1", "10.98.23.2")
    hosts[0].announce(API, Preference.REDUCED)
    spine.wait_next_hops(API, "10.98.23.2")
    racks[0].wait_next_hops(API, "10.98.13.3")
    hosts[1].announce(API, Preference.LEAVING)
    spine.wait_next_hops(API, "10.98.13.1")
    racks[1].wait_next_hops(API, "10.98.23.3")


def test_a_reload_keeps_the_session_and_only_what_is_asked_for_is_exchanged(fabric: Fabric) -> None:
    router = fabric.router()
    host = fabric.host(router)
    offered = ("0.0.0.0/0", "0.0.0.0/1", "10.244.7.0/25", "172.20.0.0/16", API)
    router.configure("no bgp network import-check", *(f"network {each}" for each in offered[:-1]))
    host.ip("route add 10.244.7.0/24 via 10.99.1.77", "address add 203.0.113.1/32 dev lo")
    settings = Bgp(65010, (router.peer(bfd=True),))
    host.bird(settings, pod_cidrs=("10.244.1.0/24", "fd44:0:0:1::/64"))
    host.announce(API)
    router.wait_next_hops(API, host)
    assert {*json.loads(router.vtysh("show bgp ipv4 json"))["routes"]} == {*offered}
    assert "172.20" not in host.birdc("show route") + host.inside("ip", "route", "show", "table", "all")
    source_port = router.neighbor(host.address)["portForeign"]
    assert f":{BGP_PORT} " not in host.inside("ss", "-ltn")

    communities = ("65000:100", "4200000000:1:2")
    changed = replace(settings, communities=communities, announce_pod_ranges=True, accept_routes=True)
    host.bird(changed, pod_cidrs=("10.244.1.0/24", "fd44:0:0:1::/64"))
    host.ip(*(f"rule add {rule}" for rule in ACCEPT_RULES))
    router.wait_next_hops("10.244.1.0/24", host)
    (path,) = wait_for(lambda: [each for each in router.paths(API) if "community" in each], "the communities")
    assert (path["community"]["string"], path["largeCommunity"]["string"]) == communities

    def accepted() -> set[str]:
        output = host.inside("ip", "-j", "route", "show", "table", str(ACCEPT_TABLE), check=False)
        return {each["dst"] for each in json.loads(output if output.endswith("]\n") else "[]")}

    wait_for(lambda: accepted() == {"10.244.7.0/25", "172.20.0.0/16"}, "the accepted routes")
    assert f"table {ACCEPT_TABLE}" in host.inside("ip", "route", "get", "172.20.0.1")
    assert "via 10.99.1.77" in host.inside("ip", "route", "get", "10.244.7.1")
    assert router.neighbor(host.address)["portForeign"] == source_port

    host.ip("rule add priority 32764 table main suppress_prefixlength 0")  # the owner's, as from wg-quick
    host.ip(*(f"rule delete {rule}" for rule in ACCEPT_RULES))
    host.inside("ip", "rule", "delete", *ACCEPT_RULES[0].split(), check=False)
    assert host.inside("ip", "rule").count("suppress_prefixlength") == 1


@pytest.mark.slow
def test_sessions_end_and_return_by_themselves_on_an_ipv6_only_host(fabric: Fabric) -> None:
    router = fabric.router()
    host = fabric.host(router)
    host.ip("-4 address flush dev eth0", "link set eth0 down")  # as at boot
    host.announce(API6)
    host.bird(Bgp(65010, (router.peer(ipv6=True, bfd=True),)), address=host.address6, second_address="")
    host.ip("link set eth0 up", f"address add {host.address6}/64 dev eth0")
    router.wait_next_hops(API6, host)
    wait_for(lambda: " Up " in host.birdc("show bfd sessions"), "BFD")
    host.signal_daemon(signal.SIGSTOP)
    router.wait_next_hops(API6)
    host.signal_daemon(signal.SIGCONT)
    router.wait_next_hops(API6, host)
    router.signal_daemon()
    router.ip("nexthop flush")
    assert not router.next_hops(API6)
    router.boot()
    router.wait_next_hops(API6, host)


def test_only_a_daemon_of_the_owner_that_is_in_the_way_is_a_clash(fabric: Fabric) -> None:
    router = fabric.router()
    host = fabric.host(router)
    other = BgpPeer("10.99.1.2", 65001)
    host.spawn(BINARY, "-f", "-c", "/usr/share/bird2/bird.conf", "-s", str(fabric.directory / "idle.ctl"))
    wait_for((fabric.directory / "idle.ctl").exists, "Debian's idle BIRD")
    assert _clashes(host, router.peer(bfd=True)) == 0
    host.bird(Bgp(65010, (router.peer(bfd=True),)))
    host.announce(API)
    router.wait_next_hops(API, host)
    assert host.daemon is not None
    assert _clashes(host, router.peer(bfd=True), own=host.daemon.pid) == 0
    assert [_clashes(host, each) for each in (router.peer(), replace(other, bfd=True), other)] == [1, 1, 0]


def _clashes(host: Machine, peer: BgpPeer, own: int = 0) -> int:
    script = f"""
import asyncio, pathlib
from kubefort.model.network import bgp
from kubefort.model import document
from kubefort_agent.features.bgp.routing_daemons import clashes
peer = document.decode({encode(peer)!r}, bgp.BgpPeer, "")
print(len(asyncio.run(clashes([peer], [{own}], pathlib.Path("/")))))
"""
    return int(host.inside(sys.executable, "-c", script))


async def test_a_bad_configuration_never_replaces_a_good_one_and_the_password_is_never_shown(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.path("/proc").mkdir()
    host.path(BINARY).parent.mkdir(parents=True)
    host.path(BINARY).symlink_to(BINARY)
    secret = host.path(CACHE_DIRECTORY / secret_name(STORED))
    files.write(secret, f"{PASSWORD}\n", 0o600)
    settings = Bgp(65010, (BgpPeer("10.30.0.1", 65001, password_file=STORED),))
    good = BirdConfig(CONFIG, tuple(configuration(settings, CP1)))
    undo = await good.undo(host)
    await good.apply(host)
    assert f'"{PASSWORD}"' in host.path(CONFIG).read_text()
    assert host.path(CONFIG).stat().st_mode & 0o077 == 0
    bad = BirdConfig(CONFIG, (*good.parts, "nonsense"))
    assert PASSWORD not in "".join(await bad.diff(host))
    with pytest.raises(CommandFailed):
        await bad.apply(host)
    assert await good.diff(host) == ()
    secret.write_text('a"; }')
    with pytest.raises(InvalidInput):
        await good.apply(host)
    for each in undo:
        await each.run(host)
    assert not host.path(CONFIG).parent.exists()
