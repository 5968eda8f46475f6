"""Carry out the drain of one node: cordon it, remove the pods that rules.drain allows, and keep its deadlines."""

import asyncio
import shlex
from collections.abc import Awaitable, Collection
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, NoReturn

import msgspec
from kubefort.errors import KubefortError, Unavailable
from kubefort.model.operations.operation import DrainSettings
from kubefort.model.settings.rollout_defaults import DRAIN_TIMEOUT_S

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import OPERATION_ID, Paused, Replan
from kubefort_coordinator.lifecycle.rollout import change, cordon
from kubefort_coordinator.lifecycle.rollout.cordon_record import CORDON
from kubefort_coordinator.lifecycle.rollout.rules import batches, drain, reader
from kubefort_coordinator.lifecycle.rollout.rules.drain import DrainDecision, DrainStart, Hold, HoldReason, NodeDrain
from kubefort_coordinator.lifecycle.rollout.rules.placement import Placement
from kubefort_coordinator.lifecycle.rollout.rules.view import PodView, View
from kubefort_coordinator.lifecycle.rollout.tracker import Tracker, Trackers
from kubefort_coordinator.lifecycle.workloads import eviction as api_drain

RETRY_S = 2.0
"""The time between two attempts to evict the same pods. Each reads their workloads."""
NO_NODE_TIMEOUT_S = 20.0
"""When a drain stops early because its pods need a node that does not exist.

The first half lets an ordinary drain finish. The second lets the scheduler notice what has changed.
"""
MAX_EXTENSION = 3
"""For this multiple of its timeout, the progress of a workload that a drain waits for counts as that of the drain."""
MAX_NAMED_WORKLOADS = 20
MAX_NAMED_REFUSALS = 5
_HOLDS_THAT_NEED_CONSENT = (HoldReason.LAST_READY_POD, HoldReason.UNREAD_WORKLOAD)


class _RefusedEviction(NamedTuple):
    pod: PodView
    reason: str


