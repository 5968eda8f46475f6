"""Check this host about once a minute, so that `kfctl status` need not ask every host of a large fleet."""

import asyncio
import random
import time
from collections.abc import Sequence

from kubefort import findings
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check, Condition
from kubefort.model.reports.health import CHECK_INTERVAL_S, HostHealth
from msgspec.structs import replace

from kubefort_agent.core.watchers.watcher import HostWatcher, Scope
from kubefort_agent.features.health import connectivity, host_checks, tunnel_peers
from kubefort_agent.features.health.disks import spare_bytes

RETRY_S = 10.0
"""The first pause after a start or a new error. It doubles up to CHECK_INTERVAL_S."""
AT_ONCE = 2
"""The most requested checks that run at a time. Each takes threads and subprocesses from a host that may be busy."""


def _jittered(seconds: float) -> float:
    """Keep the hosts of a fleet from checking in step."""
    return random.uniform(0.75, 1.0) * seconds  # noqa: S311 - not a secret


def _runtime_checks(conditions: Sequence[Condition]) -> list[Check]:
    """Return a check for each container runtime whose health is unknown, and one for all that have failed."""
    checks = []
    failures = []
    for condition in conditions:
        if condition.ok or condition.name not in host_checks.RUNTIMES:
            continue
        message = f"{condition.name}: {condition.message}"
        if condition.unknown:
            checks.append(findings.HEALTH_UNKNOWN.check(message))
        if condition.failed:
            failures.append(message)
    if failures:
        checks.append(findings.RUNTIME_UNHEALTHY.check("; ".join(failures)))
    return checks


class HealthWatcher(HostWatcher):
    """Keeps the result of the newest check, periodic or requested, in the status. Only a change is sent at once."""

    name = "health"
    waits_at_boot = True
    interval_s = RETRY_S

    def __init__(self, scope: Scope) -> None:
        super().__init__(scope)
        self._probes = scope.probes
        self._pause_s = RETRY_S
        self.delay_s = _jittered(RETRY_S)
        self._recorded_check_began = 0.0
        # The Unix time since which pods may not work, or None while there is no sign of that.
        self._doubtful_since: float | None = None
        # None until the first check has finished.
        self._failed_checks: tuple[Check, ...] | None = None
        self._running: list[asyncio.Task[HostHealth]] = []

    async def check_now(self) -> HostHealth:
        """Check everything now. If AT_ONCE checks are running already, return the result of the newest."""
        if len(self._running) < AT_ONCE:
            task = asyncio.create_task(self._check_everything())
            self._running.append(task)
            task.add_done_callback(self._running.remove)
        return await asyncio.shield(self._running[-1])

    async def _check_everything(self) -> HostHealth:
        spec = self._spec()
        began = time.monotonic()
        if spec is None:
            return HostHealth()
        reported = self._report.last_conditions
        grace = self._report.grace
        health, tunnel_checks = await asyncio.gather(
            host_checks.check_host(spec, self._probes(spec), reported, self._host.root, grace), self._check_tunnel(spec)
        )
        health = replace(health, checks=(*tunnel_checks, *health.checks), spare_bytes=spare_bytes(self._host.root))
        self._record(spec, began, health.conditions, health.checks)
        return health

    async def check(self) -> None:
        """Run the cheap checks, and tell the coordinator if there is a sign that pods do not work."""
        spec = self._spec()
        began = time.monotonic()
        failed_before = self._failed_checks
        if spec is None or not spec.reaches("node"):
            return
        runtimes, checks = await host_checks.check_cheaply(
            spec, self._probes(spec), failed_before, self._host.root, self._report.grace
        )
        tunnel_checks = await self._check_tunnel(spec)
        self._record(spec, began, runtimes, (*tunnel_checks, *checks))  # updates `_failed_checks`

        # "Doubtful" means that pods may not work here, although no check proves it.
        is_doubtful = await host_checks.lacks_proxy(spec) or not await connectivity.pods_reach_dns(self._host, spec)
        had_problem = bool(failed_before) or self._doubtful_since is not None
        has_problem = bool(self._failed_checks) or is_doubtful
        # A new problem is checked again soon. While it lasts, the pause doubles up to the normal interval.
        if not has_problem:
            self._pause_s = CHECK_INTERVAL_S
        elif had_problem:
            self._pause_s = min(2 * self._pause_s, CHECK_INTERVAL_S)
        else:
            self._pause_s = RETRY_S
        self.interval_s = _jittered(self._pause_s)

        if not is_doubtful:
            self._doubtful_since = None
        elif self._doubtful_since is None:
            self._doubtful_since = time.time()
        self._report.publish(doubtful_since=self._doubtful_since or 0.0)

    def forget(self) -> None:
        self._report.publish(checks=self._failed_checks or None)

    async def _check_tunnel(self, spec: NodeSpec) -> tuple[Check, ...]:
        """Return the tunnel's failed checks. Report them first, because they explain failures of cluster DNS."""
        return await tunnel_peers.check_tunnel(self._host, spec.node.address) if spec.reaches("node") else ()

    def _record(self, spec: NodeSpec, began: float, conditions: Sequence[Condition], checks: Sequence[Check]) -> None:
        """Publish the result of a check, unless one that `began` later has already finished."""
        if began < self._recorded_check_began or not spec.reaches("node"):
            return
        self._recorded_check_began = began
        self._failed_checks = (*_runtime_checks(conditions), *checks)
        self._report.publish(checks=self._failed_checks)
