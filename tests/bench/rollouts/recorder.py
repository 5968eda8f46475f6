"""Fill a History from watches and from the API server's audit log."""

import asyncio
import json
import time
from collections.abc import Callable
from datetime import datetime
from pathlib import Path

from tests.bench.rollouts.api import Api, Object, path_of
from tests.bench.rollouts.history import BudgetState, GuardState, History, NodeState, PodState, Removal, WorkloadState
from tests.bench.rollouts.manifests import API_VERSIONS, REFUSES, REFUSES_IN
from tests.bench.rollouts.scenario import ZONE

CRASH_EXIT_CODE = 1
"""A container that a reboot or a deletion ends has another exit code."""


def _key(manifest: Object) -> str:
    return f"{manifest['metadata']['namespace']}/{manifest['metadata']['name']}"


def _workload_of(pod: Object) -> tuple[str, str]:
    """Return the kind and the key of a pod's workload."""
    metadata = pod["metadata"]
    owners = metadata.get("ownerReferences")
    if not owners:
        return "Pod", _key(pod)
    if owners[0]["kind"] == "ReplicaSet":
        deployment = owners[0]["name"].removesuffix("-" + metadata["labels"]["pod-template-hash"])
        return "Deployment", f"{metadata['namespace']}/{deployment}"
    return owners[0]["kind"], f"{metadata['namespace']}/{owners[0]['name']}"


class Recorder:
    """Watches the API. `pods` has the latest state of each existing pod, by UID."""

    def __init__(self, api: Api, history: History, on_pod: Callable[[Object, bool], None]) -> None:
        self.pods: dict[str, PodState] = {}
        self._api = api
        self._history = history
        self._on_pod = on_pod

    def start(self, tasks: asyncio.TaskGroup) -> None:
        tasks.create_task(self._watch_pods())
        tasks.create_task(self._watch_nodes())
        tasks.create_task(self._watch_budgets())
        for kind in ("Deployment", "StatefulSet", "DaemonSet", "Database"):
            tasks.create_task(self._watch_workloads(kind))
        for kind in ("ValidatingWebhookConfiguration", "ValidatingAdmissionPolicyBinding"):
            tasks.create_task(self._watch_guards(kind))

    async def _watch_pods(self) -> None:
        async for pod, is_gone in self._api.watch(path_of("v1", "Pod")):
            state = self._pod_state(pod, is_gone)
            self._history.pods.append(state)
            self.pods[state.key] = state
            if is_gone:
                del self.pods[state.key]
            self._on_pod(pod, is_gone)

    def _pod_state(self, pod: Object, is_gone: bool) -> PodState:
        now = time.time()
        uid = pod["metadata"]["uid"]
        previous = self.pods.get(uid) or PodState(now, uid, created=now, since=now)
        conditions = {condition["type"]: condition["status"] for condition in pod["status"].get("conditions", ())}
        is_terminating = "deletionTimestamp" in pod["metadata"]
        is_ready = conditions.get("Ready") == "True" and not is_terminating
        crashed = previous.crashed
        for container in pod["status"].get("containerStatuses", ()):
            if container["state"].get("terminated", {}).get("exitCode") == CRASH_EXIT_CODE:
                crashed = now
        kind, workload = _workload_of(pod)
        return PodState(
            time=now,
            key=uid,
            is_gone=is_gone,
            name=_key(pod),
            workload=workload,
            kind=kind,
            node=pod["spec"].get("nodeName", ""),
            created=previous.created,
            since=previous.since if is_ready == previous.is_ready else now,
            is_ready=is_ready,
            is_terminating=is_terminating,
            is_finished=pod["status"].get("phase") in ("Succeeded", "Failed"),
            will_finish=pod["spec"]["restartPolicy"] != "Always",
            crashed=crashed,
        )

    async def _watch_nodes(self) -> None:
        async for node, is_gone in self._api.watch(path_of("v1", "Node")):
            is_cordoned = bool(node["spec"].get("unschedulable"))
            zone = node["metadata"].get("labels", {}).get(ZONE, "")
            self._history.nodes.append(NodeState(time.time(), node["metadata"]["name"], is_gone, is_cordoned, zone))

    async def _watch_workloads(self, kind: str) -> None:
        recorded: dict[str, tuple[bool, int, int]] = {}
        async for workload, is_gone in self._api.watch(path_of(API_VERSIONS[kind], kind)):
            if kind == "DaemonSet":
                wants = workload["status"]["desiredNumberScheduled"]
            else:
                wants = workload["spec"]["replicas"]
            key = _key(workload)
            generation = workload["metadata"]["generation"]
            if recorded.get(key) != (is_gone, wants, generation):
                recorded[key] = (is_gone, wants, generation)
                self._history.workloads.append(WorkloadState(time.time(), key, is_gone, kind, wants, generation))

    async def _watch_budgets(self) -> None:
        async for budget, is_gone in self._api.watch(path_of("policy/v1", "PodDisruptionBudget")):
            allows_eviction = budget["status"]["disruptionsAllowed"] > 0
            self._history.budgets.append(BudgetState(time.time(), _key(budget), is_gone, allows_eviction))

    async def _watch_guards(self, kind: str) -> None:
        async for guard, is_gone in self._api.watch(path_of("admissionregistration.k8s.io/v1", kind)):
            name = guard["metadata"]["name"]
            annotations = guard["metadata"].get("annotations", {})
            if REFUSES in annotations:
                state = GuardState(time.time(), name, is_gone, annotations[REFUSES], annotations[REFUSES_IN])
                self._history.guards.append(state)


def read_removals(audit_log: Path) -> list[Removal]:
    """Return the evictions and deletions in an audit log that has only the coordinator's requests about pods."""
    removals = []
    for line in audit_log.read_text().splitlines():
        entry = json.loads(line)
        target = entry["objectRef"]
        body = entry.get("requestObject") or {}
        options = body.get("deleteOptions") or body
        is_dry_run = "dryRun" in entry["requestURI"] or bool(options.get("dryRun"))
        is_removal = entry["verb"] == "delete" or target.get("subresource") == "eviction"
        if is_removal and not is_dry_run:
            received = datetime.fromisoformat(entry["requestReceivedTimestamp"]).timestamp()
            pod = f"{target['namespace']}/{target['name']}"
            removals.append(Removal(received, pod, entry["responseStatus"]["code"]))
    return sorted(removals, key=lambda removal: removal.time)
