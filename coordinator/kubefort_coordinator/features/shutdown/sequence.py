"""Shut the whole cluster down by a deadline (`kfctl shutdown`). See kubefort.model.hosts.cluster_shutdown for a host's
part.

The runner does not execute these phases, because a shutdown is unlike any operation: it must not wait for the journal
or for another operation, no phase can fail it, and it must not be resumed after the boot.
"""

from __future__ import annotations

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
from kubefort_coordinator.features.backups import retention, snapshots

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
        return f"{self.title} (by {self.limit(countdown) - _requested(countdown):.0f} s)"


@dataclass(frozen=True)
class AnnounceShutdown(_TimedPhase):
    """Give every host the deadline first, so that each stops by itself whatever fails afterwards.

    If all hosts answer in time, tell them which tiers are empty on every one of them.
    """

    name: ClassVar[str] = "announce-shutdown"
    title: ClassVar[str] = "Tell every host the deadline"

    def limit(self, countdown: Countdown) -> float:
        return _requested(countdown) + min(ANSWER_S, (countdown.limit("prepare") - _requested(countdown)) / 3)

    async def run(self, coordinator: Coordinator) -> Outcome:
        if behind := _behind(coordinator, "prepare"):
            return _wait_for(behind)
        answers = [found for host in coordinator.records.hosts() if (found := _progress(coordinator, host.name))]
        if answers:
            coordinator.shutdown.skip(skippable(set(TIERS).intersection(*(answer.empty_tiers for answer in answers))))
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
        if orders.countdown is not None and orders.countdown.step == "prepare":  # else an earlier leader was past this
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
        behind = _behind(coordinator, self.step)
        if self.step == "power-off":  # no later step needs them, and this coordinator is about to stop
            behind = [name for name in behind if coordinator.sessions.session(name).connections]
        return _wait_for(behind)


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
    """Return a shutdown that has not begun."""
    phases = tuple(
        replace(state, title=phase.timed_title(countdown))
        for phase, state in zip(PHASES, journal.of_phases(PHASES), strict=True)
    )
    hosts = [host.name for host in coordinator.records.hosts()]
    sessions = coordinator.sessions
    warnings = [
        f"operation {operation.state.id} ({operation.state.title}) is interrupted, and continues after power-on"
        for operation in coordinator.records.operations()
        if operation.state.status == "running"
    ]
    if absent := [name for name in hosts if sessions.disconnected_for(name) > _answer_timeout(coordinator)]:
        warnings.append(f"not connected, and not stopped unless that changes: {format_names(absent)}")
    title = "Shut down the cluster"
    now = coordinator.clock()
    return OperationState("shutdown", "shutdown", title, "running", phases, now, warnings=tuple(first_lines(warnings)))


async def watch(coordinator: Coordinator) -> AsyncIterator[OperationState]:
    """Yield the state of the shutdown that has begun whenever it changes, until its last phase has ended."""
    last = None
    while last is None or last.status == "running":
        seen = coordinator.changed.count
        state = coordinator.shutdown.state
        if state is not None and state != last:
            yield (last := state)
        else:
            await coordinator.changed.wait(seen)


class ShutdownSequence(Controller):
    """Carries out each shutdown that begins, which usually ends when this host powers off."""

    name = "shutdown"
    interval_s = 0.1
    deadline_s = None  # each phase has its own limit
    essential = True

    async def check(self) -> None:
        coordinator = self._coordinator
        orders = self._coordinator.shutdown
        if orders.countdown is None:
            return
        await _carry_out(coordinator, orders.countdown)
        heard = {host.name for host in coordinator.records.hosts() if _progress(coordinator, host.name)}
        while not _is_over(coordinator, heard):  # noqa: ASYNC110 - a deadline passes without an event
            await asyncio.sleep(POLL_INTERVAL_S)
        orders.end()

    async def idle(self) -> None:
        while self._coordinator.shutdown.countdown is None:
            await self._coordinator.changed.wait(self._coordinator.changed.count)


async def _carry_out(coordinator: Coordinator, countdown: Countdown) -> None:
    orders = coordinator.shutdown
    orders.state = replace(plan(coordinator, countdown), requested_by=orders.requested_by)
    with contextlib.suppress(KubefortError):
        who, left = orders.requested_by or "an earlier leader", countdown.deadline - coordinator.monotonic()
        coordinator.events.record(
            "", "ClusterShutdown", f"{who} began a shutdown of the cluster; {left:.0f} s are left"
        )
    for index, phase in enumerate(PHASES):
        countdown = orders.countdown or countdown  # empty tiers and an earlier deadline change the times
        for later in range(index, len(PHASES)):
            _update(coordinator, later, title=PHASES[later].timed_title(countdown))
        if phase.is_skipped(countdown):
            _update(coordinator, index, status="done")
            continue
        LOG.info(phase.title)
        _update(coordinator, index, status="running", started=coordinator.clock())
        warnings = printable_lines(await _within_limit(coordinator, index))
        if warnings:
            LOG.warning("a phase of the shutdown is incomplete", phase=phase.title, reason=warnings)
        _update(coordinator, index, status="done", ended=coordinator.clock(), waiting_for="", warnings=warnings)
    orders.state = replace(orders.state, status="succeeded", ended=coordinator.clock(), warnings=_problems(coordinator))
    coordinator.changed.notify()


