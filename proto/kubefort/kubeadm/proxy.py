"""The kube-proxy configuration for all run modes (cmd/kubeadm/app/phases/addons/proxy)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from kubefort.kubeadm.names import PROXY
from kubefort.model.cluster import Cluster


def proxy_configuration(cluster: Cluster, kubeconfig: str) -> dict[str, Any]:
    """Return the KubeProxyConfiguration, with the kube-proxy component's `patch` merged in.

    Unlike kubeadm, this leaves the host's conntrack limits unchanged (0). Otherwise kube-proxy would exit if /proc/sys
    is read-only, for example in a container.
    """
    document: dict[str, Any] = {
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
        "kind": "KubeProxyConfiguration",
        "bindAddress": "::" if ":" in cluster.service_subnets[0] else "0.0.0.0",  # noqa: S104 - kubeadm's own
        "clientConnection": {"kubeconfig": kubeconfig},
        "clusterCIDR": ",".join(cluster.pod_subnets),
        "conntrack": {"maxPerCore": 0, "min": 0, "tcpCloseWaitTimeout": "0s", "tcpEstablishedTimeout": "0s"},
        "mode": "",
    }
    return merged(document, cluster.component(PROXY).patch)


def merged(document: Mapping[str, object], patch: Mapping[str, object]) -> dict[str, Any]:
    """Apply a JSON merge patch (RFC 7386): null removes a key, objects merge, and other values replace."""
    result: dict[str, Any] = dict(document)
    for key, value in patch.items():
        present = result.get(key)
        if value is None:
            result.pop(key, None)
        elif isinstance(value, Mapping):
            result[key] = merged(present if isinstance(present, Mapping) else {}, value)
        else:
            result[key] = value
    return result
