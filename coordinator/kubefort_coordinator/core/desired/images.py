"""Check that a bundle has the images that only some settings need."""

from collections.abc import Sequence

from kubefort.model.hosts.spec import Artifact
from kubefort.model.network import policies
from kubefort.model.settings.cluster import Cluster
from kubefort.system import paths

from kubefort_coordinator.core.desired import load_balancers


def require_images(cluster: Cluster, artifacts: Sequence[Artifact]) -> None:
    """Raise Refused if the bundle lacks the image of the load balancer, or of the enforcer of network policies."""
    load_balancers.require_image(cluster, artifacts)
    if cluster.network_policies == "enforced":
        version = cluster.kubernetes_version
        image_names = [artifact.name for artifact in artifacts if artifact.kind == "image"]
        policies.require_image(version, image_names, paths.COORDINATOR / "bundles" / version)
