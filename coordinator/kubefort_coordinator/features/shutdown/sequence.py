"""Shut the whole cluster down by a deadline (`kfctl shutdown`). See kubefort.model.hosts.cluster_shutdown for a host's
part.

The runner does not execute these phases, because a shutdown is unlike any operation: it must not wait for the journal
or for another operation, no phase can fail it, and it must not be resumed after the boot.
"""

import asyncio
import contextlib
from abc import abstractmethod
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import KubefortError, describe_bug
from kubefort.model.hosts.cluster_shutdown import TIERS, Countdown, Step, has_reached, skippable
from kubefort.model.hosts.status import ShutdownStatus
from kubefort.model.operations.operation import OperationState
from kubefort.model.text import first_lines, format_names, printable_lines
from kubefort.system import log
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import journal
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Phase, Wait
from kubefort_coordinator.lifecycle.backups import retention, snapshots

LOG = log.get("shutdown")

POLL_INTERVAL_S = 0.2
ANSWER_S = 15.0
"""Seconds for which a host may stay silent or disconnected before the others go on without it."""
LEADERLESS_ANSWER_S = 90.0
"""The same without a leader. Agents find this coordinator only after they have tried the hosts that are lost."""


@dataclass(frozen=True)
class _TimedPhase(Phase):
    @abstractmethod
    def limit(self, countdown: Countdown) -> float:
        """Return when the next phase begins even if this one has not finished, in monotonic seconds."""

    def is_skipped(self, countdown: Countdown) -> bool:
        return False

    def timed_title(self, countdown: Countdown) -> str:
        """Return the title, and by how many seconds after the request the phase ends."""
        if self.is_skipped(countdown):
            return f"{self.title} (there are none)"
        return f"{self.title} (by {self.limit(countdown) - _requested_at(countdown):.0f} s)"


@dataclass(frozen=True)
class AnnounceShutdown(_TimedPhase):
    """Give every host the deadline first, so that each stops by itself whatever fails afterwards.

    If all hosts answer in time, tell them which tiers are empty on every one of them.
    """

    name: ClassVar[str] = "announce-shutdown"
    title: ClassVar[str] = "Tell every host the deadline"

    def limit(self, countdown: Countdown) -> float:
        requested_at = _requested_at(countdown)
        # Leave at least two thirds of the preparation time for the snapshot.
        preparation_s = countdown.limit("prepare") - requested_at
        return requested_at + min(ANSWER_S, preparation_s / 3)

    async def run(self, coordinator: Coordinator) -> Outcome:
        if unfinished := _unfinished_hosts(coordinator, "prepare"):
            return _wait_for(unfinished)

        answers = []
        for host in coordinator.records.hosts():
            if progress := _reported_progress(coordinator, host.name):
                answers.append(progress)
        if answers:
            empty_on_all_hosts = set(TIERS)
            for answer in answers:
                empty_on_all_hosts.intersection_update(answer.empty_tiers)
            coordinator.shutdown.skip(skippable(empty_on_all_hosts))
        return DONE


@dataclass(frozen=True)
class SaveFinalSnapshot(_TimedPhase):
    """Save a snapshot on this host. It gets one attempt, because the applications need the time."""

    name: ClassVar[str] = "save-snapshot"
    title: ClassVar[str] = "Save and verify an etcd snapshot"

    def limit(self, countdown: Countdown) -> float:
        return countdown.limit("prepare")

    async def run(self, coordinator: Coordinator) -> Outcome:
        orders = coordinator.shutdown
        if orders.leaderless:
            return Done("no snapshot, because no coordinator is the leader")
        # At any later step, an earlier leader has already passed this phase.
        if orders.countdown is not None and orders.countdown.step == "prepare":
            coordinator.records.require_bootstrapped_cluster()
            await snapshots.create(coordinator, series=retention.BEFORE_SHUTDOWN)
        return DONE


@dataclass(frozen=True)
class TakeStep(_TimedPhase):
    """Order a step, and wait until every host has finished it."""

    step: Step = "applications"
    description: str = ""
    name: ClassVar[str] = "stop-hosts"

    @property
    def title(self) -> str:
        return self.description

    def limit(self, countdown: Countdown) -> float:
        return countdown.limit(self.step)

    def is_skipped(self, countdown: Countdown) -> bool:
        return self.step in countdown.empty_tiers

    async def run(self, coordinator: Coordinator) -> Outcome:
        countdown = coordinator.shutdown.countdown
        if countdown is not None and not has_reached(countdown.step, self.step):
            coordinator.shutdown.order(self.step)
        unfinished = _unfinished_hosts(coordinator, self.step)
        if self.step == "power-off":
            # Do not wait for disconnected hosts: no later step needs them, and this coordinator is about to stop.
            unfinished = [name for name in unfinished if coordinator.sessions.session(name).connections]
        return _wait_for(unfinished)


