"""The Kubernetes objects of a scenario's workloads and guards."""

from typing import Any

from tests.bench.rollouts.api import Object
from tests.bench.rollouts.scenario import CONTROL_PLANE, Guard, Workload

BEHAVIOR = "example.org/behavior"
FINISHES_AFTER = "example.org/finishes-after"
"""Annotations that tell the simulated kubelet what a pod's container does."""
REFUSES = "example.org/refuses"
REFUSES_IN = "example.org/refuses-in"
"""Annotations that tell the judge what a guard refuses."""
HOSTNAME = "kubernetes.io/hostname"
PART_OF = "app.kubernetes.io/part-of"
MAINTENANCE_TAINT = {"key": "example.org/maintenance", "effect": "NoSchedule"}
PARKED = {"example.org/legacy-proxy": "yes"}

API_VERSIONS = {
    "Deployment": "apps/v1",
    "StatefulSet": "apps/v1",
    "DaemonSet": "apps/v1",
    "Job": "batch/v1",
    "Database": "example.org/v1",
    "Pod": "v1",
}

_REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
_SCALE = {"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"}
DATABASE_DEFINITION: Object = {
    "apiVersion": "apiextensions.k8s.io/v1",
    "kind": "CustomResourceDefinition",
    "metadata": {"name": "databases.example.org"},
    "spec": {
        "group": "example.org",
        "scope": "Namespaced",
        "names": {"kind": "Database", "plural": "databases"},
        "versions": [
            {
                "name": "v1",
                "served": True,
                "storage": True,
                "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}},
                "subresources": {"scale": _SCALE},
            }
        ],
    },
}

_RULES = {
    "pods": {"apiGroups": [""], "operations": ["CREATE"], "resources": ["pods"]},
    "evictions": {"apiGroups": [""], "operations": ["CREATE"], "resources": ["pods/eviction"]},
    "nodes": {"apiGroups": [""], "operations": ["UPDATE"], "resources": ["nodes"]},
    "workloads": {
        "apiGroups": ["apps"],
        "operations": ["CREATE", "UPDATE"],
        "resources": ["deployments", "daemonsets"],
    },
}


def _object(api_version: str, kind: str, name: str, namespace: str = "", **fields: Any) -> Object:
    metadata = {"name": name}
    if namespace:
        metadata["namespace"] = namespace
    return {"apiVersion": api_version, "kind": kind, "metadata": metadata, **fields}


