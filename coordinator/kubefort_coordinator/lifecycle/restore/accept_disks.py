"""The accept-data operation: let a host go on with the disks that it has now, although data is missing from them."""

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
        reported = _reported_missing_data(coordinator, self.host)
        if reported is None:
            return Wait(f"the agent on {self.host} to connect")
        to_accept = tuple(missing for missing in reported if missing.directory in self.directories)
        require_acceptable(self.host, to_accept)
        coordinator.publisher.update_host(self.host, accepted_data=tuple(missing.token for missing in to_accept))
        if not to_accept:
            return DONE
        return Wait(f"{self.host} to accept {', '.join(missing.directory for missing in to_accept)}")


def _reported_missing_data(coordinator: Coordinator, host: str) -> tuple[MissingData, ...] | None:
    """Return what the host reports as missing, or None if its agent is not connected."""
    status = coordinator.sessions.status_of(host)
    return status.missing_data if status else None


def check(arguments: AcceptDataArguments, coordinator: Coordinator) -> None:
    """Raise Refused if the host is unknown, paused or not connected, or a disk is still expected there."""
    host = coordinator.records.require_host(arguments.host).name
    coordinator.hosts.require_unpaused(host)
    if (missing := _reported_missing_data(coordinator, host)) is None:
        raise Refused(
            f"cannot accept the disks of {host}: its agent is not connected",
            f"run `kfctl accept-data {host}` as root on that host; the agent waits if its own state is missing",
        )
    require_acceptable(host, missing)


def resolve(arguments: AcceptDataArguments, coordinator: Coordinator) -> AcceptDataArguments:
    """Fill in the directories that the host reports as missing now."""
    reported = _reported_missing_data(coordinator, arguments.host) or ()
    return AcceptDataArguments(arguments.host, tuple(missing.directory for missing in reported))


def _has_nothing_missing(arguments: AcceptDataArguments, coordinator: Coordinator) -> bool:
    reported = _reported_missing_data(coordinator, arguments.host)
    return reported is not None and not reported


def _warnings(arguments: AcceptDataArguments, coordinator: Coordinator) -> tuple[str, ...]:
    reported = _reported_missing_data(coordinator, arguments.host) or ()
    return tuple(missing.loss for missing in reported)


def phases(arguments: AcceptDataArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    return (AcceptDisks(arguments.host, directories=arguments.directories),)


OPERATION_TYPE: OperationType[AcceptDataArguments] = OperationType(
    name="accept-data",
    arguments=AcceptDataArguments,
    title=lambda arguments: f"Accept the data on {arguments.host}",
    phases=phases,
    hosts=lambda arguments: (arguments.host,),
    admission=Admission(resolve=resolve, check=check, is_satisfied=_has_nothing_missing),
    preview=Preview(warnings=_warnings),
    resumption=Resumption(risk=lambda stopped, coordinator: "destructive"),
)
