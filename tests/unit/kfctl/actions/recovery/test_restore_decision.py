"""What `kfctl restore` does next, for each combination of what is lost and what the operator has said."""

from __future__ import annotations

import shlex
from dataclasses import replace
from typing import Any

import pytest
from kfctl.actions.recovery.restore_decision import (
    ControlPlane,
    Facts,
    Refusal,
    Request,
    Served,
    Unserved,
    decide,
    found,
)
from kfctl.local.probes import Answer
from kubefort.model.operations.operation import PhaseState
from kubefort.model.reports.etcd_status import EtcdMember

from tests.support.kfctl import views
from tests.support.kfctl.fake_coordinator import operation

NAMES = ("cp1", "cp2", "cp3")
BACKUP, GONE = "/root/backup.tar", ("cp2", "cp3")

NEW = Unserved(views.view(views.DOWN, views.DOWN, views.DOWN, host="new1", is_member=False), "", coordinator="cp1")
SURVIVOR = replace(NEW, view=views.view(views.DOWN, views.UP, views.UP, host="cp2"))
WORKER = replace(SURVIVOR, view=replace(SURVIVOR.view, host="w1"))
REPLICA = Unserved(views.view(views.follower(), views.DOWN, views.DOWN), "", "replica", snapshots=("good",))
ALL_UP, FOLLOWERS = dict.fromkeys(NAMES, views.UP), dict.fromkeys(NAMES, views.follower())
ETCD_SURVIVES = dict.fromkeys(GONE, views.UP)


def seeing(facts: Unserved, answers: dict[str, Answer], **changes: Any) -> Unserved:
    return replace(facts, view=replace(facts.view, answers={**facts.view.answers, **answers}, **changes))


def served(*planes: dict[str, Any], **changes: Any) -> Served:
    hosts = tuple(ControlPlane(f"cp{number}", **each) for number, each in enumerate(planes, 1))
    return Served("10.0.0.1", hosts, snapshots=("good",), newest_snapshot="good", **changes)


def no_quorum(*planes: dict[str, Any], **changes: Any) -> Served:
    return served(*planes, has_quorum=False, **changes)


UP: dict[str, Any] = {}
OFF, REVOKED = {"agent": "disconnected"}, {"agent": "revoked"}
CORRUPT, NO_DISK, STOPPED = {"etcd": "lost"}, {"etcd": "disk-missing"}, {"etcd": "none"}
HEALTHY, ALONE = served(UP, UP, UP), no_quorum(UP, OFF, OFF)
ON_CP2 = operation("failed", phases=(PhaseState("join-etcd", "Add cp2", host="cp2"),))
THREE_OF_FIVE = ("cp3", "cp4", "cp5")

