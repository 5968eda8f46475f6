"""Report the nodes that a stopped operation has cordoned, and that cannot be released yet."""

import contextlib
from collections.abc import Collection

from kubefort import findings
from kubefort.errors import KubefortError
from kubefort.model.reports import fixes
from kubefort.model.reports.health import Finding

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.lifecycle.nodes.drain import is_cordoned
from kubefort_coordinator.lifecycle.rollout import cordon
from kubefort_coordinator.lifecycle.rollout.cordon_record import CORDON

MAX_REPORTED = 10


async def problems(coordinator: Coordinator, hosts: Collection[str]) -> list[Finding]:
    """Return a finding for each of `hosts` that stays cordoned because an operation left it down or unhealthy."""
    names = []
    for host in cordon.left_cordoned(coordinator):
        record = CORDON.of(host)
        if host.name in hosts and record and record.is_temporary and cordon.is_away(coordinator, host):
            names.append(host.name)

    reports = []
    with contextlib.suppress(KubefortError, TimeoutError):  # the health checks report the API
        for name in names[:MAX_REPORTED]:
            if await is_cordoned(coordinator, name):
                reports.append(_report(coordinator, name))
    return reports


def _report(coordinator: Coordinator, name: str) -> Finding:
    steps = [fixes.wait("it is uncordoned by itself when the host and its pods work")]
    if not coordinator.sessions.session(name).connections:
        steps.insert(0, fixes.power_on(name, f"power on {name}, or repair its network"))
    elif not coordinator.sessions.not_converged(name, coordinator.publisher.generation(name)):
        steps.append(fixes.kfctl("node", "uncordon", name, when="to use it as it is"))  # its kubelet stays as it is
    summary = f"node {name} is still cordoned"
    cause = "the operation that drained it has stopped"
    return findings.NODE_LEFT_CORDONED.report(summary, cause, fixes=tuple(steps), hosts=(name,))
