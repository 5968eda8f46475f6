import asyncio
import json
from pathlib import Path
from typing import Any

import pytest
from kubefort.errors import Unavailable
from kubefort.firewall.rules import for_host
from kubefort.model.network import vip
from kubefort.model.settings.cluster import VirtualIP
from kubefort.system import files
from kubefort_agent.core.components.component import Context
from kubefort_agent.features.virtual_ip.resources import VipConfig, anycast_file, interfaces, vip_file, virtual_ip
from kubefort_agent.system import Host
from kubefort_agent.system.facts import HostFacts
from kubefort_agent.system.network.interfaces import interface_of
from msgspec.structs import replace

from tests.support.agent.specs import CP1, CP2, EXISTING, KEYS, VIP, make_cluster, make_spec

ROUTES = """\
Iface	Destination	Gateway 	Flags	RefCnt	Use	Metric	Mask		MTU	Window	IRTT
eth0	00000000	01001E0A	0003	0	0	0	00000000	0	0	0
eth0	00001E0A	00000000	0001	0	0	0	00FFFFFF	0	0	0
bond7	0000000A	00000000	0001	0	0	0	000000FF	0	0	0
eth1	0001F40A	0C001E0A	0003	0	0	0	00FFFFFF	0	0	0
"""
IPV6 = "fd000000000000000000000000000011 03 40 00 80 eth6\n"


@pytest.fixture
def root(tmp_path: Path) -> Path:
    (tmp_path / "proc/net").mkdir(parents=True)
    (tmp_path / "proc/net/route").write_text(ROUTES)
    (tmp_path / "proc/net/if_inet6").write_text(IPV6)
    return tmp_path


@pytest.mark.parametrize(
    ("address", "interface"), [("10.30.0.11", "eth0"), ("10.9.9.9", "bond7"), ("fd00::11", "eth6")]
)
def test_interface_is_chosen_by_the_network_of_the_address(root: Path, address: str, interface: str) -> None:
    assert interface_of(address, root) == interface


@pytest.mark.parametrize("address", ["192.0.2.1", "fd00::12"])
def test_address_outside_all_networks_has_no_interface(root: Path, address: str) -> None:
    with pytest.raises(Unavailable, match=r"vip\.interface"):
        interface_of(address, root)


SECOND = "bond0.7\t0007A8C0\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n"


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (VIP, ("eth0", None)),
        (VirtualIP("192.168.7.100"), ("bond0.7", "eth0")),
        (VirtualIP("10.9.9.9"), ("bond7", "eth0")),
        (VirtualIP("203.0.113.9"), ("eth0", None)),
        (VirtualIP("203.0.113.9", "bond0.7"), ("bond0.7", "eth0")),
        (VirtualIP("192.168.7.100", "eth0"), ("eth0", None)),
    ],
)
def test_virtual_ip_goes_on_the_interface_of_its_network(
    root: Path, given: VirtualIP, expected: tuple[str, str | None]
) -> None:
    (root / "proc/net/route").write_text(ROUTES + SECOND)
    assert interfaces(make_spec(), given, root) == expected


async def test_virtual_ip_keeps_its_interface_while_the_link_is_down(root: Path) -> None:
    (root / "proc/net/route").write_text(ROUTES + SECOND)
    resource = VipConfig(make_spec(), VirtualIP("192.168.7.100"))
    await resource.apply(Host(root=root))
    (root / "proc/net/route").write_text(ROUTES)
    assert await resource.diff(Host(root=root)) == ()


def test_configuration_of_each_host() -> None:
    cluster = make_cluster(vip=VirtualIP("10.30.0.100", vrid=7, interval_ms=200))
    made = [
        vip_file(make_spec(cluster, node), VirtualIP("10.30.0.100", vrid=7, interval_ms=200), "eth0", {})
        for node in (CP1, CP2)
    ]
    assert [file.addresses for file in made] == [("10.30.0.100/32",)] * 2
    assert [file.source for file in made] == ["10.30.0.11", "10.30.0.12"]
    assert [file.peers for file in made] == [("10.30.0.12",), ("10.30.0.11",)]
    assert [file.priority for file in made] == [254, 253]
    assert {(file.vrid, file.interval_ms) for file in made} == {(7, 200)}
    assert made[1].health is not None
    assert made[1].health.url == "https://10.30.0.12:6443/readyz"
    assert made[1].health.ca_file == "/etc/kubernetes/pki/ca.crt"


def test_multicast_has_no_peers_and_a_prefix_is_kept() -> None:
    made = vip_file(make_spec(), VirtualIP("10.30.0.100/24", transport="multicast"), "eth0", {})
    assert (made.peers, made.addresses) == ((), ("10.30.0.100/24",))


def test_advertisements_are_signed_with_the_last_key_and_all_keys_are_accepted() -> None:
    made = vip_file(make_spec(vip_keys=KEYS), VIP, "eth0", {2: "bb" * 32, 1: "aa" * 32})
    assert (made.auth.mode, made.auth.send_key_id) == ("enforce", 2)
    assert [key.id for key in made.auth.keys] == [1, 2]


def test_preferred_holder_has_the_highest_priority_and_preempts() -> None:
    made = [vip_file(make_spec(node=node, vip_holder="cp2"), VIP, "eth0", {}) for node in (CP1, CP2)]
    assert [(file.priority, file.preempt) for file in made] == [(253, False), (254, True)]
    usual = [vip_file(make_spec(node=node), VIP, "eth0", {}) for node in (CP1, CP2)]
    assert [(file.priority, file.preempt) for file in usual] == [(254, False), (253, False)]


