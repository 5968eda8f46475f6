"""Decide the next step of `kfctl restore` from what was found. Pure.

    no coordinator serves                                   a coordinator serves
    ├─ an earlier restore is unfinished → continue it       ├─ its state is from a backup → confirm
    ├─ this host has a replica          → take-over         ├─ etcd has no quorum         → restore-etcd
    ├─ a control-plane host survives    → coordinator       ├─ only its operators wait    → confirm
    └─ none survives                    → cluster           └─ a host has diverged        → sync

A step never goes on without a host that the operator has not named as lost. It never uses a backup if a replica
survives, and it uses a snapshot only if the operator has named one.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Literal

from kubefort.model.operations.operation import OperationState
from kubefort.model.text import format_names

from kfctl.actions.recovery.cluster_view import ClusterView

Action = Literal["cluster", "coordinator", "start", "take-over", "confirm", "resume", "restore-etcd", "sync"]
RefusalReason = Literal[
    "NotAnswering",
    "NotConnected",
    "NoAccess",
    "CoordinatorStopped",
    "WrongHost",
    "NeedsBackup",
    "ReplicaSurvives",
    "NoControlPlane",
    "WrongFlags",
    "UnknownSnapshot",
    "ExternalEtcd",
    "HasQuorum",
    "UnexpectedData",
    "Aborted",
    "Repairable",
    "NeedsSnapshot",
    "ChooseHost",
    "NotDiverged",
]
LocalState = Literal["none", "single", "replica", "restored", "restoring"]
"""The coordinator state on this host. "restored" is from a backup and unconfirmed; "restoring" is a whole cluster's."""

LISTED = 10
_ON_A_NEW_HOST = "run `kfctl restore BACKUP` on a new host"


@dataclass(frozen=True)
class RestoreChoices:
    """What the operator has said. `new_addresses` is set by flags such as --vip."""

    backup: str = ""
    lost: tuple[str, ...] = ()
    snapshot: str = ""
    from_host: str = ""
    discard: bool = False
    sync: str = ""
    new_addresses: bool = False
    yes: bool = False


@dataclass(frozen=True)
class Unserved:
    """What the hosts and the backup say if this host can use no coordinator.

    Attributes:
        problem: Why kfctl can use no coordinator.
        coordinator: The name of the last known coordinator's host, or its address if it `is_outside` the cluster.
        has_its_address: This host has the address at which the agents look for that coordinator.
        replicated: Every control-plane host has a copy of the coordinator state.
        addresses: Those of the coordinator and the control-plane hosts.
        saved: When the backup was made, in words.
        unverified: Why the backup may be forged, or "".
    """

    view: ClusterView
    problem: str
    state: LocalState = "none"
    coordinator: str = ""
    is_outside: bool = False
    has_its_address: bool = False
    replicated: bool = False
    addresses: tuple[str, ...] = ()
    snapshots: tuple[str, ...] = ()
    saved: str = ""
    unverified: str = ""

    @property
    def host(self) -> str:
        return self.view.host

    @property
    def silent(self) -> list[str]:
        return self.view.down

    @property
    def survivors(self) -> list[str]:
        """The control-plane hosts that run."""
        return [name for name in self.view.up if name != self.coordinator or not self.is_outside]


@dataclass(frozen=True)
class ControlPlane:
    """A control-plane host as the coordinator sees it.

    Attributes:
        etcd: The data of its member. "present" means that nothing shows damage, and "none" that it has no member.
        raft_index: How far that data is, or 0 if the member does not answer.
    """

    name: str
    agent: Literal["connected", "disconnected", "revoked"] = "connected"
    etcd: Literal["present", "disk-missing", "lost", "none"] = "present"
    raft_index: int = 0


@dataclass(frozen=True)
class Served:
    """What the coordinator at `address` knows.

    Attributes:
        connected: All hosts whose agents are connected.
        running: The control-plane hosts that answer on the network, although their agents are not connected.
        diverged: The hosts that are newer than the coordinator state, control-plane hosts first.
        unfinished: A restore of etcd that is running, or that has stopped after it had stopped etcd.
    """

    address: str
    control_planes: tuple[ControlPlane, ...]
    has_quorum: bool = True
    connected: tuple[str, ...] = ()
    running: tuple[str, ...] = ()
    unconfirmed: bool = False
    diverged: tuple[str, ...] = ()
    external_etcd: bool = False
    data_problem: str = ""
    snapshots: tuple[str, ...] = ()
    newest_snapshot: str = ""
    unfinished: OperationState | None = None
    operators_unconfirmed: bool = False

    @property
    def silent(self) -> list[str]:
        return [plane.name for plane in self.control_planes if plane.agent != "connected"]

    def with_data(self, *kinds: str) -> list[ControlPlane]:
        return [plane for plane in self.control_planes if plane.agent == "connected" and plane.etcd in kinds]


