"""What the operations on one node add to the core."""

from __future__ import annotations

from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.features.nodes import drain, labels


class Nodes(Feature):
    operations = (drain.DRAIN, drain.CORDON, drain.UNCORDON, labels.OPERATION_TYPE)
    controllers = {"failed-drains": lambda coordinator, _: drain.watch_failed(coordinator)}
