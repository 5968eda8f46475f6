from pathlib import Path
from typing import Any

import pytest
from kubefort.config import host_files, loader
from kubefort.config.validation import validate
from kubefort.errors import InvalidInput
from kubefort.model.network.bgp import Bfd, Bgp, BgpPeer
from kubefort.model.settings.cluster import Cluster, HostEntry, VirtualIP
from msgspec.structs import replace

PEER = BgpPeer("10.0.1.1", 65001)
BGP = Bgp(65010, (PEER,))
VIP = VirtualIP("192.0.2.10", mode="bgp")
HOSTS = (HostEntry("cp1", "control-plane", labels={"rack": "1"}), HostEntry("w1", "worker"))


def peer(**fields: Any) -> Bgp:
    return replace(BGP, peers=(replace(PEER, **fields),))


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"bgp": replace(BGP, communities=("65535:0", "4294967295:1:2")), "vip": VIP}, []),
        ({"bgp": peer(host_selector={"rack": "1"}), "vip": VIP}, []),
        ({"vip": VIP}, ["vip.mode"]),
        ({"bgp": peer(host_selector={"rack": "2"}), "vip": VIP}, ["bgp.peers"]),
        ({"bgp": peer(address="fd00::1"), "vip": VIP}, ["bgp.peers"]),
        ({"bgp": replace(peer(hosts=("cp1",)), announce_pod_ranges=True)}, ["bgp.peers"]),
        ({"bgp": replace(BGP, announce_pod_ranges=True), "pod_network": "external"}, ["bgp.announcePodRanges"]),
        ({"bgp": Bgp(0, ())}, ["bgp.localAS", "bgp.peers"]),
        ({"bgp": peer(remote_as=2**32, local_as=23456)}, ["bgp.peers[0].as", "bgp.peers[0].localAS"]),
        ({"bgp": peer(hosts=("cp1",), host_selector={"rack": "1"})}, ["bgp.peers[0]"]),
        ({"bgp": peer(address="169.254.0.1", multihop=255, bfd=True)}, []),
        *(({"bgp": peer(multihop=each)}, ["bgp.peers[0].multihop"]) for each in (-1, 256)),
        ({"bgp": replace(peer(multihop=2), accept_routes=True)}, ["bgp.acceptRoutes"]),
        ({"bgp": Bgp(65010, (PEER, BgpPeer("169.254.0.1", 1, multihop=2)), accept_routes=True)}, []),
        ({"bgp": replace(BGP, bfd=Bfd(1, 1))}, ["bgp.bfd.intervalMs", "bgp.bfd.multiplier"]),
        *(({"bgp": peer(address=each)}, ["bgp.peers[0].address"]) for each in ("tor", "fe80::1", "fd00::1%a;}")),
        *(({"bgp": replace(BGP, communities=(each,))}, ["bgp.communities[0]"]) for each in ("1", "65536:1", "1:2\n")),
    ],
)
def test_errors(settings: dict[str, Any], expected: list[str]) -> None:
    found = validate(Cluster("v1.36.2", **settings), HOSTS, new=True)
    assert [each.path for each in found if each.severity == "error"] == expected


def test_a_file_for_a_running_cluster_may_omit_the_labels() -> None:
    text = b"""
apiVersion: kubefort.dev/v1
kind: Cluster
vip: {address: 192.0.2.10, mode: bgp}
bgp: {localAS: 65010, peers: [{address: 10.0.1.1, as: 65001, hostSelector: {rack: a}}]}
hosts: [{name: cp1, role: control-plane}]
"""
    loader.parse(text, "cluster.yaml", Cluster("v1.36.2"))
    with pytest.raises(InvalidInput, match="cp1"):
        loader.parse(text, "cluster.yaml")


def test_the_first_entry_for_an_address_counts() -> None:
    own = BgpPeer("fd00:0::1", 65002, hosts=("cp1",))
    settings = Bgp(65010, (own, BgpPeer("fd00::1", 65001)))
    assert [settings.peers_of(host) for host in HOSTS] == [(own,), settings.peers[1:]]


@pytest.mark.parametrize("content", [b"\n", b"x" * 81, b'SECRET"; }', b"SECRET\nmore", b"SECRET\\"])
def test_a_password_that_bird_cannot_hold_is_refused_but_not_shown(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "password").write_bytes(content)
    with pytest.raises(InvalidInput) as raised:
        host_files.read(Cluster("v1.36.2", bgp=peer(password_file="password")), tmp_path)
    assert "SECRET" not in str(raised.value)
