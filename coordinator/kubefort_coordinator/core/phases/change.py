"""The base of phases that change what a host runs: a version, settings or a run mode.

    prepare ─▶ change ─▶ healthy ─▶ finish ─▶ Done
                  └────▶ failed ──▶ revert ─▶ healthy ─▶ uncordon ─▶ Pause
                            └─────▶ cannot revert ─────────────────▶ Pause

The change and the revert are each one write to the host's record, together with its Attempt, so a restarted coordinator
continues either. Neither needs the Kubernetes API, which is down if the only control-plane host has failed.
"""

from __future__ import annotations

from abc import abstractmethod
from dataclasses import dataclass, field
from functools import partial
from typing import ClassVar, cast

import msgspec
from kubefort.errors import Unavailable
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.text import first_lines

from kubefort_coordinator.core.checks import etcd_members, host_health, vip
from kubefort_coordinator.core.checks.startup import StartupWatch
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import BatchPhase, Done, Outcome, Pause, wait_concurrently
from kubefort_coordinator.core.phases import cordon, pod_uptime
from kubefort_coordinator.core.state.records.changes import HostChanges
from kubefort_coordinator.core.state.records.documents import Attempt, HostRecord


@dataclass
class _ChangeProgress:
    """What a phase has seen. A restarted coordinator finds it out again.

    Attributes:
        watches: By host and by whether it is being reverted.
        failures: Host → the final report on its failure.
        reverting: Whether a host of the batch has been told to revert.
    """

    watches: dict[tuple[str, bool], StartupWatch] = field(default_factory=dict)
    failures: dict[str, str] = field(default_factory=dict)
    finished: set[str] = field(default_factory=set)
    reverting: bool = False


