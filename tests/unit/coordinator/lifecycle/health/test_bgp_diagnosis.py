"""Findings about BGP, and how `status`, `vip status`, the dashboard and the metrics show the same reports."""

import json

import msgspec
import pytest
from kfctl.dashboard import rows
from kfctl.output import status, vip
from kubefort.model.hosts.status import BgpFailure, BgpSession, BgpStatus
from kubefort.model.network.service_addresses import AddressPool, ServiceLoadBalancer
from kubefort.model.reports import fleet
from kubefort.model.reports.overview import HostOverview, Overview, ServiceAddressOverview
from kubefort.model.settings.cluster import Cluster, VirtualIP
from kubefort_coordinator.features.metrics.hosts import bgp_samples
from msgspec.structs import replace

from tests.support.kfctl.fixes import sent
from tests.support.kfctl.overviews import host, operation, overview, queried

API = "192.0.2.10/32"
UP = BgpSession("10.0.0.253", "established", 65010, 65001, bfd="up", since=40.0, exported=1)
DOWN = BgpSession("10.0.0.254", "down", 65010, 65001, BgpFailure.LOCAL_AS, "what the host saw", since=40.0)
ANNOUNCING, IDLE = BgpStatus((UP,), (API,)), BgpStatus((UP,))


def cluster(*planes: BgpStatus | None, workers: tuple[HostOverview, ...] = (), **changes: object) -> Overview:
    hosts = (host(f"cp{number}", holder=True, bgp=each) for number, each in enumerate(planes, 1))
    settings = Cluster("v1.36.2", vip=VirtualIP("192.0.2.10", mode="bgp"))
    return queried(overview(*hosts, *workers, vip=False, cluster=settings, **changes), fleet.CONTROL_PLANES)


def judged(seen: Overview) -> list[tuple[str, str, tuple[str, ...]]]:
    return [(each.reason, each.severity, each.hosts) for each in sent(seen)]


def test_any_number_of_hosts_may_announce_the_virtual_ip() -> None:
    seen = cluster(ANNOUNCING, BgpStatus((UP,), reduced=(API,)), IDLE)
    assert judged(seen) == []
    assert "192.0.2.10, announced over BGP by cp1, cp2\n" in status.page(seen, ())
    assert [(each["holders"], each["bgp"]) for each in rows.addresses(seen)] == [(("cp1", "cp2"), True)]


def test_no_host_announces_the_virtual_ip() -> None:
    assert judged(cluster(IDLE, IDLE, None)) == [("VipNotAnnounced", "error", ())]
    assert judged(cluster(IDLE, operations=(operation(),))) == [("VipNotAnnounced", "warning", ())]
    assert judged(cluster(ANNOUNCING, IDLE, None)) == [("VipNotAnnounced", "warning", ("cp3",))]


def test_a_slow_bird_is_unknown_and_one_that_is_gone_is_an_error() -> None:
    slow = cluster(BgpStatus((DOWN,), unknown=True), IDLE, IDLE)
    assert judged(slow) == [("HealthUnknown", "warning", ("cp1",)), ("HealthUnknown", "warning", ())]
    assert list(bgp_samples(slow.hosts[0], {DOWN.peer})) == []
    assert judged(cluster(BgpStatus(), ANNOUNCING, IDLE)) == [("BgpNotResponding", "error", ("cp1",))]


@pytest.mark.parametrize(
    ("sessions", "expected"),
    [
        ((UP, DOWN), [("BgpSessionDown", "warning", ("w1",))]),
        ((DOWN,), [("BgpSessionDown", "error", ("w1",))]),
        ((replace(UP, bfd="down"),), [("BfdSessionDown", "warning", ("w1",))]),
        ((replace(UP, bfd="starting"), BgpSession("10.0.0.254", "connecting")), []),
    ],
)
def test_severity_of_sessions(sessions: tuple[BgpSession, ...], expected: object) -> None:
    worker = host("w1", role="worker", bgp=BgpStatus(sessions))
    assert judged(cluster(ANNOUNCING, workers=(worker,))) == expected
    away = cluster(ANNOUNCING, workers=(replace(worker, connected=False),))
    assert [each.reason for each in sent(away)] == ["AgentDisconnected"]


