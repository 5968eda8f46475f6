"""Report the nodes that a stopped operation has cordoned, and that cannot be released yet."""

from __future__ import annotations

import contextlib
from collections.abc import Collection

from kubefort import findings
from kubefort.errors import KubefortError
from kubefort.model.reports import fixes
from kubefort.model.reports.health import Finding
from kubefort.system.retry import within

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.phases import cordon
from kubefort_coordinator.features.nodes.drain import READ_TIMEOUT_S

MAX_REPORTED = 10


async def problems(coordinator: Coordinator, hosts: Collection[str]) -> list[Finding]:
    """Return a finding for each such node among `hosts`. A cordon that an operator asked for is not one."""
    names = [
        host.name
        for host in cordon.left_cordoned(coordinator)
        if host.name in hosts and host.cordon and not (host.cordon.keep or host.cordon.was_cordoned)
        if cordon.is_away(coordinator, host)
    ]
    found = []
    with contextlib.suppress(KubefortError, TimeoutError):  # the health checks report the API
        for name in names[:MAX_REPORTED]:
            node = await within(READ_TIMEOUT_S, coordinator.kubernetes().get("Node", name))
            if ((node or {}).get("spec") or {}).get("unschedulable"):
                found.append(_problem(coordinator, name))
    return found


def _problem(coordinator: Coordinator, name: str) -> Finding:
    todo = [fixes.wait("it is uncordoned by itself when the host and its pods work")]
    if not coordinator.sessions.session(name).connections:
        todo.insert(0, fixes.power_on(name, f"power on {name}, or repair its network"))
    elif not coordinator.sessions.not_converged(name, coordinator.publisher.generation(name)):
        todo.append(fixes.kfctl("node", "uncordon", name, when="to use it as it is"))  # its kubelet stays as it is
    what = f"node {name} is still cordoned"
    why = "the operation that drained it has stopped"
    return findings.NODE_LEFT_CORDONED.report(what, why, fixes=tuple(todo), hosts=(name,))
