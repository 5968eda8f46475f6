"""The sample cluster that both kubeadm and Kubefort create."""

from kubefort.model.hosts.spec import Artifact, Node
from kubefort.model.settings.cluster import Cluster

from tests.lab.artifacts import actual_images, fetch_binaries, kubeadm_images

FIRST = Node("m1", "10.1.2.3", "control-plane", pod_cidrs=("10.244.0.0/24",))


def cluster(version: str) -> Cluster:
    return Cluster(version, endpoint="10.1.2.100:6443", key_algorithm="RSA-2048")


def artifacts(version: str) -> tuple[Artifact, ...]:
    """Return the images that kubeadm of `version` uses."""
    return _images(kubeadm_images(fetch_binaries(version) / "kubeadm", version))


def lab_artifacts(version: str) -> tuple[Artifact, ...]:
    """Return the images that match the lab's binaries, whose etcd may be older than kubeadm's."""
    return _images(actual_images(version, {path.name: path for path in fetch_binaries(version).iterdir()}))


def _images(references: dict[str, str]) -> tuple[Artifact, ...]:
    return tuple(Artifact("image", name, "", 0, reference) for name, reference in references.items())
