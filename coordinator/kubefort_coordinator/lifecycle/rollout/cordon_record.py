"""What is stored about a node that Kubefort has cordoned."""

from kubefort.model.document import Document
from kubefort.model.hosts.connectivity import Step

from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.core.state.records.host_part import HostPart
from kubefort_coordinator.lifecycle.rollout.rules.drain import DrainStart


class Cordon(Document, frozen=True):
    """A node that Kubefort cordoned. `was_cordoned`: it was cordoned already. `keep`: do not uncordon it.

    `needs` are the steps of the connectivity check that must pass first, because one of them broke in a rollout.
    `start` is what its drain found at the start, or None before that.
    """

    was_cordoned: bool = False
    keep: bool = False
    needs: tuple[Step, ...] = ()
    start: DrainStart | None = None

    @property
    def is_temporary(self) -> bool:
        """Whether the node is to be schedulable again, because no operator wants the cordon."""
        return not self.was_cordoned and not self.keep


CORDON = HostPart[Cordon | None]("cordon", Cordon, None)


def needed_steps(host: HostRecord) -> tuple[Step, ...]:
    """Return the steps of the connectivity check that a host must pass before it is uncordoned."""
    cordon = CORDON.of(host)
    return cordon.needs if cordon else ()
