"""Read the audit log of a coordinator."""

from kubefort.model import document
from kubefort.model.access import AuditEntry
from kubefort.v1 import control_pb2

from tests.explore.cluster import SimulatedCluster


def entries(response: control_pb2.ReadAuditResponse) -> list[AuditEntry]:
    """Return the entries of a page, oldest first."""
    return document.decode(response.entries, list[AuditEntry], "the audit log")[::-1]


def audit(cluster: SimulatedCluster, user: str = "") -> list[AuditEntry]:
    return entries(cluster.call("ReadAudit", user=user))
