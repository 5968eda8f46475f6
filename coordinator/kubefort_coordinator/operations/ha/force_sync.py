"""The force-sync operation: make a diverged host match the coordinator state that was restored from a backup."""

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
    """Make the coordinator state authoritative for the host, and wait until the host has converged."""

    name: ClassVar[str] = "force-sync"

    @property
    def title(self) -> str:
        return f"Force {self.host} to match the coordinator state"

    async def run(self, coordinator: Coordinator) -> Outcome:
        coordinator.fencing.force_sync(self.host)
        wait = not_converged(coordinator, self.host)
        return Wait(wait) if wait else DONE


def check(arguments: ForceSyncArguments, coordinator: Coordinator) -> None:
    """Raise Refused if the host is unknown, is not connected or has not diverged."""
    coordinator.records.require_host(arguments.host)
    if not coordinator.fencing.diverged_fields(arguments.host):
        raise Refused(
            f"{arguments.host} is not connected, or already matches the coordinator state",
            "run `kfctl doctor` to list the hosts that have diverged",
        )


KIND = Kind(
    name="force-sync",
    arguments=ForceSyncArguments,
    title=lambda arguments: f"Force-sync {arguments.host}",
    hosts=lambda arguments: (arguments.host,),
    phases=lambda arguments, _: (ForceSync(arguments.host),),
    check=check,
)
