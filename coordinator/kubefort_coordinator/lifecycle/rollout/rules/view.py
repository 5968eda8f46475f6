"""What the rules know about a cluster at one moment, and how that follows from the API's objects."""

import contextlib
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from functools import cached_property
from typing import Literal, NamedTuple

from kubefort.kubeadm.documents import quantity
from kubefort.model.document import Object

from kubefort_coordinator.core.clients.kubernetes.client import readiness
from kubefort_coordinator.core.clients.kubernetes.large import IS_OUTLINE, SAFE_TO_EVICT
from kubefort_coordinator.lifecycle.workloads import eviction as drain
from kubefort_coordinator.lifecycle.workloads import owners
from kubefort_coordinator.lifecycle.workloads.controllers import pod_ready
from kubefort_coordinator.lifecycle.workloads.owners import COREDNS, PodOwner
from kubefort_coordinator.lifecycle.workloads.volumes import claim_names

CORDON_TAINT = {"key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule"}
_REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"


class Constraints(NamedTuple):
    """What a pod needs of a node.

    Attributes:
        node_rules: The fields of its spec that `scheduling.admits` reads.
        affinity, anti_affinity: Its required PodAffinityTerms.
        spread: Its TopologySpreadConstraints that forbid scheduling.
        requests: Resource name -> cores, bytes or pieces.
        is_complete: False if the pod is too large to be read in full.
    """

    node_rules: Object
    affinity: Sequence[Object]
    anti_affinity: Sequence[Object]
    spread: Sequence[Object]
    host_ports: frozenset[tuple[str, int]]
    requests: Mapping[str, float]
    is_complete: bool


class LastRun(NamedTuple):
    """The last run of a container before its restart: its length, and the Unix time at which the next one began."""

    seconds: float
    restarted_at: float


@dataclass(frozen=True, slots=True)
class PodView:
    """A pod that has not finished.

    Attributes:
        node: None until it is scheduled.
        owner: Its controller, such as a ReplicaSet.
        workload: The object that its user knows, such as a Deployment.
        created: RFC 3339 in UTC, so that text order is time order.
        is_ready: False for a pod that is terminating, whatever its condition says.
        keeps_running: It is a server, as opposed to a pod that runs to completion.
        stays: It is a static pod or that of a DaemonSet, which no drain evicts.
        grace_s: Its grace period, if it is terminating.
        empty_dir: "scratch" if a confirmation covers the loss of its emptyDir data, "protected" if only a flag does.
        claims: The names of its PersistentVolumeClaims.
        restarts: The sum over its containers.
        last_run: None if no container has restarted, or only because the host did.
        unschedulable: The scheduler's message, if it has found no node.
        scheduled: The Unix time at which it got its node, or None if it has none or does not say.
    """

    namespace: str
    name: str
    uid: str
    node: str | None
    owner: PodOwner
    workload: PodOwner
    labels: Mapping[str, str]
    created: str
    constraints: Constraints
    is_ready: bool = False
    is_terminating: bool = False
    has_controller: bool = True
    keeps_running: bool = True
    stays: bool = False
    grace_s: float = 0.0
    empty_dir: Literal["scratch", "protected"] | None = None
    claims: tuple[str, ...] = ()
    restarts: int = 0
    last_run: LastRun | None = None
    unschedulable: str | None = None
    priority: int = 0
    scheduled: float | None = None

    @property
    def full_name(self) -> str:
        return f"{self.namespace}/{self.name}"

    @property
    def is_replica(self) -> bool:
        """Return whether it is a server that a controller replaces after an eviction."""
        return self.keeps_running and not self.stays and self.workload.kind != "Pod"


class NodeView(NamedTuple):
    """A node. `taints` omits that of the cordon. `allocatable` is empty if the kubelet has not reported it."""

    name: str
    labels: Mapping[str, str]
    taints: Sequence[Object]
    allocatable: Mapping[str, float]
    is_ready: bool
    is_cordoned: bool


class DisruptionBudget(NamedTuple):
    """A PodDisruptionBudget. `spare` is how many more ready pods it can lose, and is negative if it lacks some."""

    namespace: str
    name: str
    selector: Object
    spare: int


class OwnerState(NamedTuple):
    """What a controller or a workload wants.

    Attributes:
        wanted: The number of its pods, or None if its kind is unknown.
        replicas: `spec.replicas`, which many custom kinds have too.
        spec_hash: See `owners.spec_hash`.
        updated: See `owners.changed_pods`.
        node: The nodeName in its template, with which its pods bypass the scheduler.
        is_ordered: It is a StatefulSet that creates a pod only if all earlier ones are ready.
        can_roll: Its update strategy replaces pods a few at a time, as opposed to all at once or never.
    """

    wanted: int | None
    replicas: int | None = None
    spec_hash: str = ""
    updated: int = 0
    node: str | None = None
    is_ordered: bool = False
    can_roll: bool = True


