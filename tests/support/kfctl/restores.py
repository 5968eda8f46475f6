"""Build what `kubefort-coordinator prepare-restore` returns."""

from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.hosts.status import Facts
from kubefort.model.operations.restore import RestorePlan, RestoreRequest
from kubefort.model.settings.cluster import Cluster
from kubefort.pki import identity
from kubefort.pki.ca import CertificateAuthority

CA = CertificateAuthority.from_key(identity.new_key(), "kubernetes")


def plan(source: str) -> RestorePlan:
    """Return the plan to restore a cluster on new1, whose lost control plane was at a loopback address."""
    request = RestoreRequest(source, Facts("new1", "m", "192.0.2.9"))
    spec = NodeSpec(1, Cluster("v1.36.2"), Node("new1", "192.0.2.9", "control-plane"), "enrolled")
    notes = ("all changes made after noon will be lost",)
    return RestorePlan(
        request, ("127.0.0.1",), CA.certificate, ("w1",), notes, spec, operation="restore-2", steps=("Restore etcd",)
    )
