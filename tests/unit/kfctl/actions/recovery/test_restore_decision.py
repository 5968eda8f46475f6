"""What `kfctl restore` does next, for each combination of what is lost and what the operator has said."""

import shlex
from dataclasses import replace
from typing import Any

import pytest
from kfctl.actions.recovery.restore_decision import (
    ControlPlane,
    FactsFromCoordinator,
    FactsFromHosts,
    RestoreChoices,
    RestoreFacts,
    RestoreRefusal,
    decide,
    describe,
)
from kfctl.local.probes import AddressResponse
from kubefort.model.operations.operation import PhaseState
from kubefort.model.reports.etcd_status import EtcdMember

from tests.support.kfctl import views
from tests.support.kfctl.overviews import operation

NAMES = ("cp1", "cp2", "cp3")
BACKUP, GONE = "/root/backup.tar", ("cp2", "cp3")

NEW = FactsFromHosts(
    views.view(views.DOWN, views.DOWN, views.DOWN, host="new1", is_member=False), "", coordinator="cp1"
)
SURVIVOR = replace(NEW, view=views.view(views.DOWN, views.UP, views.UP, host="cp2"))
WORKER = replace(SURVIVOR, view=replace(SURVIVOR.view, host="w1"))
REPLICA = FactsFromHosts(views.view(views.follower(), views.DOWN, views.DOWN), "", "replica", snapshots=("good",))
ALL_UP, FOLLOWERS = dict.fromkeys(NAMES, views.UP), dict.fromkeys(NAMES, views.follower())
ETCD_SURVIVES = dict.fromkeys(GONE, views.UP)


def seeing(facts: FactsFromHosts, answers: dict[str, AddressResponse], **changes: Any) -> FactsFromHosts:
    return replace(facts, view=replace(facts.view, answers={**facts.view.answers, **answers}, **changes))


def served(*planes: dict[str, Any], **changes: Any) -> FactsFromCoordinator:
    hosts = tuple(ControlPlane(f"cp{number}", **each) for number, each in enumerate(planes, 1))
    return FactsFromCoordinator("10.0.0.1", hosts, snapshots=("good",), newest_snapshot="good", **changes)


def no_quorum(*planes: dict[str, Any], **changes: Any) -> FactsFromCoordinator:
    return served(*planes, has_quorum=False, **changes)


UP: dict[str, Any] = {}
OFF, REVOKED = {"agent": "disconnected"}, {"agent": "revoked"}
CORRUPT, NO_DISK, STOPPED = {"etcd": "lost"}, {"etcd": "disk-missing"}, {"etcd": "none"}
HEALTHY, ALONE = served(UP, UP, UP), no_quorum(UP, OFF, OFF)
ON_CP2 = operation("failed", phases=(PhaseState("join-etcd", "Add cp2", host="cp2"),))
THREE_OF_FIVE = ("cp3", "cp4", "cp5")

