"""Overrule: after the record was restored from a backup, a host that has changed since is led back to it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import Refused
from kubefort.model.operation import ForceSyncArguments

from kubefort_coordinator.cluster.host_health import not_converged
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.operation import Kind
from kubefort_coordinator.engine.phase import DONE, Outcome, Phase, Wait


@dataclass(frozen=True)
class ForceSync(Phase):
    """What the record says of the host is what counts."""

    name: ClassVar[str] = "force-sync"

    @property
    def title(self) -> str:
        return f"Make {self.host} as the record says"

    async def run(self, coordinator: Coordinator) -> Outcome:
        coordinator.fencing.force_sync(self.host)
        wait = not_converged(coordinator, self.host)
        return Wait(wait) if wait else DONE


def check(arguments: ForceSyncArguments, coordinator: Coordinator) -> None:
    """Raises Refused where the host follows the record already, or is not there."""
    coordinator.records.require_host(arguments.host)
    if not coordinator.fencing.diverged_fields(arguments.host):
        raise Refused(f"{arguments.host} is not connected, or follows the record already", "see `kfctl doctor`")


KIND = Kind(
    name="force-sync",
    arguments=ForceSyncArguments,
    title=lambda arguments: f"Overrule {arguments.host}",
    hosts=lambda arguments: (arguments.host,),
    phases=lambda arguments, _: (ForceSync(arguments.host),),
    check=check,
)
