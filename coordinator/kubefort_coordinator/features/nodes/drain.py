"""The cordon, uncordon and drain operations."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import Callable

from kubefort.errors import KubefortError, Refused
from kubefort.kubeadm.upgrades import require_workload_patterns
from kubefort.model.operations.operation import Loss, NodeArguments
from kubefort.system.retry import within

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import concurrency, journal
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.engine.operation import Admission, Lifecycle, OperationType, Preview
from kubefort_coordinator.core.engine.phase import Phase
from kubefort_coordinator.core.phases.cordon import forget_stopped_drains
from kubefort_coordinator.core.phases.drain import CordonNode, DrainNode, UncordonNode
from kubefort_coordinator.core.state.records.documents import OperationRecord

READ_TIMEOUT_S = 2.0


def require_node(name: str, coordinator: Coordinator) -> None:
    """Raise Refused if the host has not joined the cluster."""
    if not coordinator.records.require_host(name).joined:
        raise Refused(f"{name} has not joined the cluster yet", "run `kfctl nodes` to check its state")


def require_staying(name: str, coordinator: Coordinator) -> None:
    """Raise Refused if the host has not joined the cluster, or is being removed from it."""
    require_node(name, coordinator)
    for each in coordinator.records.operations():
        if (each.state.kind, each.state.status) == ("reset", "running") and name in each.hosts:
            hint = f"wait for it to finish, or run `kfctl operation abort {each.state.id}`"
            raise Refused(f"another operation is running: {each.state.title} ({each.state.id})", hint)


def _kind(name: str, needs: concurrency.Needs, phase: Callable[[NodeArguments], Phase]) -> OperationType[NodeArguments]:
    return OperationType(
        name=name,
        arguments=NodeArguments,
        title=lambda arguments: f"{name.capitalize()} {arguments.host}",
        phases=lambda arguments, _: (phase(arguments),),
        hosts=lambda arguments: (arguments.host,),
        needs=needs,
        admission=Admission(check=lambda arguments, coordinator: require_staying(arguments.host, coordinator)),
    )


def _check_drain(arguments: NodeArguments, coordinator: Coordinator) -> None:
    require_workload_patterns(arguments.drain.ignored_workloads)
    require_staying(arguments.host, coordinator)


async def _blockers(arguments: NodeArguments, coordinator: Coordinator) -> tuple[str | Loss, ...]:
    return await feature.blockers(coordinator, hooks.PlannedDrain((arguments.host,), arguments.drain))


CORDON = _kind("cordon", concurrency.CORDON, lambda arguments: CordonNode(arguments.host))
DRAIN = dataclasses.replace(
    _kind("drain", concurrency.DRAIN, lambda arguments: DrainNode(arguments.host, arguments.drain)),
    admission=Admission(check=_check_drain),
    preview=Preview(live_warnings=_blockers),
    lifecycle=Lifecycle(on_end=forget_stopped_drains),
)
UNCORDON = _kind("uncordon", concurrency.CORDON, lambda arguments: UncordonNode(arguments.host))


async def abort_uncordoned(coordinator: Coordinator) -> None:
    """Abort each failed drain whose node is no longer cordoned, for example after `kubectl uncordon`."""
    records = coordinator.records

    async def check(record: OperationRecord) -> None:
        with contextlib.suppress(KubefortError, TimeoutError):  # the failure stays reported
            node = await within(READ_TIMEOUT_S, coordinator.kubernetes().get("Node", record.hosts[0]))
            cordoned = ((node or {}).get("spec") or {}).get("unschedulable")
            if not cordoned and records.operation(record.state.id) == record:  # it may have been resumed meanwhile
                journal.update(records, record, status="aborted", hint=journal.resume_hint(record.state.id))

    every = records.operations()
    failed = (each for each in every if (each.state.kind, each.state.status) == (DRAIN.name, "failed"))
    await asyncio.gather(*(check(each) for each in failed if each.hosts and not journal.superseded_by(each, every)))


class FailedDrains(Controller):
    """Ends the alert for such a drain without waiting for a health check."""

    name = "failed-drains"
    delay_s = interval_s = 30.0

    async def check(self) -> None:
        await abort_uncordoned(self._coordinator)
