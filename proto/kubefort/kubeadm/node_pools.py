"""What a node pool gives to its hosts. The order is cluster, pool, host: each overrides the one before it. Pure."""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from kubefort.kubeadm.kubelet import for_host
from kubefort.model.settings.cluster import Cluster, NodePool, Taint
from kubefort.model.settings.kernel import merged_sysctls

POOL_LABEL = "kubefort.io/pool"
"""The label of a node that names its pool. A kubelet can change it, so Kubefort never reads it from a Node."""

_KUBERNETES_DOMAINS = (".kubernetes.io", ".k8s.io")


def with_pool(cluster: Cluster, pool: NodePool | None) -> Cluster:
    """Return the cluster with a pool's settings and files laid over it, or unchanged if `pool` is None."""
    if pool is None:
        return cluster
    files = {file.path: file for file in cluster.files}
    for file in pool.files:
        # Every host of the pool gets the file, even if no component uses it.
        files[file.path] = replace(file, all_hosts=True)
    return replace(
        for_host(cluster, pool.own_kubelet),
        files=tuple(files.values()),
        sysctls=merged_sysctls(cluster.sysctls, pool.sysctls),
        kernel_modules=tuple(dict.fromkeys((*cluster.kernel_modules, *pool.kernel_modules))),
    )


def node_labels(pool: NodePool | None, host_labels: Mapping[str, str]) -> dict[str, str]:
    """Return the labels of a node: those of its pool, its host's own, and POOL_LABEL."""
    if pool is None:
        return dict(host_labels)
    return {**pool.labels, **host_labels, POOL_LABEL: pool.name}


def node_taints(pool: NodePool | None, host_taints: tuple[Taint, ...]) -> tuple[Taint, ...]:
    """Return the taints of a node: those of its pool, and its host's own. Key and effect identify a taint."""
    if pool is None:
        return host_taints
    taints = {(taint.key, taint.effect): taint for taint in (*pool.taints, *host_taints)}
    return tuple(taints.values())


def lasting(taints: Iterable[Taint]) -> tuple[Taint, ...]:
    """Return the taints that a node keeps, which are all but those for registration only."""
    return tuple(taint for taint in taints if not taint.registration_only)


def registration_labels(pool: NodePool | None, host_labels: Mapping[str, str]) -> dict[str, str]:
    """Return the labels of a pool that the kubelet sets when it registers, with the host's own values.

    A kubelet exits if its --node-labels has a key in Kubernetes' own domains, so the coordinator sets those.
    """
    if pool is None:
        return {}
    labels = node_labels(pool, host_labels)
    return {key: labels[key] for key in (*pool.labels, POOL_LABEL) if not _is_in_kubernetes_domain(key)}


def _is_in_kubernetes_domain(key: str) -> bool:
    domain = key.rpartition("/")[0]
    return f".{domain}".endswith(_KUBERNETES_DOMAINS)