Facts = Unserved | Served


@dataclass(frozen=True)
class RestoreStep:
    """One change, in words, and what it `loses`. The coordinator adds the warnings of its own operations."""

    action: Action
    title: str
    host: str = ""
    loses: tuple[str, ...] = ()


@dataclass(frozen=True)
class RestoreRefusal:
    """Why nothing can be done until the operator acts or decides."""

    reason: RefusalReason
    message: str
    hint: str


def decide(facts: Facts, request: RestoreChoices, done: Collection[Action] = ()) -> RestoreStep | RestoreRefusal | None:
    """Return the next step, or None if there is none. `done` has the actions that this command has already taken."""
    return _without_coordinator(facts, request) if isinstance(facts, Unserved) else _with_one(facts, request, set(done))


def _without_coordinator(facts: Unserved, request: RestoreChoices) -> RestoreStep | RestoreRefusal:
    if facts.state == "restoring":
        return RestoreStep("cluster", f"Continue the restore of the cluster on {facts.host}")
    if facts.state == "restored":
        return RestoreStep("start", f"Start the restored coordinator on {facts.host}")
    if refusal := has_leader(facts.view):
        return refusal
    if facts.state == "single":
        return _stopped(facts.host)
    if facts.state == "replica":
        return _take_over(facts, request)
    if facts.survivors and facts.host not in facts.survivors and (facts.replicated or not facts.has_its_address):
        return _wrong_host(facts, request)
    if not request.backup:
        return RestoreRefusal(
            "NeedsBackup",
            f"no coordinator answers, and {facts.host} has no coordinator state",
            "run `kfctl restore` as root on a host that runs a coordinator\n"
            "if every such host is lost, run `kfctl restore BACKUP` on a surviving control-plane host, or on a new one",
        )
    return _from_backup(facts, request)


def has_leader(view: ClusterView) -> RestoreRefusal | None:
    """Refuse to start a coordinator while any host sees one. No flag overrides this."""
    if not view.with_leader:
        return None
    return RestoreRefusal(
        "NoAccess",
        f"the coordinator is not lost: one runs on, or is seen from, {listed(view.with_leader)}",
        "run `kfctl doctor` as root there; to replace that coordinator, stop it or cut its host off first",
    )


def _wrong_host(facts: Unserved, request: RestoreChoices) -> RestoreRefusal:
    """Agents look for a restored coordinator only at its old address and on the control-plane hosts."""
    host = facts.coordinator if facts.coordinator in facts.survivors else facts.survivors[0]
    return RestoreRefusal(
        "WrongHost",
        f"{facts.host} is not a control-plane host, and {listed(facts.survivors)} survived",
        f"{'copy the backup and the bundle, and ' if request.backup else ''}run the command as root on {host}",
    )


def _stopped(host: str) -> RestoreRefusal:
    return RestoreRefusal(
        "CoordinatorStopped",
        f"the coordinator's host {host} is not lost, but kfctl cannot use its coordinator",
        f"on {host}, run `systemctl start kubefort-coordinator` and `kfctl doctor`, which also finds damaged state\n"
        'to move the coordinator to another host, follow "Restore a cluster" in the documentation',
    )


def take_over(view: ClusterView, without: Collection[str]) -> RestoreStep | RestoreRefusal:
    """Decide whether this host may continue as the only coordinator, from its copy of the state.

    If a host in `without` returns with a leader, that leader finds this coordinator and stops. The agents follow the
    higher term, and delete the other copies. What that leader has changed meanwhile is lost.
    """
    if refusal := has_leader(view):
        return refusal
    if view.host not in view.copies:
        hint = "run `kfctl doctor`, or run the command as root on another control-plane host"
        return RestoreRefusal("WrongHost", f"{view.host} has no readable copy of the coordinator state", hint)
    if view.newest != view.host:
        message = f"{view.newest} has a newer copy of the coordinator state than {view.host}"
        return RestoreRefusal("WrongHost", message, f"run the command as root on {view.newest}")
    if rejecting := [name for name in view.rejecting if name not in without]:
        message = f"{listed(rejecting)} rejected {view.host}, which may have been revoked or removed"
        return RestoreRefusal(
            "WrongHost", message, f"run `kfctl doctor` as root on {rejecting[0]}, and do what it says"
        )
    if silent := [name for name in view.silent if name not in without]:
        return RestoreRefusal(
            "NotAnswering",
            f"no answer from the coordinator on {listed(silent)}, which may lead or have newer state",
            "power those hosts on, or repair the network; if a host runs, run `kfctl doctor` on it\n"
            f"only if none of them leads, run kfctl coordinator take-over --without {_joined(view.silent)}",
        )
    loses = ["running operations are aborted"]
    if view.silent:
        loses.append(
            f"any later change on {listed(view.silent)} is lost, even a revocation, "
            "so check `kfctl nodes`, `kfctl operator list` and `kfctl token list` afterwards"
        )
    if not view.has_majority:
        loses += _keep_off(view.down, "their coordinators could elect a leader, whose changes would be lost")
    return RestoreStep(
        "take-over", f"Run the only coordinator on {view.host}, from its copy of the state", loses=tuple(loses)
    )