@dataclass(frozen=True)
class ChangeHosts(BatchPhase):
    """Change hosts concurrently. Revert each one that does not become healthy, and then pause the operation.

    The methods that return a string return what to wait for, or "" when they are done.

    Attributes:
        reverts: False for a change that cannot or must not be undone, such as a restart. A failure then only pauses.
    """

    progress: _ChangeProgress = field(default_factory=_ChangeProgress, init=False, compare=False, repr=False)
    deadline: ClassVar[float] = 3600.0
    reverts: ClassVar[bool] = True

    @property
    def poll_interval_s(self) -> float:
        return 0.5

    @property
    def change_id(self) -> str:
        """What distinguishes this change from others to the same host. It does not depend on the batch."""
        return self.name

    @property
    def stops_etcd(self) -> bool:
        """Whether the change, and so its revert, can stop an etcd member."""
        return True

    @abstractmethod
    def changes(self, coordinator: Coordinator, host: HostRecord) -> HostChanges:
        """Return the change to the host's record, or {} if it has been made."""

    @abstractmethod
    async def prepare(self, coordinator: Coordinator, host: HostRecord) -> str:
        """Make the change safe, for example by draining the node."""

    @abstractmethod
    async def health_blocker(self, coordinator: Coordinator, name: str) -> str:
        """Check that the host is healthy with its current spec, whether that is the changed or the reverted one."""

    async def finish(self, coordinator: Coordinator, name: str) -> str:
        """Complete the change on a healthy host."""
        return ""

    def revert_blocker(self, coordinator: Coordinator, host: HostRecord) -> str:
        """Return why the change must not be reverted automatically, or "" if it may be."""
        return ""

    def hint(self, coordinator: Coordinator) -> str:
        """Return how to undo the whole operation, as a sentence that starts with "to", or "" if there is no way."""
        return ""

    def unchanged(self, coordinator: Coordinator) -> tuple[str, ...]:
        return tuple(name for name in self.hosts if self.changes(coordinator, coordinator.records.require_host(name)))

    async def run(self, coordinator: Coordinator) -> Outcome:
        attempts = (self._attempt(coordinator.records.require_host(name)) for name in self.hosts)
        self.progress.reverting = any(attempt and attempt.failure for attempt in attempts)
        step = partial(self._step, coordinator)
        outcome = await wait_concurrently(self.hosts, step, self.progress.finished, self.poll_interval_s)
        failures = self.progress.failures
        if not isinstance(outcome, Done) or not failures:
            return outcome
        id = self.operation_id(coordinator)
        hints = (
            "to see the log lines of a crash, run `kfctl events`",
            f"to try again after you fix the cause, run `kfctl operation resume {id}`",
            self.hint(coordinator),
            f"to leave the hosts as they are now, run `kfctl operation abort {id}`",
        )
        return Pause(
            "\n".join(first_lines([failures[name] for name in sorted(failures)])), "\n".join(filter(None, hints))
        )

    async def _step(self, coordinator: Coordinator, name: str) -> str:
        host = coordinator.records.require_host(name)
        if name in self.progress.failures:
            return ""
        if (attempt := self._attempt(host)) and attempt.failure:
            return await self._recover(coordinator, name, attempt.failure)
        if self.changes(coordinator, host):
            if self.progress.failures or self.progress.reverting:
                return ""
            if wait := await self.prepare(coordinator, host) or _absent_control_plane(coordinator, host):
                return wait
            self._change(coordinator, coordinator.records.require_host(name))
        wait, failure = await self._watch(coordinator, name, reverted=False)
        if failure and not self.reverts:
            self.progress.failures[name] = f"{name}: {failure}"
            return ""
        if failure:
            return await self._revert(coordinator, name, failure)
        if wait := wait or await self.finish(coordinator, name):
            return wait
        if self.reverts:
            coordinator.publisher.update_host(name, attempt=None)
        return ""

    def _attempt(self, host: HostRecord) -> Attempt | None:
        """Return the host's attempt, unless a different change, which was aborted, left it behind."""
        return host.attempt if host.attempt is not None and host.attempt.change == self.change_id else None

    def _change(self, coordinator: Coordinator, host: HostRecord) -> None:
        changes = self.changes(coordinator, host)
        if self.reverts:
            status = coordinator.sessions.session(host.name).status
            repairs = host.attempt is not None and status is not None and not status.healthy
            previous = {} if repairs else {name: msgspec.to_builtins(getattr(host, name)) for name in changes}
            changes["attempt"] = Attempt(self.change_id, previous)
        coordinator.publisher.update_host(host.name, **changes)

    async def _watch(self, coordinator: Coordinator, name: str, *, reverted: bool) -> tuple[str, str]:
        """Return what to wait for, and why the host has failed if it has."""
        try:
            wait = await self.health_blocker(coordinator, name)
            unavailable = False
        except Unavailable as error:
            wait = error.message
            unavailable = True
        if not wait:
            return "", ""
        session = coordinator.sessions.session(name)
        status = session.status if session.connections and not coordinator.hosts.is_paused(name) else None
        if status and (
            status.observed_generation != coordinator.publisher.generation(name) or (unavailable and status.healthy)
        ):
            status = None  # the report is outdated, or the problem is on another host
        if status and not status.converged and _waits_for_external_ca(coordinator, name):
            status = None  # a person may take hours to sign
        watch = self.progress.watches.setdefault((name, reverted), StartupWatch())
        return wait, watch.failure(status, wait, coordinator.monotonic())

    async def _revert(self, coordinator: Coordinator, name: str, failure: str) -> str:
        host = coordinator.records.require_host(name)
        attempt = self._attempt(host)
        blocker = self.revert_blocker(coordinator, host)
        if blocker or attempt is None or not attempt.previous:
            why = blocker or "it has no earlier state that is known to work"
            self.progress.failures[name] = f"{name}: {failure}; the host was not reverted, because {why}"
            return ""
        status = coordinator.sessions.session(name).status
        member = status.condition("etcd") if status else None
        in_quorum = self.stops_etcd and member is not None and not member.failed
        if in_quorum and (wait := await etcd_members.prepare_stop(coordinator, host)):
            return f"{wait}, to revert {name} ({failure})"
        fields = {field.name: field.type for field in msgspec.structs.fields(HostRecord)}
        changes = {key: msgspec.convert(value, fields[key]) for key, value in attempt.previous.items()}
        changes["attempt"] = msgspec.structs.replace(attempt, failure=failure)
        coordinator.publisher.update_host(name, **cast(HostChanges, changes))
        self.progress.reverting = True
        coordinator.events.record(name, "Reverting", f"{self.title}: reverting {name}: {failure}", warning=True)
        return await self._recover(coordinator, name, failure)

    async def _recover(self, coordinator: Coordinator, name: str, failure: str) -> str:
        wait, again = await self._watch(coordinator, name, reverted=True)
        if wait and not again:
            return f"{name} to recover after its change was reverted ({failure})"
        if not again and (wait := await cordon.release_in_rollout(coordinator, name)):
            return wait
        result = f"but is not healthy: {again}" if again else "and is healthy again"
        self.progress.failures[name] = f"{name}: {failure}; the host was reverted {result}"
        return ""


def _absent_control_plane(coordinator: Coordinator, host: HostRecord) -> str:
    """What `prepare` has checked holds only now. When the host returns, the quorum may depend on it."""
    is_absent = host.role == CONTROL_PLANE and not coordinator.sessions.session(host.name).connections
    return host_health.health_blocker(coordinator, host.name) if is_absent else ""


def _waits_for_external_ca(coordinator: Coordinator, name: str) -> bool:
    return any(csr.host == name and not csr.certificate for csr in coordinator.records.csrs())


def ended(coordinator: Coordinator) -> None:
    """Clean up after an operation with such phases. Forget the reverts, so that resuming tries the change again."""
    vip.clear_preferences(coordinator)
    pod_uptime.reset(coordinator)
    coordinator.forget(cordon.RefusedUncordons)
    cordon.forget_stopped_drains(coordinator)
    for host in coordinator.records.hosts():
        if host.attempt is not None and host.attempt.failure:
            coordinator.publisher.update_host(host.name, attempt=None)
