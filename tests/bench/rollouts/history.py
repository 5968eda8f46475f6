"""What happened in one cluster: each state of its API objects, the coordinator's requests, and the operator's runs.

Times are Unix times. A `key` is NAMESPACE/NAME, or the name of an object without a namespace, or a pod's UID.
"""

from collections.abc import Iterable
from typing import Literal

from msgspec import Struct

from tests.bench.rollouts.settings import SettingName

RunKind = Literal["upgrade", "rollback", "reboot", "apply", "apply-old"]
"""With "apply-old", the operator applies the file from before an "apply"."""


class State(Struct, frozen=True, omit_defaults=True):
    """An object's state from `time` on."""

    time: float
    key: str
    is_gone: bool = False


class PodState(State, frozen=True, omit_defaults=True):
    """A pod.

    Attributes:
        name: NAMESPACE/NAME.
        workload: The key of its workload. A pod without a controller is its own workload, of the kind "Pod".
        since: When it was created, or last became ready or unready.
        is_ready: It is ready, and not terminating.
        will_finish: Its restart policy is Never or OnFailure.
        crashed: When a container last exited with an error of its own, or 0.
    """

    name: str = ""
    workload: str = ""
    kind: str = "Deployment"
    node: str = ""
    created: float = 0.0
    since: float = 0.0
    is_ready: bool = False
    is_terminating: bool = False
    is_finished: bool = False
    will_finish: bool = False
    crashed: float = 0.0


class NodeState(State, frozen=True, omit_defaults=True):
    is_cordoned: bool = False
    zone: str = ""


class WorkloadState(State, frozen=True, omit_defaults=True):
    """A workload, and the number of pods that it `wants`. Each change of its spec raises its `generation`."""

    kind: str = "Deployment"
    wants: int = 1
    generation: int = 1


class BudgetState(State, frozen=True, omit_defaults=True):
    """A PodDisruptionBudget. It has the key of its workload."""

    allows_eviction: bool = True


class GuardState(State, frozen=True, omit_defaults=True):
    """A policy or a webhook. See `scenario.Guard`."""

    refuses: str = ""
    namespace: str = ""


class HostSettings(State, frozen=True, omit_defaults=True):
    """Those of the applied settings that are in force on a host."""

    names: tuple[SettingName, ...] = ()


class Removal(Struct, frozen=True):
    """The coordinator's request to evict or delete the pod NAMESPACE/NAME, and the HTTP status. Never a dry run."""

    time: float
    pod: str
    code: int


class HostChange(Struct, frozen=True):
    time: float
    host: str
    kind: Literal["upgrade", "rollback", "reboot"]


class Run(Struct, omit_defaults=True):
    """One plan, and the run of the same command.

    Attributes:
        hosts: The hosts that the command covers.
        started: When the command printed its first line. It has made a plan of its own since `planned`.
        warnings: The plan's warnings, or why it was refused.
        downtime: The messages of the plan's losses of the kind "downtime".
        own_downtime: The same, from the command's own plan.
        question: What kfctl printed before the operator typed "y". With --yes, it is None.
        status: The operation's status; "refused" if none started, and "hung" if it outlasted every deadline.
        is_resumed: It continues the run before it, and has the plan and the answer of that one.
    """

    kind: RunKind
    hosts: tuple[str, ...]
    flags: tuple[str, ...] = ()
    planned: float = 0.0
    ended: float = 0.0
    started: float = 0.0
    warnings: tuple[str, ...] = ()
    downtime: tuple[str, ...] = ()
    own_downtime: tuple[str, ...] = ()
    question: str | None = None
    status: str = "succeeded"
    error: str = ""
    is_resumed: bool = False

    def flag(self, name: str) -> str:
        """Return the last value of a flag of the form --NAME=VALUE, or ""."""
        values = [flag.partition("=")[2] for flag in self.flags if flag.startswith(f"--{name}=")]
        return values[-1] if values else ""

    @property
    def drain_timeout_s(self) -> float:
        return float(self.flag("drain-timeout").removesuffix("s"))


