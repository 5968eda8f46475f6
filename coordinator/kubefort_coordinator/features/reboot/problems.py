"""Report the reboots that will not happen unattended."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import islice

from kubefort import findings
from kubefort.model.operations.reboot import suspends_schedule
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import HostOverview, Overview

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.features.reboot.records import state_of
from kubefort_coordinator.lifecycle.health.diagnosis.groups import EXAMPLES
from kubefort_coordinator.lifecycle.health.diagnosis.operations import is_open, resume_fixes_of


def of_host(host: HostOverview) -> Iterator[Finding]:
    """Report a host that still requires a reboot for the same cause as before its last one."""
    if host.connected and host.status and host.status.reboot_required and host.reboot_unresolved:
        causes = ", ".join(host.status.reboot_required)
        detail = f"{causes}; check the boot loader's default entry; the schedule does not reboot for this again"
        yield findings.REBOOT_UNRESOLVED.report(detail=detail, hosts=(host.name,))


def required_reboots(coordinator: Coordinator) -> dict[str, Sequence[str]]:
    """Return host → why it requires a reboot, for the connected hosts that `of_host` does not report."""
    causes_by_host: dict[str, Sequence[str]] = {}
    for host in coordinator.records.hosts():
        status = coordinator.sessions.status_of(host.name)
        if status and status.reboot_required and not state_of(host).is_unresolved(status):
            causes_by_host[host.name] = status.reboot_required
    return causes_by_host


def of_cluster(overview: Overview, required: Mapping[str, Sequence[str]]) -> Iterator[Finding]:
    """Report a suspended schedule. Without a schedule, report the hosts in `required`, with the first few causes."""
    if overview.cluster is not None and overview.cluster.reboot_schedule.windows:
        yield from _suspended_schedule(overview)
    elif required and not overview.running:
        causes = "; ".join(f"{name}: {', '.join(required[name])}" for name in islice(required, EXAMPLES))
        message = f"{len(required)} host(s) require a reboot"
        yield findings.REBOOT_REQUIRED.report(message, causes, hosts=tuple(required))


def _suspended_schedule(overview: Overview) -> Iterator[Finding]:
    stopped = suspends_schedule(overview.operations)
    if stopped is None:
        return
    detail = f"{stopped.title} ({stopped.id}) has the status {stopped.status}"
    if stopped.error:
        detail += f": {stopped.error}"
    resume = resume_fixes_of(stopped) if is_open(stopped) else ()
    todo = (*resume, *findings.REBOOT_REQUIRED.fixes)
    yield findings.REBOOT_STOPPED.report(detail=detail, fixes=todo, operation=stopped.id if stopped.error else "")
