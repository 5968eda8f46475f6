"""CoreDNS as kubeadm installs it (cmd/kubeadm/app/phases/addons/dns), placed so that it survives a host."""

import re
from collections.abc import Sequence
from typing import NamedTuple

from kubefort.kubeadm.kubelet import dns_servers
from kubefort.kubeadm.names import ZONE
from kubefort.model.document import Object
from kubefort.model.hosts.spec import Artifact
from kubefort.model.settings.cluster import Cluster
from kubefort.model.versions import ROLE_KEY, VersionRules, image_version

from kubefort_coordinator.core.clients.kubernetes.shapes import (
    SYSTEM,
    account,
    binding,
    config_map,
    image,
    role,
    rule,
    service_account,
)
from kubefort_coordinator.lifecycle.workloads.scheduling import tolerates

BUDGET = "kubefort-coredns"
HOSTNAME = "kubernetes.io/hostname"
PLACEMENT = ("affinity", "nodeName", "nodeSelector", "tolerations", "topologySpreadConstraints")
"""The fields of the pod's spec that belong to the owner once the workload exists, also for kube-proxy."""

_NAME = "coredns"
_LEAVE_UNREACHABLE = {
    "key": "node.kubernetes.io/unreachable",
    "operator": "Exists",
    "effect": "NoExecute",
    "tolerationSeconds": 30,
}
_LABELS = {"k8s-app": "kube-dns"}
_HEALTH_PORT = 8080
_READY_PORT = 8181
_CACHE_DISABLE_SINCE = (1, 9, 4)
"""The first CoreDNS whose cache plugin accepts `disable` (coredns#5540). Older ones exit when they read it."""


class _DnsPort(NamedTuple):
    name: str
    number: int
    protocol: str


_SERVICE_PORTS = (_DnsPort("dns", 53, "UDP"), _DnsPort("dns-tcp", 53, "TCP"), _DnsPort("metrics", 9153, "TCP"))


def coredns(cluster: Cluster, rules: VersionRules, artifacts: Sequence[Artifact]) -> list[Object]:
    """Return the RBAC objects, the Corefile, the Deployment, and the Service at the tenth service address."""
    image_reference = image(artifacts, _NAME)
    return [
        service_account(_NAME),
        role("system:coredns", _rbac_rules()),
        binding("system:coredns", "system:coredns", [account(_NAME)]),
        config_map(_NAME, SYSTEM, {"Corefile": corefile(cluster.domain, rules, image_reference)}),
        _service(dns_servers(cluster)[0]),
        _deployment(image_reference, rules),
    ]


def corefile(domain: str, rules: VersionRules, image_reference: str) -> str:
    """Return kubeadm's Corefile, without the options that the CoreDNS in this image does not support."""
    version = image_version(image_reference)
    can_disable_cache = not version or version >= _CACHE_DISABLE_SINCE
    kubeadm_disables_cache = rules.minor >= 32
    return _corefile(domain, cache_cluster_names=not (kubeadm_disables_cache and can_disable_cache))


def is_default_corefile(text: str) -> bool:
    """Return whether `text` is an unedited Corefile of any version, as Kubefort or kubeadm writes it."""
    match = re.search(r"^ +kubernetes (\S+) ", text, re.MULTILINE)
    if match is None:
        return False
    domain = match[1]
    return text in (_corefile(domain, cache_cluster_names=True), _corefile(domain, cache_cluster_names=False))


def _corefile(domain: str, *, cache_cluster_names: bool) -> str:
    cache = "    cache 30\n"
    if not cache_cluster_names:
        cache = f"    cache 30 {{\n       disable success {domain}\n       disable denial {domain}\n    }}\n"
    return (
        ".:53 {\n"
        "    errors\n"
        "    health {\n"
        "       lameduck 5s\n"
        "    }\n"
        "    ready\n"
        f"    kubernetes {domain} in-addr.arpa ip6.arpa {{\n"
        "       pods insecure\n"
        "       fallthrough in-addr.arpa ip6.arpa\n"
        "       ttl 30\n"
        "    }\n"
        "    prometheus :9153\n"
        "    forward . /etc/resolv.conf {\n"
        "       max_concurrent 1000\n"
        "    }\n"
        f"{cache}"
        "    loop\n"
        "    reload\n"
        "    loadbalance\n"
        "}\n"
    )


def _rbac_rules() -> list[Object]:
    return [
        rule(["endpoints", "services", "pods", "namespaces"], ["list", "watch"]),
        rule(["endpointslices"], ["list", "watch"], group="discovery.k8s.io"),
    ]