@pytest.mark.parametrize(
    ("changes", "mode", "sent"),
    [
        ({"vip_auth": "receive-only", "vip_send_key": 1}, "receive-only", None),
        ({"vip_auth": "permissive", "vip_send_key": 1}, "permissive", 1),
        ({"vip_send_key": 1}, "enforce", 1),
        ({"vip_send_key": 2}, "enforce", 2),
    ],
)
def test_authentication_follows_the_spec(changes: dict[str, Any], mode: str, sent: int | None) -> None:
    made = vip_file(make_spec(vip_keys=KEYS, **changes), VIP, "eth0", {1: "aa" * 32, 2: "bb" * 32})
    assert (made.auth.mode, made.auth.send_key_id, len(made.auth.keys)) == (mode, sent, 2)


def test_advertisements_are_unsigned_without_keys() -> None:
    assert vip_file(make_spec(), VIP, "eth0", {}).auth.mode == "off"


async def test_file_is_written_from_cached_secrets(root: Path) -> None:
    secrets = root / "var/lib/kubefort/secrets"
    secrets.mkdir(parents=True)
    for number in (1, 2):
        (secrets / f"vip-key-{number}").write_bytes(bytes([number]) * 32)
    host = Host(root=root)
    resource = VipConfig(make_spec(make_cluster(vip=VIP), CP2, etcd=EXISTING, vip_keys=KEYS), VIP)
    assert await resource.diff(host) == ("/etc/kubefort/vip.json: is missing",)
    await resource.apply(host)
    assert await resource.diff(host) == ()
    path = root / "etc/kubefort/vip.json"
    assert path.stat().st_mode & 0o777 == 0o600
    made = vip.load(path)
    assert made.interface == "eth0"
    assert [key.secret for key in made.auth.keys] == ["01" * 32, "02" * 32]


async def test_diff_never_shows_the_keys(root: Path) -> None:
    secrets = root / "var/lib/kubefort/secrets"
    secrets.mkdir(parents=True)
    (secrets / "vip-key-1").write_bytes(b"\x01" * 32)
    host = Host(root=root)
    resource = VipConfig(make_spec(make_cluster(vip=VIP), vip_keys=KEYS[:1]), VIP)
    await resource.apply(host)
    (root / "etc/kubefort/vip.json").write_text("{}")
    assert await resource.diff(host) == ("/etc/kubefort/vip.json: content differs",)


async def test_missing_secret_is_a_diff(root: Path) -> None:
    resource = VipConfig(make_spec(make_cluster(vip=VIP), vip_keys=KEYS[:1]), VIP)
    (line,) = await resource.diff(Host(root=root))
    assert "vip-key-1 is missing" in line


@pytest.mark.parametrize("current", [VIP, None])
def test_other_virtual_ips_are_held_and_let_through_the_firewall(current: VirtualIP | None) -> None:
    other = VirtualIP("10.30.0.101", vrid=77)
    spec = replace(make_spec(make_cluster(vip=current)), stage="node", other_vips=(other,))
    (config,) = (each for each in virtual_ip(Context(spec, HostFacts())) if isinstance(each, VipConfig))
    file, served = vip_file(spec, config.vip, "eth0", {}), [each for each in (current, other) if each]
    assert {*file.addresses} == {f"{each.address}/32" for each in served}
    assert file.vrids == tuple(each.vrid for each in served)
    assert for_host(spec).vrrp
    assert {each.address for each in served} < {*for_host(spec).addresses}


async def test_removing_the_virtual_ip_makes_a_running_process_leave(tmp_path_factory: pytest.TempPathFactory) -> None:
    host, seen = Host(root=tmp_path_factory.mktemp("h")), []

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        seen.append((json.loads(await reader.readline())["command"], host.path(vip.CONFIG_PATH).exists()))
        writer.close()

    host.path(vip.SOCKET_PATH).parent.mkdir(parents=True)
    files.write(host.path(vip.CONFIG_PATH), "{}")
    async with await asyncio.start_unix_server(answer, host.path(vip.SOCKET_PATH)):
        for step in await VipConfig(make_spec(), VIP).undo(host):
            await step.run(host)
    assert seen == [("leave", False)]


def test_with_bgp_the_file_names_the_other_hosts_and_the_firewall_stays_closed_for_vrrp(tmp_path: Path) -> None:
    cluster = make_cluster(vip=VirtualIP("192.0.2.10", mode="bgp"))
    spec = replace(make_spec(), cluster=cluster, node=CP1, peers=(CP2,), vip_leaving=True)
    file = anycast_file(spec, tmp_path)
    assert (file.addresses, file.source, file.peers, file.leaving) == (
        ("192.0.2.10",),
        CP1.address,
        (CP2.address,),
        True,
    )
    assert not anycast_file(replace(spec, peers=()), tmp_path).leaving, "the only host has no other host to leave it to"
    (tmp_path / "vip.json").write_bytes(vip.encode(file))
    assert vip.load_any(tmp_path / "vip.json") == file
    assert ("192.0.2.10" in for_host(spec).addresses, for_host(spec).vrrp) == (True, False)
