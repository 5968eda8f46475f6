"""Keep CoreDNS off a single host or rack, with enough replicas and a disruption budget (docs/concepts/host-failure.md).

To move a pod, the controller takes it out of its ReplicaSet, which starts another. The old pod keeps serving until that
one is ready, and is put back if that never happens. Only the pod's labels record this, so any leader can continue.
"""

from __future__ import annotations

import re
from dataclasses import replace
from math import inf

from kubefort.model.document import Object

from kubefort_coordinator.core.clients.kubernetes import scheduling
from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.clients.kubernetes.objects.coredns import BUDGET, disruption_budget, missing_placement
from kubefort_coordinator.core.clients.kubernetes.objects.shapes import SYSTEM
from kubefort_coordinator.core.clients.kubernetes.owners import is_live
from kubefort_coordinator.core.clients.kubernetes.workloads import pod_ready, rollout_status
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.features.host_failure import dns_placement
from kubefort_coordinator.features.host_failure.dns_placement import REPLICAS, DnsCandidateNode

NAME = "coredns"
PLACED = "kubefort.io/placement"
"""The annotation of a Deployment whose placement was completed once. What the owner removes later stays removed."""
MOVING = "kubefort.io/moving"
_HASH = "pod-template-hash"
"""A pod that is being replaced has the first label instead of the second, with the same value."""

POLL_S = 1.0
BUSY_S = 5.0
IDLE_S = 60.0
"""Between passes: while a pod moves, for IDLE_S after a host or an operation has changed, and otherwise."""
HOSTS_PER_S = 20
"""Makes passes rarer in a large cluster, because each lists all nodes."""
MOVE_TIMEOUT_S = 120.0
SHORT_S = 180.0
MAX_ATTEMPTS = 3
RETRY_S = 3600.0
"""After this many moves that have not helped, wait until the nodes change, or for this long."""


class ClusterDns(Controller):
    name = "cluster-dns"
    delay_s = interval_s = POLL_S

    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        super().__init__(coordinator, runner)
        self._is_moving = False
        self._seen = -1
        self._changed_at = -inf
        self._passed_at = -inf
        self._short_since = inf
        self._attempts: tuple[object, int, float] = None, 0, 0.0  # for which nodes, how many, and when the last was

    async def check(self) -> None:
        coordinator = self._coordinator
        now = self._coordinator.monotonic()
        if coordinator.changed.count != self._seen:
            self._seen = coordinator.changed.count
            self._changed_at = now
        if self._is_moving or now - self._passed_at >= (BUSY_S if now - self._changed_at < IDLE_S else IDLE_S):
            self._is_moving = False
            try:
                self._is_moving = await self.step()
            finally:
                self._passed_at = coordinator.monotonic() + len(coordinator.records.hosts()) / HOSTS_PER_S

    def forget(self) -> None:
        self._short_since = inf
        self._passed_at = -inf

    async def step(self) -> bool:
        """Take at most one step, and return whether a pod is moving. Raises the client's errors."""
        coordinator = self._coordinator
        record = self._coordinator.records.cluster()
        if record is None or not record.bootstrapped or record.unconfirmed or record.cluster.dns == "none":
            return False
        api = coordinator.kubernetes()
        deployment = await api.get("Deployment", NAME, SYSTEM, "apps/v1")
        if deployment is None or deployment["spec"].get("paused"):
            return False
        selector = ",".join(f"{k}={v}" for k, v in (deployment["spec"]["selector"].get("matchLabels") or {}).items())
        pods = await api.list("Pod", SYSTEM, labels=selector) if selector else []
        pods = [pod for pod in pods if is_live(pod)]
        if moving := [pod for pod in pods if MOVING in pod["metadata"]["labels"]]:
            return await self._finish_move(api, deployment, moving[0], [pod for pod in pods if pod not in moving])
        coordinator.timers.reset("dns-move", "")
        template = deployment["spec"]["template"]
        nodes = dict[str, DnsCandidateNode]()
        async for page in api.pages("Node"):
            nodes |= {each["metadata"]["name"]: dns_placement.node_of(each, template["spec"]) for each in page}
        is_steady = len(pods) == deployment["spec"].get("replicas") and all(map(pod_ready, pods))
        # If pods stay unready although every node is open, the budget would block every drain.
        all_open = all(each.is_open for each in nodes.values() if each.suits)
        self._short_since = inf if is_steady else min(self._short_since, coordinator.monotonic() if all_open else inf)
        is_wanted = dns_placement.needs_budget(nodes) and coordinator.monotonic() - self._short_since < SHORT_S
        await _keep_budget(api, template, is_wanted=is_wanted)
        if coordinator.hosts.are_busy() or not is_steady or rollout_status(deployment):
            return False
        if await self._update(api, deployment, len(nodes)):
            return False
        return await self._begin_move(api, deployment, pods, {name: self._usable(name, nodes[name]) for name in nodes})

    def _usable(self, name: str, node: DnsCandidateNode) -> DnsCandidateNode:
        """Close a node that is Ready although its host is still joining, or has just died."""
        host = self._coordinator.records.host(name)
        is_doubtful = host is not None and not (host.joined and self._coordinator.sessions.answers(name))
        return replace(node, is_open=False) if is_doubtful else node

    async def _update(self, api: KubernetesClient, deployment: Object, nodes: int) -> bool:
        """Complete the placement, and follow the size of the cluster. Return whether that changes any pods."""
        annotations = dict[str, str]()
        spec = dict[str, object]()
        if PLACED not in (deployment["metadata"].get("annotations") or {}):
            annotations[PLACED] = "completed"
            if changes := missing_placement(deployment["spec"]["template"]["spec"]):
                spec["template"] = {"spec": changes}
        count = dns_placement.replicas(deployment, nodes)
        if count != deployment["spec"]["replicas"] and not await _has_autoscaler(api):
            annotations[REPLICAS] = str(count)
            spec["replicas"] = count
        if annotations:
            metadata = {"resourceVersion": deployment["metadata"]["resourceVersion"], "annotations": annotations}
            await api.patch("Deployment", NAME, {"metadata": metadata, "spec": spec}, SYSTEM, "apps/v1")
        if "replicas" in spec:
            self._coordinator.events.record("", "DNSScaled", f"CoreDNS now has {count} replicas for {nodes} nodes")
        return bool(spec)

    async def _begin_move(
        self, api: KubernetesClient, deployment: Object, pods: list[Object], nodes: dict[str, DnsCandidateNode]
    ) -> bool:
        by_name = {pod["metadata"]["name"]: pod for pod in pods if _HASH in pod["metadata"]["labels"]}
        placed = {name: each["spec"]["nodeName"] for name, each in by_name.items()}
        if not (name := dns_placement.to_move(deployment["spec"]["template"]["spec"], placed, nodes)):
            self._attempts = None, 0, 0.0
            return False
        spread = len(set(placed.values())), len({nodes[each].zone for each in placed.values()})
        situation = hash((frozenset(nodes.items()), spread))
        now = self._coordinator.monotonic()
        known, count, last = self._attempts
        count = count if known == situation and now - last < RETRY_S else 0
        if count >= MAX_ATTEMPTS:
            return False
        self._attempts = situation, count + 1, now
        # With an owner, the pod does not stop a drain, counts for the budget, and goes with the Deployment.
        owner = {"apiVersion": "apps/v1", "kind": "Deployment", "name": NAME, "uid": deployment["metadata"]["uid"]}
        await _relabel(api, by_name[name], _HASH, MOVING, [owner | {"controller": True}])
        return True

    async def _finish_move(self, api: KubernetesClient, deployment: Object, old: Object, others: list[Object]) -> bool:
        coordinator = self._coordinator
        metadata = old["metadata"]
        node = old["spec"].get("nodeName", "")
        ready = sorted(each["spec"]["nodeName"] for each in others if pod_ready(each))
        if len(ready) >= deployment["spec"].get("replicas", 1):
            await api.delete_exactly("Pod", metadata["name"], SYSTEM, "v1", metadata["uid"])
            coordinator.events.record(node, "DNSMoved", f"moved a CoreDNS pod; DNS now runs on {', '.join(ready)}")
        elif coordinator.timers.elapsed("dns-move", "") >= MOVE_TIMEOUT_S:
            await _relabel(api, old, MOVING, _HASH, None)  # the ReplicaSet adopts it, and deletes the unready one
            message = f"kept CoreDNS pod {metadata['name']}: its replacement was not ready after {MOVE_TIMEOUT_S:.0f} s"
            coordinator.events.record(node, "DNSNotMoved", message, warning=True)
            self._attempts = self._attempts[0], MAX_ATTEMPTS, coordinator.monotonic()
        return True


