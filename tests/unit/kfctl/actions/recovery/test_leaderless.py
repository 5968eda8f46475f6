"""What `doctor` and `kfctl coordinator take-over` make of the hosts' answers while no coordinator leads."""

import asyncio
import dataclasses
from pathlib import Path

import pytest
from kfctl.actions.recovery import cluster_view, leaderless
from kfctl.actions.recovery.cluster_view import ClusterView
from kfctl.actions.recovery.restore_decision import RestoreRefusal, take_over
from kfctl.local import probes, this_host
from kfctl.local.probes import AddressResponse, LocalState
from kubefort.errors import InvalidInput, Refused, Unavailable
from kubefort.model import bounds
from kubefort.model.hosts.coordinators import ReplicaStatus
from kubefort.model.operations.restore import StoredState
from kubefort.model.reports.etcd_status import EtcdMember
from kubefort.model.reports.health import Finding
from kubefort.pki import identity
from kubefort.pki.ca import CertificateAuthority
from kubefort.system import paths

from tests.support.kfctl.fixes import faults
from tests.support.kfctl.views import DOWN, PLANES, UP, follower, view

TAKE_OVER = ("kfctl", "coordinator", "take-over")
NEWER = (1, 0, 0)
REJECTS = AddressResponse(True, True, rejects=True)
OWN = LocalState("cp1", "replica", stored=StoredState("cp1", ReplicaStatus(PLANES), ""))


def findings(seen: ClusterView) -> dict[str, Finding]:
    found = leaderless.diagnose(seen, Unavailable("no leader"))
    assert [fault for each in found for fault in faults(each)] == []
    return {each.reason: each for each in found}


def commands(problem: Finding) -> list[tuple[tuple[str, ...], str, bool]]:
    return [(each.arguments, each.host, each.destructive) for each in problem.fixes if each.kind == "run"]


def members(states: str) -> tuple[EtcdMember, ...]:
    """A member is healthy (h), responds without a leader (r), or does not respond (-)."""
    return tuple(
        EtcdMember(name, name, healthy=state == "h", version="" if state == "-" else "3.5.16")
        for name, state in zip(PLANES, states, strict=True)
    )


@pytest.mark.parametrize(
    ("answers", "powered_on", "cannot_know"),
    [
        ((follower(), follower(), DOWN), ["cp3"], False),
        ((follower(), follower(position=NEWER, keep_off=("cp3",)), DOWN), [], False),
        ((follower(), follower(position=NEWER, control_planes={"cp1": "cp1", "cp2": "cp2"}), DOWN), [], False),
        ((follower(keep_off=("cp3",)), follower(position=NEWER), DOWN), ["cp3"], False),
        ((follower(), UP, DOWN), ["cp3"], True),
        ((follower(), DOWN, DOWN), ["cp2", "cp3"], True),
        ((follower(keep_off=("cp2",)), DOWN, DOWN), ["cp3"], True),
        ((follower(taking_over=True), DOWN, DOWN), [], False),
        ((UP, DOWN, DOWN), [], True),  # this host's copy is unreadable
    ],
)
def test_the_newest_copy_says_which_hosts_may_start(
    answers: tuple[AddressResponse, ...], powered_on: list[str], cannot_know: bool
) -> None:
    found = findings(view(*answers))
    assert [each.host for each in found["HostUnreachable"].fixes if each.kind == "power-on"] == powered_on
    assert ("StateMayBeOutdated" in found) == cannot_know


def test_a_restore_is_the_last_resort_if_most_hosts_are_down() -> None:
    down = findings(view(follower(), DOWN, DOWN))["HostUnreachable"]
    assert commands(down) == [(("kfctl", "restore", "--lost", "cp2,cp3"), "cp1", True)]


def test_a_host_that_runs_without_a_coordinator_is_named_in_a_take_over_since_a_restore_would_refuse() -> None:
    seen = ClusterView("cp1", {"cp1": follower(), "cp2": DOWN, "cp3": DOWN, "cp4": UP}, has_replica=True)
    assert commands(findings(seen)["HostUnreachable"]) == [((*TAKE_OVER, "--without", "cp2,cp3,cp4"), "cp1", True)]
    assert not isinstance(take_over(seen, ("cp2", "cp3", "cp4")), RestoreRefusal)


@pytest.mark.parametrize("other", [follower(sees_leader=True), AddressResponse(True, True, True), REJECTS])
def test_a_host_that_knows_better_is_named_and_nothing_is_advised(other: AddressResponse) -> None:
    (found,) = findings(view(follower(), other, DOWN, etcd=members("r--"))).values()
    assert [(each.kind, each.host) for each in found.fixes if each.kind != "by-hand"] == [("inspect", "cp2")]


@pytest.mark.parametrize(
    ("states", "silent"), [("r--", ("cp2", "cp3")), ("---", (*PLANES,)), ("rr-", None), ("h--", None), ("", None)]
)
def test_stopped_members_lead_to_a_take_over_on_the_newest_copy(states: str, silent: tuple[str, ...] | None) -> None:
    found = findings(view(follower(), follower(), follower(position=NEWER), etcd=members(states) if states else None))
    problem = found["EtcdQuorumLost" if silent else "CoordinatorUnavailable"]
    assert (problem.hosts, commands(problem)[-1]) == (silent or (), (TAKE_OVER, "cp3", False))


