"""The accept-data operation: let a host go on with the disks that it has now, although data is missing from them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import Refused
from kubefort.model.hosts.disks import MissingData, require_acceptable
from kubefort.model.operations.operation import AcceptDataArguments

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.operation import Admission, OperationType, Preview, Resumption
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase, Wait


@dataclass(frozen=True)
class AcceptDisks(Phase):
    """Accept the loss of `directories`, and wait until the host no longer reports it. A later loss is not accepted."""

    directories: tuple[str, ...] = ()
    name: ClassVar[str] = "accept-disks"
    deadline: ClassVar[float] = 300.0

    @property
    def title(self) -> str:
        return f"Accept the disks of {self.host} as they are"

    async def run(self, coordinator: Coordinator) -> Outcome:
        missing = _missing(coordinator, self.host)
        if missing is None:
            return Wait(f"the agent on {self.host} to connect")
        missing = tuple(each for each in missing if each.directory in self.directories)
        require_acceptable(self.host, missing)
        coordinator.publisher.update_host(self.host, accepted_data=tuple(each.token for each in missing))
        return Wait(f"{self.host} to accept {', '.join(each.directory for each in missing)}") if missing else DONE


def _missing(coordinator: Coordinator, host: str) -> tuple[MissingData, ...] | None:
    """Return what the host reports as missing, or None if its agent is not connected."""
    status = coordinator.sessions.status_of(host)
    return status.missing_data if status else None


def check(arguments: AcceptDataArguments, coordinator: Coordinator) -> None:
    """Raise Refused if the host is unknown, paused or not connected, or a disk is still expected there."""
    host = coordinator.records.require_host(arguments.host).name
    coordinator.hosts.require_unpaused(host)
    if (missing := _missing(coordinator, host)) is None:
        raise Refused(
            f"cannot accept the disks of {host}: its agent is not connected",
            f"run `kfctl accept-data {host}` as root on that host; the agent waits if its own state is missing",
        )
    require_acceptable(host, missing)


def resolve(arguments: AcceptDataArguments, coordinator: Coordinator) -> AcceptDataArguments:
    missing = _missing(coordinator, arguments.host) or ()
    return AcceptDataArguments(arguments.host, tuple(each.directory for each in missing))


def phases(arguments: AcceptDataArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    return (AcceptDisks(arguments.host, directories=arguments.directories),)


OPERATION_TYPE: OperationType[AcceptDataArguments] = OperationType(
    name="accept-data",
    arguments=AcceptDataArguments,
    title=lambda arguments: f"Accept the data on {arguments.host}",
    phases=phases,
    hosts=lambda arguments: (arguments.host,),
    admission=Admission(
        resolve=resolve,
        check=check,
        is_satisfied=lambda arguments, coordinator: _missing(coordinator, arguments.host) == (),
    ),
    preview=Preview(
        warnings=lambda arguments, coordinator: tuple(each.loss for each in _missing(coordinator, arguments.host) or ())
    ),
    resumption=Resumption(risk=lambda stopped, coordinator: "destructive"),
)
