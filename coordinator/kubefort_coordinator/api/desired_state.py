"""Compare what a connecting host has with what the coordinator would send it."""

from __future__ import annotations

from kubefort.model.spec import NodeSpec

from kubefort_coordinator.state.records import Records


def addresses_predate(records: Records, spec: NodeSpec) -> bool:
    """Return whether the Service addresses are still those of a backup. Until then, each host keeps its own."""
    if spec.cluster.service_load_balancer is None or not spec.reaches("node"):
        return False
    services = records.services()
    return services is not None and services.term != spec.term
