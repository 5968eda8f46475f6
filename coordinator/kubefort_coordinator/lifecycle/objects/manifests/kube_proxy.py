"""kube-proxy as kubeadm installs it (cmd/kubeadm/app/phases/addons/proxy)."""

import copy
import hashlib
from collections.abc import Sequence

from kubefort.kubeadm.addresses import node_api
from kubefort.kubeadm.names import OWN_PROXY, PROXY, READ_AT_START
from kubefort.kubeadm.proxy import needs_strict_arp, proxy_configuration
from kubefort.model.document import Object, encode
from kubefort.model.hosts.spec import Artifact
from kubefort.model.settings.cluster import Cluster

from kubefort_coordinator.core.clients.kubernetes.shapes import (
    BOOTSTRAPPERS,
    SYSTEM,
    account,
    binding,
    config_map,
    group,
    image,
    readable_config_map,
    service_account,
    to_yaml,
)

_NAME = PROXY
_DIRECTORY = "/var/lib/kube-proxy"
_ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"


def kube_proxy(cluster: Cluster, artifacts: Sequence[Artifact]) -> list[Object]:
    """Return the ServiceAccount, the RBAC objects, the ConfigMap and the DaemonSet."""
    data = {
        "config.conf": to_yaml(proxy_configuration(cluster, f"{_DIRECTORY}/kubeconfig.conf")),
        "kubeconfig.conf": to_yaml(_kubeconfig(cluster)),
    }
    configuration = config_map(_NAME, SYSTEM, data)
    configuration["metadata"]["labels"] = {"app": _NAME}
    return [
        service_account(_NAME),
        binding("kubeadm:node-proxier", "system:node-proxier", [account(_NAME)]),
        *readable_config_map(_NAME, _NAME, [group(BOOTSTRAPPERS)], SYSTEM),
        configuration,
        _daemon_set(cluster, image(artifacts, _NAME)),
    ]


def _kubeconfig(cluster: Cluster) -> Object:
    return {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [
            {
                "name": "default",
                "cluster": {
                    "certificate-authority": f"{_ACCOUNT}/ca.crt",
                    "server": node_api(cluster, cluster.endpoint),
                },
            }
        ],
        "contexts": [{"name": "default", "context": {"cluster": "default", "namespace": "default", "user": "default"}}],
        "current-context": "default",
        "users": [{"name": "default", "user": {"tokenFile": f"{_ACCOUNT}/token"}}],
    }


def without_converted_nodes(affinity: Object) -> Object:
    """Return a copy of the DaemonSet's affinity that excludes the nodes whose host runs kube-proxy itself.

    Such a host was converted to another run mode, and its node has the label OWN_PROXY.
    """
    requirement = {"key": OWN_PROXY, "operator": "DoesNotExist"}
    narrowed = copy.deepcopy(affinity)
    node_affinity = narrowed.setdefault("nodeAffinity", {})
    required = node_affinity.setdefault("requiredDuringSchedulingIgnoredDuringExecution", {})
    terms = required.setdefault("nodeSelectorTerms", [{"matchExpressions": [requirement]}])
    # A node needs to match only one term, so each term gets the requirement.
    for term in terms:
        if not term:  # an empty term matches no node, and must stay so
            continue
        expressions = term.get("matchExpressions") or []
        if requirement not in expressions:
            term["matchExpressions"] = [*expressions, requirement]
    return narrowed


def _daemon_set(cluster: Cluster, image_reference: str) -> Object:
    """Return the DaemonSet. New settings or a new API server address recreate its pods, which read them at startup."""
    labels = {"k8s-app": _NAME}
    container: Object = {
        "name": _NAME,
        "image": image_reference,
        "imagePullPolicy": "IfNotPresent",
        "command": [
            "/usr/local/bin/kube-proxy",
            f"--config={_DIRECTORY}/config.conf",
            "--hostname-override=$(NODE_NAME)",
        ],
        "env": [{"name": "NODE_NAME", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}],
        # Without a request it gets almost no CPU on a busy node, which then sends traffic to pods that have ended.
        "resources": {"requests": {"cpu": "100m"}},
        "securityContext": {"privileged": True},
        "volumeMounts": [
            {"name": _NAME, "mountPath": _DIRECTORY},
            {"name": "xtables-lock", "mountPath": "/run/xtables.lock"},
            {"name": "lib-modules", "mountPath": "/lib/modules", "readOnly": True},
        ],
    }
    pod: Object = {
        "affinity": without_converted_nodes({}),
        "containers": [container],
        "hostNetwork": True,
        "nodeSelector": {"kubernetes.io/os": "linux"},
        "priorityClassName": "system-node-critical",
        "serviceAccountName": _NAME,
        "tolerations": [{"operator": "Exists"}],
        "volumes": [
            {"name": _NAME, "configMap": {"name": _NAME}},
            {"name": "xtables-lock", "hostPath": {"path": "/run/xtables.lock", "type": "FileOrCreate"}},
            {"name": "lib-modules", "hostPath": {"path": "/lib/modules"}},
        ],
    }
    metadata: Object = {
        "labels": labels,
        "annotations": {"kubefort.io/api-server": node_api(cluster, cluster.endpoint)},
    }
    if cluster.kube_proxy:
        settings = dict(cluster.kube_proxy)
        if needs_strict_arp(cluster):
            settings["strictARP"] = True
        metadata["annotations"][READ_AT_START] = hashlib.sha256(encode(settings)).hexdigest()[:16]
    return {
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "metadata": {"name": _NAME, "namespace": SYSTEM, "labels": labels},
        "spec": {
            "selector": {"matchLabels": labels},
            "template": {"metadata": metadata, "spec": pod},
            "updateStrategy": {"type": "RollingUpdate"},
        },
    }
