"""Keep CoreDNS off a single host or rack, with enough replicas and a disruption budget (docs/concepts/host-failure.md).

To move a pod, the controller takes it out of its ReplicaSet, which starts another. The old pod keeps serving until that
one is ready, and is put back if that never happens. Only the pod's labels record this, so any leader can continue.
"""

import re
from dataclasses import replace
from math import inf
from typing import NamedTuple

from kubefort.model.document import Object

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.clients.kubernetes.shapes import SYSTEM
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.features.host_failure import dns_placement
from kubefort_coordinator.features.host_failure.dns_placement import REPLICAS, DnsCandidateNode
from kubefort_coordinator.lifecycle.objects.manifests.coredns import BUDGET, disruption_budget, missing_placement
from kubefort_coordinator.lifecycle.workloads import scheduling
from kubefort_coordinator.lifecycle.workloads.controllers import pod_ready, rollout_status
from kubefort_coordinator.lifecycle.workloads.owners import is_live

NAME = "coredns"
PLACED = "kubefort.io/placement"
"""The annotation of a Deployment whose placement was completed once. What the owner removes later stays removed."""
MOVING = "kubefort.io/moving"
"""The label that a pod has while it is being replaced, instead of _TEMPLATE_HASH and with the same value."""
_TEMPLATE_HASH = "pod-template-hash"
"""The label by which a ReplicaSet selects its pods."""

POLL_S = 1.0
"""The time between passes while a pod moves."""
BUSY_S = 5.0
"""The time between passes for IDLE_S after a host or an operation has changed."""
IDLE_S = 60.0
"""The time between passes otherwise."""
HOSTS_PER_S = 20
"""Makes passes rarer in a large cluster, because each lists all nodes."""
MOVE_TIMEOUT_S = 120.0
SHORT_S = 180.0
"""How long CoreDNS may lack ready pods although every node is open, before its budget is deleted."""
MAX_ATTEMPTS = 3
"""After this many moves that have not helped, wait until the nodes change, or for RETRY_S."""
RETRY_S = 3600.0


class _MoveAttempts(NamedTuple):
    """The moves that were tried in one situation.

    Attributes:
        situation: A hash of the nodes and of how widely the pods were spread; None before the first move.
        last_at: When the last move began or failed, in monotonic seconds.
    """

    situation: int | None = None
    moves: int = 0
    last_at: float = 0.0


