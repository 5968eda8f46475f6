"""Carry out the drain of one node: cordon it, remove the pods that core.rules.drain allows, and keep its deadlines."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Awaitable, Collection
from dataclasses import dataclass
from typing import NoReturn

import msgspec
from kubefort.errors import KubefortError, Unavailable
from kubefort.model.operations.operation import DrainSettings, Split
from kubefort.model.operations.phases import current_position
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.settings.rollout_defaults import DRAIN_TIMEOUT_S

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.checks import pods_gate
from kubefort_coordinator.core.clients.kubernetes import drain as api_drain
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import Paused, Postponed
from kubefort_coordinator.core.phases import cordon
from kubefort_coordinator.core.rules import batches, drain, reader
from kubefort_coordinator.core.rules.drain import DrainDecision, DrainStart, Hold, HoldReason, NodeDrain
from kubefort_coordinator.core.rules.placement import Placement
from kubefort_coordinator.core.rules.view import PodView, View

RETRY_S = 2.0
"""The time between two attempts to evict the same pods. Each reads their workloads."""
NO_NODE_TIMEOUT_S = 20.0
"""The first half lets an ordinary drain finish. The second lets the scheduler notice what has changed."""
MAX_EXTENSION = 3
"""For this multiple of its timeout, the progress of a workload that a drain waits for counts as that of the drain."""
_NEED_CONSENT = (HoldReason.LAST_READY_POD, HoldReason.UNREAD_WORKLOAD)


@dataclass(frozen=True)
class Eviction:
    """The drain of the node `name`. Each call of `step` does what is possible without waiting.

    Attributes:
        in_rollout: A rollout returns the host to service afterwards. It pauses where another operation would fail.
        ends_pods: See NodeDrain.
        keep_cordon: The node stays cordoned when the operation ends.
    """

    coordinator: Coordinator
    name: str
    settings: DrainSettings
    in_rollout: bool = False
    ends_pods: bool = False
    keep_cordon: bool = False

    async def step(self, kept: Collection[str] = ()) -> str:
        """Return what to wait for, or "" if only the pods with the UIDs in `kept` have yet to leave.

        Raises KubefortError if a pod must not be evicted, or if the drain has timed out and cannot go on. In a rollout,
        raises Paused for a timeout, or Postponed if another host can go first. For Unavailable, see `with_deadline`.
        """
        if self._progress.kept_pods and not kept:
            self.coordinator.timers.reset("drain", self.name)  # the uptime check has used up the time
        self._progress.kept_pods = bool(kept)
        wait = await self._wait_before_cordon()
        wait = wait or await self._cordon()
        wait = wait or await feature.prepare(self.coordinator, hooks.Evict(self.name)) or ""
        return wait or await self._remove_pods(kept)

    async def with_deadline(self, attempt: Awaitable[str]) -> str:
        """Await one attempt at the whole drain, of which `step` is a part. Stop if the API stays unavailable."""
        try:
            wait = await attempt
        except Unavailable as error:
            if self.coordinator.timers.elapsed("drain-api", self.name) >= self.settings.timeout_s:
                self._stop(self._timed_out(f"the API server ({error.message})"), "run `kfctl doctor`; then resume")
            return error.message
        self.coordinator.timers.reset("drain-api", self.name)
        return wait

    @property
    def _progress(self) -> cordon.DrainProgress:
        return self.coordinator.memory(cordon.Drains)[self.name]

    @property
    def _elapsed_s(self) -> float:
        return self.coordinator.timers.elapsed("drain", self.name)

    async def _wait_before_cordon(self) -> str:
        """Leave a host in service for as long as a last ready pod would hold its drain anyway."""
        if not self.in_rollout or self.coordinator.records.require_host(self.name).cordon is not None:
            return ""
        progress = self._progress
        if self.coordinator.monotonic() < progress.next_attempt:
            return progress.wait
        api = self.coordinator.kubernetes()
        view = await reader.with_replicas(api, await reader.read_pods_on(api, self.name))
        holds = drain.holds_before_cordon(view, self.name, self.settings)
        if not holds:
            if progress.wait:
                self.coordinator.timers.reset("drain", self.name)
            progress.wait = ""
            return ""
        if self._elapsed_s >= self.settings.timeout_s:
            await self._stop_for_last_pods(holds, self._timed_out(_first([hold.what for hold in holds])))
        return self._wait([hold.what for hold in holds])

    async def _cordon(self) -> str:
        refusal = await cordon.hold(self.coordinator, self.name, keep=self.keep_cordon)
        was_refused = self._progress.is_cordon_refused
        self._progress.is_cordon_refused = refusal is not None
        if refusal is None:
            if was_refused:  # the pods have had none of their time yet
                self.coordinator.timers.reset("drain", self.name)
            return ""
        wait = f"the API server to accept the cordon of {self.name} ({refusal})"
        if self._elapsed_s < self.settings.timeout_s:
            return wait
        if self.settings.on_timeout == "stop":
            hint = "repair the webhook or change the policy; then resume"
            if not self.settings.scheduled:
                hint += "\nto go on without a drain, re-run the command with --on-drain-timeout=ignore"
            self._stop(self._timed_out(wait), hint)
        return ""

    async def _remove_pods(self, kept: Collection[str]) -> str:
        api = self.coordinator.kubernetes()
        progress = self._progress
        view = await reader.read_pods_on(api, self.name)
        start = self._recorded_start()
        is_resting = progress.wait != "" and self.coordinator.monotonic() < progress.next_attempt
        if is_resting and start is not None and any(start.lists(pod.uid) and pod.uid not in kept for pod in view.pods):
            return progress.wait
        view = await reader.with_replicas(api, view)
        if start is None:
            start = self._record_start(drain.begin(view, self.name))
        self._note_pods_left(view, start)

        # Nothing is awaited from here until the pods are marked as leaving, so two drains never count the same pod.
        view = drain.without_readiness(view, self._leaving_other_nodes())
        current = NodeDrain(self.name, self.settings, start, self.ends_pods, self._elapsed_s, kept, progress.refused)
        decision = drain.decide(view, current)
        require_evictable(self.name, decision.refusals, self.settings)
        if not decision.remove and not decision.holds:
            if self.ends_pods and not kept:
                progress.leaving.update(pod.uid for pod in view.pods_on(self.name))
            progress.wait = ""
            return ""

        refusals = await self._remove(
            decision.remove, delete=current.is_timed_out and self.settings.on_timeout == "delete"
        )
        waits = [f"pod {pod.full_name} to be evicted ({refusal})" for pod, refusal in refusals]
        waits += [hold.what for hold in decision.holds]
        if len(refusals) < len(decision.remove):
            self.coordinator.timers.reset("drain-overtime", self.name)
            waits += [f"pod {pod.full_name} to terminate" for pod in decision.remove if pod.uid not in progress.refused]
        if len(refusals) == len(decision.remove) or self.settings.on_timeout == "stop":
            await self._check_deadlines(view, decision, [pod for pod, _ in refusals], waits)
        return self._wait(waits)

    def _wait(self, waits: list[str]) -> str:
        self._progress.wait = _first(waits)
        self._progress.next_attempt = self.coordinator.monotonic() + RETRY_S
        return self._progress.wait

    def _recorded_start(self) -> DrainStart | None:
        record = self.coordinator.records.require_host(self.name).cordon
        return record.start if record else None

    def _record_start(self, start: DrainStart) -> DrainStart:
        record = self.coordinator.records.require_host(self.name).cordon
        if record is not None:
            self.coordinator.publisher.update_host(self.name, cordon=msgspec.structs.replace(record, start=start))
        return start

    def _note_pods_left(self, view: View, start: DrainStart) -> None:
        """Start the timeout again if a pod has left. What `on_timeout` removes is no progress."""
        if self._elapsed_s < self.settings.timeout_s or self.settings.on_timeout == "stop":
            left = sum(start.lists(pod.uid) for pod in view.pods_on(self.name))
            self.coordinator.timers.note_progress("drain", self.name, left)

    def _leaving_other_nodes(self) -> set[str]:
        others = self.coordinator.memory(cordon.Drains)
        return {uid for name, progress in others.items() if name != self.name for uid in progress.leaving}

    async def _remove(self, pods: list[PodView], *, delete: bool) -> list[tuple[PodView, str]]:
        """Evict or delete pods. Return each that stays, with the reason."""
        progress = self._progress
        progress.leaving.update(pod.uid for pod in pods)
        reasons = await api_drain.remove(self.coordinator.kubernetes(), [pod.full_name for pod in pods], delete=delete)
        refusals = [(pod, reasons[pod.full_name]) for pod in pods if pod.full_name in reasons]
        progress.refused = {pod.uid for pod, _ in refusals}
        progress.leaving -= progress.refused
        return refusals

    # Deadlines

    async def _check_deadlines(
        self, view: View, decision: DrainDecision, refused: list[PodView], waits: list[str]
    ) -> None:
        """Stop the drain if its time is over, or if only a node that does not exist could help."""
        last_pods = [hold for hold in decision.holds if hold.reason in _NEED_CONSENT]
        held = [*refused, *(hold.pod for hold in last_pods)]
        self._note_workload_progress(view, held)
        is_stuck = len(held) == len(decision.remove) + len(decision.holds)
        missing_node = await self._missing_node(view, held) if is_stuck else None
        lasted_s = self.coordinator.timers.elapsed("no-node", self.name, active=missing_node is not None)
        if lasted_s >= NO_NODE_TIMEOUT_S / 2:
            message = f"{missing_node}, so there is no use in waiting for {_first(waits)}"
            advice = "add or uncordon a node"
        elif self._is_overdue(decision):
            message = self._timed_out(_first(waits))
            advice = "add replicas"
        else:
            return
        if last_pods and not refused:
            await self._stop_for_last_pods(last_pods, message)
        self._stop(message, self._timeout_hint(advice, decision, refused))

    def _is_overdue(self, decision: DrainDecision) -> bool:
        if self._elapsed_s < self.settings.timeout_s:
            return False
        if self.settings.on_timeout == "ignore":
            return True
        if self.settings.on_timeout == "stop" and not self._removes_unfinished_pod(decision):
            return True
        # What is removed at the timeout needs time to terminate, and a last ready pod needs time to be replaced.
        grace_s = min(max((hold.pod.grace_s for hold in decision.holds), default=0.0), DRAIN_TIMEOUT_S)
        return self.coordinator.timers.elapsed("drain-overtime", self.name) > self.settings.timeout_s + grace_s

    def _removes_unfinished_pod(self, decision: DrainDecision) -> bool:
        pods = [*decision.remove, *(hold.pod for hold in decision.holds)]
        return self.settings.delete_unmanaged_pods and any(
            not pod.has_controller and not pod.keeps_running for pod in pods
        )

    def _note_workload_progress(self, view: View, held: list[PodView]) -> None:
        """Start the timeout again if a workload that holds the drain has a new ready pod, as in its rolling update."""
        progress = self._progress
        newest = drain.newest_ready_pod(view, held)
        is_patient = self.coordinator.timers.elapsed("long-drain", self.name) < MAX_EXTENSION * self.settings.timeout_s
        has_advanced = progress.newest_ready_pod != "" and newest > progress.newest_ready_pod
        if has_advanced and is_patient and self.settings.on_timeout == "stop":
            self.coordinator.timers.reset("drain", self.name)
        progress.newest_ready_pod = max(newest, progress.newest_ready_pod)

    async def _missing_node(self, view: View, held: list[PodView]) -> str | None:
        """Return why the held pods wait for a node that does not exist, or None if they may not.

        A node that another drain holds will return. An autoscaler may add one too, so the scheduler's verdict neither
        overrides a budget nor shortens a timeout that the operator has raised.
        """
        if self._elapsed_s < NO_NODE_TIMEOUT_S / 2:
            return None
        if self.settings.on_timeout != "stop" or self.settings.timeout_s > DRAIN_TIMEOUT_S:
            return None
        if await cordon.is_only_node(self.coordinator):
            return "the cluster has no other node"
        others = (host for host in self.coordinator.records.hosts() if host.name != self.name)
        if any(host.cordon and not host.cordon.keep for host in others):
            return None
        return drain.missing_node(view, held)

    # Stops

    def _timed_out(self, wait: str) -> str:
        return f"timed out after {self.settings.timeout_s:.0f} s waiting for {wait}"

    def _timeout_hint(self, advice: str, decision: DrainDecision, refused: list[PodView]) -> str:
        if refused:
            hint = f"{advice}, relax the PodDisruptionBudget or satisfy the webhook; then resume"
        else:
            hint = "run `kubectl describe pod` to see why the pod does not end; then resume"
        if self.settings.scheduled:
            return hint
        if any(hold.reason is HoldReason.FINISHING for hold in decision.holds):
            hint += "\nto evict a pod that has not finished, re-run the command with --delete-unmanaged-pods"
        return f"{hint}\nto go on regardless, re-run the command with --on-drain-timeout=delete or =ignore"

    async def _stop_for_last_pods(self, holds: list[Hold], message: str) -> NoReturn:
        if self.in_rollout and await self._can_postpone() and await self._uncordon():
            self.coordinator.events.record(self.name, "DrainPostponed", f"other hosts go before {self.name}: {message}")
            raise Postponed(self.name)
        workloads = list(dict.fromkeys(hold.pod.workload.full_name for hold in holds))
        flag = f"--ignore-workloads {shlex.quote(','.join(workloads[:20]))}"  # a pod's owner can have any name
        hint = "repair the other pods, or add or uncordon a node; then resume"
        self._stop(message, f"{hint}\nto evict the last ready pod, resume with {flag}")

    async def _uncordon(self) -> bool:
        """Return the host to service, and return whether the API server has accepted that."""
        try:
            await cordon.release(self.coordinator, self.name)
        except KubefortError:
            return False
        return True

    async def _can_postpone(self) -> bool:
        """Return whether a later host of the same role and group is free to go. Each host is postponed only once."""
        later = _later_hosts(self.coordinator, self.name)
        if not later:
            return False
        api = self.coordinator.kubernetes()
        view = await reader.with_placement(api, await reader.read_pods(api))
        return await asyncio.to_thread(lambda: any(batches.unblocked(Placement(view), later, self.settings)))

    def _stop(self, message: str, hint: str) -> NoReturn:
        cordon.forget_drain(self.coordinator, self.name)  # a resume gets the full timeout again
        error = Paused if self.in_rollout else KubefortError
        raise error(f"cannot drain node {self.name}: {message}", hint)


def _later_hosts(coordinator: Coordinator, name: str) -> list[str]:
    """Return the hosts that the running rollout could take instead of a host, unless that has been postponed before."""
    running = pods_gate.running_rollout(coordinator)
    if running is None:
        return []
    splits = msgspec.convert(running.arguments.get("splits", ()), tuple[Split, ...])
    if any(name in split.last for split in splits):
        return []
    groups = msgspec.convert(running.arguments.get("groups", ()), tuple[tuple[str, ...], ...])
    group_of = {host: index for index, group in enumerate(groups) for host in group}
    role = coordinator.records.require_host(name).role
    if role == CONTROL_PLANE and running.tolerated_problems is not None:  # a repair needs these in its own order
        return []
    current, *later_phases = running.state.phases[current_position(running.state) :]
    later = [host for phase in later_phases if phase.name == current.name for host in phase.batch or (phase.host,)]
    same_group = [host for host in later if group_of.get(host) == group_of.get(name)]
    return [host for host in same_group if coordinator.records.require_host(host).role == role]


def require_evictable(name: str, refusals: list[str], settings: DrainSettings) -> None:
    """Raise KubefortError if there are `drain.refusals_of` a node's pods."""
    if not refusals:
        return
    instead = "re-run the command with the flag that allows evicting them"
    if settings.scheduled:
        instead = "change rebootSchedule with `kfctl apply`; then resume"
    raise KubefortError(
        f"cannot drain node {name}: {'; '.join(refusals[:5])}", f"move or delete these pods, or {instead}"
    )


def _first(waits: list[str]) -> str:
    more = f" (and {len(waits) - 1} more)" if len(waits) > 1 else ""
    return waits[0] + more