def test_a_reply_that_the_agent_cannot_parse_is_an_error() -> None:
    worker = host("w1", role="worker", bgp=BgpStatus(unknown=True, unreadable="found 'nonsense'"))
    (found,) = sent(cluster(ANNOUNCING, workers=(worker,)))
    assert (found.reason, found.severity, "nonsense" in found.detail) == ("BgpStatusUnreadable", "error", True)


@pytest.mark.parametrize("source", ["10.0.2.77", ""])
def test_fixes_name_the_source_of_the_session_and_not_the_advertise_address(source: str) -> None:
    worker = host("w1", role="worker", bgp=BgpStatus((replace(DOWN, source=source),)))
    (found,) = sent(cluster(ANNOUNCING, workers=(worker,)))
    assert source in found.fixes[0].description
    assert f"{worker.address} " not in found.fixes[0].description


def test_a_fleet_has_one_finding_for_each_cause_whatever_its_peers() -> None:
    causes = [*BgpFailure] * 10
    sessions = (replace(DOWN, peer=f"10.0.{number}.1", failure=each) for number, each in enumerate(causes))
    workers = tuple(host(f"w{n}", role="worker", bgp=BgpStatus((each,))) for n, each in enumerate(sessions))
    found = sent(cluster(ANNOUNCING, workers=workers))
    assert [(each.subject, len(each.hosts)) for each in found] == [(each, 10) for each in BgpFailure]
    assert len({each.message.rpartition("more): ")[2] for each in found}) == len(BgpFailure)
    assert all(DOWN.evidence in each.detail and "{" not in each.command for each in found)


def test_vip_status_and_the_dashboard_list_sessions_and_announcements() -> None:
    seen = cluster(BgpStatus((UP, DOWN), leaving=(API,)), BgpStatus((DOWN,)), ANNOUNCING)
    lines = [" ".join(line.split()) for line in vip.page(seen).splitlines()]
    assert "Announced by cp1, cp3" in lines
    assert "cp2 no - 0/1 no BGP session is established" in lines
    assert any(line.startswith("cp1 leaving - 1/2") for line in lines)
    assert "cp1 10.0.0.253 65001 65010 established 60s up 1" in lines
    assert "cp1 10.0.0.254 65001 65010 down (LocalASRejected) 60s off 0" in lines
    document = json.loads(msgspec.json.encode(vip.document(seen)))
    assert (document["mode"], document["holders"]) == ("bgp", ["cp1", "cp3"])
    assert document["bgp"][1]["status"]["sessions"][0]["failure"] == "LocalASRejected"
    shown = json.loads(msgspec.json.encode(rows.host_details(seen.hosts[0])))["bgp"]
    assert ([each["peerAs"] for each in shown["sessions"]], shown["announced"]) == ([65001] * 2, [f"{API} (leaving)"])


def test_only_configured_peers_become_labels() -> None:
    reported = host("w1", bgp=BgpStatus((UP, UP, DOWN, replace(UP, peer="10.6.6.6")), (API,)))
    assert [(metric.name, value, labels) for metric, value, labels in bgp_samples(reported, {UP.peer, DOWN.peer})] == [
        ("kubefort_host_bgp_announced_routes", 1, ("w1",)),
        ("kubefort_host_bgp_session_up", 1, ("w1", UP.peer)),
        ("kubefort_host_bfd_session_up", 1, ("w1", UP.peer)),
        ("kubefort_host_bgp_session_up", 0, ("w1", DOWN.peer)),
    ]


def test_vip_status_names_the_pool_and_has_no_backups_for_an_announced_address() -> None:
    pools = ServiceLoadBalancer(pools=(AddressPool("public", ("198.51.100.0/28",), "bgp"),))
    entry = ServiceAddressOverview("198.51.100.1", "a/b", ("w1", "w2"), ("w1", "w2", "w3"), pool="public", bgp=True)
    seen = overview(cluster=Cluster("v1.36.2", service_load_balancer=pools), service_addresses=(entry,))
    assert " ".join(vip.page(seen).split()).endswith("198.51.100.1 a/b w1,w2 - Cluster - public (bgp)")
    assert [(each["bgp"], each["backups"]) for each in rows.addresses(seen)] == [(True, [])]
