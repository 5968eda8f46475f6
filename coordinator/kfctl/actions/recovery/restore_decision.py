"""Decide the next step of `kfctl restore` from what was found. Does no I/O.

    no coordinator serves                                   a coordinator serves
    ├─ an earlier restore is unfinished → continue it       ├─ its state is from a backup → confirm
    ├─ this host has a replica          → take-over         ├─ etcd has no quorum         → restore-etcd
    ├─ a control-plane host survives    → coordinator       ├─ only its operators wait    → confirm
    └─ none survives                    → cluster           └─ a host has diverged        → sync

A step never goes on without a host that the operator has not named as lost. It never uses a backup if a replica
survives, and it uses a snapshot only if the operator has named one.
"""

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

MAX_LISTED_NAMES = 10
_ON_A_NEW_HOST = "run `kfctl restore BACKUP` on a new host"


@dataclass(frozen=True)
class RestoreChoices:
    """The arguments of `kfctl restore` that affect the decision.

    Attributes:
        lost: The hosts to go on without.
        snapshot: The snapshot to restore etcd from.
        from_host: The host whose data to restore etcd from.
        discard: Restore etcd even if it has quorum.
        sync: The diverged host to revert to the coordinator state.
        new_addresses: A flag such as --vip changes the cluster's addresses.
    """

    backup: str | None = None
    lost: tuple[str, ...] = ()
    snapshot: str | None = None
    from_host: str | None = None
    discard: bool = False
    sync: str | None = None
    new_addresses: bool = False
    yes: bool = False

    @property
    def chooses_data(self) -> bool:
        """Whether the operator has named the data to restore etcd from."""
        return bool(self.snapshot or self.from_host)


@dataclass(frozen=True)
class FactsFromHosts:
    """What the hosts and the backup say if this host can use no coordinator.

    Attributes:
        problem: Why kfctl can use no coordinator.
        coordinator: The name of the last known coordinator's host, or its address if it `is_outside` the cluster.
        has_its_address: This host has the address at which the agents look for that coordinator.
        replicated: Every control-plane host has a copy of the coordinator state.
        addresses: Those of the coordinator and the control-plane hosts.
        saved: When the backup was made, in words.
        unverified: Why the backup may be forged, or None.
    """

    view: ClusterView
    problem: str
    state: LocalState = "none"
    coordinator: str | None = None
    is_outside: bool = False
    has_its_address: bool = False
    replicated: bool = False
    addresses: tuple[str, ...] = ()
    snapshots: tuple[str, ...] = ()
    saved: str = ""
    unverified: str | None = None

    @property
    def host(self) -> str:
        return self.view.host

    @property
    def silent(self) -> list[str]:
        return self.view.down

    @property
    def survivors(self) -> list[str]:
        """The control-plane hosts that run."""
        if self.is_outside:
            return [name for name in self.view.up if name != self.coordinator]
        return self.view.up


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
class FactsFromCoordinator:
    """What the coordinator at `address` knows.

    Attributes:
        connected: All hosts whose agents are connected.
        running: The control-plane hosts that answer on the network, although their agents are not connected.
        unconfirmed: The coordinator state is from a backup, and the restore has not been confirmed.
        operators_unconfirmed: The operators from a backup do not have their access back yet.
        data_problem: Why etcd has other data than the coordinator expects, or None.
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
    data_problem: str | None = None
    snapshots: tuple[str, ...] = ()
    newest_snapshot: str | None = None
    unfinished: OperationState | None = None
    operators_unconfirmed: bool = False

    @property
    def silent(self) -> list[str]:
        return [plane.name for plane in self.control_planes if plane.agent != "connected"]

    def with_data(self, *kinds: str) -> list[ControlPlane]:
        """Return the connected control-plane hosts whose etcd data is of one of these kinds; see ControlPlane.etcd."""
        return [plane for plane in self.control_planes if plane.agent == "connected" and plane.etcd in kinds]


RestoreFacts = FactsFromHosts | FactsFromCoordinator


@dataclass(frozen=True)
class RestoreStep:
    """One change, and what it `loses`. The coordinator adds the warnings of its own operations.

    `host` is the host to revert, or the one to restore etcd on.
    """

    action: Action
    title: str
    host: str | None = None
    loses: tuple[str, ...] = ()


@dataclass(frozen=True)
class RestoreRefusal:
    """Why nothing can be done until the operator acts or decides."""

    reason: RefusalReason
    message: str
    hint: str


def decide(
    facts: RestoreFacts, request: RestoreChoices, done: Collection[Action] = ()
) -> RestoreStep | RestoreRefusal | None:
    """Return the next step, or None if there is none. `done` has the actions that this command has already taken."""
    if isinstance(facts, FactsFromHosts):
        return _decide_without_coordinator(facts, request)
    return _decide_with_coordinator(facts, request, set(done))


def _decide_without_coordinator(facts: FactsFromHosts, request: RestoreChoices) -> RestoreStep | RestoreRefusal:
    """Choose the step from this host's coordinator state (see LocalState). Without any, a backup is needed."""
    if facts.state == "restoring":
        return RestoreStep("cluster", f"Continue the restore of the cluster on {facts.host}")
    if facts.state == "restored":
        return RestoreStep("start", f"Start the restored coordinator on {facts.host}")
    if refusal := refuse_if_leader(facts.view):
        return refusal
    if facts.state == "single":
        return _stopped_coordinator_refusal(facts.host)
    if facts.state == "replica":
        return _decide_with_replica(facts, request)
    # Agents look for a restored coordinator only on the control-plane hosts and at the address of a single coordinator.
    replaces_single_coordinator = facts.has_its_address and not facts.replicated
    agents_would_find_this_host = facts.host in facts.survivors or replaces_single_coordinator
    if facts.survivors and not agents_would_find_this_host:
        return _wrong_host_refusal(facts, request)
    if not request.backup:
        return RestoreRefusal(
            "NeedsBackup",
            f"no coordinator answers, and {facts.host} has no coordinator state",
            "run `kfctl restore` as root on a host that runs a coordinator\n"
            "if every such host is lost, run `kfctl restore BACKUP` on a surviving control-plane host, or on a new one",
        )
    return _decide_with_backup(facts, request)


