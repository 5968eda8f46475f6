"""The operation that records the hosts' BMCs and `fencing`.

No host gets these settings, so the operation does not wait for a dead host.
"""

from dataclasses import dataclass, field
from typing import ClassVar

from kubefort.config.power import bmc_errors, fencing_errors
from kubefort.errors import InvalidInput
from kubefort.model.operations.operation import PowerSettingsArguments
from kubefort.model.text import format_names
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import Admission, OperationType
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase
from kubefort_coordinator.features.power import switch
from kubefort_coordinator.lifecycle.hosts import stored_files

MAX_NAMES_IN_TITLE = 20


@dataclass(frozen=True)
class RecordPowerSettings(Phase):
    """Record all changes together, so that two hosts can swap their BMCs. Then delete the replaced passwords."""

    arguments: PowerSettingsArguments = field(kw_only=True)
    name: ClassVar[str] = "record-power-settings"
    title: ClassVar[str] = "Record the settings on the coordinator"

    async def run(self, coordinator: Coordinator) -> Outcome:
        stored_files.require_of_bmcs(coordinator, self.arguments.bmcs.values())
        with coordinator.publisher.transaction():
            for name, bmc in self.arguments.bmcs.items():
                coordinator.publisher.update_host(name, bmc=bmc)
                switch.record_uuid(coordinator, name)
            if fencing := self.arguments.fencing:
                cluster = coordinator.records.require_cluster().cluster
                coordinator.publisher.update_cluster(cluster=replace(cluster, fencing=fencing))
        stored_files.prune(coordinator)
        return DONE


def check(arguments: PowerSettingsArguments, coordinator: Coordinator) -> None:
    """Raise InvalidInput if a setting is invalid or two hosts would share a BMC, and Refused for an unknown host."""
    coordinator.records.require_bootstrapped_cluster()
    bmcs = {host.name: host.bmc for host in coordinator.records.hosts() if host.name not in arguments.bmcs}
    for name, bmc in arguments.bmcs.items():
        coordinator.records.require_host(name)
        bmcs[name] = bmc

    errors = list(bmc_errors(bmcs))
    if arguments.fencing:
        errors += fencing_errors(arguments.fencing)
    if errors:
        messages = [str(error) for error in errors]
        raise InvalidInput("; ".join(messages), "fix cluster.yaml and re-run the command")


def title(arguments: PowerSettingsArguments) -> str:
    subjects = []
    if arguments.bmcs:
        subjects.append(f"the BMC of {format_names(list(arguments.bmcs), MAX_NAMES_IN_TITLE)}")
    if arguments.fencing:
        subjects.append("fencing")
    if not subjects:
        return "Configure no BMC"
    return f"Configure {' and '.join(subjects)}"


OPERATION_TYPE: OperationType[PowerSettingsArguments] = OperationType(
    name="power-settings",
    arguments=PowerSettingsArguments,
    title=title,
    phases=lambda arguments, _: (RecordPowerSettings(arguments=arguments),),
    needs=concurrency.LABEL,
    admission=Admission(check=check),
)
