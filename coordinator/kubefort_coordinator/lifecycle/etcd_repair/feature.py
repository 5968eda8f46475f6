"""What the repair of etcd adds to the core."""

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from kubefort.model import document
from kubefort.model.document import Document
from kubefort.model.reports.health import Finding
from kubefort.v1 import control_pb2 as wire

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.lifecycle.etcd_repair import decision, defragment, etcd_status, member_lists, rebuild, space


async def _needs_rebuild(coordinator: Coordinator) -> Document | None:
    return decision.member_to_rebuild(coordinator)


class EtcdRepair(Feature):
    operations = (rebuild.OPERATION_TYPE, defragment.OPERATION_TYPE)
    schedule = {
        defragment.OPERATION_TYPE.name: decision.needs_defragmentation,
        rebuild.OPERATION_TYPE.name: _needs_rebuild,
    }

    def calls(self, coordinator: Coordinator, runner: Runner) -> Mapping[str, Callable[..., Any]]:
        async def status(request: wire.GetEtcdStatusRequest, context: Any) -> wire.GetEtcdStatusResponse:
            return wire.GetEtcdStatusResponse(status=document.encode(await etcd_status.read(coordinator)))

        return {"GetEtcdStatus": status}

    async def findings(self, coordinator: Coordinator, hosts: Collection[str]) -> Sequence[Finding]:
        about_space, about_members = await asyncio.gather(space.check(coordinator), member_lists.check(coordinator))
        return about_space + [problem for problem in about_members if not problem.hosts or problem.host in hosts]