class ClusterDns(Controller):
    """Makes passes over CoreDNS's Deployment, pods and budget. Times are monotonic; minus infinity means never."""

    name = "cluster-dns"
    delay_s = POLL_S
    interval_s = POLL_S

    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        super().__init__(coordinator, runner)
        self._is_moving = False
        self._seen_change_count: int | None = None
        self._state_changed_at = -inf
        self._pause_began_at = -inf  # the pause between two passes
        self._short_since: float | None = None  # since when ready pods are missing although every node is open
        self._attempts = _MoveAttempts()

    async def check(self) -> None:
        """Take a step if a pod is moving, or if the pause since the last step is over.

        The pause is shorter after a change of the coordinator's state, and longer in a large cluster.
        """
        coordinator = self._coordinator
        now = coordinator.monotonic()
        if coordinator.changed.count != self._seen_change_count:
            self._seen_change_count = coordinator.changed.count
            self._state_changed_at = now
        has_changed_recently = now - self._state_changed_at < IDLE_S
        pause_s = BUSY_S if has_changed_recently else IDLE_S
        if not self._is_moving and now - self._pause_began_at < pause_s:
            return

        self._is_moving = False  # also if the step raises
        try:
            self._is_moving = await self.step()
        finally:
            self.interval_s = POLL_S if self._is_moving else BUSY_S
            extra_pause_s = len(coordinator.records.hosts()) / HOSTS_PER_S
            # A start in the future extends the pause.
            self._pause_began_at = coordinator.monotonic() + extra_pause_s

    def forget(self) -> None:
        self._short_since = None
        self._pause_began_at = -inf

    async def step(self) -> bool:
        """Take at most one step, and return whether a pod is moving. Raises the client's errors.

        A move that has begun is finished first. Otherwise the disruption budget is reconciled. Then, only if
        CoreDNS and the hosts are at rest, the Deployment is updated or, if that changes no pod, a move begins.
        """
        coordinator = self._coordinator
        record = coordinator.records.cluster()
        if record is None or not record.bootstrapped or record.unconfirmed or record.cluster.dns == "none":
            return False
        api = coordinator.kubernetes()
        deployment = await api.get("Deployment", NAME, SYSTEM, "apps/v1")
        if deployment is None or deployment["spec"].get("paused"):
            return False

        pods = await _live_pods(api, deployment)
        if moving := [pod for pod in pods if MOVING in pod["metadata"]["labels"]]:
            other_pods = [pod for pod in pods if pod not in moving]
            await self._finish_move(api, deployment, moving[0], other_pods)
            return True
        coordinator.timers.reset("dns-move", "")

        template = deployment["spec"]["template"]
        nodes = await _read_nodes(api, template["spec"])
        is_steady = len(pods) == deployment["spec"].get("replicas") and all(pod_ready(pod) for pod in pods)
        self._track_shortage(nodes, is_steady=is_steady)
        await _reconcile_budget(api, template, is_wanted=self._wants_budget(nodes))

        if coordinator.hosts.are_busy() or not is_steady or rollout_status(deployment):
            return False
        changes_pods = await self._update_deployment(api, deployment, len(nodes))
        if changes_pods:
            return False
        usable_nodes = {name: self._closed_if_doubtful(name, node) for name, node in nodes.items()}
        return await self._begin_move(api, deployment, pods, usable_nodes)

    def _track_shortage(self, nodes: dict[str, DnsCandidateNode], *, is_steady: bool) -> None:
        """Note since when CoreDNS lacks ready pods for a reason other than a node that is down or cordoned."""
        if is_steady:
            self._short_since = None
        elif self._short_since is None and all(node.is_open for node in nodes.values() if node.suits):
            self._short_since = self._coordinator.monotonic()

    def _wants_budget(self, nodes: dict[str, DnsCandidateNode]) -> bool:
        if not dns_placement.needs_budget(nodes):
            return False
        # If pods stay unready although every node is open, the budget would block every drain.
        return self._short_since is None or self._coordinator.monotonic() - self._short_since < SHORT_S

    def _closed_if_doubtful(self, name: str, node: DnsCandidateNode) -> DnsCandidateNode:
        """Close a node that is Ready although its host is still joining, or has just died."""
        host = self._coordinator.records.host(name)
        is_doubtful = host is not None and not (host.joined and self._coordinator.sessions.answers(name))
        return replace(node, is_open=False) if is_doubtful else node

    async def _update_deployment(self, api: KubernetesClient, deployment: Object, node_count: int) -> bool:
        """Add the missing rules for spreading pods, and scale with the cluster. Return whether any pods change."""
        annotations: dict[str, str] = {}
        spec: dict[str, object] = {}
        if PLACED not in (deployment["metadata"].get("annotations") or {}):
            annotations[PLACED] = "completed"
            if changes := missing_placement(deployment["spec"]["template"]["spec"]):
                spec["template"] = {"spec": changes}
        replicas = dns_placement.replicas(deployment, node_count)
        if replicas != deployment["spec"]["replicas"] and not await _has_autoscaler(api):
            annotations[REPLICAS] = str(replicas)
            spec["replicas"] = replicas
        needs_patch = bool(annotations)  # every change of the spec comes with an annotation
        if needs_patch:
            metadata = {"resourceVersion": deployment["metadata"]["resourceVersion"], "annotations": annotations}
            await api.patch("Deployment", NAME, {"metadata": metadata, "spec": spec}, SYSTEM, "apps/v1")
        if "replicas" in spec:
            message = f"CoreDNS now has {replicas} replicas for {node_count} nodes"
            self._coordinator.events.record("", "DNSScaled", message)
        return bool(spec)

    async def _begin_move(
        self, api: KubernetesClient, deployment: Object, pods: list[Object], nodes: dict[str, DnsCandidateNode]
    ) -> bool:
        """Take a badly placed pod out of its ReplicaSet, which then starts another. Return whether a move has begun.

        The scheduler may place the new pod just as badly, so only MAX_ATTEMPTS moves are tried in the same
        situation.
        """
        pods_by_name = {pod["metadata"]["name"]: pod for pod in pods if _TEMPLATE_HASH in pod["metadata"]["labels"]}
        node_by_pod = {name: pod["spec"]["nodeName"] for name, pod in pods_by_name.items()}
        pod_name = dns_placement.to_move(deployment["spec"]["template"]["spec"], node_by_pod, nodes)
        if pod_name is None:
            self._attempts = _MoveAttempts()
            return False

        used_nodes = set(node_by_pod.values())
        used_zones = {nodes[name].zone for name in used_nodes}
        # The situation changes if a node does, or if the pods use another number of nodes or zones.
        situation = hash((frozenset(nodes.items()), len(used_nodes), len(used_zones)))
        now = self._coordinator.monotonic()
        is_retry = self._attempts.situation == situation and now - self._attempts.last_at < RETRY_S
        earlier_moves = self._attempts.moves if is_retry else 0
        if earlier_moves >= MAX_ATTEMPTS:
            return False
        self._attempts = _MoveAttempts(situation, earlier_moves + 1, now)

        # With an owner, the pod does not stop a drain, counts for the budget, and goes with the Deployment.
        owner = {
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "name": NAME,
            "uid": deployment["metadata"]["uid"],
            "controller": True,
        }
        await _rename_label(api, pods_by_name[pod_name], old=_TEMPLATE_HASH, new=MOVING, owners=[owner])
        return True

    async def _finish_move(
        self, api: KubernetesClient, deployment: Object, old_pod: Object, other_pods: list[Object]
    ) -> None:
        """Delete the moving pod once its replacement is ready, or give it back to its ReplicaSet after the timeout."""
        coordinator = self._coordinator
        metadata = old_pod["metadata"]
        node = old_pod["spec"].get("nodeName", "")
        serving_nodes = sorted(pod["spec"]["nodeName"] for pod in other_pods if pod_ready(pod))
        if len(serving_nodes) >= deployment["spec"].get("replicas", 1):
            await api.delete_exactly("Pod", metadata["name"], SYSTEM, "v1", metadata["uid"])
            message = f"moved a CoreDNS pod; DNS now runs on {', '.join(serving_nodes)}"
            coordinator.events.record(node, "DNSMoved", message)
        elif coordinator.timers.elapsed("dns-move", "") >= MOVE_TIMEOUT_S:
            # The ReplicaSet adopts the pod again, and deletes the unready one.
            await _rename_label(api, old_pod, old=MOVING, new=_TEMPLATE_HASH, owners=None)
            message = f"kept CoreDNS pod {metadata['name']}: its replacement was not ready after {MOVE_TIMEOUT_S:.0f} s"
            coordinator.events.record(node, "DNSNotMoved", message, warning=True)
            # Use up the attempts, so that the same situation gets no further move for RETRY_S.
            self._attempts = self._attempts._replace(moves=MAX_ATTEMPTS, last_at=coordinator.monotonic())