@dataclass(frozen=True)
class Eviction:
    """The drain of the node `name`. Each call of `step` does what is possible without waiting.

    Attributes:
        in_rollout: A rollout returns the host to service afterwards. It pauses where another operation would fail.
        ends_pods: A reboot or a removal follows, which ends the pods that are still on the node.
        keep_cordon: The node stays cordoned when the operation ends.
    """

    coordinator: Coordinator
    name: str
    settings: DrainSettings
    in_rollout: bool = False
    ends_pods: bool = False
    keep_cordon: bool = False

    async def step(self, kept: Collection[str] = ()) -> str | None:
        """Return what to wait for, or None if only the pods with the UIDs in `kept` have yet to leave.

        Raises KubefortError if a pod must not be evicted, or if the drain has timed out and cannot go on. In a rollout,
        raises Paused for a timeout, or Replan if another host can go first. For Unavailable, see `with_deadline`.
        """
        are_kept_pods_released = self._progress.kept_pods and not kept
        if are_kept_pods_released:
            # The uptime check has used up the drain's time, so these pods get a timeout of their own.
            self.coordinator.timers.reset("drain", self.name)
        self._progress.kept_pods = bool(kept)
        if wait := await self._wait_before_cordon():
            return wait
        if wait := await self._cordon():
            return wait
        if wait := await feature.prepare(self.coordinator, hooks.Evict(self.name)):
            return wait
        return await self._remove_pods(kept)

    async def with_deadline(self, attempt: Awaitable[str | None]) -> str | None:
        """Await one attempt at the whole drain, of which `step` is a part. Stop if the API stays unavailable."""
        try:
            wait = await attempt
        except Unavailable as error:
            if self.coordinator.timers.elapsed("drain-api", self.name) >= self.settings.timeout_s:
                self._stop(
                    self._timeout_message(f"the API server ({error.message})"), "run `kfctl doctor`; then resume"
                )
            return error.message
        self.coordinator.timers.reset("drain-api", self.name)
        return wait

    @property
    def _progress(self) -> cordon.DrainProgress:
        return self.coordinator.memory(cordon.Drains)[self.name]

    @property
    def _elapsed_s(self) -> float:
        """The time since the drain last made progress. The first use starts the timer."""
        return self.coordinator.timers.elapsed("drain", self.name)

    async def _wait_before_cordon(self) -> str | None:
        """Leave a host in service while a last ready pod would hold its drain anyway. Return what to wait for."""
        if not self.in_rollout or CORDON.of(self.coordinator.records.require_host(self.name)) is not None:
            return None
        progress = self._progress
        if self.coordinator.monotonic() < progress.next_attempt:
            return progress.wait

        api = self.coordinator.kubernetes()
        view = await reader.read_pods_on(api, self.name)
        view = await reader.with_replicas(api, view)
        holds = drain.holds_before_cordon(view, self.name, self.settings)
        if not holds:
            has_waited_before_cordon = bool(progress.wait)
            if has_waited_before_cordon:  # the drain itself gets the full timeout
                self.coordinator.timers.reset("drain", self.name)
            progress.wait = None
            return None
        waits = [hold.what for hold in holds]
        if self._elapsed_s >= self.settings.timeout_s:
            await self._stop_for_last_pods(holds, self._timeout_message(_summarize(waits)))
        return self._retry_later(waits)

    async def _cordon(self) -> str | None:
        """Cordon the node. If that is refused, return what to wait for until the timeout, and then stop or go on."""
        refusal = await cordon.hold(self.coordinator, self.name, keep=self.keep_cordon)
        was_refused = self._progress.is_cordon_refused
        self._progress.is_cordon_refused = refusal is not None
        if refusal is None:
            if was_refused:  # the pods have had none of their time yet
                self.coordinator.timers.reset("drain", self.name)
            return None
        wait = f"the API server to accept the cordon of {self.name} ({refusal})"
        if self._elapsed_s < self.settings.timeout_s:
            return wait
        if self.settings.on_timeout == "stop":
            hint = "repair the webhook or change the policy; then resume"
            if not self.settings.scheduled:
                hint += "\nto go on without a drain, re-run the command with --on-drain-timeout=ignore"
            self._stop(self._timeout_message(wait), hint)
        return None

    async def _remove_pods(self, kept: Collection[str]) -> str | None:
        """Read the node's pods, and remove those that may go now. Return what to wait for, or None if none is left."""
        api = self.coordinator.kubernetes()
        progress = self._progress
        view = await reader.read_pods_on(api, self.name)
        # `start` lists the pods that the node had when the drain began. It is None on the first attempt.
        start = self._recorded_start()
        # Between two attempts, only notice whether the last pod has left. Reading the workloads costs more.
        is_between_attempts = progress.wait is not None and self.coordinator.monotonic() < progress.next_attempt
        if is_between_attempts and start is not None:
            has_pods_left = any(start.lists(pod.uid) and pod.uid not in kept for pod in view.pods)
            if has_pods_left:
                return progress.wait
        view = await reader.with_replicas(api, view)
        if start is None:
            start = drain.begin(view, self.name)
            self._record_start(start)
        self._note_pods_left(view, start)

        # Nothing is awaited from here until the pods are marked as leaving, so two drains never count the same pod.
        view = drain.without_readiness(view, self._pods_leaving_other_nodes())
        node_drain = NodeDrain(
            self.name,
            self.settings,
            start,
            ends_pods=self.ends_pods,
            elapsed_s=self._elapsed_s,
            kept=kept,
            refused=progress.refused,
        )
        decision = drain.decide(view, node_drain)
        require_evictable(self.name, decision.refusals, self.settings)
        # No pod is left to remove or to wait for, so the drain is complete.
        if not decision.remove and not decision.holds:
            if self.ends_pods and not kept:  # the reboot or removal ends the pods that are still here
                progress.leaving.update(pod.uid for pod in view.pods_on(self.name))
            progress.wait = None
            return None
        return await self._carry_out(view, decision, was_timed_out=node_drain.is_timed_out)

    async def _carry_out(self, view: View, decision: DrainDecision, *, was_timed_out: bool) -> str:
        """Remove the pods that the decision lets go, and check the deadlines. Return what to wait for.

        `was_timed_out` says whether the drain had timed out when the decision was made.
        """
        progress = self._progress
        delete = was_timed_out and self.settings.on_timeout == "delete"
        refusals = await self._evict_or_delete(decision.remove, delete=delete)
        waits = [f"pod {refusal.pod.full_name} to be evicted ({refusal.reason})" for refusal in refusals]
        waits += [hold.what for hold in decision.holds]
        has_removed_pods = len(refusals) < len(decision.remove)
        if has_removed_pods:
            self.coordinator.timers.reset("drain-overtime", self.name)
            waits += [f"pod {pod.full_name} to terminate" for pod in decision.remove if pod.uid not in progress.refused]
        # A drain that stops at its timeout does so even while it makes progress. The others go on while pods leave,
        # and until a decision has applied `on_timeout`: the timeout can pass during an eviction.
        is_stuck_after_timeout = was_timed_out and not has_removed_pods
        if self.settings.on_timeout == "stop" or is_stuck_after_timeout:
            await self._check_deadlines(view, decision, [refusal.pod for refusal in refusals], waits)
        return self._retry_later(waits)

    def _retry_later(self, waits: list[str]) -> str:
        """Schedule the next attempt, and return what the drain waits for until then."""
        self._progress.wait = _summarize(waits)
        self._progress.next_attempt = self.coordinator.monotonic() + RETRY_S
        return self._progress.wait

    def _recorded_start(self) -> DrainStart | None:
        """Return what the drain found when it began, or None if it has yet to list the node's pods."""
        record = CORDON.of(self.coordinator.records.require_host(self.name))
        return record.start if record else None

    def _record_start(self, start: DrainStart) -> None:
        record = CORDON.of(self.coordinator.records.require_host(self.name))
        if record is not None:
            self.coordinator.publisher.update_part(self.name, CORDON, msgspec.structs.replace(record, start=start))

    def _note_pods_left(self, view: View, start: DrainStart) -> None:
        """Start the timeout again if a pod has left. What `on_timeout` removes is no progress."""
        if self._elapsed_s < self.settings.timeout_s or self.settings.on_timeout == "stop":
            pod_count = sum(start.lists(pod.uid) for pod in view.pods_on(self.name))
            self.coordinator.timers.note_progress("drain", self.name, pod_count)

    def _pods_leaving_other_nodes(self) -> set[str]:
        """Return the UIDs of the pods that the drains of other nodes are removing."""
        uids: set[str] = set()
        for name, progress in self.coordinator.memory(cordon.Drains).items():
            if name != self.name:
                uids |= progress.leaving
        return uids

    async def _evict_or_delete(self, pods: list[PodView], *, delete: bool) -> list[_RefusedEviction]:
        """Evict or delete pods. Return those for which the API server has refused that."""
        progress = self._progress
        progress.leaving.update(pod.uid for pod in pods)
        reasons = await api_drain.remove(self.coordinator.kubernetes(), [pod.full_name for pod in pods], delete=delete)
        refusals = [_RefusedEviction(pod, reasons[pod.full_name]) for pod in pods if pod.full_name in reasons]
        progress.refused = {refusal.pod.uid for refusal in refusals}
        progress.leaving -= progress.refused
        return refusals

    # Deadlines

    async def _check_deadlines(
        self, view: View, decision: DrainDecision, refused: list[PodView], waits: list[str]
    ) -> None:
        """Stop the drain by raising an error if its time is over, or if only a node that does not exist could help.

        `refused` are the pods whose eviction was refused. `decision.holds` are those that the drain itself does
        not remove yet, for example because one is the last ready pod of its workload.
        """
        last_pod_holds = [hold for hold in decision.holds if hold.reason in _HOLDS_THAT_NEED_CONSENT]
        blocked_pods = refused + [hold.pod for hold in last_pod_holds]
        self._note_workload_progress(view, blocked_pods)

        are_all_blocked = len(blocked_pods) == len(decision.remove) + len(decision.holds)
        missing_node = await self._missing_node_reason(view, blocked_pods) if are_all_blocked else None
        missing_for_s = self.coordinator.timers.elapsed("no-node", self.name, active=missing_node is not None)
        # NO_NODE_TIMEOUT_S has two halves. `_missing_node_reason` returns None during the first. The node must then be
        # missing throughout the second, which gives the scheduler time to notice what has changed.
        if missing_for_s >= NO_NODE_TIMEOUT_S / 2:
            message = f"{missing_node}, so there is no use in waiting for {_summarize(waits)}"
            advice = "add or uncordon a node"
        elif self._is_overdue(decision):
            message = self._timeout_message(_summarize(waits))
            advice = "add replicas"
        else:
            return

        if last_pod_holds and not refused:
            await self._stop_for_last_pods(last_pod_holds, message)
        self._stop(message, self._timeout_hint(advice, decision, refused))

    def _is_overdue(self, decision: DrainDecision) -> bool:
        """Return whether the drain has timed out, and so has the overtime for what it removes at the timeout."""
        if self._elapsed_s < self.settings.timeout_s:
            return False
        if self.settings.on_timeout == "ignore":
            return True
        if self.settings.on_timeout == "stop" and not self._removes_unfinished_pod(decision):
            return True
        # What is removed at the timeout needs time to terminate, and a last ready pod needs time to be replaced.
        longest_grace_s = max((hold.pod.grace_s for hold in decision.holds), default=0.0)
        grace_s = min(longest_grace_s, DRAIN_TIMEOUT_S)
        return self.coordinator.timers.elapsed("drain-overtime", self.name) > self.settings.timeout_s + grace_s

    def _removes_unfinished_pod(self, decision: DrainDecision) -> bool:
        """Return whether the timeout lets the drain evict a pod without a controller that it has waited for."""
        if not self.settings.delete_unmanaged_pods:
            return False
        pods = decision.remove + [hold.pod for hold in decision.holds]
        return any(not pod.has_controller and not pod.keeps_running for pod in pods)

    def _note_workload_progress(self, view: View, held: list[PodView]) -> None:
        """Start the timeout again if a workload that holds the drain has a new ready pod, as in its rolling update."""
        progress = self._progress
        newest = drain.newest_ready_pod(view, held)
        # Unlike the timer "drain", this one is not started again below. It limits how far the drain is extended.
        total_s = self.coordinator.timers.elapsed("long-drain", self.name)
        if newest is None:
            return
        if progress.newest_ready_pod is None:
            progress.newest_ready_pod = newest
        elif newest > progress.newest_ready_pod:
            progress.newest_ready_pod = newest
            may_extend = total_s < MAX_EXTENSION * self.settings.timeout_s
            if may_extend and self.settings.on_timeout == "stop":
                self.coordinator.timers.reset("drain", self.name)

    async def _missing_node_reason(self, view: View, held: list[PodView]) -> str | None:
        """Return why the held pods wait for a node that does not exist, or None if they may not.

        A node that another drain holds will return. An autoscaler may add one too, so the scheduler's verdict neither
        overrides a budget nor shortens a timeout that the operator has raised.
        """
        if self._elapsed_s < NO_NODE_TIMEOUT_S / 2:
            return None
        is_timeout_raised = self.settings.timeout_s > DRAIN_TIMEOUT_S
        if self.settings.on_timeout != "stop" or is_timeout_raised:
            return None
        if await cordon.is_only_node(self.coordinator):
            return "the cluster has no other node"
        other_cordons = (CORDON.of(host) for host in self.coordinator.records.hosts() if host.name != self.name)
        will_node_return = any(record and not record.keep for record in other_cordons)
        if will_node_return:
            return None
        return drain.missing_node(view, held)

    # Stops

    def _timeout_message(self, wait: str) -> str:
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
        """Stop a drain that only last ready pods hold. Raises Replan instead if a rollout can take another host."""
        for tracker in self.coordinator.memory(Trackers).get(OPERATION_ID.get(), ()):
            if await self._is_any_free(tracker.substitutes_in_drain(self.name)) and await self._try_uncordon():
                event = f"other hosts go before {self.name}: {message}"
                self.coordinator.events.record(self.name, "DrainPostponed", event)
                raise Replan(partial(self._postpone, tracker))
        workloads = list(dict.fromkeys(hold.pod.workload.full_name for hold in holds))
        named_workloads = ",".join(workloads[:MAX_NAMED_WORKLOADS])
        flag = f"--ignore-workloads {shlex.quote(named_workloads)}"  # a pod's owner can have any name
        hint = "repair the other pods, or add or uncordon a node; then resume"
        self._stop(message, f"{hint}\nto evict the last ready pod, resume with {flag}")

    async def _try_uncordon(self) -> bool:
        """Return the host to service, and return whether the API server has accepted that."""
        try:
            await cordon.release(self.coordinator, self.name)
        except KubefortError:
            return False
        return True

    def _postpone(self, tracker: Tracker) -> None:
        rest_of_batch = tracker.postpone(self.name)
        if not rest_of_batch:
            change.ended(self.coordinator)  # undo what prepared the host, such as the move of the virtual IP

    async def _is_any_free(self, later_hosts: list[str]) -> bool:
        """Return whether one of these hosts has no last ready pod that would hold its drain."""
        if not later_hosts:
            return False
        api = self.coordinator.kubernetes()
        view = await reader.with_placement(api, await reader.read_pods(api))
        return await asyncio.to_thread(lambda: any(batches.unblocked(Placement(view), later_hosts, self.settings)))

    def _stop(self, message: str, hint: str) -> NoReturn:
        cordon.forget_drain(self.coordinator, self.name)  # a resume gets the full timeout again
        error_type = Paused if self.in_rollout else KubefortError
        raise error_type(f"cannot drain node {self.name}: {message}", hint)


def require_evictable(name: str, refusals: list[str], settings: DrainSettings) -> None:
    """Raise KubefortError if there are `refusals`: reasons why the settings forbid evicting pods of the node."""
    if not refusals:
        return
    if settings.scheduled:
        alternative = "change rebootSchedule with `kfctl apply`; then resume"
    else:
        alternative = "re-run the command with the flag that allows evicting them"
    reasons = "; ".join(refusals[:MAX_NAMED_REFUSALS])
    raise KubefortError(f"cannot drain node {name}: {reasons}", f"move or delete these pods, or {alternative}")


def _summarize(waits: list[str]) -> str:
    """Return the first of `waits`, with a count of the rest."""
    if len(waits) > 1:
        return f"{waits[0]} (and {len(waits) - 1} more)"
    return waits[0]
