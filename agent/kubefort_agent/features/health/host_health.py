"""Check this host about once a minute, so that `kfctl status` need not ask every host of a large fleet."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Sequence

from kubefort import findings
from kubefort.errors import KubefortError, describe
from kubefort.model.health import CHECK_INTERVAL_S, HostHealth
from kubefort.model.spec import NodeSpec
from kubefort.model.status import Check, Condition
from msgspec.structs import replace

from kubefort_agent.core.components.probes import Probe
from kubefort_agent.core.reconcile.report import Report
from kubefort_agent.features.health import connectivity, host_checks, tunnel_peers
from kubefort_agent.features.health.disks import spare_bytes
from kubefort_agent.system import Host

RETRY_S = 10.0
"""The first pause after a start or a new error. It doubles up to CHECK_INTERVAL_S."""
AT_ONCE = 2
"""The most requested checks that run at a time. Each takes threads and subprocesses from a host that may be busy."""


class HealthWatch:
    """Keeps the result of the newest check, periodic or requested, in the status. Only a change is sent at once."""

    def __init__(
        self,
        report: Report,
        spec: Callable[[], NodeSpec | None],
        probes: Callable[[NodeSpec], Sequence[Probe]],
        host: Host,
    ) -> None:
        self._report, self._spec, self._probes, self._host = report, spec, probes, host
        self._began = 0.0
        self._found: tuple[Check, ...] | None = None
        self._running: list[asyncio.Task[HostHealth]] = []

    async def check(self) -> HostHealth:
        """Check everything now. If AT_ONCE checks are running already, return the result of the newest."""
        if len(self._running) < AT_ONCE:
            self._running.append(task := asyncio.create_task(self._check()))
            task.add_done_callback(self._running.remove)
        return await asyncio.shield(self._running[-1])

    async def _check(self) -> HostHealth:
        spec, began = self._spec(), time.monotonic()
        if spec is None:
            return HostHealth()
        reported, grace = self._report.status().conditions, self._report.grace
        found, tunnel = await asyncio.gather(
            host_checks.check_host(spec, self._probes(spec), reported, self._host.root, grace), self._tunnel(spec)
        )
        found = replace(found, checks=(*tunnel, *found.checks), spare_bytes=spare_bytes(self._host.root))
        self._record(spec, began, found.conditions, found.checks)
        return found

    async def run(self) -> None:
        """Check periodically until cancelled. The pauses are random, so that the hosts of a fleet do not keep step."""
        pause, is_doubtful = RETRY_S, False
        while True:
            await asyncio.sleep(random.uniform(0.75, 1.0) * pause)  # noqa: S311 - jitter
            spec, began, before = self._spec(), time.monotonic(), self._found
            if spec is None or not spec.reaches("node"):
                continue
            was_doubtful = is_doubtful
            try:
                runtimes, checks = await host_checks.check_cheaply(
                    spec, self._probes(spec), before, self._host.root, self._report.grace
                )
                checks = (*await self._tunnel(spec), *checks)
                is_doubtful = await host_checks.lacks_proxy(spec) or not await connectivity.pods_reach_dns(
                    self._host, spec
                )
            except (KubefortError, OSError) as error:  # the agent must keep managing the host
                runtimes, checks = (), (findings.CHECK_FAILED.check(describe(error)),)
            self._record(spec, began, runtimes, checks)
            self._report.doubt(is_doubtful=is_doubtful)
            slower = min(2 * pause, CHECK_INTERVAL_S) if before or was_doubtful else RETRY_S
            pause = slower if self._found or is_doubtful else CHECK_INTERVAL_S

    async def _tunnel(self, spec: NodeSpec) -> tuple[Check, ...]:
        """Its results come first, because they explain failures of cluster DNS."""
        return await tunnel_peers.check_tunnel(self._host, spec.node.address) if spec.reaches("node") else ()

    def _record(self, spec: NodeSpec, began: float, conditions: Sequence[Condition], checks: Sequence[Check]) -> None:
        if began < self._began or not spec.reaches("node"):  # a slow check must not replace a later one
            return
        bad = [each for each in conditions if not each.ok and each.name in host_checks.RUNTIMES]
        runtimes = [findings.TIMED_OUT.check(f"{each.name}: {each.message}") for each in bad if each.unknown]
        if failed := [f"{each.name}: {each.message}" for each in bad if each.failed]:
            runtimes.append(findings.RUNTIME_UNHEALTHY.check("; ".join(failed)))
        self._began, self._found = began, (*runtimes, *checks)
        self._report.health(self._found)
