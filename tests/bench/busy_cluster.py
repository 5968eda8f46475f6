"""The Kubernetes of `make bench-busy`: controllers, a scheduler and kubelets on a simulated clock, and the judge.

It uses none of Kubefort's logic. Pods take time to start and to stop; controllers and the scheduler take none.
"""

import asyncio
import contextvars
import functools
import heapq
import math
import random
import time
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator

import msgspec

from tests.bench.busy_api import IndexedApi, Key, controller_of, key_of
from tests.explore import rest
from tests.explore.rest import Object, merged

START_S, STOP_S = 15.0, 30.0
RUN_S = 20.0
BACK_OFF_S = 10.0
SYSTEM_START_S, SYSTEM_STOP_S = 3.0, 1.0
"""For Kubefort's own pods. In `make bench-upgrade`, kube-proxy takes 4 s for each node."""
NODE_MILLICORES, NODE_MIB, NODE_PODS = 8000, 32000, 110
ZONE = "topology.kubernetes.io/zone"
TENANT = "team-"
"""The prefix of the namespaces that are not Kubefort's."""
TYPO = "sreve"
"""A container with this command crashes."""
_HASH, _REVISION_HASH = "pod-template-hash", "controller-revision-hash"
_REVISION = "deployment.kubernetes.io/revision"
_CORDONED = {"key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule"}
_OWNERS = {
    "Deployment": "deployments",
    "ReplicaSet": "replicasets",
    "StatefulSet": "statefulsets",
    "DaemonSet": "daemonsets",
}


