"""Workers that did not answer while an upgrade prepared all hosts. Each is checked before its own step instead."""

from collections.abc import Iterable

from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.text import format_names
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle.hosts.host_health import OFFLINE_AFTER_S

SKIP_HINT = "to continue without unreachable workers, re-run the command with --on-unreachable=skip"


def offline_workers(coordinator: Coordinator, hosts: Iterable[HostRecord]) -> set[str]:
    """Return the workers that the running upgrade does not wait for yet. Other operations wait for all hosts."""
    plan = coordinator.records.require_cluster().upgrade
    sessions = coordinator.sessions
    if plan is None or plan.done or plan.rollback:
        return set()
    workers = (host.name for host in hosts if host.role != CONTROL_PLANE)
    return {name for name in workers if sessions.disconnected_for(name) > OFFLINE_AFTER_S}


def defer(coordinator: Coordinator, names: Iterable[str]) -> str:
    """Record that these workers must be checked before their own step. Return the text of the warning, if any."""
    plan = coordinator.records.require_cluster().upgrade
    deferred = sorted(names)
    if plan is None or not deferred:
        return ""
    coordinator.publisher.update_cluster(upgrade=replace(plan, unchecked=tuple(sorted({*plan.unchecked, *deferred}))))
    return f"no answer from {format_names(deferred, 20)}: each is checked again before it is upgraded"


def among(coordinator: Coordinator, names: Iterable[str]) -> list[str]:
    """Return those of `names` whose check was deferred."""
    plan = coordinator.records.require_cluster().upgrade
    deferred = set(plan.unchecked) if plan else set()
    return [name for name in names if name in deferred]