PHASES: tuple[_TimedPhase, ...] = (
    AnnounceShutdown(),
    SaveFinalSnapshot(),
    TakeStep(step="applications", description="Stop the pods with priority 0 or less"),
    TakeStep(step="high-priority", description="Stop the pods with a priority below 1000000000"),
    TakeStep(step="highest-priority", description="Stop the pods with priority 1000000000"),
    TakeStep(step="cluster-critical", description="Stop the system-cluster-critical pods"),
    TakeStep(step="node-critical", description="Stop the system-node-critical pods"),
    TakeStep(step="control-plane", description="Stop the API servers, controller managers and schedulers"),
    TakeStep(step="power-off", description="Stop etcd and power off every host"),
)


def plan(coordinator: Coordinator, countdown: Countdown) -> OperationState:
    """Return the state of a shutdown that has not begun: its phases with their time limits, and its warnings."""
    phases = []
    for phase, state in zip(PHASES, journal.of_phases(PHASES), strict=True):
        phases.append(replace(state, title=phase.timed_title(countdown)))

    warnings = []
    for operation in coordinator.records.operations():
        running = operation.state
        if running.status == "running":
            warnings.append(f"operation {running.id} ({running.title}) is interrupted, and continues after power-on")
    timeout_s = _answer_timeout(coordinator)
    names = [host.name for host in coordinator.records.hosts()]
    absent = [name for name in names if coordinator.sessions.disconnected_for(name) > timeout_s]
    if absent:
        warnings.append(f"not connected, and not stopped unless that changes: {format_names(absent)}")

    return OperationState(
        id="shutdown",
        kind="shutdown",
        title="Shut down the cluster",
        status="running",
        phases=tuple(phases),
        created=coordinator.clock(),
        warnings=tuple(first_lines(warnings)),
    )


async def watch(coordinator: Coordinator) -> AsyncIterator[OperationState]:
    """Yield the state of the shutdown that has begun whenever it changes, until its last phase has ended."""
    last_state = None
    while last_state is None or last_state.status == "running":
        change_count = coordinator.changed.count
        state = coordinator.shutdown.state
        if state is not None and state != last_state:
            last_state = state
            yield state
        else:
            await coordinator.changed.wait(change_count)


class ShutdownSequence(Controller):
    """Carries out each shutdown that begins, which usually ends when this host powers off."""

    name = "shutdown"
    interval_s = 0.1
    deadline_s = None  # each phase has its own limit
    essential = True

    async def check(self) -> None:
        coordinator = self._coordinator
        shutdown = coordinator.shutdown
        if shutdown.countdown is None:
            return
        await _carry_out(coordinator, shutdown.countdown)
        # If this process is still running afterwards, end the shutdown once the cluster runs again.
        informed_hosts = {
            host.name for host in coordinator.records.hosts() if _reported_progress(coordinator, host.name)
        }
        while not _is_over(coordinator, informed_hosts):  # noqa: ASYNC110 - a deadline passes without an event
            await asyncio.sleep(POLL_INTERVAL_S)
        shutdown.end()

    async def idle(self) -> None:
        while self._coordinator.shutdown.countdown is None:
            await self._coordinator.changed.wait(self._coordinator.changed.count)


async def _carry_out(coordinator: Coordinator, countdown: Countdown) -> None:
    """Run the phases in order, and keep `coordinator.shutdown.state` up to date for those who watch."""
    shutdown = coordinator.shutdown
    shutdown.state = replace(plan(coordinator, countdown), requested_by=shutdown.requested_by)
    requester = shutdown.requested_by or "an earlier leader"
    left_s = countdown.deadline - coordinator.monotonic()
    message = f"{requester} began a shutdown of the cluster; {left_s:.0f} s are left"
    with contextlib.suppress(KubefortError):
        coordinator.events.record("", "ClusterShutdown", message)

    for index, phase in enumerate(PHASES):
        # Empty tiers and an earlier deadline change the countdown, and with it the times in the remaining titles.
        countdown = shutdown.countdown or countdown
        for remaining_index in range(index, len(PHASES)):
            _update_phase(coordinator, remaining_index, title=PHASES[remaining_index].timed_title(countdown))
        if phase.is_skipped(countdown):
            _update_phase(coordinator, index, status="done")
            continue

        LOG.info(phase.title)
        _update_phase(coordinator, index, status="running", started=coordinator.clock())
        warnings = printable_lines(await _run_phase(coordinator, index))
        if warnings:
            LOG.warning("a phase of the shutdown is incomplete", phase=phase.title, reason=warnings)
        _update_phase(coordinator, index, status="done", ended=coordinator.clock(), waiting_for="", warnings=warnings)

    shutdown.state = replace(
        shutdown.state, status="succeeded", ended=coordinator.clock(), warnings=_final_warnings(coordinator)
    )
    coordinator.changed.notify()