@dataclass(frozen=True)
class View:
    """A cluster, or the part of it that one decision needs. `reader` says which fields each of its functions fills.

    Attributes:
        owners: The state of the owners that were read. It is None for one that does not exist.
        unread: Why an owner, or the list of its pods, could not be read.
        volumes: (namespace, claim) -> the nodeSelectorTerms of its PersistentVolume, if that has a node affinity.
    """

    pods: Sequence[PodView] = ()
    owners: Mapping[PodOwner, OwnerState | None] = field(default_factory=dict)
    unread: Mapping[PodOwner, str] = field(default_factory=dict)
    nodes: Sequence[NodeView] = ()
    budgets: Sequence[DisruptionBudget] = ()
    volumes: Mapping[tuple[str, str], Sequence[Object]] = field(default_factory=dict)

    def pods_on(self, node: str) -> Sequence[PodView]:
        """Return the pods on a node, including those that are terminating."""
        return self._by_node.get(node, ())

    def pods_of(self, workload: PodOwner) -> Sequence[PodView]:
        """Return the pods of a workload that are not terminating."""
        return self._by_workload.get(workload, ())

    def ready_pods_of(self, workload: PodOwner) -> list[PodView]:
        return [pod for pod in self.pods_of(workload) if pod.is_ready and pod.keeps_running]

    @cached_property
    def by_owner(self) -> Mapping[PodOwner, Sequence[PodView]]:
        """The pods of each controller that are not terminating."""
        index: defaultdict[PodOwner, list[PodView]] = defaultdict(list)
        for pod in self.pods:
            if not pod.is_terminating:
                index[pod.owner].append(pod)
        return dict(index)

    @cached_property
    def _by_node(self) -> Mapping[str | None, Sequence[PodView]]:
        index: defaultdict[str | None, list[PodView]] = defaultdict(list)
        for pod in self.pods:
            index[pod.node].append(pod)
        return index

    @cached_property
    def _by_workload(self) -> Mapping[PodOwner, Sequence[PodView]]:
        index: defaultdict[PodOwner, list[PodView]] = defaultdict(list)
        for pod in self.pods:
            if not pod.is_terminating:
                index[pod.workload].append(pod)
        return index


def parse_pod(pod: Object) -> PodView:
    """Return what the rules need of a Pod object."""
    metadata = pod["metadata"]
    spec = pod["spec"]
    status = pod.get("status") or {}
    workload = owners.workload_of(pod)
    is_terminating = "deletionTimestamp" in metadata
    containers = [*(status.get("initContainerStatuses") or ()), *(status.get("containerStatuses") or ())]
    return PodView(
        namespace=metadata["namespace"],
        name=metadata["name"],
        uid=drain.uid_of(pod),
        node=spec.get("nodeName") or None,
        owner=workload if workload == COREDNS else owners.owner_of(pod),  # an upgrade replaces its ReplicaSet
        workload=workload,
        labels=metadata.get("labels") or {},
        created=metadata.get("creationTimestamp", ""),
        constraints=_constraints(pod),
        is_ready=pod_ready(pod) and not is_terminating,
        is_terminating=is_terminating,
        has_controller=drain.controller_kind(pod) is not None,
        keeps_running=spec.get("restartPolicy", "Always") == "Always",
        stays=drain.stays(pod),
        grace_s=metadata.get("deletionGracePeriodSeconds") or 0,
        empty_dir=_empty_dir(pod),
        claims=tuple(claim_names(pod)),
        restarts=sum(container.get("restartCount", 0) for container in containers),
        last_run=_last_run(containers),
        unschedulable=_unschedulable(status),
        priority=spec.get("priority") or 0,
        scheduled=_scheduled(status),
    )


def _empty_dir(pod: Object) -> Literal["scratch", "protected"] | None:
    has_volume = any("emptyDir" in volume for volume in pod["spec"].get("volumes") or ())
    safe_to_evict = (pod["metadata"].get("annotations") or {}).get(SAFE_TO_EVICT)
    if not has_volume or safe_to_evict == "true":
        return None
    return "protected" if safe_to_evict == "false" else "scratch"


def _unschedulable(status: Object) -> str | None:
    if status.get("nominatedNodeName"):  # the scheduler is preempting other pods for it
        return None
    for condition in status.get("conditions") or ():
        if condition.get("reason") == "Unschedulable":
            return str(condition.get("message", ""))
    return None


def _scheduled(status: Object) -> float | None:
    for condition in status.get("conditions") or ():
        if condition.get("type") == "PodScheduled" and condition.get("status") == "True":
            return _unix_time(condition.get("lastTransitionTime"))
    return None


