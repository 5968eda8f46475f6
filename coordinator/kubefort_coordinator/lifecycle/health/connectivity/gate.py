"""The phases around a batch that require its pods to work afterwards as well as they did before."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import ClassVar

from kubefort.model.hosts.connectivity import Step
from kubefort.model.operations.operation import GateSettings
from kubefort.model.text import format_names
from msgspec.structs import replace

from kubefort_coordinator.core.agents.connectivity_results import NodeCheckResult
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Pause, Wait, operation_id
from kubefort_coordinator.lifecycle.health.connectivity import check, reporting
from kubefort_coordinator.lifecycle.rollout import cordon, pods_gate, records
from kubefort_coordinator.lifecycle.rollout.batch_phase import BatchPhase
from kubefort_coordinator.lifecycle.rollout.cordon_record import CORDON, needed_steps

REUSE_S = 60.0
"""A node that was a peer in the check of the last batch is not checked again this soon."""
RETRY_S = 3.0
IN_BATCH_S = 60.0
"""How long a host is checked while others of its batch still change."""


def _recent_results(coordinator: Coordinator, names: list[str]) -> dict[str, NodeCheckResult]:
    """Return the stored results of these nodes that are from the last REUSE_S, and from after the rollout began."""
    rollout = records.running_operation(coordinator)
    rollout_age_s = coordinator.clock() - rollout.state.created if rollout else 0.0
    cutoff = coordinator.monotonic() - min(REUSE_S, rollout_age_s)
    stored = reporting.current(coordinator)
    return {name: stored[name] for name in names if name in stored and stored[name].at > cutoff}


def _worked_before_earlier_rollout(coordinator: Coordinator, name: str) -> tuple[Step, ...]:
    """Return what worked on a host before a rollout that has left it cordoned or half changed; otherwise ()."""
    host = coordinator.records.require_host(name)
    if steps := needed_steps(host):
        return steps
    if host.attempt:
        for operation in reversed(coordinator.records.operations()):
            passed_steps = records.of(coordinator.records, operation.state.id).passed_steps
            if name in passed_steps:
                return passed_steps[name]
    return ()


@dataclass(frozen=True)
class RecordConnectivity(BatchPhase):
    """Record what works on a sample of `hosts` before they change. It never waits, and a resume keeps the record.

    The record is RolloutRecord.passed_steps. It holds one batch at a time, and CheckConnectivity requires the same
    steps afterwards. `done` says whether a host has already been changed.
    """

    done: Callable[[str], bool] = field(default=lambda name: False, compare=False, repr=False)
    name: ClassVar[str] = "record-connectivity"

    @property
    def title(self) -> str:
        return f"Record what works for pods on {format_names(self.hosts)}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        rollout = records.running(coordinator)
        names = [name for name in self.hosts if not self.done(name)][: check.SAMPLE]
        is_already_recorded = any(name in rollout.passed_steps for name in self.hosts)
        if not names or is_already_recorded:
            return DONE

        results = _recent_results(coordinator, names)
        if len(results) < len(names):
            results = await check.run(coordinator, names, check.QUICK)
        worked: dict[str, tuple[Step, ...]] = {}
        slow = []
        for name in names:
            result = results.get(name)
            # An earlier rollout may have broken the node.
            worked[name] = _worked_before_earlier_rollout(coordinator, name) or (result.worked if result else ())
            if result and any(fault.kind == "slow" for fault in result.faults):
                slow.append(name)
        records.update_running(coordinator, passed_steps=worked)
        return Done(f"the check of {format_names(slow)} timed out, so later only its first steps count" if slow else "")


@dataclass
class _GateProgress:
    """When the phase began and when it checks again, in monotonic seconds, and what it waits for."""

    began_at: float | None = None
    next_check_at: float = 0.0
    waiting_for: str = ""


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
        if progress.began_at is None:
            progress.began_at = now
        if now < progress.next_check_at:
            return Wait(progress.waiting_for, progress.next_check_at - now)
        passed_steps = records.running(coordinator).passed_steps
        worked = {name: steps for name, steps in passed_steps.items() if name in self.hosts}
        waiting_for = await check_and_release(coordinator, worked)
        if not waiting_for:
            return DONE

        now = coordinator.monotonic()
        elapsed_s = now - progress.began_at
        # The longer the problem lasts, the less often pods are started.
        pause_s = RETRY_S + elapsed_s / 10
        progress.waiting_for = waiting_for
        progress.next_check_at = now + pause_s
        timeout_s = self.settings.timeout_s
        # Waiting for an uncordon that was refused has its own timeout and hint, which must come first.
        if not coordinator.memory(cordon.RefusedUncordons).awaited.isdisjoint(self.hosts):
            timeout_s += pods_gate.drain_settings(coordinator).timeout_s
        if elapsed_s < timeout_s:
            return Wait(waiting_for, pause_s)
        return Pause(
            f"after {self.settings.timeout_s:.0f} s, still waiting for {waiting_for}",
            f"run `kfctl doctor`, fix the problem, then run `kfctl operation resume {operation_id()}`; "
            "to continue without this check, re-run the command with --ignore-gates connectivity\n"
            "a drained node stays cordoned until its pods work, or until you run `kfctl node uncordon`",
        )


async def release_in_batch(coordinator: Coordinator, name: str) -> str | None:
    """Uncordon a host that a rollout has changed, once its pods work. Return what to wait for, or None.

    This acts only in a batch of several hosts, where the drain of another host may need this node, and waits for at
    most IN_BATCH_S. Everything else is left to CheckConnectivity.
    """
    worked_in_batch = records.running(coordinator).passed_steps
    if (
        len(worked_in_batch) <= 1
        or name not in worked_in_batch
        or not CORDON.of(coordinator.records.require_host(name))
    ):
        return None
    waiting_for = await check_and_release(coordinator, {name: worked_in_batch[name]})
    waited_s = coordinator.timers.elapsed("pods-work", name, active=bool(waiting_for))
    return waiting_for if waited_s < IN_BATCH_S else None


async def check_and_release(coordinator: Coordinator, worked: Mapping[str, tuple[Step, ...]]) -> str | None:
    """Uncordon each host whose steps that `worked` work again. Return the first thing to wait for, or None."""
    names = [name for name, steps in worked.items() if steps]
    results = await check.run(coordinator, names, check.OPERATION) if names else {}
    waits = []
    for name, steps in worked.items():
        if waiting_for := await _release_or_hold(coordinator, name, steps, results.get(name)):
            waits.append(waiting_for)
    return waits[0] if waits else None


async def _release_or_hold(
    coordinator: Coordinator, name: str, needed: tuple[Step, ...], result: NodeCheckResult | None
) -> str | None:
    """Uncordon a node if the `needed` steps work, or else note them in its cordon. Return what to wait for, or None.

    `result` is None if the node could not be checked. If no pod can be created at all, the node is uncordoned,
    but the rollout still waits.
    """
    fault = result.broken(needed) if result else None
    has_passed = result is not None and fault is None
    if not needed or has_passed:
        return await cordon.release_in_rollout(coordinator, name)
    if fault and fault.step == "create":
        # That is not the node's fault, and the webhook that fails may need this node.
        await cordon.release_in_rollout(coordinator, name)
    else:
        node_cordon = CORDON.of(coordinator.records.require_host(name))
        if node_cordon is not None:
            coordinator.publisher.update_part(name, CORDON, replace(node_cordon, needs=needed))
    if fault is None:  # there is no result
        return f"the agent and the node {name} to be healthy, and the API to respond"
    problem = reporting.problem({name: fault})
    return f"pods to work on {name} as they did before: {problem.message} ({problem.detail})"
