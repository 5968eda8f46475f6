"""Build the Kubernetes objects that kubeadm creates for each minor version. No I/O."""

from collections.abc import Sequence

from kubefort.errors import InvalidInput
from kubefort.kubeadm.proxy import proxy_mode
from kubefort.model.document import Object
from kubefort.model.hosts.spec import Artifact, Node
from kubefort.model.settings.cluster import Cluster
from kubefort.model.settings.removed_flags import in_version
from kubefort.model.versions import parse, rules

from kubefort_coordinator.lifecycle.objects.manifests.configuration import cluster_info, kubeadm_config, kubelet_config
from kubefort_coordinator.lifecycle.objects.manifests.coredns import coredns
from kubefort_coordinator.lifecycle.objects.manifests.kube_proxy import kube_proxy
from kubefort_coordinator.lifecycle.objects.manifests.network_policies import enforcer
from kubefort_coordinator.lifecycle.objects.manifests.rbac import rbac


def cluster_objects(
    cluster: Cluster,
    artifacts: Sequence[Artifact],
    control_planes: Sequence[Node],
    ca_pem: bytes,
    *,
    cgroup_driver: str = "systemd",
    cgroup_version: int = 2,
) -> list[Object]:
    """Return the roles, bindings and ConfigMaps, in the order in which to `install` them.

    `control_planes` are the current ones. cluster-info lists them, so apply it again after a join.
    `cgroup_driver` ("systemd" or "cgroupfs") and `cgroup_version` apply to hosts that join with `kubeadm join`.
    Raises InvalidInput if the cluster has no endpoint, or the bundle lacks an image.
    """
    _require_endpoint(cluster)
    version_rules = rules(parse(cluster.kubernetes_version))
    return [
        *rbac(),
        *kubeadm_config(cluster, version_rules, artifacts),
        *kubelet_config(cluster, version_rules, cgroup_driver, cgroup_version),
        *cluster_info(cluster, ca_pem, control_planes),
    ]


def addon_objects(cluster: Cluster, artifacts: Sequence[Artifact]) -> list[Object]:
    """Return the objects of the enabled add-ons in `install` order. Raises InvalidInput like `cluster_objects`."""
    _require_endpoint(cluster)
    version_rules = rules(parse(cluster.kubernetes_version))
    cluster = in_version(cluster)
    objects: list[Object] = []
    if proxy_mode(cluster) != "none":
        objects += kube_proxy(cluster, artifacts)
    if cluster.network_policies == "enforced":
        objects += enforcer(cluster, artifacts)
    if cluster.dns != "none":
        objects += coredns(cluster, version_rules, artifacts)
    return objects


def _require_endpoint(cluster: Cluster) -> None:
    if not cluster.endpoint:
        raise InvalidInput("the cluster has no endpoint yet", "set endpoint in cluster.yaml, as host:port")