class History(Struct):
    """Each list is in the order of time.

    Attributes:
        applied: The settings in the operator's file, if the operator has applied one.
        bad_version_victims: The workloads whose pods fail on a worker that has the new version or has rebooted.
        pools: Worker → its node pool, if it is in one.
        lost_settings: What an owner had set on a node or an object of Kubefort's, and is gone at the end.
    """

    pods: list[PodState] = []
    nodes: list[NodeState] = []
    workloads: list[WorkloadState] = []
    budgets: list[BudgetState] = []
    guards: list[GuardState] = []
    removals: list[Removal] = []
    changes: list[HostChange] = []
    settings: list[HostSettings] = []
    runs: list[Run] = []
    applied: tuple[SettingName, ...] = ()
    bad_version_victims: list[str] = []
    lost_settings: list[str] = []
    pools: dict[str, str] = {}

    def pods_before(self, time: float, workload: str = "") -> list[PodState]:
        """Return the pods that existed just before `time`: all, or those of one workload."""
        states = (pod for pod in self.pods if workload in ("", pod.workload))
        return list(before(states, time).values())

    def ready_before(self, time: float, workload: str) -> list[PodState]:
        return [pod for pod in self.pods_before(time, workload) if pod.is_ready]

    def wants(self, time: float, workload: str) -> int:
        """Return how many pods a workload wanted just before `time`, or 0 if it did not exist."""
        state = before(self.workloads, time).get(workload)
        return state.wants if state else 0

    def is_fully_ready(self, time: float, workload: str) -> bool:
        return len(self.ready_before(time, workload)) >= self.wants(time, workload)

    def cordoned_since(self, time: float, node: str) -> float | None:
        """Return when a node was cordoned, or None if it was not cordoned just before `time`."""
        since = None
        for state in self.nodes:
            if state.key != node or state.time >= time:
                continue
            if not state.is_cordoned:
                since = None
            elif since is None:
                since = state.time
        return since

    def last_spec_change(self, time: float, workload: str) -> float:
        """Return when a workload was last created, changed or scaled before `time`, or 0."""
        changed = 0.0
        generation = 0
        for state in self.workloads:
            if state.key == workload and state.time < time and state.generation != generation:
                changed = state.time
                generation = state.generation
        return changed

    def last_change(self, time: float, host: str) -> HostChange | None:
        changes = [change for change in self.changes if change.host == host and change.time < time]
        return changes[-1] if changes else None

    def is_changed(self, time: float, host: str) -> bool:
        """Return whether a host had the new version, or had rebooted, just before `time`."""
        change = self.last_change(time, host)
        return change is not None and change.kind != "rollback"

    def run_at(self, time: float) -> Run:
        """Return the last run that was planned before `time`. A host can act on its order just after it has stopped."""
        return [run for run in self.runs if run.planned < time][-1]

    def removed_pods(self) -> list[tuple[float, PodState]]:
        """Return when each pod that the coordinator evicted or deleted began to terminate, and its state until then."""
        removed = {}
        for removal in self.removals:
            if removal.code >= 300:
                continue
            previous = None
            for pod in self.pods:
                if pod.name != removal.pod:
                    continue
                is_leaving = pod.is_terminating or pod.is_gone
                if is_leaving and pod.time >= removal.time:
                    if previous is not None:
                        removed[pod.key] = (pod.time, previous)
                    break
                previous = None if is_leaving else pod
        return list(removed.values())


def before[S: State](states: Iterable[S], time: float) -> dict[str, S]:
    """Return the state of each object that existed just before `time`, by key."""
    latest = {}
    for state in states:
        if state.time >= time:
            break
        latest[state.key] = state
    return {key: state for key, state in latest.items() if not state.is_gone}
