"""Build what the hosts answer while no coordinator leads. A host's address is its name."""

from typing import Any

from kfctl.actions.recovery.cluster_view import ClusterView
from kfctl.local.probes import AddressResponse
from kubefort.model.hosts.coordinators import ReplicaStatus

PLANES = {name: name for name in ("cp1", "cp2", "cp3")}
DOWN, UP = AddressResponse(), AddressResponse(reachable=True, verified=True)


def follower(**status: Any) -> AddressResponse:
    """Return the answer of a host whose coordinator runs, with these fields of ReplicaStatus."""
    return AddressResponse(reachable=True, verified=True, replica=ReplicaStatus(**{"control_planes": PLANES, **status}))


def view(*answers: AddressResponse, host: str = "cp1", **more: Any) -> ClusterView:
    """Return the view of `host` in which cp1, cp2 and cp3 have given these answers."""
    return ClusterView(host, dict(zip(PLANES, answers, strict=True)), has_replica=host in PLANES, **more)
