"""The confirm-restore operation: root accepts the state from a backup, and the operators and hosts that it has."""

from dataclasses import dataclass
from typing import ClassVar

from kubefort.model.access import ROLES
from kubefort.model.operations.operation import ConfirmRestoreArguments
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.text import format_names

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.operation import Admission, OperationType, Preview
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase
from kubefort_coordinator.lifecycle.restore.learn_phases import LearnHosts, LearnKeys

LISTED_HOSTS = 50


@dataclass(frozen=True)
class ConfirmRestore(Phase):
    """Let the scheduler and the controllers act again."""

    name: ClassVar[str] = "confirm-restore"
    title: ClassVar[str] = "Allow automatic snapshots, repairs and reboots again"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if coordinator.records.is_unconfirmed():
            with coordinator.publisher.transaction():
                feature.notice(coordinator, hooks.RestoreConfirmed())
                coordinator.publisher.update_cluster(unconfirmed=False)
        return DONE


@dataclass(frozen=True)
class ConfirmOperators(Phase):
    """End the time in which only root acts. The restore of a whole cluster leaves this to a command of its own."""

    name: ClassVar[str] = "confirm-operators"
    title: ClassVar[str] = "Give the operators their roles, and the hosts their secrets, again"

    async def run(self, coordinator: Coordinator) -> Outcome:
        coordinator.publisher.update_cluster(operators_unconfirmed=False)
        for host in coordinator.records.hosts():  # its spec may have been held back
            coordinator.publisher.notifier(host.name).notify()
        return DONE


def operators_with_access(coordinator: Coordinator) -> str:
    """Return the names and roles of the operators that have a valid key or kubeconfig, admins first."""
    operators = [
        operator for operator in coordinator.records.operators() if operator.key_hashes or operator.kubernetes_user
    ]
    descriptions: list[str] = []
    for role in reversed(ROLES):
        descriptions += [f"{operator.name} ({role})" for operator in operators if operator.role == role]
    return ", ".join(descriptions)


def _is_confirmed(_: ConfirmRestoreArguments, coordinator: Coordinator) -> bool:
    return not coordinator.records.is_unconfirmed() and not coordinator.records.are_operators_unconfirmed()


def warnings(_: ConfirmRestoreArguments, coordinator: Coordinator) -> tuple[str, ...]:
    """List what the backup has brought back, although an operator may have revoked or removed it since."""
    records = coordinator.records
    messages = []
    messages.append(
        f"these operators have access: {operators_with_access(coordinator)}; "
        "if you revoked one after the backup, first run `kfctl operator revoke NAME`"
    )
    hosts = [host for host in records.hosts() if host.key_hashes]  # a revoked host has no keys
    hosts.sort(key=lambda host: host.role != CONTROL_PLANE)  # control-plane hosts first: a long list is cut off
    if hosts:
        messages.append(
            f"these hosts have access: {format_names([host.name for host in hosts], LISTED_HOSTS)}; "
            "if you revoked or removed one after the backup, first run `kfctl node revoke HOST`"
        )
    if disconnected := [host.name for host in hosts if not coordinator.sessions.session(host.name).connections]:
        messages.append(
            f"these hosts are not connected: {format_names(disconnected, LISTED_HOSTS)}; wait unless they are lost"
        )
    # If only the operators are left to confirm, the add-ons and the pool of the backup are in effect already.
    if not records.is_unconfirmed():
        return tuple(messages)
    if addons := [addon.name for addon in records.require_cluster().cluster.all_addons]:
        messages.append(
            f"the backup has these add-ons: {', '.join(addons)}; "
            "if you changed or removed one after the backup, run `kfctl apply` with your current cluster.yaml"
        )
    if pool := records.require_cluster().cluster.service_load_balancer:
        messages.append(
            f"Services lose any address outside the pool {format_names(pool.ranges())}; "
            "if you changed the pool after the backup, first run `kfctl apply` with your current cluster.yaml"
        )
    return tuple(messages)


OPERATION_TYPE: OperationType[ConfirmRestoreArguments] = OperationType(
    name="confirm-restore",
    arguments=ConfirmRestoreArguments,
    title=lambda arguments: "Confirm the restored coordinator state",
    phases=lambda arguments, coordinator: (LearnKeys(), LearnHosts(), ConfirmRestore(), ConfirmOperators()),
    admission=Admission(is_satisfied=_is_confirmed),
    preview=Preview(warnings=warnings),
)
