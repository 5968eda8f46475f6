from typing import Any

import msgspec
import pytest
from kfctl.output.formatting import with_defaults
from kfctl.output.vip import document, page
from kubefort.model.hosts.status import Condition, Facts, NodeStatus
from kubefort.model.network.vip import ForeignRouter, HealthStatus, VipStatus, status_of
from kubefort.model.reports.health import HostHealth
from kubefort.model.reports.overview import HostOverview, Overview
from kubefort.model.settings.cluster import Cluster, VirtualIP

from tests.explore import orders
from tests.support.kfctl import calls
from tests.support.kfctl.fixes import findings
from tests.support.vip.status import ACTIVE, BACKUP


def host(name: str, vip: VipStatus | None, *, connected: bool = True, clock: float = 99.5) -> HostOverview:
    raw = {} if vip is None else msgspec.to_builtins(vip)
    status = NodeStatus(3, True, Facts(name, "m", "10.0.0.1", time=clock), version="9", vip=raw)
    return HostOverview(name, "control-plane", "10.0.0.1", "node", 3, connected, 99.0, status)


def overview(*hosts: HostOverview, vip: bool = True) -> Overview:
    return Overview("9", 100.0, Cluster("v1.36.2", vip=VirtualIP("10.0.0.100") if vip else None), hosts)


def changed(status: VipStatus, **changes: Any) -> VipStatus:
    return msgspec.structs.replace(status, **changes)


def test_page_shows_holder_and_every_host() -> None:
    seen = page(overview(host("cp2", BACKUP, clock=99.0), host("cp1", ACTIVE)))
    lines = [" ".join(line.split()) for line in seen.splitlines()]
    assert "Holder cp1, for 3m: no advertisement from a master for 302 ms" in lines
    assert "Group VRID 51, VRRP version 3" in lines
    assert "Advertisements every 100ms" in lines
    assert "Authentication enforce, signed with key 2" in lines
    assert "cp1 active 254 yes 2000 3 0 1 +0.5s for 3m: no advertisement from a master for 302 ms" in lines
    assert "cp2 backup 253 yes 2000 3 0 1 +0.0s for 3m: started, listening for a master" in lines
    assert "Warnings:" not in seen


def test_page_lists_warnings() -> None:
    odd = changed(
        BACKUP,
        effective_priority=153,
        health=HealthStatus(healthy=False, cause="hung", reason="accepted, but no answer within 1000 ms"),
        rejected={"auth-forged": 7, "ttl": 1},
        foreign_routers=(
            ForeignRouter(address="10.0.0.66", cause="addresses", message="our VRID 51 with other addresses: 10.0.0.9"),
        ),
        warnings=("no nft: connections end when the address moves",),
        draining="serving",
        auth_mode="permissive",
        auth_key_ids=(2, 3),
    )
    seen = page(
        overview(host("cp1", ACTIVE), host("cp2", odd), host("cp3", None), host("cp4", ACTIVE, connected=False))
    )
    for part in (
        "153 (of 253)",
        "enforce, signed with key 2 / permissive, signed with key 2, also accepts key 3",
        "Warnings:",
        "cp2: API server is unhealthy: accepted, but no answer within 1000 ms",
        "cp2: advertisements rejected: 7 auth-forged, 1 ttl",
        "cp2: foreign router 10.0.0.66: our VRID 51 with other addresses: 10.0.0.9",
        "cp2: no nft: connections end when the address moves",
        "cp2: serving connections",
        "kubefort-vip is not responding",
        "agent is not connected",
    ):
        assert part in seen
    assert "Holder          cp1, for" in seen


def test_page_shows_why_etcd_is_unhealthy() -> None:
    for why in ('HTTP 503: {"health":"false","reason":"RAFT NO LEADER"}', "no space left for /var/lib/etcd"):
        sick = host("cp2", BACKUP)
        assert sick.status is not None
        status = msgspec.structs.replace(sick.status, conditions=(Condition("etcd", False, why),))
        seen = page(overview(host("cp1", ACTIVE), msgspec.structs.replace(sick, status=status)))
        assert f"  cp2: etcd is unhealthy: {why}" in seen.splitlines()


def report_vip(cluster, **fields_by_host):
    """Have hosts report these fields of NodeStatus."""
    for name, fields in fields_by_host.items():
        cluster.host(name).edit_status = lambda _, status, fields=fields: msgspec.structs.replace(status, **fields)
    cluster.wait(15)