def _take_over(facts: Unserved, request: RestoreChoices) -> RestoreStep | RestoreRefusal:
    return (
        _unknown_snapshot(facts, request)
        or _not_answering(facts.silent, request)
        or _may_recover(facts.view, request)
        or take_over(facts.view, request.lost)
    )


def _may_recover(view: ClusterView, request: RestoreChoices) -> RestoreRefusal | None:
    """An etcd that is starting, full or overloaded elects a leader again, and so does one behind a firewall."""
    if (view.etcd and all(each.healthy for each in view.etcd)) or request.lost or request.snapshot or request.from_host:
        return None
    return RestoreRefusal(
        "Repairable",
        "no coordinator leads, but nothing shows that the data of etcd is lost",
        "wait a few minutes, or run `kfctl doctor` on each control-plane host and repair its member\n"
        "if the members keep exiting, run `kfctl coordinator take-over`, and then `kfctl doctor`",
    )


def _from_backup(facts: Unserved, request: RestoreChoices) -> RestoreStep | RestoreRefusal:
    others = [name for name in facts.view.up if name != facts.host and name not in request.lost]
    if copies := list(facts.view.copies):
        message = f"the coordinator state on {listed(copies)} is newer than any backup"
        return RestoreRefusal("ReplicaSurvives", message, "run `kfctl restore` as root there")
    if facts.replicated and others:
        return RestoreRefusal(
            "ReplicaSurvives",
            f"cannot tell whether the coordinator state on {listed(others)} has survived; it is newer than any backup",
            "run `kfctl restore` as root there; only for a host that has no state either, add --lost with its name",
        )
    if facts.coordinator in others:
        return _stopped(facts.coordinator)
    if refusal := _not_answering(facts.silent, request):
        return refusal
    if facts.survivors:
        return _restore_coordinator(facts, request)
    if facts.view.is_member:
        return RestoreRefusal(
            "NoControlPlane", "no control-plane host has survived, and this is a worker", _ON_A_NEW_HOST
        )
    if request.snapshot or request.from_host:
        return RestoreRefusal("WrongFlags", "only the backup has etcd data", "omit --snapshot and --from-host")
    return RestoreStep("cluster", f"Restore the whole cluster on {facts.host}, from the backup")


def _restore_coordinator(facts: Unserved, request: RestoreChoices) -> RestoreStep | RestoreRefusal:
    what = f"only the coordinator is restored, because {listed(facts.survivors)} survived"
    if request.new_addresses:
        return RestoreRefusal("WrongFlags", what, "omit --vip, --endpoint and --service-addresses")
    if request.backup.startswith("s3://"):
        return RestoreRefusal("WrongFlags", what, "download the backup from S3, and pass its file")
    loses = [
        f"settings, hosts and operators return to the backup from {facts.saved}, and all join tokens are deleted",
        *_keep_off([name for name in request.lost if name == facts.coordinator], "a second coordinator would run"),
    ]
    return RestoreStep(
        "coordinator", f"Restore the coordinator on {facts.host}, without changing etcd", loses=tuple(loses)
    )


