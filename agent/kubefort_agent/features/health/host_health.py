"""Check this host about once a minute, so that `kfctl status` need not ask every host of a large fleet."""

from __future__ import annotations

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


class HealthWatcher(HostWatcher):
    """Keeps the result of the newest check, periodic or requested, in the status. Only a change is sent at once."""

    name = "health"
    interval_s = RETRY_S

    def __init__(self, scope: Scope) -> None:
        super().__init__(scope)
        self._probes = scope.probes
        self._pause = RETRY_S
        self.delay_s = _jittered(RETRY_S)
        self._began = self._doubtful_since = 0.0
        self._found: tuple[Check, ...] | None = None
        self._running: list[asyncio.Task[HostHealth]] = []

    async def check_now(self) -> HostHealth:
        """Check everything now. If AT_ONCE checks are running already, return the result of the newest."""
        if len(self._running) < AT_ONCE:
            self._running.append(task := asyncio.create_task(self._check()))
            task.add_done_callback(self._running.remove)
        return await asyncio.shield(self._running[-1])

    async def _check(self) -> HostHealth:
        spec = self._spec()
        began = time.monotonic()
        if spec is None:
            return HostHealth()
        reported = self._report.last_conditions
        grace = self._report.grace
        found, tunnel = await asyncio.gather(
            host_checks.check_host(spec, self._probes(spec), reported, self._host.root, grace), self._tunnel(spec)
        )
        found = replace(found, checks=(*tunnel, *found.checks), spare_bytes=spare_bytes(self._host.root))
        self._record(spec, began, found.conditions, found.checks)
        return found

    async def check(self) -> None:
        host = self._host
        spec = self._spec()
        began = time.monotonic()
        before = self._found
        if spec is None or not spec.reaches("node"):
            return
        runtimes, checks = await host_checks.check_cheaply(
            spec, self._probes(spec), before, host.root, self._report.grace
        )
        self._record(spec, began, runtimes, (*await self._tunnel(spec), *checks))
        is_doubtful = await host_checks.lacks_proxy(spec) or not await connectivity.pods_reach_dns(host, spec)
        slower = min(2 * self._pause, CHECK_INTERVAL_S) if before or self._doubtful_since else RETRY_S
        self._pause = slower if self._found or is_doubtful else CHECK_INTERVAL_S
        self.interval_s = _jittered(self._pause)
        self._doubtful_since = (self._doubtful_since or time.time()) if is_doubtful else 0.0
        self._report.publish(doubtful_since=self._doubtful_since)

    def forget(self) -> None:
        self._report.publish(checks=self._found or None)

    async def _tunnel(self, spec: NodeSpec) -> tuple[Check, ...]:
        """Its results come first, because they explain failures of cluster DNS."""
        return await tunnel_peers.check_tunnel(self._host, spec.node.address) if spec.reaches("node") else ()

    def _record(self, spec: NodeSpec, began: float, conditions: Sequence[Condition], checks: Sequence[Check]) -> None:
        if began < self._began or not spec.reaches("node"):  # a slow check must not replace a later one
            return
        bad = [condition for condition in conditions if not condition.ok and condition.name in host_checks.RUNTIMES]
        runtimes = [findings.HEALTH_UNKNOWN.check(f"{each.name}: {each.message}") for each in bad if each.unknown]
        if failed := [f"{each.name}: {each.message}" for each in bad if each.failed]:
            runtimes.append(findings.RUNTIME_UNHEALTHY.check("; ".join(failed)))
        self._began = began
        self._found = (*runtimes, *checks)
        self._report.publish(checks=self._found)
