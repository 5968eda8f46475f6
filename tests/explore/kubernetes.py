"""A simulated Kubernetes: the REST API over etcd's data, and the controllers and scheduler that a drain depends on."""

import time
import zlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

import msgspec
from kubefort_coordinator.core.clients.kubernetes.paths import Kind

from tests.explore import rest
from tests.explore.etcd import Data
from tests.explore.rest import Object, is_ready, merged

NOT_READY_S, EVICTED_S = 50.0, 350.0
"""After a kubelet's last report, its node stops being Ready, and then its pods are evicted."""
PINNED = "simulator.kubefort.dev/pinned"
"""The annotation of an object whose status a test has chosen."""
_CORDONED = {"key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule"}


@dataclass(frozen=True)
class Kubelet:
    """What a kubelet reports. `silent_s` is the time since it last did, or None if it does now."""

    version: str
    boot_id: str
    address: str
    silent_s: float | None
    starts_pods: bool = True


class Api:
    """The API over one etcd cluster's data. `kubelets` is what the nodes' kubelets report to it."""

    def __init__(self, data: Data) -> None:
        self.data = data
        self.kubelets: Mapping[str, Kubelet] = {}

    def all(self, resource: str, namespace: str = "") -> list[Object]:
        return [each for key, each in self.data.objects.get(resource, {}).items() if namespace in ("", key[0])]

    def get(self, resource: str, name: str, namespace: str = "") -> Object | None:
        return self.data.objects.get(resource, {}).get((namespace, name))

    def put(self, resource: str, new: Object) -> Object:
        """Store an object, unless it is unchanged."""
        key = new["metadata"].get("namespace", ""), new["metadata"]["name"]
        stored = self.data.objects.setdefault(resource, {})
        if new == (old := stored.get(key)):
            return new
        self.data.revision += 1
        first = {"uid": f"uid-{self.data.revision}", "creationTimestamp": _now(), "generation": 0}
        metadata = {**first, **new["metadata"], "resourceVersion": str(self.data.revision)}
        metadata["generation"] += old is None or old.get("spec") != new.get("spec")
        stored[key] = {**new, "metadata": metadata}
        return stored[key]

    def patch(self, resource: str, old: Object, patch: Object) -> Object:
        return self.put(resource, merged(old, patch))

    def remove(self, resource: str, name: str, namespace: str = "") -> None:
        if self.data.objects.get(resource, {}).pop((namespace, name), None):
            self.data.revision += 1

    @property
    def kinds(self) -> rest.Kinds:
        """The built-in kinds, and those of the CustomResourceDefinitions."""
        kinds = dict(rest.KINDS)
        for spec in (definition["spec"] for definition in self.all("customresourcedefinitions")):
            kind = Kind(spec["names"]["plural"], spec["scope"] == "Namespaced")
            kinds |= {(f"{spec['group']}/{each['name']}", spec["names"]["kind"]): kind for each in spec["versions"]}
        return kinds

    def add(self, new: Object, *, pinned: bool = False) -> Object:
        """Create or replace an object, as `kubectl apply` does. The controllers leave a `pinned` one as it is."""
        kind = self.kinds[new["apiVersion"], new["kind"]]
        if kind.namespaced:
            new = merged({"metadata": {"namespace": "default"}}, new)
        if pinned:
            new = merged(new, {"metadata": {"annotations": {PINNED: ""}}})
        return self.put(kind.plural, _defaulted(kind.plural, new))

    def pin(self, resource: str, old: Object, patch: Object) -> Object:
        """Patch an object, such as its status, and have the controllers leave it so until `unpin`."""
        return self.patch(resource, old, merged(patch, {"metadata": {"annotations": {PINNED: ""}}}))

    def unpin(self, resource: str, old: Object) -> Object:
        return self.patch(resource, old, {"metadata": {"annotations": {PINNED: None}}})

    def serve(self, method: str, target: str, body: bytes, accept: str = "") -> tuple[int, Object]:
        """Answer one request with its status code and document."""
        path, namespace, resource, name, part, query = rest.parse(target)
        if not resource:
            return rest.discover(path, self.kinds)
        if method in ("GET", "DELETE") and not name:
            items = self.all(resource, namespace)
            for selects in rest.selectors(query.get("labelSelector", ""), query.get("fieldSelector", "")):
                items = [*filter(selects, items)]
            if method == "DELETE":
                for item in items:
                    self._delete(resource, item, grace_s="")
                return 200, {"items": items}
            if "as=Table" in accept:
                return 200, rest.table(resource, items)
            start = int(query.get("continue", 0))
            end = start + int(query.get("limit", len(items)))
            metadata = {"resourceVersion": str(self.data.revision)}
            if end < len(items):
                metadata["continue"] = str(end)
            return 200, {"metadata": metadata, "items": items[start:end]}

        sent: Object = msgspec.json.decode(body) if body else {}
        if resource == "subjectaccessreviews":
            return 201, {"status": {"allowed": False}}
        if namespace and "metadata" in sent:
            sent["metadata"].setdefault("namespace", namespace)
        is_dry_run = "dryRun" in query or "dryRun" in sent.get("deleteOptions", sent)
        api = Api(self.data.copy()) if is_dry_run else self
        if method == "POST" and not name:
            return api._create(resource, sent)
        old = api.get(resource, name, namespace)
        if method == "PATCH" and "force" in query:
            return api._apply(resource, old, sent, manager=query.get("fieldManager", ""))
        if old is None:
            return rest.status(404, "NotFound")
        if part == "eviction":
            return api._evict(old)
        if _conflicts(old, sent):
            return rest.status(409, "Conflict")
        if method == "DELETE":
            api._delete(resource, old, str(query.get("gracePeriodSeconds", sent.get("gracePeriodSeconds"))))
        elif method == "PATCH":
            return 200, api.patch(resource, old, sent)
        elif method == "PUT":
            return 200, api.put(resource, sent)
        return 200, old

    def _create(self, resource: str, sent: Object) -> tuple[int, Object]:
        metadata = sent["metadata"]
        name = metadata.get("name") or f"{metadata['generateName']}{self.data.revision}"
        if self.get(resource, name, metadata.get("namespace", "")):
            return rest.status(409, "AlreadyExists")
        return 201, self.put(resource, _defaulted(resource, merged(sent, {"metadata": {"name": name}})))

    def _apply(self, resource: str, old: Object | None, sent: Object, manager: str) -> tuple[int, Object]:
        applied = self.data.objects.setdefault(f"{resource} as applied by {manager}", {})
        key = sent["metadata"].get("namespace", ""), sent["metadata"]["name"]
        earlier, applied[key] = applied.get(key), sent
        if old is None:
            return 201, self.put(resource, _defaulted(resource, sent))
        return 200, self.patch(resource, old, rest.with_removals(earlier, sent))

    def _delete(self, resource: str, old: Object, grace_s: str) -> None:
        if resource == "pods" and grace_s != "0":
            self._terminate(old)
        else:
            self.remove(resource, old["metadata"]["name"], old["metadata"].get("namespace", ""))

    def _terminate(self, pod: Object) -> None:
        if "deletionTimestamp" not in pod["metadata"]:
            self.patch("pods", pod, {"metadata": {"deletionTimestamp": _now()}})

    def _evict(self, pod: Object) -> tuple[int, Object]:
        for budget in self.all("poddisruptionbudgets", pod["metadata"]["namespace"]):
            status, name = budget["status"], budget["metadata"]["name"]
            always = budget["spec"].get("unhealthyPodEvictionPolicy") == "AlwaysAllow"
            is_spare = not is_ready(pod) and (always or status["currentHealthy"] >= status["desiredHealthy"])
            if _matches(budget, pod) and _is_live(pod) and not status["disruptionsAllowed"] and not is_spare:
                why = f"The disruption budget {name} needs {status['desiredHealthy']} healthy pods"
                code, refusal = rest.status(429, "TooManyRequests")
                return code, refusal | {"details": {"causes": [{"reason": "DisruptionBudget", "message": why}]}}
        self._terminate(pod)
        return 201, {"kind": "Status", "status": "Success"}

    # The controllers

    def register(self, name: str) -> None:
        if self.get("nodes", name) is None:
            labels = {"kubernetes.io/hostname": name, "kubernetes.io/os": "linux"}
            self.put(
                "nodes", {"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": labels}, "spec": {}}
            )

    def reconcile(self) -> None:
        """Bring everything to the state that the controllers and kubelets would reach in a few seconds."""
        for node in self._unpinned("nodes"):
            self._node(node)
        for pod in self.all("pods"):
            if not _is_pinned(pod) or not (_is_live(pod) or pod["metadata"].get("finalizers")):
                self._pod(pod)
        for resource in ("deployments", "daemonsets"):
            for workload in self._unpinned(resource):
                self._workload(resource, workload)
        for budget in self._unpinned("poddisruptionbudgets"):
            pods = [each for each in self.all("pods") if _matches(budget, each) and _is_live(each)]
            healthy, desired = sum(map(is_ready, pods)), max(0, len(pods) - budget["spec"]["maxUnavailable"])
            status = {"currentHealthy": healthy, "desiredHealthy": desired, "expectedPods": len(pods)}
            status |= {"disruptionsAllowed": max(0, healthy - desired), "observedGeneration": 1}
            self.put("poddisruptionbudgets", {**budget, "status": status})

    def _unpinned(self, resource: str) -> list[Object]:
        return [each for each in self.all(resource) if not _is_pinned(each)]

    def _silent_s(self, node: str) -> float | None:
        return kubelet.silent_s if (kubelet := self.kubelets.get(node)) else EVICTED_S

    def _node(self, node: Object) -> None:
        name, status = node["metadata"]["name"], node.get("status", {})
        if (silent_s := self._silent_s(name)) is None:
            kubelet = self.kubelets[name]
            status = {
                "nodeInfo": {"kubeletVersion": kubelet.version, "bootID": kubelet.boot_id},
                "addresses": [{"type": "InternalIP", "address": kubelet.address}],
                "conditions": [{"type": "Ready", "status": "True"}],
            }
        elif silent_s >= NOT_READY_S:
            unknown = {"type": "Ready", "status": "Unknown", "message": "Kubelet stopped posting node status."}
            status = {**status, "conditions": [unknown]}
        taints = [each for each in node["spec"].get("taints", ()) if each != _CORDONED]
        taints += [_CORDONED] * bool(node["spec"].get("unschedulable"))
        self.put("nodes", {**node, "spec": {**node["spec"], "taints": taints}, "status": status})

    def _pod(self, pod: Object) -> None:
        metadata, node = pod["metadata"], pod["spec"].get("nodeName") or self._schedule(pod)
        silent_s = self._silent_s(node)
        if (node and not self.get("nodes", node)) or (not _is_live(pod) and (not node or silent_s is None)):
            self.remove("pods", metadata["name"], metadata["namespace"])
        elif not node:
            refusal = {
                "type": "PodScheduled",
                "status": "False",
                "reason": "Unschedulable",
                "message": "no node is free",
            }
            self.put("pods", {**pod, "status": {"phase": "Pending", "conditions": [refusal]}})
        elif silent_s is None and not self.kubelets[node].starts_pods and not pod.get("status", {}).get("podIPs"):
            waiting = {"reason": "CreatePodSandboxError", "message": "failed to find plugin"}
            status = {"phase": "Pending", "containerStatuses": [{"name": "main", "state": {"waiting": waiting}}]}
            self.put("pods", {**pod, "spec": {**pod["spec"], "nodeName": node}, "status": status})
        elif silent_s is None:
            address = f"10.244.0.{zlib.crc32(metadata['name'].encode()) % 250 + 2}"
            status = {
                "phase": "Running",
                "conditions": [{"type": "Ready", "status": "True"}],
                "podIPs": [{"ip": address}],
            }
            self.put("pods", {**pod, "spec": {**pod["spec"], "nodeName": node}, "status": status})
        elif silent_s >= EVICTED_S and _owner(pod) != "DaemonSet" and not is_ready(pod):
            self._terminate(pod)
        elif silent_s >= NOT_READY_S or "nodeName" not in pod["spec"]:
            status = {"phase": "Running", "conditions": [{"type": "Ready", "status": "False"}]}
            self.put("pods", {**pod, "spec": {**pod["spec"], "nodeName": node}, "status": status})

    def _schedule(self, pod: Object) -> str:
        """Return the node that the pod asks for, or else the open one with the fewest of its kind, or ""."""
        required = pod["spec"].get("affinity", {}).get("nodeAffinity", {})
        for term in required.get("requiredDuringSchedulingIgnoredDuringExecution", {}).get("nodeSelectorTerms", ()):
            return str(term["matchFields"][0]["values"][0])
        tolerated = {each.get("key") for each in pod["spec"].get("tolerations", ())}
        labels = {**pod["metadata"].get("labels", {}), "pod-template-hash": ""}
        twins = [each for each in self.all("pods") if labels.items() & each["metadata"].get("labels", {}).items()]
        taken = [each["spec"].get("nodeName") for each in twins if _is_live(each)]
        nodes = (each for each in self.all("nodes") if is_ready(each))
        names = [each["metadata"]["name"] for each in nodes if {t["key"] for t in each["spec"]["taints"]} <= tolerated]
        return str(min(names, key=taken.count, default=""))

    def _workload(self, resource: str, workload: Object) -> None:
        """Replace pods at once: a rolling update is not simulated."""
        metadata, template = workload["metadata"], workload["spec"]["template"]
        digest = f"{zlib.crc32(msgspec.json.encode(template, order='sorted')):x}"
        is_daemon = resource == "daemonsets"
        name = metadata["name"] if is_daemon else f"{metadata['name']}-{digest}"

        def pods() -> Iterator[Object]:
            mine = (each for each in self.all("pods", metadata["namespace"]) if _matches(workload, each))
            return (each for each in mine if _is_live(each) and "pod-template-hash" in each["metadata"]["labels"])

        for pod in pods():
            if pod["metadata"]["labels"]["pod-template-hash"] != digest:
                self._terminate(pod)
        present = [each["spec"].get("nodeName") for each in pods()]
        if is_daemon:
            nodes = [each["metadata"]["name"] for each in self.all("nodes") if not _excludes(template, each)]
            for pod in pods():
                if pod["spec"]["nodeName"] not in nodes:
                    self._terminate(pod)
            wanted, missing = len(nodes), [{"nodeName": each} for each in nodes if each not in present]
        else:
            wanted = workload["spec"]["replicas"]
            missing = [{}] * (wanted - len(present))
            for pod in [*pods()][wanted:]:
                self._terminate(pod)
        for placement in missing:
            owner = {"apiVersion": "apps/v1", "kind": "DaemonSet" if is_daemon else "ReplicaSet", "name": name}
            own = {
                "name": f"{name}-{self.data.revision}",
                "namespace": metadata["namespace"],
                "labels": {**template["metadata"]["labels"], "pod-template-hash": digest},
                "ownerReferences": [{**owner, "uid": name, "controller": True}],
            }
            spec = {key: template["spec"][key] for key in ("tolerations",) if key in template["spec"]}
            spec |= {"containers": [{"name": metadata["name"], "image": "simulated"}], **placement}
            self._pod(self.put("pods", {"apiVersion": "v1", "kind": "Pod", "metadata": own, "spec": spec}))
        ready = sum(map(is_ready, pods()))
        names = _DAEMON_STATUS if is_daemon else _DEPLOYMENT_STATUS
        status = dict(zip(names, (wanted, wanted, ready, ready, wanted - ready), strict=True))
        self.put(resource, {**workload, "status": {**status, "observedGeneration": metadata["generation"]}})


