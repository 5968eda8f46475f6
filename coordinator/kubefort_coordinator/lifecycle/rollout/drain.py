"""Phases that cordon, uncordon and drain a node."""

from dataclasses import dataclass, field
from typing import ClassVar

import msgspec
from kubefort.errors import Refused
from kubefort.model.operations.operation import DrainSettings

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase, Wait
from kubefort_coordinator.lifecycle.hosts import etcd_members
from kubefort_coordinator.lifecycle.rollout import cordon as cordons
from kubefort_coordinator.lifecycle.rollout import pod_uptime, pods_gate
from kubefort_coordinator.lifecycle.rollout.cordon_record import CORDON
from kubefort_coordinator.lifecycle.rollout.evict import Eviction

POLL_INTERVAL_S = 0.5


@dataclass(frozen=True)
class CordonNode(Phase):
    """Mark a node as unschedulable until an operator uncordons it."""

    name: ClassVar[str] = "cordon-node"

    @property
    def title(self) -> str:
        return f"Cordon node {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        return await _set_cordoned(coordinator, self.host, unschedulable=True)


@dataclass(frozen=True)
class UncordonNode(Phase):
    """Mark a node as schedulable."""

    name: ClassVar[str] = "uncordon-node"

    @property
    def title(self) -> str:
        return f"Uncordon node {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        return await _set_cordoned(coordinator, self.host, unschedulable=False)


async def _set_cordoned(coordinator: Coordinator, name: str, *, unschedulable: bool) -> Outcome:
    """Cordon or uncordon a node. The request overrides the earlier state that a running operation would restore."""
    cordon = CORDON.of(coordinator.records.require_host(name))
    if cordon is not None:
        cordon = msgspec.structs.replace(cordon, was_cordoned=unschedulable, keep=False, needs=())
        coordinator.publisher.update_part(name, CORDON, cordon)
    node_exists = await cordons.set_unschedulable(coordinator, name, unschedulable=unschedulable)
    if not node_exists:
        raise Refused(f"node {name} not found", "run `kubectl get nodes` to list the nodes")
    return DONE


@dataclass(frozen=True)
class DrainNode(Phase):
    """Cordon a node and evict its pods through the Eviction API. The node stays cordoned."""

    settings: DrainSettings = field(default_factory=DrainSettings)
    name: ClassVar[str] = "drain-node"
    deadline: ClassVar[float] = 86400.0

    @property
    def title(self) -> str:
        return f"Drain node {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        eviction = Eviction(coordinator, self.host, self.settings, keep_cordon=True)

        async def attempt() -> str | None:
            # If the cordon is refused here, `eviction.step` tries again and reports that.
            await cordons.hold(coordinator, self.host, keep=True)
            if wait := await feature.prepare(coordinator, hooks.PlannedDrain((self.host,), self.settings)):
                return wait
            return await eviction.step()

        if wait := await eviction.with_deadline(attempt()):
            return Wait(wait, POLL_INTERVAL_S)
        await cordons.release(coordinator, self.host)
        return DONE


async def vacate(
    coordinator: Coordinator, name: str, settings: DrainSettings, *, ends_pods: bool = False
) -> str | None:
    """Cordon and drain a node in a rollout. Return what to wait for, or None. Raises like `Eviction.step`.

    The only node is left as it is: a drain would just stop its pods for longer, including those that the node needs to
    become Ready or to be uncordoned, such as the operator of a network plugin or an admission webhook.
    """
    settings = pods_gate.with_ignored_workloads(settings, pods_gate.settings(coordinator))
    eviction = Eviction(coordinator, name, settings, in_rollout=True, ends_pods=ends_pods)
    return await eviction.with_deadline(_attempt_vacate(coordinator, name, eviction))


async def _attempt_vacate(coordinator: Coordinator, name: str, eviction: Eviction) -> str | None:
    """Advance the drain of `vacate` as far as possible. Return what to wait for, or None if the host may be changed.

    Each `eviction.step` evicts pods, except those whose UIDs it is given. The uptime check (see `pod_uptime`)
    waits until the pods that have moved to a changed host have run for a while.
    """
    settings = eviction.settings
    if wait := await feature.prepare(coordinator, hooks.PlannedDrain((name,), settings, maintenance=True)):
        return wait
    if await cordons.is_only_node(coordinator):
        return None

    # Pods that cannot move stay until those that have moved have passed the uptime check.
    if kept_uids := await pod_uptime.kept_pods(coordinator, name, settings):
        if wait := await eviction.step(kept_uids):
            return wait
        if wait := await pod_uptime.wait(coordinator, name, settings):
            return wait
        pod_uptime.release_kept_pods(coordinator, name)

    if wait := await eviction.step():
        return wait
    return await pod_uptime.wait(coordinator, name, settings)


async def drain_host(
    coordinator: Coordinator, name: str, settings: DrainSettings, *, ends_pods: bool = False
) -> str | None:
    """Cordon and drain the node, and prepare its etcd member to stop. Return what to wait for, or None when done."""
    wait = await vacate(coordinator, name, settings, ends_pods=ends_pods)
    host = coordinator.records.require_host(name)
    if wait:
        return wait
    if host.etcd is None:
        return None
    # The quorum is checked last, because the drain may take hours.
    return await etcd_members.prepare_stop(coordinator, host)
