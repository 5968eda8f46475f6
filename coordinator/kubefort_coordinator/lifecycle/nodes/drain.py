"""The cordon, uncordon and drain operations."""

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
from kubefort_coordinator.core.state.records.documents import OperationRecord
from kubefort_coordinator.lifecycle.rollout.cordon import forget_stopped_drains
from kubefort_coordinator.lifecycle.rollout.drain import CordonNode, DrainNode, UncordonNode

READ_TIMEOUT_S = 2.0


def require_node(name: str, coordinator: Coordinator) -> None:
    """Raise Refused if the host has not joined the cluster."""
    if not coordinator.records.require_host(name).joined:
        raise Refused(f"{name} has not joined the cluster yet", "run `kfctl nodes` to check its state")


def require_staying(name: str, coordinator: Coordinator) -> None:
    """Raise Refused if the host has not joined the cluster, or is being removed from it."""
    require_node(name, coordinator)
    for operation in coordinator.records.operations():
        if operation.state.kind == "reset" and operation.state.status == "running" and name in operation.hosts:
            hint = f"wait for it to finish, or run `kfctl operation abort {operation.state.id}`"
            raise Refused(f"another operation is running: {operation.state.title} ({operation.state.id})", hint)


def _node_operation(
    name: str, needs: concurrency.Needs, phase: Callable[[NodeArguments], Phase]
) -> OperationType[NodeArguments]:
    """Return the type of an operation that runs a single phase on one node."""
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


CORDON = _node_operation("cordon", concurrency.CORDON, lambda arguments: CordonNode(arguments.host))
DRAIN = dataclasses.replace(
    _node_operation("drain", concurrency.DRAIN, lambda arguments: DrainNode(arguments.host, arguments.drain)),
    admission=Admission(check=_check_drain),
    preview=Preview(live_warnings=_blockers),
    lifecycle=Lifecycle(on_end=forget_stopped_drains),
)
UNCORDON = _node_operation("uncordon", concurrency.CORDON, lambda arguments: UncordonNode(arguments.host))


async def is_cordoned(coordinator: Coordinator, name: str) -> bool:
    """Return whether a node exists and is cordoned. Raises the client's errors, or TimeoutError."""
    node = await within(READ_TIMEOUT_S, coordinator.kubernetes().get("Node", name))
    return node is not None and bool((node.get("spec") or {}).get("unschedulable"))


async def abort_uncordoned(coordinator: Coordinator) -> None:
    """Abort each failed drain whose node is no longer cordoned, for example after `kubectl uncordon`."""
    records = coordinator.records

    async def abort_if_uncordoned(drain: OperationRecord) -> None:
        with contextlib.suppress(KubefortError, TimeoutError):  # the failure stays reported
            if await is_cordoned(coordinator, drain.hosts[0]):
                return
            if records.operation(drain.state.id) == drain:  # it may have been resumed meanwhile
                journal.update(records, drain, status="aborted", hint=journal.resume_hint(drain.state.id))

    operations = records.operations()
    failed_drains = []
    for operation in operations:
        is_failed_drain = operation.state.kind == DRAIN.name and operation.state.status == "failed"
        if is_failed_drain and operation.hosts and not journal.superseded_by(operation, operations):
            failed_drains.append(operation)
    await asyncio.gather(*(abort_if_uncordoned(drain) for drain in failed_drains))


class FailedDrains(Controller):
    """Aborts the failed drains whose nodes have been uncordoned, so that their findings end."""

    name = "failed-drains"
    delay_s = 10.0
    interval_s = 10.0

    async def check(self) -> None:
        await abort_uncordoned(self._coordinator)
