"""Cordon nodes during an operation, and restore their previous schedulability afterwards."""

import asyncio
import contextlib
from collections import defaultdict
from dataclasses import dataclass, field
from math import inf

from kubefort.errors import KubefortError
from kubefort.system import log
from msgspec.structs import replace

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.engine.phase import Paused
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.core.util.timers import Purpose
from kubefort_coordinator.lifecycle.rollout import pods_gate, records
from kubefort_coordinator.lifecycle.rollout.cordon_record import CORDON, Cordon, needed_steps

LOG = log.get("cordons")
RETRY_INTERVAL_S = 5.0
BATCH_DELAY_S = 0.1
_DRAIN_TIMERS: tuple[Purpose, ...] = ("drain", "drain-api", "drain-overtime", "long-drain", "no-node", "moved-pods")
"""The timers of a node that end with its drain."""
_CORDON_TIMERS: tuple[Purpose, ...] = ("service-addresses", "detach", "pods-work")
"""The timers of a node that end only when it is released."""


@dataclass
class DrainProgress:
    """What this coordinator has seen of one drain. A new one finds it out again.

    Attributes:
        next_attempt: The earliest time for the next attempt, in monotonic seconds; at first, at once.
        wait: What the last attempt was left to wait for, or None.
        refused: The UIDs of the pods whose last eviction was refused.
        leaving: The UIDs of the pods that this drain removes. Other drains must not count on them, even if they have
            read them as ready a moment ago.
        newest_ready_pod: When the newest ready pod of the workloads that hold the drain was created, or None.
        kept_pods: Whether the last attempt had to leave some pods.
        is_cordon_refused: Whether the last attempt could not cordon the node.
    """

    next_attempt: float = -inf
    wait: str | None = None
    refused: set[str] = field(default_factory=set)
    leaving: set[str] = field(default_factory=set)
    newest_ready_pod: str | None = None
    kept_pods: bool = False
    is_cordon_refused: bool = False


class Drains(defaultdict[str, DrainProgress]):
    """The drains in progress, by host."""

    def __init__(self) -> None:
        super().__init__(DrainProgress)


@dataclass
class RefusedUncordons:
    """The nodes that the running rollout cannot uncordon: those that it still waits for, and those that it has left."""

    awaited: set[str] = field(default_factory=set)
    left: set[str] = field(default_factory=set)


def forget_drain(coordinator: Coordinator, name: str) -> None:
    """Forget the progress and the timers of a host's drain."""
    coordinator.memory(Drains).pop(name, None)
    for purpose in _DRAIN_TIMERS:
        coordinator.timers.reset(purpose, name)


def forget_stopped_drains(coordinator: Coordinator) -> None:
    """Forget the drains of operations that have ended. The next drain of a node lists its pods again."""
    busy_hosts = {name for operation in coordinator.records.running() for name in operation.hosts}
    for host in coordinator.records.hosts():
        if host.name in busy_hosts:
            continue
        forget_drain(coordinator, host.name)
        if record := CORDON.of(host):
            coordinator.publisher.update_part(host.name, CORDON, replace(record, start=None))


async def set_unschedulable(coordinator: Coordinator, name: str, *, unschedulable: bool) -> bool:
    """Cordon or uncordon a node. Returns False if it does not exist. Raises the API client's errors."""
    is_cordoned = await _is_cordoned(coordinator, name)
    if is_cordoned is None:
        return False
    if is_cordoned != unschedulable:
        value = True if unschedulable else None  # in a merge patch, None removes the field
        await coordinator.kubernetes().patch_node(name, {"spec": {"unschedulable": value}})
    return True


async def _is_cordoned(coordinator: Coordinator, name: str) -> bool | None:
    """Return whether a node is cordoned, or None if it does not exist."""
    node = await coordinator.kubernetes().get("Node", name)
    return None if node is None else bool((node.get("spec") or {}).get("unschedulable"))


