"""Report what an earlier version of Kubefort has left behind."""

from collections.abc import Iterator

from kubefort import findings
from kubefort.model.reports import fixes
from kubefort.model.reports.health import Finding
from kubefort.model.settings.defaults import HostChange
from kubefort.model.text import printable

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.lifecycle.rollout import new_defaults


def pending_defaults(coordinator: Coordinator) -> Iterator[Finding]:
    """Yield one finding for each new flag or file that some hosts get only with their next rollout."""
    hosts_by_change: dict[HostChange, list[str]] = {}
    for host in coordinator.hosts.members():
        for change in new_defaults.pending(coordinator, host):
            hosts_by_change.setdefault(change, []).append(host.name)
    for change, hosts in hosts_by_change.items():
        yield findings.NEW_DEFAULTS_PENDING.report(
            detail=f"the next rollout restarts {change.component} to {change.description}",
            fixes=(fixes.kfctl("restart", change.component, when="to do that now"),),
            hosts=tuple(hosts),
        )


def skipped_history(coordinator: Coordinator) -> Iterator[Finding]:
    """Yield one finding for each operation that has succeeded, and whose record cannot be read."""
    for id in coordinator.records.unreadable_operations():
        yield findings.OPERATION_UNREADABLE.report(detail=f"{printable(id)}; `kfctl events` has the cause", subject=id)


def record_skipped_history(coordinator: Coordinator) -> None:
    for error in coordinator.records.unreadable_operations().values():
        message = f"skipped the history of an operation that succeeded: {printable(error)}"
        coordinator.events.record("", "OperationUnreadable", message, warning=True)