def test_zero_or_two_holders_exit_with_1(simulate):
    cluster = simulate(3, 2)
    assert cluster.kfctl("vip status").exit_code == 0
    for state, line in ((BACKUP, "none"), (ACTIVE, "cp1 and cp2")):
        report_vip(cluster, cp1={"vip": msgspec.to_builtins(state)}, cp2={"vip": msgspec.to_builtins(state)})
        result = cluster.kfctl("vip status")
        assert f"Holder          {line}\n" in result.output
        assert result.exit_code == 1


@pytest.mark.parametrize(("connected", "code"), [(True, 0), (False, 1)])
def test_an_unknown_holder_exits_like_status(simulate, connected, code):
    cluster = simulate(3, 2)
    report_vip(cluster, cp1={"vip": {}, "vip_unknown": True})
    cluster.host("cp1").answers["health"] = orders.health(HostHealth(vip_unknown=True))
    if not connected:
        cluster.stop_agent("cp1")
    result = cluster.kfctl("vip status")
    assert "Holder          unknown\n" in result.output
    assert result.exit_code == cluster.kfctl("status").exit_code == code


def test_json_output_has_holder_and_hosts(cluster):
    assert cluster.json("vip status")["holder"] == "cp1"
    printed = with_defaults(document(overview(host("cp1", ACTIVE), host("cp2", None))))
    assert (printed["address"], printed["holder"], printed["holders"]) == ("10.0.0.100", "cp1", ["cp1"])
    assert printed["hosts"][0]["status"]["lost"] == 3
    assert printed["hosts"][0]["clockOffset"] == 0.5
    assert printed["hosts"][1] == {"name": "cp2", "connected": True, "clockOffset": 0.5, "status": None}


def test_status_succeeds_without_vip(simulate):
    cluster = simulate(1, 0, vip=None)
    result = cluster.kfctl("vip status")
    assert (result.exit_code, result.output) == (0, "The cluster has no virtual IP.\n")
    assert cluster.json("vip status")["address"] == ""


def test_status_from_another_version_still_shows_holder() -> None:
    newer = host("cp1", ACTIVE)
    assert newer.status is not None
    vip = {**newer.status.vip, "invented": 1, "state": "dreaming"}
    newer = msgspec.structs.replace(newer, status=msgspec.structs.replace(newer.status, vip=vip))
    seen = page(overview(newer))
    assert "Holder      cp1" in seen
    assert "incompatible version" in seen
    known = status_of({**vip, "state": "active"})
    assert known == ACTIVE


def test_move_and_rotate_key_start_and_follow_an_operation(simulate):
    cluster = simulate(3, 2)
    assert (cluster.kfctl("vip move cp3").exit_code, cluster.json("vip status")["holder"]) == (0, "cp3")
    assert cluster.kfctl("vip move").exit_code == 0
    assert cluster.json("vip status")["holder"] in ("cp1", "cp2")
    keys = cluster.host("cp1").applied.vip_keys
    assert cluster.kfctl("certs rotate vip-key").exit_code == 0
    assert set(keys).isdisjoint(cluster.host("cp1").applied.vip_keys)


def test_a_dry_run_lists_the_phases(simulate):
    cluster = simulate(3, 2)
    for command in ("vip move", "certs rotate vip-key"):
        steps = [f"  {phase['title']}" for phase in cluster.json(f"{command} --dry-run")["phases"]]
        assert cluster.kfctl(f"{command} --dry-run").output.splitlines() == ["Dry run. These steps would run:", *steps]
    assert calls.started(cluster) == []


def test_unresponsive_daemon_and_foreign_router_are_findings() -> None:
    conflicting = changed(
        BACKUP,
        foreign_routers=(
            ForeignRouter(address="10.0.0.66", cause="addresses", message="our VRID 51 with other addresses: 10.0.0.9"),
        ),
    )
    seen = overview(host("cp1", ACTIVE), host("cp2", None), host("cp3", conflicting))
    unresponsive, conflict = findings(seen)
    assert (unresponsive.severity, unresponsive.host, unresponsive.reason) == ("error", "cp2", "VipNotResponding")
    assert (conflict.severity, conflict.host) == ("warning", "cp3")
    assert "10.0.0.66" in conflict.detail


def test_another_group_on_the_network_is_no_finding() -> None:
    neighbour = changed(BACKUP, foreign_routers=(ForeignRouter(address="10.0.0.66", cause="vrid", message="any text"),))
    assert findings(overview(host("cp1", ACTIVE), host("cp2", neighbour), host("cp3", BACKUP))) == ()