async def hold(coordinator: Coordinator, name: str, *, keep: bool = False) -> str | None:
    """Record whether a node is already cordoned, then cordon it. Return why that failed, or None.

    With `keep`, `release` leaves it cordoned. Raises the API client's errors if the node cannot be read.
    """
    is_cordoned = await _is_cordoned(coordinator, name)
    record = CORDON.of(coordinator.records.require_host(name))
    if record is None:
        record = Cordon(was_cordoned=bool(is_cordoned), keep=keep)
        coordinator.publisher.update_part(name, CORDON, record)
    elif keep and not record.keep:
        record = replace(record, keep=True)
        coordinator.publisher.update_part(name, CORDON, record)
    is_node_missing = is_cordoned is None
    if is_node_missing or is_cordoned:
        return None
    try:
        await coordinator.kubernetes().patch_node(name, {"spec": {"unschedulable": True}})
    except KubefortError as error:
        return error.message
    with coordinator.publisher.transaction():
        # If the node was uncordoned during its drain, the pods that came meanwhile must leave too. Without `start`,
        # the drain lists the node's pods again.
        coordinator.publisher.update_part(name, CORDON, replace(record, start=None))
        coordinator.events.record(name, "Cordoned", f"node {name} was cordoned")
    return None


async def release(coordinator: Coordinator, name: str) -> None:
    """Restore the schedulability that a node had before `hold`. Raises the API client's errors."""
    forget_drain(coordinator, name)
    for purpose in _CORDON_TIMERS:
        coordinator.timers.reset(purpose, name)
    host = coordinator.records.host(name)
    record = CORDON.of(host) if host else None
    if record is None:
        return
    needs_uncordon = record.is_temporary and await _is_cordoned(coordinator, name)
    if needs_uncordon:
        await coordinator.kubernetes().patch_node(name, {"spec": {"unschedulable": None}})
    with coordinator.publisher.transaction():
        if needs_uncordon:
            coordinator.events.record(name, "Uncordoned", f"node {name} was uncordoned")
        coordinator.publisher.update_part(name, CORDON, None)


async def release_in_rollout(coordinator: Coordinator, name: str) -> str | None:
    """Release a node. Return what to wait for, or None. Raises Paused if that fails for the timeout of the drain."""
    refused = coordinator.memory(RefusedUncordons)
    if name in refused.left:
        return None
    try:
        await release(coordinator, name)
    except KubefortError as error:
        return _handle_refused_uncordon(coordinator, name, error)
    refused.awaited.discard(name)
    return None


def _handle_refused_uncordon(coordinator: Coordinator, name: str, error: KubefortError) -> str | None:
    """Return what to wait for until the drain's timeout. After it, raise Paused or leave the node cordoned."""
    settings = pods_gate.drain_settings(coordinator)
    wait = f"the API server to accept the uncordon of {name} ({error.message})"
    refused = coordinator.memory(RefusedUncordons)
    if name not in refused.awaited:
        refused.awaited.add(name)
        coordinator.timers.reset("uncordon", name)
    if coordinator.timers.elapsed("uncordon", name) < settings.timeout_s:
        return wait

    refused.awaited.remove(name)
    if settings.on_timeout != "stop":
        # The controller `cordons` tries again when the rollout has ended.
        refused.left.add(name)
        coordinator.events.record(name, "UncordonFailed", f"node {name} stays cordoned: {error.message}", warning=True)
        return None
    hint = "repair the webhook or change the policy; then resume"
    if not settings.scheduled:
        hint += "\nto leave the node cordoned until then, re-run the command with --on-drain-timeout=ignore"
    raise Paused(f"timed out after {settings.timeout_s:.0f} s waiting for {wait}", hint)


async def return_to_service(coordinator: Coordinator, name: str) -> str | None:
    """Uncordon a host that a rollout has changed. Return what to wait for, or None.

    A host that passed a connectivity check before its change stays cordoned until it has passed that check again.
    """
    is_checked_afterwards = name in records.running(coordinator).passed_steps
    if is_checked_afterwards:
        return await feature.prepare(coordinator, hooks.ReturnToService(name))
    return await release_in_rollout(coordinator, name)