def _on_node(node: str) -> Object:
    return {"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [node]}]}


def _placement(workload: Workload) -> Object:
    """Return the fields of a pod's spec that choose its node."""
    term = {"topologyKey": HOSTNAME, "labelSelector": {"matchLabels": {"app": workload.name}}}
    if workload.kind == "Pod":
        return {"nodeName": workload.nodes[0]}
    if workload.placement == "pin":
        return {"nodeSelector": {HOSTNAME: workload.nodes[0]}}
    if workload.placement == "spread":
        return {"topologySpreadConstraints": [{**term, "maxSkew": 1, "whenUnsatisfiable": "ScheduleAnyway"}]}
    if workload.placement == "must-spread":
        # Without the affinity, the control-plane host would count as a node that has no pod.
        is_worker = {"key": HOSTNAME, "operator": "NotIn", "values": [CONTROL_PLANE]}
        return {
            "topologySpreadConstraints": [{**term, "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}],
            "affinity": {"nodeAffinity": {_REQUIRED: {"nodeSelectorTerms": [{"matchExpressions": [is_worker]}]}}},
        }
    if workload.placement == "follow":
        partner = {"topologyKey": HOSTNAME, "labelSelector": {"matchLabels": {"app": workload.application}}}
        return {"affinity": {"podAffinity": {_REQUIRED: [partner]}}}
    if workload.placement == "one-per-node":
        return {"affinity": {"podAntiAffinity": {_REQUIRED: [term]}}}
    if workload.placement == "prefer":
        preference = {"weight": 100, "preference": _on_node(workload.nodes[0])}
        return {"affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [preference]}}}
    return {}


def pod_template(workload: Workload, revision: int = 1) -> Object:
    container: Object = {
        "name": "app",
        "image": f"registry.example.org/{workload.name}:{revision}",
        "resources": {"requests": {"cpu": f"{workload.millicores}m", "memory": "128Mi"}},
    }
    if workload.placement == "host-port":
        container["ports"] = [{"containerPort": 8080, "hostPort": 8080}]
    spec: Object = {"containers": [container], "terminationGracePeriodSeconds": 5, **_placement(workload)}
    annotations: dict[str, str] = {BEHAVIOR: workload.behavior}
    if workload.tolerates_everything:
        spec["tolerations"] = [{"operator": "Exists"}]
    if workload.has_empty_dir:
        spec["volumes"] = [{"name": "scratch", "emptyDir": {}}]
    if workload.finishes_after_s:
        spec["restartPolicy"] = "Never"
        annotations[FINISHES_AFTER] = str(workload.finishes_after_s)
    labels = {"app": workload.name, PART_OF: workload.application}
    return {"metadata": {"labels": labels, "annotations": annotations}, "spec": spec}


def pod(workload: Workload, name: str) -> Object:
    template = pod_template(workload)
    manifest = _object("v1", "Pod", name, workload.namespace, spec=template["spec"])
    manifest["metadata"].update(template["metadata"])
    return manifest


def namespace_objects(workload: Workload) -> list[Object]:
    """Return the workload's namespace, and the service account without which no pod is admitted."""
    return [
        _object("v1", "Namespace", workload.namespace),
        _object("v1", "ServiceAccount", "default", workload.namespace),
    ]


def _local_volume(workload: Workload, index: int) -> list[Object]:
    claim_name = f"data-{workload.name}-{index}"
    common = {"accessModes": ["ReadWriteOnce"], "storageClassName": ""}
    volume = {
        **common,
        "capacity": {"storage": "1Gi"},
        "local": {"path": f"/mnt/{claim_name}"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [_on_node(workload.nodes[index])]}},
    }
    claim = {**common, "volumeName": claim_name, "resources": {"requests": {"storage": "1Gi"}}}
    return [
        _object("v1", "PersistentVolume", claim_name, spec=volume),
        _object("v1", "PersistentVolumeClaim", claim_name, workload.namespace, spec=claim),
    ]


def _spec(workload: Workload) -> Object:
    if workload.kind == "Database":
        return {"replicas": workload.replicas}
    spec: Object = {"template": pod_template(workload)}
    if workload.kind == "Job":
        return {**spec, "parallelism": workload.replicas, "completions": 1000, "backoffLimit": 1000}
    spec["selector"] = {"matchLabels": {"app": workload.name}}
    if workload.kind != "DaemonSet":
        spec["replicas"] = workload.replicas
    if workload.kind == "StatefulSet":
        spec["serviceName"] = workload.name
        spec["podManagementPolicy"] = "OrderedReady" if workload.is_ordered else "Parallel"
    if workload.placement == "local-volumes":
        claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        spec["volumeClaimTemplates"] = [{"metadata": {"name": "data"}, "spec": claim}]
    return spec


def workload_objects(workload: Workload) -> list[Object]:
    """Return a workload's objects in the order of their creation. The workload itself is the last."""
    if workload.kind == "Pod":
        return [pod(workload, workload.name)]
    objects = []
    if workload.placement == "local-volumes":
        for index in range(workload.replicas):
            objects += _local_volume(workload, index)
    if workload.budget:
        field, value = workload.budget
        budget = {"selector": {"matchLabels": {PART_OF: workload.application}}, field: value}
        objects.append(_object("policy/v1", "PodDisruptionBudget", workload.name, workload.namespace, spec=budget))
    main = _object(API_VERSIONS[workload.kind], workload.kind, workload.name, workload.namespace, spec=_spec(workload))
    main["metadata"]["labels"] = {"team": workload.name}
    return [*objects, main]


def guard_objects(guard: Guard) -> list[Object]:
    """Return a webhook configuration, or a policy and its binding. The last object makes the guard take effect."""
    group = "admissionregistration.k8s.io/v1"
    rules = [{**_RULES[guard.refuses], "apiVersions": ["v1"]}]
    namespaces: Object = {}
    if guard.namespace:
        namespaces = {"matchLabels": {"kubernetes.io/metadata.name": guard.namespace}}
    if guard.kind == "webhook":
        webhook = {
            "name": f"{guard.name}.example.org",
            "admissionReviewVersions": ["v1"],
            "sideEffects": "None",
            "failurePolicy": "Fail",
            "timeoutSeconds": 2,
            "clientConfig": {"service": {"namespace": "default", "name": guard.name}},
            "rules": rules,
            "namespaceSelector": namespaces,
        }
        if guard.refuses == "nodes":  # kubelets and controllers must go on working
            is_person = "!request.userInfo.username.startsWith('system:')"
            webhook["matchConditions"] = [{"name": "people-and-tools", "expression": is_person}]
        objects = [_object(group, "ValidatingWebhookConfiguration", guard.name, webhooks=[webhook])]
    else:
        has_team = "has(object.metadata.labels) && 'team' in object.metadata.labels"
        policy = {
            "matchConstraints": {"resourceRules": rules, "namespaceSelector": namespaces},
            "validations": [{"expression": has_team, "message": "a team label is required", "reason": "Forbidden"}],
        }
        binding = {"policyName": guard.name, "validationActions": ["Deny"]}
        objects = [
            _object(group, "ValidatingAdmissionPolicy", guard.name, spec=policy),
            _object(group, "ValidatingAdmissionPolicyBinding", guard.name, spec=binding),
        ]
    objects[-1]["metadata"]["annotations"] = {REFUSES: guard.refuses, REFUSES_IN: guard.namespace}
    return objects