async def _run_phase(coordinator: Coordinator, index: int) -> str:
    """Run a phase until it ends or its time is up, and return the text of its warnings. It never fails."""
    phase = PHASES[index]
    shutdown = coordinator.shutdown
    waiting_for = "it to finish"

    async def run_until_done() -> str:
        nonlocal waiting_for
        try:
            outcome = await phase.run(coordinator)
            while isinstance(outcome, Wait):
                waiting_for = outcome.what
                _update_phase(coordinator, index, waiting_for=waiting_for)
                await asyncio.sleep(POLL_INTERVAL_S)
                outcome = await phase.run(coordinator)
        except KubefortError as error:
            return f"an error: {error.message}"
        except Exception as error:
            # Even a bug must not stop the shutdown, because the power fails all the same.
            LOG.exception("unexpected exception in a phase of the shutdown")
            return f"an error: {describe_bug(error)}"
        return outcome.warnings if isinstance(outcome, Done) else ""

    task = asyncio.create_task(run_until_done())
    try:
        while True:
            finished, _ = await asyncio.wait({task}, timeout=POLL_INTERVAL_S)
            if finished:
                return task.result()
            # Read the limit each time, because the deadline can be brought forward.
            # The countdown is None once the shutdown has been given up.
            if shutdown.countdown is None or coordinator.monotonic() >= phase.limit(shutdown.countdown):
                return f"no time left to wait for {waiting_for}"
    finally:
        # Do not wait for the task, because it may hang in its cleanup too.
        task.cancel()


def _update_phase(coordinator: Coordinator, index: int, **changes: object) -> None:
    """Set fields of one phase in the state of the shutdown, and notify those who watch if that changes it."""
    state = coordinator.shutdown.state
    if state is None:
        return
    phases = list(state.phases)
    phases[index] = replace(phases[index], **changes)
    if phases[index] != state.phases[index]:
        coordinator.shutdown.state = replace(state, phases=tuple(phases))
        coordinator.changed.notify()


def _requested_at(countdown: Countdown) -> float:
    """Return when the shutdown was requested, in monotonic seconds."""
    return countdown.deadline - countdown.total_s


def _answer_timeout(coordinator: Coordinator) -> float:
    return LEADERLESS_ANSWER_S if coordinator.shutdown.leaderless else ANSWER_S


def _reported_progress(coordinator: Coordinator, name: str) -> ShutdownStatus | None:
    """Return how far a host has got with the shutdown, or None if its last report does not mention one."""
    status = coordinator.sessions.session(name).status
    return status.shutdown if status else None


def _unfinished_hosts(coordinator: Coordinator, step: Step) -> list[str]:
    """Return the hosts that have not finished a step but still may.

    A host that has heard of the shutdown counts even if it is silent now. It follows the schedule, and its
    applications may need the others.
    """
    sessions = coordinator.sessions
    timeout_s = _answer_timeout(coordinator)
    countdown = coordinator.shutdown.countdown
    since_request_s = coordinator.monotonic() - _requested_at(countdown) if countdown else 0.0

    def is_unfinished(name: str) -> bool:
        progress = _reported_progress(coordinator, name)
        if progress is not None:
            return not has_reached(progress.done, step)
        # The host has not answered yet. Wait for it only for a limited time.
        if sessions.session(name).connections:
            return since_request_s < timeout_s
        return sessions.disconnected_for(name) < timeout_s

    return [host.name for host in coordinator.records.hosts() if is_unfinished(host.name)]


def _wait_for(names: list[str]) -> Outcome:
    return Wait(format_names(names)) if names else DONE


def _final_warnings(coordinator: Coordinator) -> tuple[str, ...]:
    """Return the hosts that have not confirmed the last step, and what went wrong on the others."""
    never_answered = []
    stopped_answering = []
    host_warnings = []
    for name in sorted(host.name for host in coordinator.records.hosts()):
        progress = _reported_progress(coordinator, name)
        if progress is None:
            never_answered.append(name)
            continue
        if progress.done != "power-off":
            stopped_answering.append(name)
        host_warnings += [f"{name}: {warning}" for warning in progress.warnings]

    lines = []
    if never_answered:
        lines.append(f"did not answer, and may still be running: {format_names(never_answered)}")
    if stopped_answering:
        lines.append(f"stopped answering, and will power off by the deadline: {format_names(stopped_answering)}")
    return tuple(first_lines(lines + host_warnings))


def _is_over(coordinator: Coordinator, informed_hosts: set[str]) -> bool:
    """Return whether the cluster runs again, which a host shows by a current report that mentions no shutdown.

    Before the deadline, only the `informed_hosts` count: they had heard of the shutdown, so they have booted since.
    """
    countdown = coordinator.shutdown.countdown
    is_past_deadline = countdown is None or coordinator.monotonic() > countdown.deadline
    for host in coordinator.records.hosts():
        if not is_past_deadline and host.name not in informed_hosts:
            continue
        session = coordinator.sessions.session(host.name)
        if session.connections and session.is_current and session.status and not session.status.shutdown:
            return True
    return False
