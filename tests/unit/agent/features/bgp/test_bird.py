import pytest
from kubefort.errors import InvalidInput
from kubefort.kubeadm.ports import reachable
from kubefort.model.network import bgp
from kubefort.model.network.bgp import Bgp, BgpPeer
from kubefort.model.settings.cluster import VirtualIP
from kubefort_agent import desired
from kubefort_agent.features.bgp import bird, source_address
from kubefort_agent.features.bgp.bird_config import BINARY
from kubefort_agent.features.bgp.checks import can_run
from kubefort_agent.system import Host
from kubefort_agent.system.facts import HostFacts

from tests.support.agent.specs import CP1, W1, make_cluster, make_spec

BGP = Bgp(65010, (BgpPeer("10.30.0.1", 65001, hosts=("cp1",), bfd=True),))


def test_only_a_host_with_a_peer_runs_bird_and_it_starts_before_the_kubelet() -> None:
    with_peer, without = (make_spec(make_cluster(bgp=BGP), node) for node in (CP1, W1))
    keys = [each.key for each in desired.resources(with_peer, HostFacts())]
    assert keys.index(f"unit {bgp.UNIT}") < keys.index("unit kubelet.service")
    assert not [each for each in desired.resources(without, HostFacts()) if "bird" in each.key]
    assert [bgp.BFD_PORT in [port.number for port in reachable(each)] for each in (with_peer, without)] == [True, False]


def test_multihop_bfd_opens_only_its_own_port() -> None:
    settings = Bgp(65010, (BgpPeer("169.254.0.1", 65001, bfd=True, multihop=2),))
    ports = {port.number for port in reachable(make_spec(make_cluster(bgp=settings)))}
    assert ports & {bgp.BFD_PORT, bgp.MULTIHOP_BFD_PORT} == {bgp.MULTIHOP_BFD_PORT}


def test_the_agent_does_not_trust_the_coordinator_to_have_validated_the_settings() -> None:
    with pytest.raises(InvalidInput):
        list(bird.configuration(Bgp(65010, (BgpPeer("fd00::1%a;", 65001),)), CP1))


async def test_preflight_names_a_missing_binary_and_a_missing_peer(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(source_address, "adjacent", lambda _: [CP1.address])
    (host.root / "proc/net").mkdir(parents=True, exist_ok=True)
    for name in ("tcp", "udp"):
        (host.root / "proc/net" / name).write_text("header\n")
    (check,) = await can_run(host, make_spec(make_cluster(bgp=BGP)))
    assert BINARY in check.message
    assert await can_run(host, make_spec(make_cluster(bgp=BGP), W1)) == []
    (check,) = await can_run(host, make_spec(make_cluster(bgp=Bgp(65010, ()), vip=VirtualIP("192.0.2.10", mode="bgp"))))
    assert "192.0.2.10" in check.message
