"""The base of the phases that act on one batch of a rollout."""

from dataclasses import dataclass

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import Phase


@dataclass(frozen=True)
class BatchPhase(Phase):
    """A phase for one batch of a rollout. Pass either `hosts` or a single `host`; the other follows from it."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if len(self.hosts) == 1:
            object.__setattr__(self, "host", self.hosts[0])

    def unchanged(self, coordinator: Coordinator) -> tuple[str, ...]:
        """Return the hosts that the phase has yet to start changing."""
        return self.hosts