def refuse_if_leader(view: ClusterView) -> RestoreRefusal | None:
    """Refuse to start a coordinator while any host sees one. No flag overrides this."""
    if not view.with_leader:
        return None
    return RestoreRefusal(
        "NoAccess",
        f"the coordinator is not lost: one runs on, or is seen from, {listed(view.with_leader)}",
        "run `kfctl doctor` as root there; to replace that coordinator, stop it or cut its host off first",
    )


def _wrong_host_refusal(facts: FactsFromHosts, request: RestoreChoices) -> RestoreRefusal:
    right_host = facts.coordinator if facts.coordinator in facts.survivors else facts.survivors[0]
    hint = f"run the command as root on {right_host}"
    if request.backup:
        hint = f"copy the backup and the bundle, and {hint}"
    return RestoreRefusal(
        "WrongHost", f"{facts.host} is not a control-plane host, and {listed(facts.survivors)} survived", hint
    )


def _stopped_coordinator_refusal(host: str) -> RestoreRefusal:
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
    if refusal := refuse_if_leader(view):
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
        advice = "run `kfctl doctor` on those hosts"
        if down := [name for name in silent if name in view.down]:
            advice = f"power on {listed(down)}, or repair the network; if a host runs, run `kfctl doctor` on it"
        return RestoreRefusal(
            "NotAnswering",
            f"no answer from the coordinator on {listed(silent)}, which may lead or have newer state",
            f"{advice}\n"
            f"only if none of them leads, run kfctl coordinator take-over --without {_as_shell_argument(view.silent)}",
        )
    loses = ["running operations are aborted"]
    if view.silent:
        loses.append(
            f"any later change on {listed(view.silent)} is lost, even a revocation, "
            "so check `kfctl nodes`, `kfctl operator list` and `kfctl token list` afterwards"
        )
    if not view.has_majority:
        loses.append(
            _keep_off_warning(view.down, "their coordinators could elect a leader, whose changes would be lost")
        )
    return RestoreStep(
        "take-over", f"Run the only coordinator on {view.host}, from its copy of the state", loses=tuple(loses)
    )