class BusyCluster(IndexedApi):
    """A cluster that reacts to each change of an object. Call `reconcile` after changing one directly.

    Attributes:
        bad_version: On a node with this kubelet, tenants' pods that start never become ready.
        broken_nodes: The workers that have ever run `bad_version`.
        crashes: Returns whether a pod that starts now exits after RUN_S. Its kubelet restarts it after BACK_OFF_S.
        emptied: The workloads of two or more pods whose last ready pod a client has evicted or deleted.
        budget_violations: How often a client has removed a ready pod that its budget needed.
        evictions: How many pods of tenants a client has evicted or deleted.
        most_cordoned: The most nodes that were cordoned at once.
        zone_violations: How often a cordon has left nodes of several zones cordoned, or all of a zone with several.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, seed: int = 0) -> None:
        super().__init__()
        self.bad_version = ""
        self.broken_nodes: set[str] = set()
        self.crashes: Callable[[Object], bool] = _never
        self.emptied: set[Key] = set()
        self.budget_violations = self.evictions = self.most_cordoned = 0
        self.zone_violations = 0
        self._zones: dict[str, str] = {}  # node → its zone, if it has one
        self.loop = loop
        self._random = random.Random(seed)
        self._timers: list[float] = []  # a heap of the times at which `_later` acts
        self._due: dict[tuple[str, str, str], None] = {}  # the workloads to reconcile
        self._pending: dict[Key, None] = {}  # the pods that the scheduler has yet to try
        self._serving: set[str] = set()  # the UIDs of the pods that are ready and not terminating
        self._cordoned: set[str] = set()
        self._used: dict[str, list[int]] = {}  # node → millicores, MiB, pods
        self._load: dict[str, float] = {}  # node → its allocated share, and a random part that breaks ties
        self._templates: dict[str, Object] = {}  # by their hash

    def __getstate__(self) -> dict[str, object]:
        """Leave out the loop with its timers, so pickle only a cluster whose pods have all started."""
        return vars(self) | {"loop": None}

    def changed(self, resource: str, old: Object | None, new: Object | None) -> None:
        found = new or old
        assert found is not None
        namespace, name = key_of(found)
        if resource == "pods":
            self._pod_changed(old, new)
        elif resource == "nodes" and new is not None:
            self._node_changed(old, new)
        elif resource in _OWNERS.values() and (old is None or new is None or old["spec"] != new["spec"]):
            self._due[resource, namespace, name] = None
        if (owner := controller_of(found)).get("kind") in _OWNERS:
            self._due[_OWNERS[owner["kind"]], namespace, owner["name"]] = None
        if resource in _OWNERS.values() and new is None:
            for each in self._owned("replicasets", found):
                self.remove("replicasets", key_of(each)[1], namespace)
            for each in self._owned("pods", found):
                self._terminate(each)

    def reconcile(self) -> None:
        """Run the controllers and the scheduler until they have nothing to do."""
        controllers = {
            "deployments": self._deployment,
            "replicasets": self._replica_set,
            "statefulsets": self._stateful_set,
            "daemonsets": self._daemon_set,
        }
        while self._due or self._pending:
            pending, self._pending = self._pending, {}
            for namespace, name in pending:
                if (pod := self.get("pods", name, namespace)) and "nodeName" not in pod["spec"]:
                    self._bind(pod)
            due, self._due = self._due, {}
            for resource, namespace, name in due:
                if workload := self.get(resource, name, namespace):
                    controllers[resource](workload)

    def _owned(self, resource: str, owner: Object) -> list[Object]:
        return self.indexed(resource, "owner", owner["metadata"]["uid"])

    def _count_serving(self, pods: Iterable[Object]) -> int:
        return sum(each["metadata"]["uid"] in self._serving for each in pods)

    # Evictions, and the judge

    def remove_pod(self, pod: Object, how: str, *, dry_run: bool) -> tuple[int, Object]:
        namespace, name = key_of(pod)
        workload = self._workload_of(pod)
        budget = workload and self.get("poddisruptionbudgets", key_of(workload)[1], namespace)
        if how == "evict" and budget and not self._may_evict(pod, budget["status"]):
            needs, has = budget["status"]["desiredHealthy"], budget["status"]["currentHealthy"]
            why = f"The disruption budget {key_of(budget)[1]} needs {needs} healthy pods and has {has} currently"
            code, refusal = rest.status(429, "TooManyRequests")
            return code, refusal | {"details": {"causes": [{"reason": "DisruptionBudget", "message": why}]}}
        if not dry_run:
            self.evictions += namespace.startswith(TENANT) and _is_live(pod)
            if workload and pod["metadata"]["uid"] in self._serving:
                self._judge(workload, budget)
            if how == "force":
                self.remove("pods", name, namespace)
            else:
                self._terminate(pod)
            self.reconcile()
        return (201, {"kind": "Status", "status": "Success"}) if how == "evict" else (200, pod)

    def _may_evict(self, pod: Object, budget: Object) -> bool:
        """Decide as pkg/registry/core/pod/storage/eviction.go does, with the default policy IfHealthyBudget."""
        if pod["status"]["phase"] != "Running" or not _is_live(pod):
            return True
        is_spare = not self._count_serving([pod]) and budget["currentHealthy"] >= budget["desiredHealthy"] > 0
        return bool(is_spare or budget["disruptionsAllowed"])

    def _judge(self, workload: Object, budget: Object | None) -> None:
        """Count the harm of removing one ready pod, from the pods themselves and not from any status."""
        owners = (workload, *self._owned("replicasets", workload))
        left = sum(self._count_serving(self._owned("pods", each)) for each in owners) - 1
        wanted = workload["spec"].get("replicas", 0)
        if wanted >= 2 and not left:
            self.emptied.add(key_of(workload))
        if budget and left < wanted - budget["spec"]["maxUnavailable"]:
            self.budget_violations += 1

    def _judge_cordon(self, name: str) -> None:
        """Count the cordon of a node if nodes of another zone are cordoned, or all other nodes of its own."""
        zone = self._zones.get(name)
        spans_zones = any(self._zones.get(other) != zone for other in self._cordoned)
        neighbors = {other for other, other_zone in self._zones.items() if other_zone == zone and other != name}
        takes_whole_zone = bool(neighbors) and neighbors <= self._cordoned
        if spans_zones or takes_whole_zone:
            self.zone_violations += 1

    def set_zone(self, name: str, zone: str) -> None:
        """Label a node as its kubelet can, without Kubefort."""
        self.patch("nodes", self.get("nodes", name) or {}, {"metadata": {"labels": {ZONE: zone}}})

    def _workload_of(self, found: Object) -> Object | None:
        """Return the outermost controller of a pod or a ReplicaSet."""
        owner = controller_of(found)
        parent = self.get(_OWNERS.get(owner.get("kind", ""), ""), owner.get("name", ""), key_of(found)[0])
        return parent and (self._workload_of(parent) or parent)

    # Kubelets

    def kubelet_started(self, name: str, address: str, version: str, boot_id: str, *, is_worker: bool) -> None:
        """Register a node or update it. Nodes stay Ready: no restart here is as long as their grace period."""
        self.register(name)
        resources = {"cpu": f"{NODE_MILLICORES}m", "memory": f"{NODE_MIB * 1024}Ki", "pods": str(NODE_PODS)}
        node = self.get("nodes", name)
        assert node is not None
        ready = {"type": "Ready", "status": "True", "lastTransitionTime": node["metadata"]["creationTimestamp"]}
        status = {
            "nodeInfo": {"kubeletVersion": version, "bootID": boot_id},
            "addresses": [{"type": "InternalIP", "address": address}],
            "capacity": resources,
            "allocatable": resources,
            "conditions": [ready],
        }
        self.put("nodes", {**node, "status": status})
        if is_worker and version == self.bad_version:
            self.broken_nodes.add(name)
        for pod in self.indexed("pods", "node", name):  # a revert repairs those that the version broke
            self._later(START_S, self._started, pod)
        self.reconcile()

    def _node_changed(self, old: Object | None, node: Object) -> None:
        name, spec = node["metadata"]["name"], node["spec"]
        if old is None:
            self._used[name], self._load[name] = [0, 0, 0], 0.0
            self._due |= {("daemonsets", *key_of(each)): None for each in self.all("daemonsets")}
        if zone := node["metadata"].get("labels", {}).get(ZONE):
            self._zones[name] = zone
        if spec.get("unschedulable") and name not in self._cordoned:
            self._judge_cordon(name)
        (self._cordoned.add if spec.get("unschedulable") else self._cordoned.discard)(name)
        self.most_cordoned = max(self.most_cordoned, len(self._cordoned))
        self._retry_unschedulable()
        if (_CORDONED in spec.get("taints", ())) != (name in self._cordoned):
            taints = [each for each in spec.get("taints", ()) if each != _CORDONED]
            taints += [_CORDONED] * (name in self._cordoned)
            self.patch("nodes", node, {"spec": {"taints": taints or None}})

    def _pod_changed(self, old: Object | None, new: Object | None) -> None:
        before, after = (each["spec"].get("nodeName") if each else None for each in (old, new))
        if old is not None:
            self._serving.discard(old["metadata"]["uid"])
            if before and not after:
                self._allocate(before, old, -1)
                self._retry_unschedulable()
        if new is None:
            return
        if _is_live(new) and any(each["type"] == "Ready" and each["status"] == "True" for each in _conditions(new)):
            self._serving.add(new["metadata"]["uid"])
        if after and not before:
            self._allocate(after, new, 1)
            self._later(START_S if _is_tenant(new) else SYSTEM_START_S, self._started, new)
        elif old is None:
            self._pending[key_of(new)] = None

    def _later(self, seconds: float, action: Callable[[Object], None], pod: Object) -> None:
        """Act on a pod later, if it still exists."""
        (namespace, name), uid = key_of(pod), pod["metadata"]["uid"]

        def act() -> None:
            if (current := self.get("pods", name, namespace)) and current["metadata"]["uid"] == uid:
                action(current)
                self.reconcile()

        # In a context of its own, the timer does not end with the coordinator whose request has set it.
        self.loop.call_later(seconds, act, context=contextvars.Context())
        heapq.heappush(self._timers, self.loop.time() + seconds)

    def quiet_for_s(self) -> float:
        """Return the time until a pod next starts, exits or is gone by itself, or infinity."""
        now = self.loop.time()
        while self._timers and self._timers[0] <= now:
            heapq.heappop(self._timers)
        return self._timers[0] - now if self._timers else math.inf

    def _started(self, pod: Object) -> None:
        if not _is_live(pod) or self._count_serving([pod]):
            return
        container, name = pod["spec"]["containers"][0], pod["spec"]["nodeName"]
        version = (self.get("nodes", name) or {})["status"]["nodeInfo"]["kubeletVersion"]
        is_on_bad_node = name in self.broken_nodes and version == self.bad_version and _is_tenant(pod)
        works = TYPO not in container.get("command", ()) and not is_on_bad_node
        scheduled, unready = _conditions(pod)
        state = {"running": {"startedAt": _stamp()}} if works else {"waiting": {"reason": "CrashLoopBackOff"}}
        address = f"10.128.0.{zlib.crc32(pod['metadata']['name'].encode()) % 250 + 2}"
        (before,) = pod["status"].get("containerStatuses") or [{"restartCount": int(not works)}]
        status = {
            "phase": "Running",
            "conditions": [scheduled, _condition("Ready", "True") if works else unready],
            "containerStatuses": [{**before, "name": container["name"], "ready": works, "state": state}],
            "podIPs": [{"ip": address}],
        }
        self.put("pods", {**pod, "status": status})
        if works and self.crashes(pod):
            self._later(RUN_S, self.exit_container, pod)

    def exit_container(self, pod: Object, restart_after_s: float = BACK_OFF_S) -> None:
        """End the container of a pod, if it is ready, and restart it later."""
        if not self._count_serving([pod]):
            return
        (before,) = pod["status"]["containerStatuses"]
        last_run = {"reason": "Error", "startedAt": before["state"]["running"]["startedAt"], "finishedAt": _stamp()}
        container = {
            **before,
            "ready": False,
            "restartCount": before["restartCount"] + 1,
            "state": {"waiting": {"reason": "CrashLoopBackOff"}},
            "lastState": {"terminated": last_run},
        }
        scheduled, _ = _conditions(pod)
        status = {"conditions": [scheduled, _condition("Ready")], "containerStatuses": [container]}
        self.patch("pods", pod, {"status": status})
        self._later(restart_after_s, self._started, pod)

    def _terminate(self, pod: Object) -> None:
        """Start to delete a pod. As in Kubernetes, it keeps its Ready condition and its resources until it is gone."""
        namespace, name = key_of(pod)
        if "nodeName" not in pod["spec"]:
            self.remove("pods", name, namespace)
        elif _is_live(pod):
            seconds = STOP_S if _is_tenant(pod) else SYSTEM_STOP_S
            deletion = {"deletionTimestamp": _stamp(seconds), "deletionGracePeriodSeconds": int(seconds)}
            self.put("pods", {**pod, "metadata": {**pod["metadata"], **deletion}})
            self._later(seconds, lambda _: self.remove("pods", name, namespace), pod)

    # The scheduler

    def _allocate(self, node: str, pod: Object, sign: int) -> None:
        used = self._used[node] = [a + sign * b for a, b in zip(self._used[node], _requests(pod), strict=True)]
        self._load[node] = used[0] / NODE_MILLICORES + used[1] / NODE_MIB + self._random.random() / 1000

    def _retry_unschedulable(self) -> None:
        self._pending |= {key_of(each): None for each in self.indexed("pods", "node", "")}

    def _bind(self, pod: Object) -> None:
        if node := self._schedule(pod):
            status = {"phase": "Pending", "conditions": [_condition("PodScheduled", "True"), _condition("Ready")]}
            self.put("pods", {**pod, "spec": {**pod["spec"], "nodeName": node}, "status": status})
        elif not _conditions(pod):
            why = {"reason": "Unschedulable", "message": f"0/{len(self._load)} nodes are available"}
            self.put("pods", {**pod, "status": {"phase": "Pending", "conditions": [_condition("PodScheduled") | why]}})

    def _schedule(self, pod: Object) -> str:
        """Return the node with the fewest pods of the same controller, and of those the least allocated one, or "".

        With its default weights, kube-scheduler also puts spreading before allocation.
        """
        siblings = self.indexed("pods", "owner", controller_of(pod).get("uid", ""))
        taken = Counter(each["spec"].get("nodeName") for each in siblings if _is_live(each))
        best = ""
        for name in self._feasible(pod):
            if name not in taken:
                return name
            best = name if not best or taken[name] < taken[best] else best
        return best

    def _feasible(self, pod: Object) -> Iterator[str]:
        """Yield the nodes that accept a pod, the least allocated first. The only affinity is that to one node."""
        affinity = pod["spec"].get("affinity", {}).get("nodeAffinity", {})
        terms = affinity.get("requiredDuringSchedulingIgnoredDuringExecution", {}).get("nodeSelectorTerms", ())
        named = [name for term in terms for field in term.get("matchFields", ()) for name in field["values"]]
        if volume := self.get("persistentvolumes", key_of(pod)[1]):
            named = volume["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"][0]["matchFields"][0]["values"]
        tolerated = {each.get("key") for each in pod["spec"].get("tolerations", ())}
        millicores, mib, _ = _requests(pod)
        for name in named or sorted(self._load, key=self._load.__getitem__):
            taints = self.data.objects["nodes"]["", name]["spec"].get("taints", ())
            if None in tolerated or all(each["key"] in tolerated for each in taints):
                used = self._used[name]
                if used[0] + millicores <= NODE_MILLICORES and used[1] + mib <= NODE_MIB and used[2] < NODE_PODS:
                    yield name

    def bind_local_volume(self, pod: Object) -> None:
        """Give the pod of a StatefulSet, and each that replaces it, a volume on its current node."""
        namespace, name = key_of(pod)
        terms = [{"matchFields": [{"key": "metadata.name", "operator": "In", "values": [pod["spec"]["nodeName"]]}]}]
        spec = {
            "claimRef": {"namespace": namespace, "name": name},
            "nodeAffinity": {"required": {"nodeSelectorTerms": terms}},
        }
        self.put("persistentvolumes", {"metadata": {"name": name}, "spec": spec})
        self.patch("pods", pod, {"spec": {"volumes": _claim(name)}})

    # The controllers

    def _create_pod(self, owner: Object, template: Object, labels: Object, name: str = "", node: str = "") -> None:
        own = owner["metadata"]
        metadata = {
            **template["metadata"],
            "name": name or f"{own['name']}-{self.data.revision:x}",
            "namespace": own["namespace"],
            "labels": {**template["metadata"]["labels"], **labels},
            "ownerReferences": [_reference(owner)],
        }
        spec = template["spec"]
        if name and self.get("persistentvolumes", name):
            spec = {**spec, "volumes": _claim(name)}
        if node:
            terms = [{"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]}]
            required = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}
            spec = {**spec, "affinity": {"nodeAffinity": required}}
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec, "status": {"phase": "Pending"}}
        self._bind(self.put("pods", pod))

    def _hash(self, workload: Object) -> str:
        template = workload["spec"]["template"]
        digest = f"{zlib.crc32(msgspec.json.encode(template, order='sorted')):x}"
        self._templates[digest] = template
        return digest

    def _report(self, resource: str, workload: Object, status: Object) -> None:
        """Write a workload's status, and that of its budget. As in Kubernetes, most counts are left out at 0."""
        kept = {name: value for name, value in status.items() if value or name in ("replicas", "numberReady")}
        self.put(resource, {**workload, "status": {**kept, "observedGeneration": workload["metadata"]["generation"]}})
        namespace, name = key_of(workload)
        if budget := self.get("poddisruptionbudgets", name, namespace):
            expected, healthy = workload["spec"]["replicas"], status["readyReplicas"]
            desired = max(0, expected - budget["spec"]["maxUnavailable"])
            counts = {"currentHealthy": healthy, "desiredHealthy": desired, "expectedPods": expected}
            counts |= {"disruptionsAllowed": max(0, healthy - desired), "observedGeneration": 1}
            self.put("poddisruptionbudgets", {**budget, "status": counts})

    def _replica_set(self, replica_set: Object) -> None:
        wanted = replica_set["spec"]["replicas"]
        pods = [*filter(_is_live, self._owned("pods", replica_set))]
        for _ in range(wanted - len(pods)):
            self._create_pod(replica_set, replica_set["spec"]["template"], {})
        if len(pods) > wanted:
            pods.sort(key=lambda each: (-self._count_serving([each]), each["metadata"]["creationTimestamp"]))
            for pod in pods[wanted:]:
                self._terminate(pod)
        ready = self._count_serving(pods)
        self._report(
            "replicasets", replica_set, {"replicas": wanted, "readyReplicas": ready, "availableReplicas": ready}
        )

    def _deployment(self, deployment: Object) -> None:
        """Take one step of a rolling update, as pkg/controller/deployment/rolling.go does."""
        spec, new = deployment["spec"], self._new_replica_set(deployment)
        old = [each for each in self._owned("replicasets", deployment) if key_of(each) != key_of(new)]
        limits, wanted = spec.get("strategy", {}).get("rollingUpdate", {}), spec["replicas"]
        surge = math.ceil(_share(limits.get("maxSurge", "25%"), wanted))
        least = wanted - math.floor(_share(limits.get("maxUnavailable", "25%"), wanted))
        ready = {key_of(each): self._count_serving(self._owned("pods", each)) for each in (new, *old)}
        available, in_old = sum(ready.values()), sum(each["spec"]["replicas"] for each in old)
        updated = min(wanted, max(new["spec"]["replicas"], wanted + surge - in_old))
        self._scale(new, updated)
        removable, spare = in_old + ready[key_of(new)] - least, max(0, available - least)
        for each in old if removable > 0 else ():
            size = each["spec"]["replicas"]
            unready = min(removable, max(0, size - ready[key_of(each)]))
            healthy = min(spare, size - unready)
            removable, spare = removable - unready, spare - healthy
            self._scale(each, size - unready - healthy)
        is_complete = not in_old and available >= wanted
        conditions = [
            {"type": "Available", "status": str(available >= least)},
            {
                "type": "Progressing",
                "status": "True",
                "reason": "NewReplicaSetAvailable" if is_complete else "ReplicaSetUpdated",
            },
        ]
        status = {"replicas": updated + in_old, "updatedReplicas": updated, "conditions": conditions}
        status |= {"readyReplicas": available, "availableReplicas": available}
        status |= {"unavailableReplicas": max(0, updated + in_old - available)}
        metadata = merged(deployment["metadata"], {"annotations": new["metadata"]["annotations"]})
        self._report("deployments", {**deployment, "metadata": metadata}, status)

    def _new_replica_set(self, deployment: Object) -> Object:
        """Return the ReplicaSet of the current template, which has the highest revision."""
        (namespace, name), digest = key_of(deployment), self._hash(deployment)
        found = self.get("replicasets", f"{name}-{digest}", namespace)
        latest = deployment["metadata"].get("annotations", {}).get(_REVISION, "0")
        if found and found["metadata"]["annotations"][_REVISION] == latest:
            return found
        if found is None:
            template = merged(deployment["spec"]["template"], {"metadata": {"labels": {_HASH: digest}}})
            selector = merged(deployment["spec"]["selector"], {"matchLabels": {_HASH: digest}})
            metadata = {"name": f"{name}-{digest}", "namespace": namespace, "labels": template["metadata"]["labels"]}
            found = {
                "apiVersion": "apps/v1",
                "kind": "ReplicaSet",
                "metadata": {**metadata, "ownerReferences": [_reference(deployment)]},
                "spec": {"replicas": 0, "selector": selector, "template": template},
            }
        return self.patch("replicasets", found, {"metadata": {"annotations": {_REVISION: str(int(latest) + 1)}}})

    def _scale(self, replica_set: Object, replicas: int) -> None:
        if replica_set["spec"]["replicas"] != replicas:
            self.patch("replicasets", replica_set, {"spec": {"replicas": replicas}})

    def _stateful_set(self, workload: Object) -> None:
        """Manage pods in parallel, and update them from the last to the first. A name is free once its pod is gone."""
        name, wanted, update = key_of(workload)[1], workload["spec"]["replicas"], self._hash(workload)
        current = workload.get("status", {}).get("currentRevision", update)
        by_ordinal = {int(key_of(each)[1].rpartition("-")[2]): each for each in self._owned("pods", workload)}
        live = [*filter(_is_live, by_ordinal.values())]
        updated = [each for each in live if each["metadata"]["labels"][_REVISION_HASH] == update]
        outdated = [at for at, each in by_ordinal.items() if each["metadata"]["labels"][_REVISION_HASH] != update]
        for ordinal in range(wanted):
            if ordinal not in by_ordinal:
                digest = current if ordinal < max(outdated, default=0) else update
                self._create_pod(workload, self._templates[digest], {_REVISION_HASH: digest}, f"{name}-{ordinal}")
        for ordinal in (each for each in by_ordinal if each >= wanted):
            self._terminate(by_ordinal[ordinal])
        if outdated and (last := max(outdated)) < wanted:
            later = [by_ordinal[each] for each in range(last + 1, wanted) if each in by_ordinal]
            if self._count_serving(later) == wanted - last - 1:
                self._terminate(by_ordinal[last])
        ready = self._count_serving(live)
        status: Object = {"replicas": len(by_ordinal), "updatedReplicas": len(updated), "updateRevision": update}
        status |= {"readyReplicas": ready, "availableReplicas": ready}
        status |= {"currentRevision": update if self._count_serving(updated) >= wanted else current}
        self._report("statefulsets", workload, status)

    def _daemon_set(self, workload: Object) -> None:
        """Run a pod on every node, and replace as many outdated ones as `maxUnavailable` allows."""
        digest, pods, nodes = self._hash(workload), self._owned("pods", workload), len(self._load)
        if len(pods) < nodes:
            taken = {_pinned_to(each) for each in pods}
            for node in [each for each in self._load if each not in taken]:
                self._create_pod(workload, workload["spec"]["template"], {_REVISION_HASH: digest}, node=node)
        live = [*filter(_is_live, pods)]
        outdated = [each for each in live if each["metadata"]["labels"][_REVISION_HASH] != digest]
        limit = workload["spec"].get("updateStrategy", {}).get("rollingUpdate", {}).get("maxUnavailable", 1)
        ready = self._count_serving(live)
        for pod in outdated[: max(0, math.ceil(_share(limit, nodes)) - (nodes - ready))]:
            self._terminate(pod)
        status = {"desiredNumberScheduled": nodes, "currentNumberScheduled": len(pods)}
        status |= {"updatedNumberScheduled": len(live) - len(outdated), "numberUnavailable": nodes - ready}
        self._report("daemonsets", workload, status | {"numberReady": ready, "numberAvailable": ready})