CASES: dict[str, tuple[Facts, Request, str]] = {
    "healthy": (HEALTHY, Request(), "nothing"),
    "healthy, with a backup": (HEALTHY, Request(BACKUP, NAMES), "nothing"),
    "healthy, with a snapshot": (HEALTHY, Request(snapshot="good"), "HasQuorum"),
    "healthy, with a host": (HEALTHY, Request(from_host="cp1"), "HasQuorum"),
    "rollback": (HEALTHY, Request(snapshot="good", discard=True), "restore-etcd"),
    "rollback to an unknown snapshot": (HEALTHY, Request(snapshot="bad", discard=True), "UnknownSnapshot"),
    "rollback while a host is off": (served(UP, UP, OFF), Request(snapshot="good", discard=True), "NotAnswering"),
    "a minority is off": (served(UP, UP, OFF), Request(lost=("cp3",)), "nothing"),
    "older data": (replace(HEALTHY, data_problem="older"), Request(), "UnexpectedData"),
    "a majority is off": (ALONE, Request(), "NotAnswering"),
    "a majority is off, with a snapshot": (ALONE, Request(snapshot="good"), "NotAnswering"),
    "only one of two is named": (ALONE, Request(lost=("cp2",)), "NotAnswering"),
    "a majority is lost": (ALONE, Request(BACKUP, GONE), "restore-etcd cp1"),
    "a majority is lost, with a snapshot": (ALONE, Request(lost=GONE, snapshot="good"), "restore-etcd"),
    "a majority is corrupt": (no_quorum(CORRUPT, UP, CORRUPT), Request(), "restore-etcd cp2"),
    "the survivor is corrupt": (no_quorum(CORRUPT, OFF, OFF), Request(lost=GONE), "NeedsSnapshot"),
    "the survivor waits for a disk": (no_quorum(NO_DISK, OFF, OFF), Request(lost=GONE), "Repairable"),
    "a disk would give quorum": (no_quorum(UP, NO_DISK, OFF), Request(lost=("cp3",)), "Repairable"),
    "a majority has its data": (no_quorum(UP, UP, OFF), Request(lost=GONE), "Repairable"),
    "the operator overrides that": (no_quorum(UP, UP, UP), Request(from_host="cp2"), "restore-etcd cp2"),
    "half of four survives": (no_quorum(UP, CORRUPT, CORRUPT, UP), Request(), "ChooseHost"),
    "the newest of two survivors": (
        no_quorum({"raft_index": 5}, {"raft_index": 9}, OFF, OFF, OFF),
        Request(lost=THREE_OF_FIVE),
        "restore-etcd cp2",
    ),
    "one of two survivors is silent": (
        no_quorum({"raft_index": 5}, UP, OFF, OFF, OFF),
        Request(lost=THREE_OF_FIVE),
        "ChooseHost",
    ),
    "only the coordinator survives": (no_quorum(OFF, OFF, OFF), Request(lost=NAMES), "NoControlPlane"),
    "external etcd is down": (no_quorum(STOPPED, external_etcd=True), Request(), "ExternalEtcd"),
    "external etcd works": (served(STOPPED, external_etcd=True), Request(), "nothing"),
    "a restore is running": (no_quorum(STOPPED, unfinished=operation("running")), Request(), "resume"),
    "a restore failed late": (served(UP, unfinished=operation("failed")), Request(), "resume"),
    "the same command again": (served(UP, unfinished=operation("failed")), Request(snapshot="good"), "restore-etcd"),
    "a host died in a restore": (no_quorum(STOPPED, OFF, unfinished=ON_CP2), Request(lost=("cp2",)), "Aborted"),
    "it goes on without it": (
        no_quorum(STOPPED, OFF, unfinished=ON_CP2),
        Request(lost=("cp2",), from_host="cp1"),
        "restore-etcd cp1",
    ),
    "a restore was aborted": (no_quorum(STOPPED, unfinished=operation("aborted")), Request(), "Aborted"),
    "unconfirmed": (served(UP, UP, REVOKED, unconfirmed=True), Request(), "confirm"),
    "unconfirmed, a host is off": (served(UP, UP, OFF, unconfirmed=True), Request(), "NotAnswering"),
    "unconfirmed, no quorum": (replace(ALONE, unconfirmed=True), Request(lost=GONE), "confirm"),
    "operators wait": (replace(HEALTHY, operators_unconfirmed=True), Request(), "confirm"),
    "operators wait, and a script repeats the restore": (
        replace(HEALTHY, operators_unconfirmed=True),
        Request(BACKUP, NAMES, yes=True),
        "nothing",
    ),
    "operators wait, and etcd is rolled back": (
        replace(HEALTHY, operators_unconfirmed=True),
        Request(snapshot="good", discard=True),
        "restore-etcd",
    ),
    "diverged": (replace(HEALTHY, diverged=("cp2", "w1")), Request(), "sync cp2"),
    "diverged, in a script": (replace(HEALTHY, diverged=("cp2", "w1")), Request(yes=True), "nothing"),
    "one diverged host": (replace(HEALTHY, diverged=("cp2", "w1")), Request(sync="w1"), "sync w1"),
    "not diverged": (HEALTHY, Request(sync="w1"), "NotDiverged"),
    "a diverged survivor": (replace(ALONE, diverged=("cp1",)), Request(lost=GONE), "sync cp1"),
    "a diverged worker": (replace(ALONE, diverged=("w1",)), Request(lost=GONE), "restore-etcd cp1"),
    "no leader, hosts are off": (REPLICA, Request(), "NotAnswering"),
    "no leader, hosts are lost": (REPLICA, Request(BACKUP, GONE), "take-over"),
    "no leader, all hosts answer": (seeing(REPLICA, FOLLOWERS), Request(), "Repairable"),
    "no leader, their data is lost": (seeing(REPLICA, FOLLOWERS), Request(lost=GONE), "take-over"),
    "no leader, etcd is healthy": (
        seeing(REPLICA, FOLLOWERS, etcd=(EtcdMember("cp1", healthy=True),)),
        Request(),
        "take-over",
    ),
    "no leader, unknown snapshot": (REPLICA, Request(lost=GONE, snapshot="bad"), "UnknownSnapshot"),
    "this coordinator is stopped": (replace(REPLICA, state="single"), Request(BACKUP, NAMES), "CoordinatorStopped"),
    "another one is stopped": (seeing(SURVIVOR, ALL_UP), Request(BACKUP), "CoordinatorStopped"),
    "the coordinator moves": (seeing(SURVIVOR, ALL_UP), Request(BACKUP, ("cp1",)), "coordinator"),
    "the coordinator runs": (
        seeing(SURVIVOR, {"cp1": Answer(True, True, serving=True)}),
        Request(BACKUP, ("cp1",)),
        "NoAccess",
    ),
    "no backup": (SURVIVOR, Request(lost=("cp1",)), "NeedsBackup"),
    "the coordinator's host is off": (SURVIVOR, Request(BACKUP), "NotAnswering"),
    "the coordinator's host is lost": (SURVIVOR, Request(BACKUP, ("cp1",)), "coordinator"),
    "its own host is off": (
        replace(seeing(SURVIVOR, {"10.0.0.9": views.DOWN}), coordinator="10.0.0.9", is_outside=True),
        Request(BACKUP, ("cp1",)),
        "NotAnswering",
    ),
    "new addresses": (SURVIVOR, Request(BACKUP, ("cp1",), new_addresses=True), "WrongFlags"),
    "a replica survives": (replace(SURVIVOR, replicated=True), Request(BACKUP, ("cp1",)), "ReplicaSurvives"),
    "the replica is lost too": (replace(SURVIVOR, replicated=True), Request(BACKUP, ("cp1", "cp3")), "coordinator"),
    "a new host, the others are off": (NEW, Request(BACKUP, GONE), "NotAnswering"),
    "a new host, all are lost": (NEW, Request(BACKUP, NAMES), "cluster"),
    "a new host, etcd survives": (seeing(NEW, ETCD_SURVIVES), Request(BACKUP, ("cp1",)), "WrongHost"),
    "it has the coordinator's address": (
        replace(seeing(NEW, ETCD_SURVIVES), has_its_address=True),
        Request(BACKUP, ("cp1",)),
        "coordinator",
    ),
    "unknown machines have the addresses": (
        seeing(NEW, dict.fromkeys(NAMES, Answer(True))),
        Request(BACKUP),
        "NotAnswering",
    ),
    "a worker, the coordinator is lost": (WORKER, Request(BACKUP, ("cp1",)), "WrongHost"),
    "a worker, live hosts are named": (WORKER, Request(BACKUP, NAMES), "WrongHost"),
    "a copy answers": (seeing(SURVIVOR, {"cp3": views.follower()}), Request(BACKUP, ("cp1",)), "ReplicaSurvives"),
    "a copy answers, although it is named": (
        seeing(SURVIVOR, {"cp3": views.follower()}),
        Request(BACKUP, ("cp1", "cp3")),
        "ReplicaSurvives",
    ),
    "no leader, a live host says nothing": (seeing(REPLICA, {"cp2": views.UP}), Request(lost=("cp3",)), "NotAnswering"),
    "a worker, all are lost": (seeing(NEW, {}, is_member=True), Request(BACKUP, NAMES), "NoControlPlane"),
    "interrupted on a new host": (replace(NEW, state="restoring"), Request(), "cluster"),
    "interrupted on a survivor": (replace(SURVIVOR, state="restored"), Request(), "start"),
}