CASES: dict[str, tuple[RestoreFacts, RestoreChoices, str]] = {
    "healthy": (HEALTHY, RestoreChoices(), "nothing"),
    "healthy, with a backup": (HEALTHY, RestoreChoices(BACKUP, NAMES), "nothing"),
    "healthy, with a snapshot": (HEALTHY, RestoreChoices(snapshot="good"), "HasQuorum"),
    "healthy, with a host": (HEALTHY, RestoreChoices(from_host="cp1"), "HasQuorum"),
    "rollback": (HEALTHY, RestoreChoices(snapshot="good", discard=True), "restore-etcd"),
    "rollback to an unknown snapshot": (HEALTHY, RestoreChoices(snapshot="bad", discard=True), "UnknownSnapshot"),
    "rollback while a host is off": (
        served(UP, UP, OFF),
        RestoreChoices(snapshot="good", discard=True),
        "NotAnswering",
    ),
    "a minority is off": (served(UP, UP, OFF), RestoreChoices(lost=("cp3",)), "nothing"),
    "older data": (replace(HEALTHY, data_problem="older"), RestoreChoices(), "UnexpectedData"),
    "a majority is off": (ALONE, RestoreChoices(), "NotAnswering"),
    "a majority is off, with a snapshot": (ALONE, RestoreChoices(snapshot="good"), "NotAnswering"),
    "only one of two is named": (ALONE, RestoreChoices(lost=("cp2",)), "NotAnswering"),
    "a majority is lost": (ALONE, RestoreChoices(BACKUP, GONE), "restore-etcd cp1"),
    "a majority is lost, with a snapshot": (ALONE, RestoreChoices(lost=GONE, snapshot="good"), "restore-etcd"),
    "a majority is corrupt": (no_quorum(CORRUPT, UP, CORRUPT), RestoreChoices(), "restore-etcd cp2"),
    "the survivor is corrupt": (no_quorum(CORRUPT, OFF, OFF), RestoreChoices(lost=GONE), "NeedsSnapshot"),
    "the survivor waits for a disk": (no_quorum(NO_DISK, OFF, OFF), RestoreChoices(lost=GONE), "Repairable"),
    "a disk would give quorum": (no_quorum(UP, NO_DISK, OFF), RestoreChoices(lost=("cp3",)), "Repairable"),
    "a majority has its data": (no_quorum(UP, UP, OFF), RestoreChoices(lost=GONE), "Repairable"),
    "the operator overrides that": (no_quorum(UP, UP, UP), RestoreChoices(from_host="cp2"), "restore-etcd cp2"),
    "half of four survives": (no_quorum(UP, CORRUPT, CORRUPT, UP), RestoreChoices(), "ChooseHost"),
    "the newest of two survivors": (
        no_quorum({"raft_index": 5}, {"raft_index": 9}, OFF, OFF, OFF),
        RestoreChoices(lost=THREE_OF_FIVE),
        "restore-etcd cp2",
    ),
    "one of two survivors is silent": (
        no_quorum({"raft_index": 5}, UP, OFF, OFF, OFF),
        RestoreChoices(lost=THREE_OF_FIVE),
        "ChooseHost",
    ),
    "only the coordinator survives": (no_quorum(OFF, OFF, OFF), RestoreChoices(lost=NAMES), "NoControlPlane"),
    "external etcd is down": (no_quorum(STOPPED, external_etcd=True), RestoreChoices(), "ExternalEtcd"),
    "external etcd works": (served(STOPPED, external_etcd=True), RestoreChoices(), "nothing"),
    "a restore is running": (no_quorum(STOPPED, unfinished=operation("running")), RestoreChoices(), "resume"),
    "a restore failed late": (served(UP, unfinished=operation("failed")), RestoreChoices(), "resume"),
    "the same command again": (
        served(UP, unfinished=operation("failed")),
        RestoreChoices(snapshot="good"),
        "restore-etcd",
    ),
    "a host died in a restore": (no_quorum(STOPPED, OFF, unfinished=ON_CP2), RestoreChoices(lost=("cp2",)), "Aborted"),
    "it goes on without it": (
        no_quorum(STOPPED, OFF, unfinished=ON_CP2),
        RestoreChoices(lost=("cp2",), from_host="cp1"),
        "restore-etcd cp1",
    ),
    "a restore was aborted": (no_quorum(STOPPED, unfinished=operation("aborted")), RestoreChoices(), "Aborted"),
    "unconfirmed": (served(UP, UP, REVOKED, unconfirmed=True), RestoreChoices(), "confirm"),
    "unconfirmed, a host is off": (served(UP, UP, OFF, unconfirmed=True), RestoreChoices(), "NotAnswering"),
    "unconfirmed, no quorum": (replace(ALONE, unconfirmed=True), RestoreChoices(lost=GONE), "confirm"),
    "operators wait": (replace(HEALTHY, operators_unconfirmed=True), RestoreChoices(), "confirm"),
    "operators wait, and a script repeats the restore": (
        replace(HEALTHY, operators_unconfirmed=True),
        RestoreChoices(BACKUP, NAMES, yes=True),
        "nothing",
    ),
    "operators wait, and etcd is rolled back": (
        replace(HEALTHY, operators_unconfirmed=True),
        RestoreChoices(snapshot="good", discard=True),
        "restore-etcd",
    ),
    "diverged": (replace(HEALTHY, diverged=("cp2", "w1")), RestoreChoices(), "sync cp2"),
    "diverged, in a script": (replace(HEALTHY, diverged=("cp2", "w1")), RestoreChoices(yes=True), "nothing"),
    "one diverged host": (replace(HEALTHY, diverged=("cp2", "w1")), RestoreChoices(sync="w1"), "sync w1"),
    "not diverged": (HEALTHY, RestoreChoices(sync="w1"), "NotDiverged"),
    "a diverged survivor": (replace(ALONE, diverged=("cp1",)), RestoreChoices(lost=GONE), "sync cp1"),
    "a diverged worker": (replace(ALONE, diverged=("w1",)), RestoreChoices(lost=GONE), "restore-etcd cp1"),
    "no leader, hosts are off": (REPLICA, RestoreChoices(), "NotAnswering"),
    "no leader, hosts are lost": (REPLICA, RestoreChoices(BACKUP, GONE), "take-over"),
    "no leader, all hosts answer": (seeing(REPLICA, FOLLOWERS), RestoreChoices(), "Repairable"),
    "no leader, their data is lost": (seeing(REPLICA, FOLLOWERS), RestoreChoices(lost=GONE), "take-over"),
    "no leader, etcd is healthy": (
        seeing(REPLICA, FOLLOWERS, etcd=(EtcdMember("cp1", healthy=True),)),
        RestoreChoices(),
        "take-over",
    ),
    "no leader, unknown snapshot": (REPLICA, RestoreChoices(lost=GONE, snapshot="bad"), "UnknownSnapshot"),
    "this coordinator is stopped": (
        replace(REPLICA, state="single"),
        RestoreChoices(BACKUP, NAMES),
        "CoordinatorStopped",
    ),
    "another one is stopped": (seeing(SURVIVOR, ALL_UP), RestoreChoices(BACKUP), "CoordinatorStopped"),
    "the coordinator moves": (seeing(SURVIVOR, ALL_UP), RestoreChoices(BACKUP, ("cp1",)), "coordinator"),
    "the coordinator runs": (
        seeing(SURVIVOR, {"cp1": AddressResponse(True, True, serving=True)}),
        RestoreChoices(BACKUP, ("cp1",)),
        "NoAccess",
    ),
    "no backup": (SURVIVOR, RestoreChoices(lost=("cp1",)), "NeedsBackup"),
    "the coordinator's host is off": (SURVIVOR, RestoreChoices(BACKUP), "NotAnswering"),
    "the coordinator's host is lost": (SURVIVOR, RestoreChoices(BACKUP, ("cp1",)), "coordinator"),
    "its own host is off": (
        replace(seeing(SURVIVOR, {"10.0.0.9": views.DOWN}), coordinator="10.0.0.9", is_outside=True),
        RestoreChoices(BACKUP, ("cp1",)),
        "NotAnswering",
    ),
    "new addresses": (SURVIVOR, RestoreChoices(BACKUP, ("cp1",), new_addresses=True), "WrongFlags"),
    "a replica survives": (replace(SURVIVOR, replicated=True), RestoreChoices(BACKUP, ("cp1",)), "ReplicaSurvives"),
    "the replica is lost too": (
        replace(SURVIVOR, replicated=True),
        RestoreChoices(BACKUP, ("cp1", "cp3")),
        "coordinator",
    ),
    "a new host, the others are off": (NEW, RestoreChoices(BACKUP, GONE), "NotAnswering"),
    "a new host, all are lost": (NEW, RestoreChoices(BACKUP, NAMES), "cluster"),
    "a new host, etcd survives": (seeing(NEW, ETCD_SURVIVES), RestoreChoices(BACKUP, ("cp1",)), "WrongHost"),
    "it has the coordinator's address": (
        replace(seeing(NEW, ETCD_SURVIVES), has_its_address=True),
        RestoreChoices(BACKUP, ("cp1",)),
        "coordinator",
    ),
    "unknown machines have the addresses": (
        seeing(NEW, dict.fromkeys(NAMES, AddressResponse(True))),
        RestoreChoices(BACKUP),
        "NotAnswering",
    ),
    "a worker, the coordinator is lost": (WORKER, RestoreChoices(BACKUP, ("cp1",)), "WrongHost"),
    "a worker, live hosts are named": (WORKER, RestoreChoices(BACKUP, NAMES), "WrongHost"),
    "a copy answers": (
        seeing(SURVIVOR, {"cp3": views.follower()}),
        RestoreChoices(BACKUP, ("cp1",)),
        "ReplicaSurvives",
    ),
    "a copy answers, although it is named": (
        seeing(SURVIVOR, {"cp3": views.follower()}),
        RestoreChoices(BACKUP, ("cp1", "cp3")),
        "ReplicaSurvives",
    ),
    "no leader, a live host says nothing": (
        seeing(REPLICA, {"cp2": views.UP}),
        RestoreChoices(lost=("cp3",)),
        "NotAnswering",
    ),
    "a worker, all are lost": (seeing(NEW, {}, is_member=True), RestoreChoices(BACKUP, NAMES), "NoControlPlane"),
    "interrupted on a new host": (replace(NEW, state="restoring"), RestoreChoices(), "cluster"),
    "interrupted on a survivor": (replace(SURVIVOR, state="restored"), RestoreChoices(), "start"),
}