async def _relabel(api: KubernetesClient, pod: Object, old: str, new: str, owners: list[Object] | None) -> None:
    metadata = pod["metadata"]
    changes = {"labels": {old: None, new: metadata["labels"][old]}, "ownerReferences": owners}
    await api.patch("Pod", metadata["name"], {"metadata": changes | {"uid": metadata["uid"]}}, SYSTEM)


async def _keep_budget(api: KubernetesClient, template: Object, *, is_wanted: bool) -> None:
    """Create or delete Kubefort's budget. The owner's own has priority: a pod with two budgets cannot be evicted."""
    ours = disruption_budget()
    budgets = await api.list(ours["kind"], SYSTEM, ours["apiVersion"])
    selectors = {budget["metadata"]["name"]: budget["spec"].get("selector") for budget in budgets}
    names = {
        name
        for name, each in selectors.items()
        if each is not None and scheduling.selects(each, template["metadata"]["labels"])
    }
    is_wanted = is_wanted and names <= {BUDGET}
    if is_wanted and BUDGET not in selectors:
        await api.create_if_missing(ours)
    elif not is_wanted and BUDGET in selectors:
        await api.delete(ours["kind"], BUDGET, SYSTEM, ours["apiVersion"])


async def _has_autoscaler(api: KubernetesClient) -> bool:
    """Look for a HorizontalPodAutoscaler, or the cluster-proportional-autoscaler, that has CoreDNS as its target."""
    scalers = await api.list("HorizontalPodAutoscaler", SYSTEM, "autoscaling/v1")
    if any(scaler["spec"]["scaleTargetRef"]["name"] == NAME for scaler in scalers):
        return True
    pods = (each["spec"]["template"]["spec"] for each in await api.list("Deployment", SYSTEM, "apps/v1"))
    words = (word for pod in pods for c in pod["containers"] for word in (*c.get("command", ()), *c.get("args", ())))
    return any(re.search(rf"(?:^|[=,])deployment/{NAME}(?:,|$)", word, re.IGNORECASE) for word in words)
