"""The cordon, uncordon and drain operations."""

from __future__ import annotations

from collections.abc import Callable

from kubefort.errors import Refused
from kubefort.model.operation import NodeArguments

from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.operation import Kind
from kubefort_coordinator.engine.phase import Phase
from kubefort_coordinator.phases.drain import CordonNode, DrainNode, UncordonNode


def require_node(name: str, coordinator: Coordinator) -> None:
    """Raise Refused if the host has not joined the cluster."""
    if not coordinator.records.require_host(name).joined:
        raise Refused(f"{name} has not joined the cluster yet", "run `kfctl nodes` to check its state")


def _kind(name: str, phase: Callable[[NodeArguments], Phase]) -> Kind:
    return Kind(
        name=name,
        arguments=NodeArguments,
        title=lambda arguments: f"{name.capitalize()} {arguments.host}",
        hosts=lambda arguments: (arguments.host,),
        phases=lambda arguments, _: (phase(arguments),),
        check=lambda arguments, coordinator: require_node(arguments.host, coordinator),
    )


CORDON = _kind("cordon", lambda arguments: CordonNode(arguments.host))
DRAIN = _kind("drain", lambda arguments: DrainNode(arguments.host, arguments.drain))
UNCORDON = _kind("uncordon", lambda arguments: UncordonNode(arguments.host))
