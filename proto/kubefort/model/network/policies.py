"""The names that the enforcer of network policies has in bundles, in the Kubernetes API and in the kernel.

The enforcer is upstream's kube-network-policies. Its nftables rules send the first packet of each connection of a pod
that a policy selects to a queue, where the process gives a verdict. While no process has the queue, packets pass.
"""

from collections.abc import Collection
from pathlib import Path
from typing import Literal

from kubefort.errors import Refused

PolicyMode = Literal["enforced", "ignored", "unmanaged"]

IMAGE_NAME = "kube-network-policies"
IMAGE = "registry.k8s.io/networking/kube-network-policies:v1.2.0"
"""docs/reference/package.md says where the tag was confirmed."""

WORKLOAD = "kubefort-network-policies"
"""The name of the DaemonSet and its RBAC objects. It differs from upstream's, so no add-on has the same objects."""

TABLE = "kube-network-policies"
"""The nftables table, in the family inet. The enforcer has no flag for it."""
QUEUE = 98

KERNEL_CHECK = "NetworkPolicies"
"""The name of the preflight check."""
TURN_OFF = "set `networkPolicies: ignored` in cluster.yaml, or pass --network-policies=ignored to `kfctl init`"


def require_image(version: str, image_names: Collection[str], directory: Path) -> None:
    """Raise Refused unless the enforcer is among the images of the bundle for `version`, which is in `directory`."""
    if IMAGE_NAME not in image_names:
        raise Refused(
            f"the bundle for {version} has no {IMAGE_NAME} image, which `networkPolicies: enforced` needs",
            # A bundle without a base may have newer releases, and cannot replace that of a running version.
            f"create a bundle that has it with `kfctl bundle create {version} --base {directory}`, and pass it "
            "to `kfctl init --bundle` or, in a running cluster, to `kfctl bundle add`;\n"
            f"or, to allow all traffic between pods, {TURN_OFF}",
        )
