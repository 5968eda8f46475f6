"""The cluster that both the real kubeadm and we are asked to make."""

from __future__ import annotations

from kubefort.model.cluster import Cluster
from kubefort.model.spec import Artifact, Node

from tests.lab.artifacts import kubeadm_images, programs

FIRST = Node("m1", "10.1.2.3", "control-plane", pod_cidrs=("10.244.0.0/24",))


def cluster(version: str) -> Cluster:
    return Cluster(version, endpoint="10.1.2.100:6443", key_algorithm="RSA-2048")


def artifacts(version: str) -> tuple[Artifact, ...]:
    """Return the images that kubeadm of `version` uses."""
    references = kubeadm_images(programs(version) / "kubeadm", version)
    return tuple(Artifact("image", name, "", 0, reference) for name, reference in references.items())