def outcome(facts: RestoreFacts, request: RestoreChoices, *done: Any) -> str:
    step = decide(facts, request, done)
    return (
        "nothing"
        if step is None
        else step.reason
        if isinstance(step, RestoreRefusal)
        else f"{step.action} {step.host or ''}".strip()
    )


@pytest.mark.parametrize("case", CASES)
def test_next_step(case: str) -> None:
    facts, request, expected = CASES[case]
    assert outcome(facts, request) == expected
    assert all(name in "".join(describe(facts)) for name in facts.silent)


def test_etcd_is_restored_only_once_in_a_run() -> None:
    assert outcome(ALONE, RestoreChoices(lost=GONE), "restore-etcd") == "nothing"
    assert outcome(HEALTHY, RestoreChoices(snapshot="good", discard=True), "restore-etcd") == "nothing"


def test_a_host_keeps_its_newer_settings_in_the_run_that_restores_the_coordinator() -> None:
    diverged = replace(HEALTHY, diverged=("w1",))
    assert [outcome(diverged, RestoreChoices(), done) for done in ("confirm", "sync")] == ["nothing", "sync w1"]


def test_a_name_from_another_host_is_one_word_of_the_hint() -> None:
    refusal = decide(seeing(REPLICA, {"$(reboot) x": views.DOWN}), RestoreChoices())
    assert isinstance(refusal, RestoreRefusal)
    assert shlex.split(refusal.hint.partition("--lost")[2]) == ["cp2,cp3,$(reboot) x"]


def test_the_refusal_names_the_flag_that_goes_on() -> None:
    refusal = decide(ALONE, RestoreChoices(lost=("cp2",)))
    assert isinstance(refusal, RestoreRefusal)
    assert outcome(ALONE, RestoreChoices(lost=(*refusal.hint.split()[-1].split(","),))) == "restore-etcd cp1"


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
def test_a_host_that_runs_is_named_and_not_offered_as_lost(facts: RestoreFacts, reason: str) -> None:
    refusal = decide(facts, RestoreChoices(BACKUP))
    assert isinstance(refusal, RestoreRefusal)
    assert (refusal.reason, "cp2" in refusal.message + refusal.hint, "--lost" in refusal.hint) == (reason, True, False)
