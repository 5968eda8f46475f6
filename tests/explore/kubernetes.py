"""A simulated Kubernetes: the REST API over etcd's data, and the controllers and scheduler that a drain depends on."""

import functools
import re
import time
import zlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any
from urllib.parse import parse_qsl

import msgspec
from kubefort_coordinator.core.clients.kubernetes.paths import KNOWN

from tests.explore.etcd import Data

Object = dict[str, Any]
NOT_READY_S, EVICTED_S = 50.0, 350.0
"""After a kubelet's last report, its node stops being Ready, and then its pods are evicted."""
_PATH = re.compile(r"/(?:api/v1|apis/[^/]+/[^/]+)(?:/namespaces/([^/]+)(?=/))?(?:/([^/]+))?(?:/([^/]+))?(?:/([^/]+))?")
_DISCOVERED = {
    **{key: (kind.plural, kind.namespaced) for key, kind in KNOWN.items()},
    ("autoscaling/v1", "HorizontalPodAutoscaler"): ("horizontalpodautoscalers", True),
    ("certificates.k8s.io/v1", "CertificateSigningRequest"): ("certificatesigningrequests", False),
    ("storage.k8s.io/v1", "VolumeAttachment"): ("volumeattachments", False),
    ("v1", "PersistentVolume"): ("persistentvolumes", False),
    ("v1", "PersistentVolumeClaim"): ("persistentvolumeclaims", True),
}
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

    def serve(self, method: str, target: str, body: bytes) -> tuple[int, Object]:
        """Answer one request with its status code and document."""
        path, namespace, resource, name, part, query = _parse(target)
        if not resource:
            return _discover(path)
        if method == "GET" and not name:
            items = [each for each in self.all(resource, namespace) if _selected(each, query)]
            return 200, {"metadata": {"resourceVersion": str(self.data.revision)}, "items": items}
        sent: Object = msgspec.json.decode(body) if body else {}
        api = Api(self.data.copy()) if "dryRun" in query or "dryRun" in sent.get("deleteOptions", ()) else self
        if method == "POST" and not name:
            name = sent["metadata"].get("name") or f"{sent['metadata']['generateName']}{self.data.revision}"
            if api.get(resource, name, namespace):
                return _status(409, "AlreadyExists")
            return 201, api.put(resource, _defaulted(resource, merged(sent, {"metadata": {"name": name}})))
        old = api.get(resource, name, namespace)
        if old is None:
            is_apply = method == "PATCH" and "force" in query
            return (201, api.put(resource, _defaulted(resource, sent))) if is_apply else _status(404, "NotFound")
        if part == "eviction":
            return api._evict(old)
        grace = query.get("gracePeriodSeconds") or str(sent.get("gracePeriodSeconds"))
        if method == "DELETE" and resource == "pods" and grace != "0":
            api._terminate(old)
        elif method == "DELETE":
            api.remove(resource, name, namespace)
        return 200, api.patch(resource, old, sent) if method == "PATCH" else old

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
                code, refusal = _status(429, "TooManyRequests")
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
        for node in self.all("nodes"):
            self._node(node)
        for pod in self.all("pods"):
            self._pod(pod)
        for resource in ("deployments", "daemonsets"):
            for workload in self.all(resource):
                self._workload(resource, workload)
        for budget in self.all("poddisruptionbudgets"):
            pods = [each for each in self.all("pods") if _matches(budget, each) and _is_live(each)]
            healthy, desired = sum(map(is_ready, pods)), max(0, len(pods) - budget["spec"]["maxUnavailable"])
            status = {"currentHealthy": healthy, "desiredHealthy": desired, "expectedPods": len(pods)}
            status |= {"disruptionsAllowed": max(0, healthy - desired), "observedGeneration": 1}
            self.put("poddisruptionbudgets", {**budget, "status": status})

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
            nodes = [each["metadata"]["name"] for each in self.all("nodes")]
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


def is_ready(each: Object) -> bool:
    """Return whether a node or a pod is ready."""
    conditions = each.get("status", {}).get("conditions", ())
    return any(one["type"] == "Ready" and one["status"] == "True" for one in conditions)


def is_evictable(pod: Object) -> bool:
    return _is_live(pod) and _owner(pod) == "ReplicaSet"


def merged(old: Any, patch: Any) -> Any:
    """Apply a JSON merge patch (RFC 7386)."""
    if not isinstance(patch, dict):
        return patch
    old = old if isinstance(old, dict) else {}
    both = {**old, **{key: merged(old.get(key), value) for key, value in patch.items()}}
    return {key: value for key, value in both.items() if value is not None}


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


def _status(code: int, reason: str) -> tuple[int, Object]:
    return code, {"kind": "Status", "status": "Failure", "code": code, "reason": reason, "message": reason}


@functools.lru_cache(maxsize=1024)
def _parse(target: str) -> tuple[str, str, str, str, str, dict[str, str]]:
    path, _, query = target.partition("?")
    match = _PATH.fullmatch(path.replace("%3A", ":"))
    namespace, resource, name, part = match.groups("") if match else ("", "", "", "")
    return path, namespace, resource, name, part, dict(parse_qsl(query))


def _discover(path: str) -> tuple[int, Object]:
    resources = [
        {"name": plural, "kind": kind, "namespaced": namespaced}
        for (version, kind), (plural, namespaced) in _DISCOVERED.items()
        if path.endswith(f"/{version}") and ("/" in version) == path.startswith("/apis/")
    ]
    if path == "/apis":
        return 200, {"groups": []}
    return (200, {"resources": resources}) if resources else _status(404, "NotFound")


def _selected(each: Object, query: Mapping[str, str]) -> bool:
    labels = each["metadata"].get("labels", {})
    for term in filter(None, query.get("labelSelector", "").split(",")):
        key, equals, value = term.partition("=")
        if not (labels.get(key) == value if equals else (key.lstrip("!") in labels) != key.startswith("!")):
            return False
    for term in filter(None, query.get("fieldSelector", "").split(",")):
        key, _, value = term.partition("=")
        found = functools.reduce(lambda inner, name: inner.get(name, {}), key.rstrip("!").split("."), each)
        if ((found or "") == value) == key.endswith("!"):
            return False
    return True