_DAEMON_STATUS = (
    "desiredNumberScheduled",
    "updatedNumberScheduled",
    "numberReady",
    "numberAvailable",
    "numberUnavailable",
)
_DEPLOYMENT_STATUS = ("replicas", "updatedReplicas", "readyReplicas", "availableReplicas", "unavailableReplicas")


def is_evictable(pod: Object) -> bool:
    return _is_live(pod) and _owner(pod) == "ReplicaSet"


def _conflicts(old: Object, sent: Object) -> bool:
    """Return whether a request names another version of the object, or another object with its name."""
    expected = sent.get("preconditions") or sent.get("metadata") or {}
    return any(expected.get(key) not in (None, old["metadata"].get(key)) for key in ("uid", "resourceVersion"))


def _excludes(template: Object, node: Object) -> bool:
    """Return whether a pod template's affinity forbids a label that the node has. No other operator is simulated."""
    affinity = template["spec"].get("affinity", {}).get("nodeAffinity", {})
    terms = affinity.get("requiredDuringSchedulingIgnoredDuringExecution", {}).get("nodeSelectorTerms", ())
    rules = [rule for term in terms for rule in term.get("matchExpressions", ())]
    labels = node["metadata"].get("labels", {})
    return any(rule["operator"] == "DoesNotExist" and rule["key"] in labels for rule in rules)


def _is_pinned(found: Object) -> bool:
    return PINNED in found["metadata"].get("annotations", ())


def _is_live(pod: Object) -> bool:
    return "deletionTimestamp" not in pod["metadata"]


def _owner(pod: Object) -> str:
    return next((str(each["kind"]) for each in pod["metadata"].get("ownerReferences", ())), "")


def _matches(owner: Object, pod: Object) -> bool:
    return bool(owner["spec"]["selector"]["matchLabels"].items() <= pod["metadata"].get("labels", {}).items())


def _now() -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time()))


def _defaulted(resource: str, new: Object) -> Object:
    return dict(merged({"spec": {"clusterIP": "10.96.0.99"}}, new)) if resource == "services" else new