def _with_one(facts: Served, request: RestoreChoices, done: set[Action]) -> RestoreStep | RestoreRefusal | None:
    if facts.unconfirmed:  # the confirmation fetches newer keys from the control-plane hosts
        away = [plane.name for plane in facts.control_planes if plane.agent == "disconnected"]
        return _not_answering(away, request, facts.running) or RestoreStep(
            "confirm", "Confirm the restored coordinator state"
        )
    if request.sync:
        if request.sync in facts.diverged:
            return _sync(request.sync)
        message = f"{request.sync} is not connected, or already matches the coordinator state"
        return None if done else RestoreRefusal("NotDiverged", message, "run `kfctl doctor` to list the diverged hosts")
    if not done & {"resume", "restore-etcd"} and (found := _etcd(facts, request, done)):
        blocking = [plane.name for plane in facts.control_planes if plane.name in facts.diverged]
        return _sync(blocking[0]) if blocking and isinstance(found, RestoreStep) else found
    # Never as a side effect, also not of a script that repeats the restore of the cluster.
    if facts.operators_unconfirmed and not done and not request.backup:
        return RestoreStep("confirm", "Confirm the restored operators")
    # After any other step, the operator first gets the chance to give the coordinator what the hosts have.
    # That chance must also survive a script that runs the same command again.
    return _sync(facts.diverged[0]) if facts.diverged and done <= {"sync"} and not request.yes else None


def _sync(host: str) -> RestoreStep:
    return RestoreStep(
        "sync", f"Revert {host} to the coordinator state; it keeps its keys, versions and etcd data", host
    )


def _etcd(facts: Served, request: RestoreChoices, done: set[Action]) -> RestoreStep | RestoreRefusal | None:
    is_chosen = bool(request.snapshot or request.from_host)
    earlier = facts.unfinished
    if facts.external_etcd:
        if is_chosen or not (facts.has_quorum or done):
            return RestoreRefusal(
                "ExternalEtcd", "cannot restore an external etcd", "repair or restore it with its own tools"
            )
        return None
    needs_lost = earlier is not None and any(phase.host in request.lost for phase in earlier.phases)
    if earlier and earlier.status != "aborted" and not is_chosen and not needs_lost:
        return RestoreStep("resume", f"Continue the operation {earlier.id} ({earlier.title})")
    if refusal := _unknown_snapshot(facts, request):
        return refusal
    if facts.has_quorum and not is_chosen:
        return _unexpected_data(facts) if facts.data_problem else None
    if facts.has_quorum and not request.discard and not earlier:  # the coordinator resumes an identical request
        return RestoreRefusal(
            "HasQuorum",
            "etcd still has quorum: a restore would discard its current data",
            "omit --snapshot and --from-host, or add --discard-current-data to restore anyway",
        )
    members = [plane for plane in facts.control_planes if plane.etcd != "none"]
    if refusal := _not_answering(
        [member.name for member in members if member.agent != "connected"], request, facts.running
    ):
        return refusal
    if len(facts.silent) == len(facts.control_planes):
        hint = f"{_ON_A_NEW_HOST}, or join one with `kfctl token create --role control-plane` and re-run the command"
        return RestoreRefusal("NoControlPlane", "no control-plane host is connected", hint)
    return _chosen(facts, request) if is_chosen else _best_survivor(facts, len(members))


def _chosen(facts: Served, request: RestoreChoices) -> RestoreStep:
    if not request.snapshot:
        return _from_host(request.from_host)
    survivors = [] if facts.has_quorum else [each.name for each in facts.with_data("present")]
    loses = (f"the data on {listed(survivors)} is probably newer; to keep it, omit --snapshot",) if survivors else ()
    return RestoreStep("restore-etcd", f"Restore etcd from the snapshot {request.snapshot}", request.from_host, loses)


def _from_host(host: str) -> RestoreStep:
    loses = (f"writes that had not reached {host} are lost",)
    return RestoreStep("restore-etcd", f"Restore etcd from the data on {host}", host, loses)


def _best_survivor(facts: Served, members: int) -> RestoreStep | RestoreRefusal:
    survivors = facts.with_data("present")
    usable = facts.with_data("present", "disk-missing")
    choose = "choose the data with --from-host HOST or --snapshot NAME"
    if facts.unfinished:
        id = facts.unfinished.id
        hint = f"if all its hosts are back, run `kfctl operation resume {id}`; otherwise abort it, and {choose}"
        return RestoreRefusal("Aborted", f"the restore {id} was aborted, or needs a host that is lost", hint)
    if len(usable) > members // 2 or (usable and not survivors):
        return RestoreRefusal(
            "Repairable",
            f"etcd has no quorum, but nothing shows that the data on {listed([each.name for each in usable])} is lost",
            f"run `kfctl doctor` and repair those members, which loses nothing; to restore anyway, {choose}",
        )
    if not survivors:
        return RestoreRefusal("NeedsSnapshot", "no etcd member with intact data has survived", _snapshot_hint(facts))
    if len(survivors) > 1 and not all(survivor.raft_index for survivor in survivors):
        names = listed([survivor.name for survivor in survivors])
        return RestoreRefusal("ChooseHost", f"cannot tell which of {names} has the newest data", "add --from-host HOST")
    return _from_host(max(survivors, key=lambda each: each.raft_index).name)