def _last_run(containers: Iterable[Object]) -> LastRun | None:
    """Return the run that ended in the latest restart of any container."""
    runs = []
    for container in containers:
        ended = (container.get("lastState") or {}).get("terminated") or {}
        started_at = _unix_time(ended.get("startedAt"))
        finished_at = _unix_time(ended.get("finishedAt"))
        # The runtime gives the reason "Unknown" for a container that it finds dead after a boot.
        if started_at is None or finished_at is None or ended.get("reason") == "Unknown":
            continue
        running = (container.get("state") or {}).get("running") or {}
        restarted_at = _unix_time(running.get("startedAt")) or finished_at
        runs.append(LastRun(finished_at - started_at, restarted_at))
    return max(runs, key=lambda run: run.restarted_at, default=None)


def _unix_time(timestamp: str | None) -> float | None:
    if timestamp:
        with contextlib.suppress(ValueError, OverflowError):
            return datetime.fromisoformat(timestamp).timestamp()
    return None


def _constraints(pod: Object) -> Constraints:
    """Return what a Pod object requires of a node. Preferences are left out, because they rule out no node."""
    spec = pod["spec"]
    affinity = spec.get("affinity") or {}
    spread = spec.get("topologySpreadConstraints") or ()
    host_ports = set()
    for container in spec.get("containers") or ():
        for port in container.get("ports") or ():
            if port.get("hostPort"):
                host_ports.add((port.get("protocol", "TCP"), port["hostPort"]))
    return Constraints(
        node_rules={
            "nodeSelector": spec.get("nodeSelector"),
            "affinity": {"nodeAffinity": affinity.get("nodeAffinity")},
            "tolerations": spec.get("tolerations"),
        },
        affinity=(affinity.get("podAffinity") or {}).get(_REQUIRED) or (),
        anti_affinity=(affinity.get("podAntiAffinity") or {}).get(_REQUIRED) or (),
        spread=[rule for rule in spread if rule.get("whenUnsatisfiable") == "DoNotSchedule"],
        host_ports=frozenset(host_ports),
        requests=_pod_requests(spec),
        is_complete=IS_OUTLINE not in pod,
    )


def _pod_requests(spec: Object) -> Mapping[str, float]:
    """Return what the scheduler reserves for a pod (k8s.io/component-helpers/resource, PodRequests)."""
    total = Counter(pods=1)
    for container in spec.get("containers") or ():
        total += _requests(container)
    for container in spec.get("initContainers") or ():
        is_sidecar = container.get("restartPolicy") == "Always"
        if is_sidecar:
            total += _requests(container)
        else:
            total |= _requests(container)  # the larger amount, because it ends before the others start
    return total | _requests(spec)  # a pod can also have requests of its own


def _requests(container: Object) -> Counter[str]:
    return Counter(_amounts((container.get("resources") or {}).get("requests")))


def _amounts(resources: Object | None) -> dict[str, float]:
    return {name: quantity(value) or 0.0 for name, value in (resources or {}).items()}


def parse_node(node: Object) -> NodeView:
    """Return what the rules need of a Node object."""
    spec = node.get("spec") or {}
    is_ready, _ = readiness(node)
    return NodeView(
        name=node["metadata"]["name"],
        labels=node["metadata"].get("labels") or {},
        taints=[taint for taint in spec.get("taints") or () if taint["key"] != CORDON_TAINT["key"]],
        allocatable=_amounts((node.get("status") or {}).get("allocatable")),
        is_ready=is_ready,
        is_cordoned=bool(spec.get("unschedulable")),
    )


def parse_budget(budget: Object) -> DisruptionBudget | None:
    """Return what the rules need of a PodDisruptionBudget object, or None if it selects no pod."""
    selector = budget["spec"].get("selector")
    if selector is None:
        return None
    status = budget.get("status") or {}
    shortfall = max(0, status.get("desiredHealthy", 0) - status.get("currentHealthy", 0))
    spare = status.get("disruptionsAllowed", 0) - shortfall
    return DisruptionBudget(budget["metadata"]["namespace"], budget["metadata"]["name"], selector, spare)


def parse_owner(owner: PodOwner, controller: Object) -> OwnerState:
    """Return what the rules need of the object of a controller or a workload, which may be of any kind."""
    spec = controller.get("spec")
    if not isinstance(spec, dict):
        spec = {}
    replicas = spec.get("replicas")
    template = (spec.get("template") or {}) if owner.has_replicas else {}
    return OwnerState(
        wanted=owners.wanted_pods(owner, controller),
        replicas=replicas if isinstance(replicas, int) else None,
        spec_hash=owners.spec_hash(owner, controller),
        updated=owners.changed_pods(owner, controller),
        node=(template.get("spec") or {}).get("nodeName") or None,
        is_ordered=owner.kind == "StatefulSet" and spec.get("podManagementPolicy") == "OrderedReady",
        can_roll=_can_roll(owner, spec),
    )


def _can_roll(owner: PodOwner, spec: Object) -> bool:
    if not owner.has_replicas or spec.get("paused"):
        return False
    strategy = spec.get("strategy") or spec.get("updateStrategy") or {}
    is_partitioned = bool((strategy.get("rollingUpdate") or {}).get("partition"))
    return strategy.get("type", "RollingUpdate") == "RollingUpdate" and not is_partitioned
