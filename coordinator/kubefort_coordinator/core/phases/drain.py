"""Phases that cordon, uncordon and drain a node."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar

import msgspec
from kubefort.errors import Refused
from kubefort.model.operation import DrainSettings

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.checks import etcd_members
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase, Wait
from kubefort_coordinator.core.phases import cordon as cordons

POLL_INTERVAL_S = 0.5


@dataclass(frozen=True)
class CordonNode(Phase):
    """Mark a node as unschedulable until an operator uncordons it."""

    name: ClassVar[str] = "cordon-node"

    @property
    def title(self) -> str:
        return f"Cordon node {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        return await _set_cordoned(coordinator, self.host, True)


@dataclass(frozen=True)
class UncordonNode(Phase):
    """Mark a node as schedulable."""

    name: ClassVar[str] = "uncordon-node"

    @property
    def title(self) -> str:
        return f"Uncordon node {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        return await _set_cordoned(coordinator, self.host, False)


async def _set_cordoned(coordinator: Coordinator, name: str, unschedulable: bool) -> Outcome:
    """Cordon or uncordon a node. The request overrides the earlier state that a running operation would restore."""
    cordon = coordinator.records.require_host(name).cordon
    if cordon is not None:
        coordinator.publisher.update_host(
            name, cordon=msgspec.structs.replace(cordon, was_cordoned=unschedulable, keep=False, needs=())
        )
    if not await cordons.set_unschedulable(coordinator, name, unschedulable):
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
        await cordons.hold(coordinator, self.host, keep=True)
        wait = await feature.prepare(coordinator, hooks.Drain((self.host,), self.settings))
        if wait := wait or await cordons.evict_pods(coordinator, self.host, self.settings):
            return Wait(wait, POLL_INTERVAL_S)
        await cordons.release(coordinator, self.host)
        return DONE


async def drain_host(coordinator: Coordinator, name: str, settings: DrainSettings) -> str:
    """Cordon and drain the node, and prepare its etcd member to stop. Return what to wait for, or "" when done."""
    wait = await cordons.vacate(coordinator, name, settings)
    host = coordinator.records.require_host(name)
    if not wait and host.etcd is not None:  # after the drain, which may take hours
        wait = await etcd_members.prepare_stop(coordinator, host)
    return wait