async def _within_limit(coordinator: Coordinator, index: int) -> str:
    """Run a phase until it ends or its time is up, and return its warnings. The limit can move forward meanwhile."""
    phase = PHASES[index]
    orders = coordinator.shutdown
    waiting = "it to finish"

    async def until_done() -> str:
        nonlocal waiting
        try:
            while isinstance(outcome := await phase.run(coordinator), Wait):
                _update(coordinator, index, waiting_for=(waiting := outcome.what))
                await asyncio.sleep(POLL_INTERVAL_S)
        except KubefortError as error:
            return f"an error: {error.message}"
        except Exception as error:  # the power goes all the same
            LOG.exception("unexpected exception in a phase of the shutdown")
            return f"an error: {describe_bug(error)}"
        return outcome.warnings if isinstance(outcome, Done) else ""

    task = asyncio.create_task(until_done())
    try:
        while not (await asyncio.wait({task}, timeout=POLL_INTERVAL_S))[0]:
            if orders.countdown is None or coordinator.monotonic() >= phase.limit(orders.countdown):
                return f"no time left to wait for {waiting}"
        return task.result()
    finally:
        task.cancel()  # without waiting for it: it may hang in its cleanup too


def _update(coordinator: Coordinator, index: int, **changes: object) -> None:
    state = coordinator.shutdown.state
    if state is not None and (phase := replace(state.phases[index], **changes)) != state.phases[index]:
        coordinator.shutdown.state = replace(state, phases=(*state.phases[:index], phase, *state.phases[index + 1 :]))
        coordinator.changed.notify()


def _requested(countdown: Countdown) -> float:
    return countdown.deadline - countdown.total_s


def _answer_timeout(coordinator: Coordinator) -> float:
    return LEADERLESS_ANSWER_S if coordinator.shutdown.leaderless else ANSWER_S


def _progress(coordinator: Coordinator, name: str) -> ShutdownStatus | None:
    status = coordinator.sessions.session(name).status
    return status.shutdown if status else None


def _behind(coordinator: Coordinator, step: Step) -> list[str]:
    """Return the hosts that have not finished a step but still may.

    A host that has heard of the shutdown counts even if it is silent now. It follows the schedule, and its
    applications may need the others.
    """
    sessions = coordinator.sessions
    timeout = _answer_timeout(coordinator)
    countdown = coordinator.shutdown.countdown
    elapsed = coordinator.monotonic() - _requested(countdown) if countdown else 0.0

    def is_behind(name: str) -> bool:
        if (progress := _progress(coordinator, name)) is not None:
            return not has_reached(progress.done, step)
        return (elapsed if sessions.session(name).connections else sessions.disconnected_for(name)) < timeout

    return [host.name for host in coordinator.records.hosts() if is_behind(host.name)]


def _wait_for(names: list[str]) -> Outcome:
    return Wait(format_names(names)) if names else DONE


def _problems(coordinator: Coordinator) -> tuple[str, ...]:
    """Return the hosts that have not confirmed the last step, and what went wrong on the others."""
    found = {name: _progress(coordinator, name) for name in sorted(host.name for host in coordinator.records.hosts())}
    lines = []
    if unaware := [name for name, progress in found.items() if progress is None]:
        lines.append(f"did not answer, and may still be running: {format_names(unaware)}")
    if silent := [name for name, progress in found.items() if progress and progress.done != "power-off"]:
        lines.append(f"stopped answering, and will power off by the deadline: {format_names(silent)}")
    lines += [f"{name}: {warning}" for name, progress in found.items() if progress for warning in progress.warnings]
    return tuple(first_lines(lines))


def _is_over(coordinator: Coordinator, heard: set[str]) -> bool:
    """Return whether a host that has `heard` is back in a new boot, or any host runs as usual after the deadline."""
    countdown = coordinator.shutdown.countdown
    is_late = countdown is None or coordinator.monotonic() > countdown.deadline
    sessions = (
        coordinator.sessions.session(host.name) for host in coordinator.records.hosts() if is_late or host.name in heard
    )
    return any(
        session.connections and session.is_current and session.status and not session.status.shutdown
        for session in sessions
    )