def _decide_with_replica(facts: FactsFromHosts, request: RestoreChoices) -> RestoreStep | RestoreRefusal:
    if refusal := _refuse_unknown_snapshot(facts, request):
        return refusal
    if refusal := _refuse_silent_hosts(facts.silent, request):
        return refusal
    if refusal := _refuse_if_etcd_may_recover(facts.view, request):
        return refusal
    return take_over(facts.view, without=request.lost)


def _refuse_if_etcd_may_recover(view: ClusterView, request: RestoreChoices) -> RestoreRefusal | None:
    """Refuse to take over from an unhealthy etcd, unless the operator has said that something is lost.

    An etcd that is starting, full or overloaded elects a leader again, and so does one behind a firewall.
    """
    is_etcd_healthy = view.etcd and all(member.healthy for member in view.etcd)
    operator_reports_loss = request.lost or request.chooses_data
    if is_etcd_healthy or operator_reports_loss:
        return None
    return RestoreRefusal(
        "Repairable",
        "no coordinator leads, but nothing shows that the data of etcd is lost",
        "wait a few minutes, or run `kfctl doctor` on each control-plane host and repair its member\n"
        "if the members keep exiting, run `kfctl coordinator take-over`, and then `kfctl doctor`",
    )


def _decide_with_backup(facts: FactsFromHosts, request: RestoreChoices) -> RestoreStep | RestoreRefusal:
    """Restore the coordinator if a control-plane host has survived, or else the whole cluster.

    First refuse if newer coordinator state than the backup's may still exist, or if a host that does not answer
    has not been named as lost.
    """
    other_running_hosts = [name for name in facts.view.up if name != facts.host and name not in request.lost]
    if hosts_with_state := list(facts.view.copies):
        message = f"the coordinator state on {listed(hosts_with_state)} is newer than any backup"
        return RestoreRefusal("ReplicaSurvives", message, "run `kfctl restore` as root there")
    if facts.replicated and other_running_hosts:
        return RestoreRefusal(
            "ReplicaSurvives",
            f"cannot tell whether the coordinator state on {listed(other_running_hosts)} has survived; "
            "it is newer than any backup",
            "run `kfctl restore` as root there; only for a host that has no state either, add --lost with its name",
        )
    if facts.coordinator is not None and facts.coordinator in other_running_hosts:
        return _stopped_coordinator_refusal(facts.coordinator)
    if refusal := _refuse_silent_hosts(facts.silent, request):
        return refusal
    if facts.survivors:
        return _restore_coordinator(facts, request)
    if facts.view.is_member:
        return RestoreRefusal(
            "NoControlPlane", "no control-plane host has survived, and this is a worker", _ON_A_NEW_HOST
        )
    if request.chooses_data:
        return RestoreRefusal("WrongFlags", "only the backup has etcd data", "omit --snapshot and --from-host")
    return RestoreStep("cluster", f"Restore the whole cluster on {facts.host}, from the backup")


def _restore_coordinator(facts: FactsFromHosts, request: RestoreChoices) -> RestoreStep | RestoreRefusal:
    message = f"only the coordinator is restored, because {listed(facts.survivors)} survived"
    if request.new_addresses:
        return RestoreRefusal("WrongFlags", message, "omit --vip, --endpoint and --service-addresses")
    if request.backup and request.backup.startswith("s3://"):
        return RestoreRefusal("WrongFlags", message, "download the backup from S3, and pass its file")
    loses = [f"settings, hosts and operators return to the backup from {facts.saved}, and all join tokens are deleted"]
    lost_coordinator = [name for name in request.lost if name == facts.coordinator]
    if lost_coordinator:
        loses.append(_keep_off_warning(lost_coordinator, "a second coordinator would run"))
    return RestoreStep(
        "coordinator", f"Restore the coordinator on {facts.host}, without changing etcd", loses=tuple(loses)
    )