def outcome(facts: Facts, request: Request, *done: Any) -> str:
    step = decide(facts, request, done)
    return (
        "nothing"
        if step is None
        else step.reason
        if isinstance(step, Refusal)
        else f"{step.action} {step.host}".strip()
    )


@pytest.mark.parametrize("case", CASES)
def test_next_step(case: str) -> None:
    facts, request, expected = CASES[case]
    assert outcome(facts, request) == expected
    assert all(name in "".join(found(facts)) for name in facts.silent)


def test_etcd_is_restored_only_once_in_a_run() -> None:
    assert outcome(ALONE, Request(lost=GONE), "restore-etcd") == "nothing"
    assert outcome(HEALTHY, Request(snapshot="good", discard=True), "restore-etcd") == "nothing"


def test_a_host_keeps_its_newer_settings_in_the_run_that_restores_the_coordinator() -> None:
    diverged = replace(HEALTHY, diverged=("w1",))
    assert [outcome(diverged, Request(), done) for done in ("confirm", "sync")] == ["nothing", "sync w1"]


def test_a_name_from_another_host_is_one_word_of_the_hint() -> None:
    refusal = decide(seeing(REPLICA, {"$(reboot) x": views.DOWN}), Request())
    assert isinstance(refusal, Refusal)
    assert shlex.split(refusal.hint.partition("--lost")[2]) == ["cp2,cp3,$(reboot) x"]


def test_the_refusal_names_the_flag_that_goes_on() -> None:
    refusal = decide(ALONE, Request(lost=("cp2",)))
    assert isinstance(refusal, Refusal)
    assert outcome(ALONE, Request(lost=(*refusal.hint.split()[-1].split(","),))) == "restore-etcd cp1"


@pytest.mark.parametrize(
    ("facts", "reason"),
    [
        (WORKER, "WrongHost"),
        (replace(WORKER, replicated=True), "WrongHost"),
        (replace(seeing(WORKER, ALL_UP), coordinator="cp2"), "WrongHost"),
        (replace(seeing(SURVIVOR, ALL_UP, host="cp1"), coordinator="cp2"), "CoordinatorStopped"),
        (served(UP, OFF, unconfirmed=True, running=("cp2",)), "NotConnected"),
        (replace(ALONE, running=("cp2",)), "NotConnected"),
    ],
)
def test_a_host_that_runs_is_named_and_not_offered_as_lost(facts: Facts, reason: str) -> None:
    refusal = decide(facts, Request(BACKUP))
    assert isinstance(refusal, Refusal)
    assert (refusal.reason, "cp2" in refusal.message + refusal.hint, "--lost" in refusal.hint) == (reason, True, False)
