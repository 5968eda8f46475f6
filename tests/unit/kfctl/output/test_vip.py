import json
from typing import Any

import msgspec
import pytest
from kfctl.output.vip import document, page
from kubefort.model.hosts.status import Condition, Facts, NodeStatus
from kubefort.model.network.vip import ForeignRouter, HealthStatus, VipStatus, status_of
from kubefort.model.operations.operation import VipMoveArguments
from kubefort.model.reports.overview import HostOverview, Overview
from kubefort.model.settings.cluster import Cluster, VirtualIP

from tests.support.kfctl.cli import Kfctl
from tests.support.kfctl.fake_coordinator import FakeCoordinator, operation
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


@pytest.mark.parametrize(
    ("hosts", "line"),
    [
        ((host("cp1", BACKUP), host("cp2", BACKUP)), "none"),
        ((host("cp1", ACTIVE), host("cp2", ACTIVE)), "cp1 and cp2"),
    ],
)
def test_zero_or_two_holders_exit_with_1(
    kfctl: Kfctl, fake: FakeCoordinator, hosts: tuple[HostOverview, ...], line: str
) -> None:
    fake.overview = overview(*hosts)
    result = kfctl("vip", "status")
    assert f"Holder          {line}\n" in result.output
    assert result.exit_code == 1


@pytest.mark.parametrize(("connected", "code"), [(True, 0), (False, 1)])
def test_an_unknown_holder_exits_like_status(kfctl: Kfctl, fake: FakeCoordinator, connected: bool, code: int) -> None:
    silent = host("cp1", None, connected=connected)
    assert silent.status is not None
    silent = msgspec.structs.replace(silent, status=msgspec.structs.replace(silent.status, vip_unknown=True))
    fake.overview = overview(silent, host("cp2", BACKUP))
    result = kfctl("vip", "status")
    assert "Holder          unknown\n" in result.output
    assert result.exit_code == kfctl("status").exit_code == code


def test_json_output_has_holder_and_hosts(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    fake.overview = overview(host("cp1", ACTIVE), host("cp2", None))
    result = kfctl("vip", "status", "-o", "json")
    assert result.exit_code == 0
    printed = json.loads(result.output)
    assert (printed["address"], printed["holder"], printed["holders"]) == ("10.0.0.100", "cp1", ["cp1"])
    assert printed["hosts"][0]["status"]["lost"] == 3
    assert printed["hosts"][0]["clockOffset"] == 0.5
    assert printed["hosts"][1] == {"name": "cp2", "connected": True, "clockOffset": 0.5, "status": None}


def test_status_succeeds_without_vip(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    fake.overview = overview(host("cp1", None), vip=False)
    result = kfctl("vip", "status")
    assert (result.exit_code, result.output) == (0, "The cluster has no virtual IP.\n")
    assert document(fake.overview)["address"] == ""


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


@pytest.mark.parametrize(
    ("arguments", "kind"),
    [("vip move cp2", "vip-move"), ("vip move", "vip-move"), ("certs rotate vip-key", "vip-rotate-key")],
)
def test_move_and_rotate_key_start_and_follow_an_operation(
    kfctl: Kfctl, fake: FakeCoordinator, arguments: str, kind: str
) -> None:
    fake.states = [operation("running"), operation("succeeded")]
    result = kfctl(*arguments.split())
    assert result.exit_code == 0, result.output
    (request,) = fake.requests("StartOperation")
    assert request.kind == kind
    if arguments.endswith("cp2"):
        assert msgspec.json.decode(request.arguments, type=VipMoveArguments).host == "cp2"
    else:
        assert request.arguments == b"{}"


@pytest.mark.parametrize("command", ["vip move", "certs rotate vip-key"])
def test_a_dry_run_lists_the_phases(kfctl: Kfctl, fake: FakeCoordinator, command: str) -> None:
    fake.states = [operation()]
    result = kfctl(*command.split(), "--dry-run")
    assert result.output == "Dry run. These steps would run:\n  Check w1\n  Prepare w1\n"
    assert fake.requests("StartOperation")[0].dry_run
    assert fake.requests("WatchOperation") == []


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