def _snapshot_hint(facts: Served) -> str:
    if not facts.newest_snapshot:
        return "import a snapshot or a backup with `kfctl etcd snapshot add FILE NAME`, then add --snapshot NAME"
    newest = shlex.quote(facts.newest_snapshot)
    return f"to return to the newest snapshot, add --snapshot {newest}; `kfctl etcd snapshot list` shows the others"


def _unexpected_data(facts: Served) -> RestoreRefusal:
    return RestoreRefusal(
        "UnexpectedData",
        facts.data_problem,
        "if the right disks still exist, power off the control-plane hosts and reattach them\n"
        f"or, with --discard-current-data: {_snapshot_hint(facts)}\n"
        "or, to keep the data that etcd has now, run `kfctl accept-data --etcd`",
    )


def _unknown_snapshot(facts: Facts, request: RestoreChoices) -> RestoreRefusal | None:
    if not request.snapshot or request.snapshot in facts.snapshots:
        return None
    hint = "run `kfctl etcd snapshot list`, or import the snapshot with `kfctl etcd snapshot add FILE`"
    if isinstance(facts, Unserved):
        hint += "\nan import needs a coordinator: to get one, first run `kfctl restore` without --snapshot"
    return RestoreRefusal("UnknownSnapshot", f"snapshot {request.snapshot} not found", hint)


def _not_answering(
    silent: Sequence[str], request: RestoreChoices, running: Collection[str] = ()
) -> RestoreRefusal | None:
    if not (names := [name for name in silent if name not in request.lost]):
        return None
    if live := [name for name in names if name in running]:
        message = f"the agent on {listed(live)} is not connected, although the host runs"
        return RestoreRefusal(
            "NotConnected", message, "wait a minute, or run `kfctl doctor` there; or power the host off"
        )
    return RestoreRefusal(
        "NotAnswering",
        f"no answer from {listed(names)}; a host that is only off or cut off may have the newest data",
        "power those hosts on, or repair the network; if a host runs, run `kfctl doctor` on it\n"
        f"only to go on without their data, keep them powered off, and run the command with --lost {_joined(silent)}",
    )


def _joined(names: Sequence[str]) -> str:
    return shlex.quote(",".join(names))  # they may come from another host, or from a backup


def _keep_off(names: Sequence[str], why: str) -> tuple[str, ...]:
    return (f"keep {listed(names)} powered off: otherwise, {why}",) if names else ()


def found(facts: Facts) -> Iterator[str]:
    """Yield the facts in words."""
    if isinstance(facts, Unserved):
        yield f"no coordinator answers: {facts.problem}"
        yield f"{facts.host} {_LOCAL[facts.state if facts.state != 'none' or facts.view.is_member else 'new']}"
        if answering := [name for name in facts.view.up if name != facts.host]:
            yield f"these hosts answer: {listed(answering)}"
        if unknown := [name for name in facts.silent if facts.view.answers[name].reachable]:
            yield f"a machine that shows no certificate of the cluster has the address of: {listed(unknown)}"
    else:
        yield f"the coordinator at {facts.address} answers" + ", with unconfirmed state" * facts.unconfirmed
        yield "etcd has quorum" if facts.has_quorum else "etcd has no quorum"
        for kind, what in _DATA.items():
            if hosts := facts.with_data(kind):
                yield f"{what}: {listed([host.name for host in hosts])}"
        if facts.diverged:
            yield f"these hosts are newer than the coordinator state: {listed(facts.diverged)}"
    if facts.silent:
        yield f"these hosts do not answer: {listed(facts.silent)}"


_LOCAL = {
    "new": "does not belong to a cluster",
    "none": "belongs to a cluster, and has no coordinator state",
    "single": "has the state of the only coordinator",
    "replica": "has a copy of the coordinator state",
    "restored": "has coordinator state from a backup",
    "restoring": "has an unfinished restore",
}
_DATA = {
    "lost": "the etcd data on these hosts is unusable",
    "disk-missing": "these hosts wait for a disk",
    "none": "these control-plane hosts have no etcd member",
}


def listed(names: Sequence[str]) -> str:
    """Join the first names, and count the others."""
    return format_names(names, LISTED)