def _decide_with_coordinator(
    facts: FactsFromCoordinator, request: RestoreChoices, done: set[Action]
) -> RestoreStep | RestoreRefusal | None:
    """Return the first step that applies, or None if there is none. `done` has the actions taken so far.

    The order is: confirm state from a backup, revert the host named with --sync, restore etcd, confirm the
    restored operators, and revert the diverged hosts, which are those that are newer than the coordinator state.
    """
    if facts.unconfirmed:
        return _confirm_state(facts, request)
    if request.sync:
        return _sync_named_host(facts, request.sync, done)

    has_restored_etcd = "resume" in done or "restore-etcd" in done
    etcd_decision = None if has_restored_etcd else _decide_for_etcd(facts, request, done)
    if etcd_decision is not None:
        # A diverged host gets no new spec, so it would block the restore. Revert it first.
        diverged_control_planes = [host.name for host in facts.control_planes if host.name in facts.diverged]
        if diverged_control_planes and isinstance(etcd_decision, RestoreStep):
            return _sync_step(diverged_control_planes[0])
        return etcd_decision

    # Confirm the operators only in a run of its own: never after another step, or when a script repeats the restore.
    if facts.operators_unconfirmed and not done and not request.backup:
        return RestoreStep("confirm", "Confirm the restored operators")

    # Before a host is reverted, the operator must have the chance to give the coordinator what that host has.
    # So revert none after another kind of step, or with --yes, as in a script that runs the same command again.
    has_only_synced = done <= {"sync"}
    if facts.diverged and has_only_synced and not request.yes:
        return _sync_step(facts.diverged[0])
    return None


def _confirm_state(facts: FactsFromCoordinator, request: RestoreChoices) -> RestoreStep | RestoreRefusal:
    # The confirmation fetches newer keys from the control-plane hosts, so they must be connected.
    disconnected = [host.name for host in facts.control_planes if host.agent == "disconnected"]
    if refusal := _refuse_silent_hosts(disconnected, request, facts.running):
        return refusal
    return RestoreStep("confirm", "Confirm the restored coordinator state")


def _sync_named_host(facts: FactsFromCoordinator, host: str, done: set[Action]) -> RestoreStep | RestoreRefusal | None:
    if host in facts.diverged:
        return _sync_step(host)
    if done:
        return None
    message = f"{host} is not connected, or already matches the coordinator state"
    return RestoreRefusal("NotDiverged", message, "run `kfctl doctor` to list the diverged hosts")


def _sync_step(host: str) -> RestoreStep:
    return RestoreStep(
        "sync", f"Revert {host} to the coordinator state; it keeps its keys, versions and etcd data", host
    )


def _decide_for_etcd(
    facts: FactsFromCoordinator, request: RestoreChoices, done: set[Action]
) -> RestoreStep | RestoreRefusal | None:
    """Decide whether and how to restore etcd. Return None if it needs no restore."""
    if facts.external_etcd:
        # After another step, the command has done what it can, and a missing quorum is no reason to fail.
        needs_restore = not facts.has_quorum and not done
        if request.chooses_data or needs_restore:
            return RestoreRefusal(
                "ExternalEtcd", "cannot restore an external etcd", "repair or restore it with its own tools"
            )
        return None
    unfinished = facts.unfinished
    if unfinished is not None and _can_resume(unfinished, request):
        return RestoreStep("resume", f"Continue the operation {unfinished.id} ({unfinished.title})")
    if refusal := _refuse_unknown_snapshot(facts, request):
        return refusal
    if facts.has_quorum and not request.chooses_data:
        return _unexpected_data_refusal(facts, facts.data_problem) if facts.data_problem else None
    # With an unfinished restore, the request goes through, because the coordinator resumes an identical one.
    if facts.has_quorum and not request.discard and unfinished is None:
        return RestoreRefusal(
            "HasQuorum",
            "etcd still has quorum: a restore would discard its current data",
            "omit --snapshot and --from-host, or add --discard-current-data to restore anyway",
        )
    return _start_etcd_restore(facts, request)


def _can_resume(unfinished: OperationState, request: RestoreChoices) -> bool:
    needs_lost_host = any(phase.host in request.lost for phase in unfinished.phases)
    return unfinished.status != "aborted" and not request.chooses_data and not needs_lost_host


