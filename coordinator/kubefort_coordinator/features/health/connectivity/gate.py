"""The phases around a batch that require its pods to work afterwards as well as they did before."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import ClassVar

from kubefort.model.hosts.connectivity import Step
from kubefort.model.operations.operation import GateSettings
from kubefort.model.text import format_names
from msgspec.structs import replace

from kubefort_coordinator.core.agents.connectivity_results import NodeCheckResult
from kubefort_coordinator.core.checks import pods_gate
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import DONE, BatchPhase, Done, Outcome, Pause, Wait
from kubefort_coordinator.core.phases import cordon
from kubefort_coordinator.core.state.records.documents import OperationRecord
from kubefort_coordinator.features.health.connectivity import check, reporting

REUSE_S = 60.0
"""A node that was a peer in the check of the last batch is not checked again this soon."""
RETRY_S = 3.0
IN_BATCH_S = 60.0
"""How long a host is checked while others of its batch still change."""


def _running(coordinator: Coordinator) -> OperationRecord:
    """Return the running operation that has these phases. Two rollouts never run at the same time."""
    running = coordinator.records.running()
    return next(each for each in running if any(phase.name == RecordConnectivity.name for phase in each.state.phases))


@dataclass(frozen=True)
class RecordConnectivity(BatchPhase):
    """Record what works on a sample of `hosts` before they change. It never waits, and a resume keeps the record."""

    done: Callable[[str], bool] = field(default=lambda name: False, compare=False, repr=False)
    name: ClassVar[str] = "record-connectivity"

    @property
    def title(self) -> str:
        return f"Record what works for pods on {format_names(self.hosts)}"

    def unchanged(self, coordinator: Coordinator) -> tuple[str, ...]:
        return ()

    async def run(self, coordinator: Coordinator) -> Outcome:
        record = _running(coordinator)
        names = [name for name in self.hosts if not self.done(name)][: check.SAMPLE]
        if not names or record.worked.keys() & set(self.hosts):
            return DONE
        since = coordinator.monotonic() - min(REUSE_S, coordinator.clock() - record.state.created)
        known = reporting.current(coordinator)
        results = {name: known[name] for name in names if name in known and known[name].at > since}
        if len(results) < len(names):
            results = await check.run(coordinator, names, check.QUICK)
        worked = {name: results[name].worked if name in results else () for name in names}
        for name in names:  # an earlier rollout may have broken it
            if (held := coordinator.records.require_host(name).cordon) and held.needs:
                worked[name] = held.needs
        coordinator.records.put_operation(replace(_running(coordinator), worked=worked))
        slow = [
            name for name in names if name in results and any(fault.kind == "slow" for fault in results[name].faults)
        ]
        return Done(f"the check of {format_names(slow)} timed out, so later only its first steps count" if slow else "")


@dataclass
class _GateProgress:
    """When the phase began and when it checks again, in monotonic seconds, and what it waits for."""

    begun: float | None = None
    next: float = 0.0
    waits: str = ""


@dataclass(frozen=True)
class CheckConnectivity(BatchPhase):
    """Wait until all that worked on `hosts` works again, and uncordon them. A node that fails stays cordoned."""

    settings: GateSettings = field(default_factory=GateSettings)
    progress: _GateProgress = field(default_factory=_GateProgress, compare=False, repr=False)
    name: ClassVar[str] = "check-connectivity"
    deadline: ClassVar[float] = 30 * 86400.0
    guards: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return f"Check that pods work on {format_names(self.hosts)}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        progress = self.progress
        now = coordinator.monotonic()
        begun = progress.begun = now if progress.begun is None else progress.begun
        if now < progress.next:
            return Wait(progress.waits, progress.next - now)
        worked = {name: steps for name, steps in _running(coordinator).worked.items() if name in self.hosts}
        if not (wait := await _check(coordinator, worked)):
            return DONE
        now = coordinator.monotonic()
        progress.waits = wait
        progress.next = now + RETRY_S + (now - begun) / 10
        timeout_s = self.settings.timeout_s
        if not coordinator.memory(cordon.RefusedUncordons).awaited.isdisjoint(self.hosts):
            timeout_s += pods_gate.drain_settings(coordinator).timeout_s  # that wait ends with a hint of its own
        if now - begun < timeout_s:
            return Wait(wait, progress.next - now)
        return Pause(
            f"after {self.settings.timeout_s:.0f} s, still waiting for {wait}",
            f"run `kfctl doctor`, fix the problem, then run `kfctl operation resume {self.operation_id(coordinator)}`; "
            "to continue without this check, re-run the command with --ignore-gates connectivity\n"
            "a drained node stays cordoned until its pods work, or until you run `kfctl node uncordon`",
        )


async def release_in_batch(coordinator: Coordinator, name: str) -> str:
    """Uncordon a host that a rollout has changed, once its pods work. Return what to wait for, or "".

    That is left to CheckConnectivity, except in a larger batch, where the drain of another host may need this node.
    """
    worked = next((each.worked for each in coordinator.records.running() if name in each.worked), {})
    if len(worked) > 1 and coordinator.records.require_host(name).cordon:
        wait = await _check(coordinator, {name: worked[name]})
        if coordinator.timers.elapsed("pods-work", name, active=bool(wait)) < IN_BATCH_S:
            return wait
    return ""


async def _check(coordinator: Coordinator, worked: Mapping[str, tuple[Step, ...]]) -> str:
    """Return each of these hosts to service if its steps work. Return what to wait for, or "" if all do."""
    names = [name for name, steps in worked.items() if steps]
    results = await check.run(coordinator, names, check.OPERATION) if names else {}
    waits = [await _settle(coordinator, name, steps, results.get(name)) for name, steps in worked.items()]
    return next(filter(None, waits), "")


async def _settle(
    coordinator: Coordinator, name: str, needed: tuple[Step, ...], result: NodeCheckResult | None
) -> str | None:
    fault = result.broken(needed) if result else None
    if not needed or (result and not fault):
        return await cordon.release_in_rollout(coordinator, name)
    if fault and fault.step == "create":  # not the node's fault, and the webhook that fails may need this node
        await cordon.release_in_rollout(coordinator, name)
    elif (held := coordinator.records.require_host(name).cordon) is not None:
        coordinator.publisher.update_host(name, cordon=replace(held, needs=needed))
    if fault is None:
        return f"the agent and the node {name} to be healthy, and the API to respond"
    problem = reporting.problem({name: fault})
    return f"pods to work on {name} as they did before: {problem.message} ({problem.detail})"