def _service(address: str) -> Object:
    ports = [
        {"name": port.name, "port": port.number, "protocol": port.protocol, "targetPort": port.number}
        for port in _SERVICE_PORTS
    ]
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {
            "name": "kube-dns",
            "namespace": SYSTEM,
            "annotations": {"prometheus.io/port": "9153", "prometheus.io/scrape": "true"},
            "labels": {
                **_LABELS,
                "kubernetes.io/cluster-service": "true",
                "kubernetes.io/name": "CoreDNS",
            },
        },
        "spec": {
            "clusterIP": address,
            "ports": ports,
            "selector": _LABELS,
        },
    }


def _deployment(image_reference: str, rules: VersionRules) -> Object:
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": _NAME, "namespace": SYSTEM, "labels": _LABELS},
        "spec": {
            "replicas": 2,
            "selector": {"matchLabels": _LABELS},
            "strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 1}},
            "template": {"metadata": {"labels": _LABELS}, "spec": _pod(image_reference, rules)},
        },
    }


def _pod(image_reference: str, rules: VersionRules) -> Object:
    return {
        "affinity": _anti_affinity(HOSTNAME, ZONE),
        "containers": [_container(image_reference, rules)],
        "dnsPolicy": "Default",
        "nodeSelector": {"kubernetes.io/os": "linux"},
        "priorityClassName": "system-cluster-critical",
        "serviceAccountName": _NAME,
        "tolerations": [
            {"key": "CriticalAddonsOnly", "operator": "Exists"},
            {"key": ROLE_KEY, "effect": "NoSchedule"},
            _LEAVE_UNREACHABLE,
        ],
        "volumes": [
            {"name": "config-volume", "configMap": {"name": _NAME, "items": [{"key": "Corefile", "path": "Corefile"}]}}
        ],
    }


def _anti_affinity(*topology_keys: str) -> Object:
    selector = {"matchExpressions": [{"key": "k8s-app", "operator": "In", "values": ["kube-dns"]}]}
    terms = [
        {"weight": 100, "podAffinityTerm": {"labelSelector": selector, "topologyKey": key}} for key in topology_keys
    ]
    return {"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": terms}}


def missing_placement(pod: Object) -> Object:
    """Return the fields to change in the spec of a pod that kubeadm has defined. What its owner has set stays."""
    changes: Object = {}
    has_kubeadms_affinity = pod.get("affinity") in (None, _anti_affinity(HOSTNAME))
    if has_kubeadms_affinity and not pod.get("topologySpreadConstraints"):
        changes["affinity"] = _anti_affinity(HOSTNAME, ZONE)
    if not tolerates(pod, _LEAVE_UNREACHABLE):
        changes["tolerations"] = [*(pod.get("tolerations") or ()), _LEAVE_UNREACHABLE]
    return changes


def disruption_budget() -> Object:
    """Return the budget that lets drains evict one pod at a time."""
    return {
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": {"name": BUDGET, "namespace": SYSTEM},
        "spec": {
            "maxUnavailable": 1,
            "selector": {"matchLabels": _LABELS},
            "unhealthyPodEvictionPolicy": "AlwaysAllow",
        },
    }


def _container(image_reference: str, rules: VersionRules) -> Object:
    ports = list(_SERVICE_PORTS)
    liveness_port: int | str = _HEALTH_PORT
    readiness_port: int | str = _READY_PORT
    if rules.named_probe_ports:
        liveness_port = "liveness-probe"
        readiness_port = "readiness-probe"
        ports.append(_DnsPort(liveness_port, _HEALTH_PORT, "TCP"))
        ports.append(_DnsPort(readiness_port, _READY_PORT, "TCP"))
    return {
        "name": _NAME,
        "image": image_reference,
        "imagePullPolicy": "IfNotPresent",
        "args": ["-conf", "/etc/coredns/Corefile"],
        "ports": [{"name": port.name, "containerPort": port.number, "protocol": port.protocol} for port in ports],
        "livenessProbe": {
            "failureThreshold": 5,
            "httpGet": {"path": "/health", "port": liveness_port, "scheme": "HTTP"},
            "initialDelaySeconds": 60,
            "successThreshold": 1,
            "timeoutSeconds": 5,
        },
        "readinessProbe": {"httpGet": {"path": "/ready", "port": readiness_port, "scheme": "HTTP"}, "periodSeconds": 2},
        "resources": {"limits": {"memory": "170Mi"}, "requests": {"cpu": "100m", "memory": "70Mi"}},
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "capabilities": {"add": ["NET_BIND_SERVICE"], "drop": ["ALL"]},
            "readOnlyRootFilesystem": True,
        },
        "volumeMounts": [{"name": "config-volume", "mountPath": "/etc/coredns", "readOnly": True}],
    }