def _start_etcd_restore(facts: FactsFromCoordinator, request: RestoreChoices) -> RestoreStep | RestoreRefusal:
    """Choose the data for a new restore of etcd, once each member's host is connected or named as lost."""
    members = [host for host in facts.control_planes if host.etcd != "none"]
    silent_members = [member.name for member in members if member.agent != "connected"]
    if refusal := _refuse_silent_hosts(silent_members, request, facts.running):
        return refusal
    if len(facts.silent) == len(facts.control_planes):
        hint = f"{_ON_A_NEW_HOST}, or join one with `kfctl token create --role control-plane` and re-run the command"
        return RestoreRefusal("NoControlPlane", "no control-plane host is connected", hint)
    if request.snapshot:
        return _restore_from_snapshot(facts, request)
    if request.from_host:
        return _restore_from_host(request.from_host)
    return _restore_from_best_survivor(facts, member_count=len(members))


def _restore_from_snapshot(facts: FactsFromCoordinator, request: RestoreChoices) -> RestoreStep:
    loses = []
    survivors = [host.name for host in facts.with_data("present")]
    if survivors and not facts.has_quorum:
        loses.append(f"the data on {listed(survivors)} is probably newer; to keep it, omit --snapshot")
    title = f"Restore etcd from the snapshot {request.snapshot}"
    return RestoreStep("restore-etcd", title, request.from_host, tuple(loses))


def _restore_from_host(host: str) -> RestoreStep:
    loses = (f"writes that had not reached {host} are lost",)
    return RestoreStep("restore-etcd", f"Restore etcd from the data on {host}", host, loses)


def _restore_from_best_survivor(facts: FactsFromCoordinator, member_count: int) -> RestoreStep | RestoreRefusal:
    """Choose the member with the newest intact data, unless a repair would lose nothing or the choice is unclear."""
    survivors = facts.with_data("present")
    repairable = facts.with_data("present", "disk-missing")
    how_to_choose = "choose the data with --from-host HOST or --snapshot NAME"
    if facts.unfinished:
        # `_decide_for_etcd` would have resumed this restore if that were possible.
        id = facts.unfinished.id
        hint = f"if all its hosts are back, run `kfctl operation resume {id}`; otherwise abort it, and {how_to_choose}"
        return RestoreRefusal("Aborted", f"the restore {id} was aborted, or needs a host that is lost", hint)
    repair_gives_quorum = len(repairable) > member_count // 2
    only_missing_disks_have_data = repairable and not survivors
    if repair_gives_quorum or only_missing_disks_have_data:
        names = listed([host.name for host in repairable])
        return RestoreRefusal(
            "Repairable",
            f"etcd has no quorum, but nothing shows that the data on {names} is lost",
            f"run `kfctl doctor` and repair those members, which loses nothing; to restore anyway, {how_to_choose}",
        )
    if not survivors:
        return RestoreRefusal("NeedsSnapshot", "no etcd member with intact data has survived", _snapshot_hint(facts))
    # A member that does not answer has the raft index 0, so its data cannot be compared.
    if len(survivors) > 1 and not all(survivor.raft_index for survivor in survivors):
        names = listed([survivor.name for survivor in survivors])
        return RestoreRefusal("ChooseHost", f"cannot tell which of {names} has the newest data", "add --from-host HOST")
    newest = max(survivors, key=lambda survivor: survivor.raft_index)
    return _restore_from_host(newest.name)


def _snapshot_hint(facts: FactsFromCoordinator) -> str:
    if not facts.newest_snapshot:
        return "import a snapshot or a backup with `kfctl etcd snapshot add FILE NAME`, then add --snapshot NAME"
    newest = shlex.quote(facts.newest_snapshot)
    quoted = shlex.quote(newest)
    return f"to return to the newest snapshot, add --snapshot {quoted}; `kfctl etcd snapshot list` shows the others"


def _unexpected_data_refusal(facts: FactsFromCoordinator, problem: str) -> RestoreRefusal:
    return RestoreRefusal(
        "UnexpectedData",
        problem,
        "if the right disks still exist, power off the control-plane hosts and reattach them\n"
        f"or, with --discard-current-data: {_snapshot_hint(facts)}\n"
        "or, to keep the data that etcd has now, run `kfctl accept-data --etcd`",
    )