async def _live_pods(api: KubernetesClient, deployment: Object) -> list[Object]:
    labels = deployment["spec"]["selector"].get("matchLabels")
    if not labels:
        return []
    selector = ",".join(f"{key}={value}" for key, value in labels.items())
    return [pod for pod in await api.list("Pod", SYSTEM, labels=selector) if is_live(pod)]


async def _read_nodes(api: KubernetesClient, pod_spec: Object) -> dict[str, DnsCandidateNode]:
    nodes = {}
    async for page in api.pages("Node"):
        for node in page:
            nodes[node["metadata"]["name"]] = dns_placement.node_of(node, pod_spec)
    return nodes


async def _rename_label(api: KubernetesClient, pod: Object, *, old: str, new: str, owners: list[Object] | None) -> None:
    """Move the value of a pod's label to another key, and replace its owners. None removes them."""
    metadata = pod["metadata"]
    changes = {"labels": {old: None, new: metadata["labels"][old]}, "ownerReferences": owners, "uid": metadata["uid"]}
    await api.patch("Pod", metadata["name"], {"metadata": changes}, SYSTEM)


async def _reconcile_budget(api: KubernetesClient, template: Object, *, is_wanted: bool) -> None:
    """Create or delete Kubefort's budget. One of the operator's has priority: a pod with two cannot be evicted."""
    manifest = disruption_budget()
    exists = False
    has_foreign_budget = False
    for budget in await api.list(manifest["kind"], SYSTEM, manifest["apiVersion"]):
        selector = budget["spec"].get("selector")
        if budget["metadata"]["name"] == BUDGET:
            exists = True
        elif selector is not None and scheduling.selects(selector, template["metadata"]["labels"]):
            has_foreign_budget = True

    should_exist = is_wanted and not has_foreign_budget
    if should_exist and not exists:
        await api.create_if_missing(manifest)
    elif exists and not should_exist:
        await api.delete(manifest["kind"], BUDGET, SYSTEM, manifest["apiVersion"])


async def _has_autoscaler(api: KubernetesClient) -> bool:
    """Look for a HorizontalPodAutoscaler, or the cluster-proportional-autoscaler, that has CoreDNS as its target."""
    scalers = await api.list("HorizontalPodAutoscaler", SYSTEM, "autoscaling/v1")
    if any(scaler["spec"]["scaleTargetRef"]["name"] == NAME for scaler in scalers):
        return True
    # The cluster-proportional-autoscaler has an argument such as --target=deployment/coredns,deployment/other.
    target = re.compile(rf"(?:^|[=,])deployment/{NAME}(?:,|$)", re.IGNORECASE)
    for deployment in await api.list("Deployment", SYSTEM, "apps/v1"):
        for container in deployment["spec"]["template"]["spec"]["containers"]:
            command_line = [*container.get("command", ()), *container.get("args", ())]
            if any(target.search(word) for word in command_line):
                return True
    return False