@pytest.mark.parametrize("states", ["---", "rr-"])
def test_just_after_a_boot_the_only_advice_is_to_wait(states: str) -> None:
    seen = dataclasses.replace(view(follower(), UP, UP, etcd=members(states)), uptime_s=20.0)
    (found,) = findings(seen).values()
    assert found.message == "cp1 booted 20 s ago, and the cluster is probably still starting"
    assert [each.kind for each in found.fixes] == ["wait"]


def test_a_worker_may_not_read_the_copies_and_so_cannot_know() -> None:
    assert "StateMayBeOutdated" in findings(view(REJECTS, DOWN, DOWN, host="w1"))


def test_doctor_does_not_send_the_operator_to_this_host() -> None:
    (found,) = findings(
        view(follower(sees_leader=True), follower(sees_leader=True), AddressResponse(True, True, True))
    ).values()
    assert [each.host for each in found.fixes if each.kind == "inspect"] == ["cp3"]


@pytest.mark.parametrize("damaged", ["junk", "\ufffd", "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----"])
def test_a_damaged_ca_file_leaves_the_other_cas(damaged: str) -> None:
    ca = CertificateAuthority.from_key(identity.new_key(), "fleet").certificate
    assert probes.trusting(f"{damaged}\n{ca}").cert_store_stats()["x509"] == 1


def test_an_answer_cannot_name_anything_but_addresses_to_ask() -> None:
    with pytest.raises(InvalidInput):
        bounds.decode(b'{"controlPlanes": {"cp4": "a..b"}}', ReplicaStatus, probes.STATUS_BYTES, "the status")


def test_the_fix_names_a_silent_host() -> None:
    found = findings(view(follower(), follower(), DOWN, etcd=members("r--")))
    assert commands(found["EtcdQuorumLost"]) == [((*TAKE_OVER, "--without", "cp3"), "cp1", True)]


@pytest.mark.parametrize(
    ("answers", "without", "expected"),
    [
        ((follower(), follower(), follower()), (), "take-over"),
        ((follower(taking_over=True), follower(), follower()), (), "take-over"),
        ((follower(), follower(taking_over=True), follower()), (), "NoAccess"),
        ((follower(), follower(sees_leader=True), DOWN), ("cp2", "cp3"), "NoAccess"),
        ((follower(sees_leader=True), DOWN, DOWN), ("cp2", "cp3"), "NoAccess"),
        ((follower(), AddressResponse(True, True, True), follower()), ("cp2",), "NoAccess"),
        ((follower(), UP, DOWN), ("cp3",), "NotAnswering"),
        ((follower(), UP, DOWN), ("cp2",), "NotAnswering"),
        ((follower(), UP, DOWN), ("cp1", "cp2", "cp3"), "take-over"),
        ((follower(), follower(position=(0, 0, 1)), follower()), (), "WrongHost"),
        ((follower(), follower(position=NEWER), follower()), ("cp2",), "WrongHost"),
        ((follower(taking_over=True), follower(position=NEWER), follower()), (), "take-over"),  # kfctl was killed
        ((follower(), REJECTS, REJECTS), (), "WrongHost"),  # this host was revoked
        ((follower(), follower(), REJECTS), ("cp3",), "take-over"),  # cp3 has missed a renewal
        ((UP, follower(), follower()), (), "WrongHost"),
    ],
)
def test_take_over(answers: tuple[AddressResponse, ...], without: tuple[str, ...], expected: str) -> None:
    step = take_over(view(*answers), without)
    assert (step.reason if isinstance(step, RestoreRefusal) else step.action) == expected


@pytest.fixture
def answers(monkeypatch: pytest.MonkeyPatch) -> dict[str, AddressResponse]:
    """What each address answers. The others are down."""
    known: dict[str, AddressResponse] = {}
    monkeypatch.setattr(probes, "ask", lambda address, _: asyncio.sleep(0, known.get(address, DOWN)))
    monkeypatch.setattr(probes, "etcd_members", lambda: asyncio.sleep(0))
    monkeypatch.setattr(probes, "local_state", lambda: asyncio.sleep(0, OWN))
    return known


async def test_hosts_that_only_a_newer_copy_knows_are_asked_too(answers: dict[str, AddressResponse]) -> None:
    answers["cp2"] = follower(position=NEWER, control_planes={name: name for name in ("cp1", "cp2", "cp4")})
    answers["cp4"] = follower(sees_leader=True)
    seen = await cluster_view.gather(OWN)
    assert (seen.up, [*seen.copies], seen.keep_off) == (["cp1", "cp2", "cp4"], ["cp1", "cp2", "cp4"], ["cp3"])
    assert seen.with_leader == ["cp4"]


async def test_a_leader_that_appears_after_the_question_stops_the_take_over(
    answers: dict[str, AddressResponse], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(this_host, "start_service", lambda *_, **__: pytest.fail("the coordinator was restarted"))
    monkeypatch.setattr(paths, "FORCE_TAKEOVER", tmp_path / "marker")
    answers["cp3"] = follower(taking_over=True)
    with pytest.raises(Refused):
        await leaderless.take_over(tmp_path / "kfctl.json")
    assert not paths.FORCE_TAKEOVER.exists()