def _refuse_unknown_snapshot(facts: RestoreFacts, request: RestoreChoices) -> RestoreRefusal | None:
    if not request.snapshot or request.snapshot in facts.snapshots:
        return None
    hint = "run `kfctl etcd snapshot list`, or import the snapshot with `kfctl etcd snapshot add FILE`"
    if isinstance(facts, FactsFromHosts):
        hint += "\nan import needs a coordinator: to get one, first run `kfctl restore` without --snapshot"
    return RestoreRefusal("UnknownSnapshot", f"snapshot {request.snapshot} not found", hint)


def _refuse_silent_hosts(
    silent: Sequence[str], request: RestoreChoices, running: Collection[str] = ()
) -> RestoreRefusal | None:
    """Refuse unless the operator has named all `silent` hosts as lost. The `running` ones answer on the network."""
    names = [name for name in silent if name not in request.lost]
    if not names:
        return None
    running_without_agent = [name for name in names if name in running]
    if running_without_agent:
        message = f"the agent on {listed(running_without_agent)} is not connected, although the host runs"
        return RestoreRefusal(
            "NotConnected", message, "wait a minute, or run `kfctl doctor` there; or power the host off"
        )
    return RestoreRefusal(
        "NotAnswering",
        f"no answer from {listed(names)}; a host that is only off or cut off may have the newest data",
        "power those hosts on, or repair the network; if a host runs, run `kfctl doctor` on it\n"
        "only to go on without their data, keep them powered off, "
        f"and run the command with --lost {_as_shell_argument(silent)}",
    )


def _as_shell_argument(names: Sequence[str]) -> str:
    return shlex.quote(",".join(names))  # they may come from another host, or from a backup


def _keep_off_warning(names: Sequence[str], consequence: str) -> str:
    return f"keep {listed(names)} powered off: otherwise, {consequence}"


def describe(facts: RestoreFacts) -> list[str]:
    """Return the facts as lines of text."""
    if isinstance(facts, FactsFromHosts):
        lines = list(_describe_hosts(facts))
    else:
        lines = list(_describe_coordinator(facts))
    if facts.silent:
        lines.append(f"these hosts do not answer: {listed(facts.silent)}")
    return lines


def _describe_hosts(facts: FactsFromHosts) -> Iterator[str]:
    yield f"no coordinator answers: {facts.problem}"
    if facts.state == "none" and not facts.view.is_member:
        yield f"{facts.host} does not belong to a cluster"
    else:
        yield f"{facts.host} {_LOCAL_STATE_TEXTS[facts.state]}"
    if answering := [name for name in facts.view.up if name != facts.host]:
        yield f"these hosts answer: {listed(answering)}"
    if unverified := [name for name in facts.silent if facts.view.answers[name].reachable]:
        yield f"a machine that shows no certificate of the cluster has the address of: {listed(unverified)}"


def _describe_coordinator(facts: FactsFromCoordinator) -> Iterator[str]:
    if facts.unconfirmed:
        yield f"the coordinator at {facts.address} answers, with unconfirmed state"
    else:
        yield f"the coordinator at {facts.address} answers"
    yield "etcd has quorum" if facts.has_quorum else "etcd has no quorum"
    for kind, text in _ETCD_DATA_TEXTS.items():
        if hosts := facts.with_data(kind):
            yield f"{text}: {listed([host.name for host in hosts])}"
    if facts.diverged:
        yield f"these hosts are newer than the coordinator state: {listed(facts.diverged)}"


_LOCAL_STATE_TEXTS = {
    "none": "belongs to a cluster, and has no coordinator state",
    "single": "has the state of the only coordinator",
    "replica": "has a copy of the coordinator state",
    "restored": "has coordinator state from a backup",
    "restoring": "has an unfinished restore",
}
_ETCD_DATA_TEXTS = {
    "lost": "the etcd data on these hosts is unusable",
    "disk-missing": "these hosts wait for a disk",
    "none": "these control-plane hosts have no etcd member",
}


def listed(names: Sequence[str]) -> str:
    """Join the first names, and count the others."""
    return format_names(names, MAX_LISTED_NAMES)
