"""What the health checks add to the core."""

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any

from kubefort.model.reports.health import Finding

from kubefort_coordinator.core import hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import Phase
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.lifecycle.health import applications, overview, replacements, single_points, unfinished
from kubefort_coordinator.lifecycle.health.connectivity import gate
from kubefort_coordinator.lifecycle.health.phases import WaitForPods, final_check


class Health(Feature):
    controllers = (applications.Applications,)

    def calls(self, coordinator: Coordinator, runner: Runner) -> Mapping[str, Callable[..., Any]]:
        return {"GetOverview": overview.Overviews(coordinator, runner).get}

    def phases(self, coordinator: Coordinator, point: hooks.Point) -> Iterable[Phase]:
        match point:
            case hooks.Verify(settings, hosts, joining):
                return final_check(settings, hosts, joining=joining), WaitForPods(hosts=hosts, joining=joining)
            case hooks.BeforeBatch(hosts, done):
                return (gate.RecordConnectivity(hosts=hosts, done=done),)
            case hooks.AfterBatch(hosts):
                return (gate.CheckConnectivity(hosts=hosts, settings=point.gate),)
        return ()

    async def prepare(self, coordinator: Coordinator, step: hooks.Step) -> str | None:
        if isinstance(step, hooks.ReturnToService):
            return await gate.release_in_batch(coordinator, step.host)
        if isinstance(step, hooks.CheckPods):
            return await gate.check_and_release(coordinator, step.required)
        return None

    async def findings(self, coordinator: Coordinator, hosts: Collection[str]) -> Sequence[Finding]:
        unreplaceable_pods, single_point_problems = await asyncio.gather(
            replacements.check(coordinator), single_points.check(coordinator)
        )
        return (*unfinished.problems(coordinator), *unreplaceable_pods, *single_point_problems)