async def is_only_node(coordinator: Coordinator) -> bool:
    """Return whether the cluster has one node, so that its pods cannot move. Nodes that joined with kubeadm count."""
    return len(coordinator.hosts.members()) == 1 and len(await coordinator.kubernetes().list("Node")) == 1


async def release_leftovers(coordinator: Coordinator) -> None:
    """Release the hosts of the running rollout that are still cordoned since a pause. Call it between two batches."""
    rollout = records.running_operation(coordinator)
    if rollout is None:
        return
    names = set(rollout.hosts) - coordinator.memory(RefusedUncordons).left
    for operation in coordinator.records.running():
        if operation.state.id != rollout.state.id:
            names.difference_update(operation.hosts)
    for host in coordinator.records.hosts():
        if CORDON.of(host) is not None and host.name in names and not is_away(coordinator, host):
            with contextlib.suppress(KubefortError):  # its drain follows, so it may as well stay cordoned
                await release(coordinator, host.name)


def temporary_cordons(coordinator: Coordinator) -> set[str]:
    """Return the nodes that are cordoned only because an operation has stopped there."""
    records = {host.name: CORDON.of(host) for host in left_cordoned(coordinator)}
    return {name for name, record in records.items() if record and record.is_temporary}


def orphaned(coordinator: Coordinator) -> list[str]:
    """Return the hosts that are still cordoned for an operation that is no longer running, and can be released."""
    return [host.name for host in left_cordoned(coordinator) if not is_away(coordinator, host)]


def left_cordoned(coordinator: Coordinator) -> list[HostRecord]:
    """Return the hosts that an operation has cordoned, and that no running operation works on.

    There are none while a restored state is unconfirmed, because its records may be outdated.
    """
    if coordinator.records.is_unconfirmed():
        return []
    busy_hosts = {name for operation in coordinator.records.running() for name in operation.hosts}
    return [host for host in coordinator.records.hosts() if CORDON.of(host) is not None and host.name not in busy_hosts]


def is_away(coordinator: Coordinator, host: HostRecord) -> bool:
    """Return whether a stopped rollout left the host down or unhealthy. Its node can be Ready nevertheless."""
    required_checks = needed_steps(host)
    if required_checks and not coordinator.connectivity.passes(host.name, required_checks):
        return True

    session = coordinator.sessions.session(host.name)
    observed_generation = session.status.observed_generation if session.status else 0
    is_being_changed = host.node_upgrade or host.attempt
    if is_being_changed and observed_generation < coordinator.publisher.generation(host.name):
        return True  # its kubelet may still restart

    is_rebooting = feature.absence(coordinator, host).reboot_step is not None
    if not is_rebooting:
        return False
    if not session.connections or session.status is None or not session.status.healthy:
        return True
    return bool(coordinator.sessions.not_converged(host.name, coordinator.publisher.generation(host.name)))


class Cordons(Controller):
    """Releases the nodes that a failed, aborted or paused operation left cordoned."""

    name = "cordons"
    interval_s = RETRY_INTERVAL_S
    _has_released_all = False

    def record_changed(self, kind: str, name: str) -> None:
        """Wake up only when an operation stops, because each check reads every host."""
        if kind == "operation":
            record = self._coordinator.records.operation(name)
            if record is None or record.state.status != "running":
                self.due.set()

    async def check(self) -> None:
        self._has_released_all = False
        for name in orphaned(self._coordinator):
            try:
                await release(self._coordinator, name)
            except KubefortError as error:  # the node is reported as cordoned, and must not hold up the others
                LOG.warning("cannot uncordon node", host=name, error=error.message)
        self._has_released_all = not left_cordoned(self._coordinator)

    async def idle(self) -> None:
        if self._has_released_all:
            await self.due.wait()
        await asyncio.sleep(BATCH_DELAY_S)
