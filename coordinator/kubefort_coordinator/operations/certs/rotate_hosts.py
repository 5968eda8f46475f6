"""Phases in which hosts take up another version of the cluster's keys: accept it, use it, drop the one before.

Each does nothing where no keys are replaced any more: then the rotation has ended, and only its journal lagged behind.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import ClassVar

import msgspec
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model.keys import STEPS, Key, KeyStep, restarted_for

from kubefort_coordinator.cluster import host_health
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.key_versions import has_reached_step
from kubefort_coordinator.engine.phase import DONE, Outcome, Phase, Wait, wait_concurrently, wait_for_all
from kubefort_coordinator.phases.restart import now
from kubefort_coordinator.util.text import format_names

POLL_INTERVAL_S = 1.0

WORDS: dict[KeyStep, str] = {
    "accept": "accept the new keys beside the old ones",
    "use": "use the new keys",
    "drop": "accept the new keys only",
}


@dataclass(frozen=True)
class ApplyKeyStep(Phase):
    """A control-plane host takes a step; done when all that reads the keys runs with them, and is well."""

    step: KeyStep = "accept"
    name: ClassVar[str] = "apply-key-step"

    @property
    def title(self) -> str:
        return f"Let {self.host} {WORDS[self.step]}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        rotation, host = coordinator.records.require_cluster().rotation, coordinator.records.require_host(self.host)
        if rotation is None:
            return DONE
        if not has_reached_step(host, self.step):
            stops = "etcd" if "etcd" in rotation.keys else "kube-apiserver"
            if wait := await host_health.may_stop(coordinator, self.host, stops):
                return Wait(wait, POLL_INTERVAL_S)
            _take(coordinator, self.host, self.step, rotation.keys)
        return wait_for_all([await host_health.keys_applied(coordinator, self.host)], POLL_INTERVAL_S)


def _take(coordinator: Coordinator, name: str, step: KeyStep, keys: Iterable[Key]) -> None:
    """Bring a host to a step, and have everything restarted there that reads the keys only at its start."""
    there = run_modes(coordinator.publisher.spec(name))
    due = [component for component in restarted_for(keys) if component in there]
    restarts = {**coordinator.records.require_host(name).restarts, **dict.fromkeys(due, now(coordinator))}
    coordinator.publisher.update_host(name, key_step=step, restarts=restarts)


@dataclass(frozen=True)
class ApplyKeyStepOnWorkers(Phase):
    """All workers take a step at once: only kubelet starts again, and pods do not notice that."""

    step: KeyStep = "accept"
    hosts: tuple[str, ...] = ()
    name: ClassVar[str] = "apply-key-step-on-workers"

    @property
    def title(self) -> str:
        return f"Let {format_names(self.hosts)} {WORDS[self.step]}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        rotation = coordinator.records.require_cluster().rotation
        if rotation is None:
            return DONE
        with coordinator.publisher.transaction():
            for name in self.hosts:
                if not has_reached_step(coordinator.records.require_host(name), self.step):
                    _take(coordinator, name, self.step, rotation.keys)
        return await wait_concurrently(host_health.keys_applied(coordinator, name) for name in self.hosts)


@dataclass(frozen=True)
class RecordKeyStep(Phase):
    """Every host has taken the step: who talks to all of them, and who joins, goes by it from now on."""

    step: KeyStep = "accept"
    name: ClassVar[str] = "record-key-step"

    @property
    def title(self) -> str:
        return f"Record that all hosts {WORDS[self.step]}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        rotation = coordinator.records.require_cluster().rotation
        if rotation is not None and STEPS.index(rotation.done) < STEPS.index(self.step):
            changed = msgspec.structs.replace(rotation, done=self.step, done_at=coordinator.clock())
            with coordinator.publisher.transaction():
                coordinator.publisher.update_cluster(rotation=changed)
                for host in coordinator.records.hosts():  # those left have no keys yet: they wait to join
                    coordinator.publisher.update_host(host.name, key_step=self.step)
        return DONE


@dataclass(frozen=True)
class FinishKeyStep(Phase):
    """Only from here on may another operation begin with the next step: no key is dropped that a Secret still needs."""

    step: KeyStep = "accept"
    name: ClassVar[str] = "finish-key-step"

    @property
    def title(self) -> str:
        return f"Record that the step {self.step} is finished"

    async def run(self, coordinator: Coordinator) -> Outcome:
        rotation = coordinator.records.require_cluster().rotation
        if rotation is not None and rotation.done == self.step:
            coordinator.publisher.update_cluster(rotation=msgspec.structs.replace(rotation, finished=self.step))
        return DONE


@dataclass(frozen=True)
class CompleteRotation(Phase):
    """The new version is the one that counts; the old one is kept on the coordinator's disk, and nobody accepts it."""

    name: ClassVar[str] = "complete-rotation"

    @property
    def title(self) -> str:
        return "Record that the old keys are gone"

    async def run(self, coordinator: Coordinator) -> Outcome:
        record = coordinator.records.require_cluster()
        if record.rotation is not None:
            newer = {key: record.key_versions.get(key, 1) + 1 for key in record.rotation.keys}
            with coordinator.publisher.transaction():
                for host in coordinator.records.hosts():
                    coordinator.publisher.update_host(host.name, key_step="")
                coordinator.publisher.update_cluster(key_versions={**record.key_versions, **newer}, rotation=None)
            coordinator.events.record("", "KeysRotated", f"replaced: {', '.join(record.rotation.keys)}")
        return DONE