def _never(pod: Object) -> bool:
    return False


def _is_live(pod: Object) -> bool:
    return "deletionTimestamp" not in pod["metadata"]


def _is_tenant(pod: Object) -> bool:
    return key_of(pod)[0].startswith(TENANT)


def _claim(name: str) -> list[Object]:
    return [{"name": "data", "persistentVolumeClaim": {"claimName": name}}]


def _pinned_to(pod: Object) -> str:
    required = pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    return str(required["nodeSelectorTerms"][0]["matchFields"][0]["values"][0])


def _conditions(pod: Object) -> list[Object]:
    return [*pod.get("status", {}).get("conditions", ())]


def _condition(kind: str, status: str = "False") -> Object:
    return {"type": kind, "status": status, "lastTransitionTime": _stamp()}


def _stamp(in_seconds: float = 0.0) -> str:
    return _formatted(int(time.time() + in_seconds))


@functools.lru_cache(maxsize=64)
def _formatted(second: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(second))


def _reference(owner: Object) -> Object:
    name, uid = owner["metadata"]["name"], owner["metadata"]["uid"]
    return {"apiVersion": "apps/v1", "kind": owner["kind"], "name": name, "uid": uid, "controller": True}


def _share(limit: int | str, total: int) -> float:
    """Return a number of pods, or a percentage of `total`."""
    return int(limit.removesuffix("%")) * total / 100 if isinstance(limit, str) else limit


def _requests(pod: Object) -> tuple[int, int, int]:
    """Return the millicores, the MiB and the pods that a pod takes. Each has one container, and uses these units."""
    requests = pod["spec"]["containers"][0].get("resources", {}).get("requests", {})
    return int(requests.get("cpu", "0").removesuffix("m")), int(requests.get("memory", "0").removesuffix("Mi")), 1
