"""Phases that move hosts through the steps of a key rotation: accept, use and drop.

Each does nothing if no rotation is in progress, which happens if the rotation ended before its journal was updated.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import ClassVar

import msgspec
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model.keys import STEPS, Key, KeyStep, restarted_for

from kubefort_coordinator.cluster.batched_updates import in_batches
from kubefort_coordinator.cluster.health import host_health
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.key_versions import has_reached_step
from kubefort_coordinator.desired.render import reaches
from kubefort_coordinator.engine.phase import DONE, Outcome, Phase, Wait, wait_concurrently, wait_for_all
from kubefort_coordinator.phases.restart import now
from kubefort_coordinator.util.text import format_names

POLL_INTERVAL_S = 1.0

STEP_TITLES: dict[KeyStep, str] = {
    "accept": "Trust the new keys",
    "use": "Switch to the new keys",
    "drop": "Stop trusting the old keys",
}


@dataclass(frozen=True)
class ApplyKeyStep(Phase):
    """Apply a step on a control-plane host, and wait until its components use the keys and are healthy."""

    step: KeyStep = "accept"
    name: ClassVar[str] = "apply-key-step"

    @property
    def title(self) -> str:
        return f"{STEP_TITLES[self.step]} on {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        rotation, host = coordinator.records.require_cluster().rotation, coordinator.records.require_host(self.host)
        if rotation is None:
            return DONE
        if not has_reached_step(host, self.step):
            stops = "etcd" if "etcd" in rotation.keys else "kube-apiserver"
            if wait := await host_health.may_stop(coordinator, self.host, stops):
                return Wait(wait, POLL_INTERVAL_S)
            _apply_step(coordinator, self.host, self.step, rotation.keys)
        return wait_for_all([await host_health.keys_applied(coordinator, self.host)], POLL_INTERVAL_S)


def _apply_step(coordinator: Coordinator, name: str, step: KeyStep, keys: Iterable[Key]) -> None:
    """Set the host's step, and restart the components that read the keys only at startup."""
    running = run_modes(coordinator.publisher.spec(name))
    due = [component for component in restarted_for(keys) if component in running]
    restarts = {**coordinator.records.require_host(name).restarts, **dict.fromkeys(due, now(coordinator))}
    coordinator.publisher.update_host(name, key_step=step, restarts=restarts)


@dataclass(frozen=True)
class ApplyKeyStepOnWorkers(Phase):
    """Apply a step on all workers at once. Only the kubelet restarts, which does not affect pods."""

    step: KeyStep = "accept"
    hosts: tuple[str, ...] = ()
    finished: set[str] = field(default_factory=set, init=False, compare=False, repr=False)
    name: ClassVar[str] = "apply-key-step-on-workers"

    @property
    def title(self) -> str:
        return f"{STEP_TITLES[self.step]} on {format_names(self.hosts)}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        rotation = coordinator.records.require_cluster().rotation
        if rotation is None:
            return DONE
        due = [name for name in self.hosts if not has_reached_step(coordinator.records.require_host(name), self.step)]
        await in_batches(coordinator, due, lambda name: _apply_step(coordinator, name, self.step, rotation.keys))
        return await wait_concurrently(self.hosts, partial(host_health.keys_applied, coordinator), self.finished)


@dataclass(frozen=True)
class RecordKeyStep(Phase):
    """Record that every host has applied the step. It now also applies to the coordinator and to hosts that join."""

    step: KeyStep = "accept"
    name: ClassVar[str] = "record-key-step"

    @property
    def title(self) -> str:
        return f"Record that all hosts have applied the {self.step} step"

    async def run(self, coordinator: Coordinator) -> Outcome:
        rotation = coordinator.records.require_cluster().rotation
        if rotation is not None and STEPS.index(rotation.done) < STEPS.index(self.step):
            changed = msgspec.structs.replace(rotation, done=self.step, done_at=coordinator.clock())
            with coordinator.publisher.transaction():
                coordinator.publisher.update_cluster(rotation=changed)
                for host in coordinator.records.hosts():  # includes hosts that have not finished joining
                    if reaches(host, "node") and not has_reached_step(host, self.step):
                        _apply_step(coordinator, host.name, self.step, rotation.keys)
                    coordinator.publisher.update_host(host.name, key_step=self.step)
        return DONE


@dataclass(frozen=True)
class FinishKeyStep(Phase):
    """Allow a later operation to start the next step. This prevents dropping a key that a Secret still needs."""

    step: KeyStep = "accept"
    name: ClassVar[str] = "finish-key-step"

    @property
    def title(self) -> str:
        return f"Finish the {self.step} step"

    async def run(self, coordinator: Coordinator) -> Outcome:
        rotation = coordinator.records.require_cluster().rotation
        if rotation is not None and rotation.done == self.step:
            coordinator.publisher.update_cluster(rotation=msgspec.structs.replace(rotation, finished=self.step))
        return DONE


@dataclass(frozen=True)
class CompleteRotation(Phase):
    """Make the new key versions current. The old keys stay on the coordinator's disk, but are no longer trusted."""

    name: ClassVar[str] = "complete-rotation"

    @property
    def title(self) -> str:
        return "Complete the key rotation"

    async def run(self, coordinator: Coordinator) -> Outcome:
        record = coordinator.records.require_cluster()
        if record.rotation is not None:
            newer = {key: record.key_versions.get(key, 1) + 1 for key in record.rotation.keys}
            with coordinator.publisher.transaction():
                for host in coordinator.records.hosts():
                    coordinator.publisher.update_host(host.name, key_step="")
                coordinator.publisher.update_cluster(key_versions={**record.key_versions, **newer}, rotation=None)
            coordinator.events.record("", "KeysRotated", f"rotated keys: {', '.join(record.rotation.keys)}")
        return DONE
