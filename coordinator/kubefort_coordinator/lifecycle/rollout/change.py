"""The base of phases that change what a host runs: a version, settings or a run mode.

    prepare ─▶ change ─▶ stays healthy ─▶ pods work ─▶ finish ─▶ Done
                  └────▶ failed ◀─────────────┘
                            ├─────▶ revert ─▶ stays healthy ─▶ uncordon ─▶ pods work ─▶ Pause
                            └─────▶ cannot revert ────────────────────────────────────▶ Pause

Only a phase with `checks_pods` has the step "pods work". Its batch succeeds or is reverted as a whole.

The change and the revert are each one write to the host's record, together with its Attempt, so a restarted coordinator
continues either. Neither needs the Kubernetes API, which is down if the only control-plane host has failed.
"""

from abc import abstractmethod
from dataclasses import dataclass, field
from functools import partial
from typing import ClassVar, cast

import msgspec
from kubefort.errors import Unavailable
from kubefort.model.hosts.status import NodeStatus
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.text import first_lines

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import (
    Done,
    Outcome,
    Pause,
    Wait,
    operation_id,
    wait_concurrently,
)
from kubefort_coordinator.core.state.records.changes import HostChanges
from kubefort_coordinator.core.state.records.documents import Attempt, HostRecord
from kubefort_coordinator.lifecycle.hosts import etcd_members, host_health, vip
from kubefort_coordinator.lifecycle.rollout import changed_pods, cordon, pod_uptime
from kubefort_coordinator.lifecycle.rollout.batch_phase import BatchPhase
from kubefort_coordinator.lifecycle.rollout.changed_pods import PodsWatch
from kubefort_coordinator.lifecycle.rollout.startup import ChangeVerdict, StabilityWatch, StartupWatch


@dataclass
class _ChangeProgress:
    """What a phase has seen. A restarted coordinator finds it out again.

    Attributes:
        watches: (host, whether it has been reverted) → what the host has reported since its change or its revert.
        stability: The same keys → for how long the host's components have been healthy.
        pods, reverted_pods: The connectivity checks after the change, and those after the revert.
        awaits_pods: Whether the batch has yet to pass a connectivity check, so that no host may finish.
        pods_failure: Why the batch has failed that check; None if it has not.
        recovered: The hosts that were reverted, and are healthy again.
        bystanders: The hosts that were reverted only because another one has failed.
        failures: Host → the final report on its failure.
        finished: The hosts that need no further step.
        reverting: Whether a host of the batch has been told to revert.
    """

    watches: dict[tuple[str, bool], StartupWatch] = field(default_factory=dict)
    stability: dict[tuple[str, bool], StabilityWatch] = field(default_factory=dict)
    pods: PodsWatch = field(default_factory=PodsWatch)
    reverted_pods: PodsWatch = field(default_factory=PodsWatch)
    awaits_pods: bool = False
    pods_failure: str | None = None
    recovered: set[str] = field(default_factory=set)
    bystanders: set[str] = field(default_factory=set)
    failures: dict[str, str] = field(default_factory=dict)
    finished: set[str] = field(default_factory=set)
    reverting: bool = False


@dataclass(frozen=True)
class ChangeHosts(BatchPhase):
    """Change hosts concurrently. Revert each one that does not become healthy, and then pause the operation.

    `prepare`, `health_blocker` and `finish` are called repeatedly. They return what to wait for, or None when done.

    Attributes:
        reverts: False for a change that cannot or must not be undone, such as a restart. A failure then only pauses.
        checks_pods: Require what worked for pods before the change, if the rollout has recorded that, and revert the
            batch otherwise. Pass `step_checks_pods` to the rollout.
    """

    progress: _ChangeProgress = field(default_factory=_ChangeProgress, init=False, compare=False, repr=False)
    deadline: ClassVar[float] = 3600.0
    reverts: ClassVar[bool] = True
    checks_pods: ClassVar[bool] = False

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
    async def prepare(self, coordinator: Coordinator, host: HostRecord) -> str | None:
        """Make the change safe, for example by draining the node."""

    @abstractmethod
    async def health_blocker(self, coordinator: Coordinator, name: str) -> str | None:
        """Check that the host is healthy with its current spec, whether that is the changed or the reverted one."""

    async def finish(self, coordinator: Coordinator, name: str) -> str | None:
        """Complete the change on a healthy host."""
        return None

    def revert_blocker(self, coordinator: Coordinator, host: HostRecord) -> str | None:
        """Return why the change must not be reverted automatically, or None if it may be."""
        return None

    def revert_stops_etcd(self, host: HostRecord, reverted: HostChanges) -> bool:
        """Return whether writing `reverted` to the host's record can stop its etcd member."""
        return self.stops_etcd

    def reverted_values(self, coordinator: Coordinator, host: HostRecord, previous: HostChanges) -> HostChanges:
        """Return what a revert writes to the host's record. `previous` has the values from before the change."""
        return previous

    def finish_revert(self, coordinator: Coordinator, name: str) -> None:
        """Complete the revert of a host that works again."""

    def is_unaffected(self, coordinator: Coordinator, host: HostRecord) -> bool:
        """Return whether the change leaves the host as it has been all along, so that its health does not matter."""
        return False

    def hint(self, coordinator: Coordinator) -> str | None:
        """Return how to undo the whole operation, as a sentence that starts with "to", or None if there is no way."""
        return None

    def unchanged(self, coordinator: Coordinator) -> tuple[str, ...]:
        return tuple(name for name in self.hosts if self.changes(coordinator, coordinator.records.require_host(name)))

    async def run(self, coordinator: Coordinator) -> Outcome:
        progress = self.progress
        has_pod_check = self.checks_pods and bool(changed_pods.required_steps(coordinator, self.hosts))
        progress.awaits_pods = has_pod_check and not progress.pods.has_passed
        outcome = await self._step_all(coordinator)
        if not isinstance(outcome, Done):
            return outcome

        if progress.awaits_pods:
            if not progress.failures:
                verdict = await progress.pods.judge(coordinator, self.hosts)
                if verdict.wait and not verdict.failure:
                    return Wait(verdict.wait, self.poll_interval_s)
                progress.pods_failure = verdict.failure
                progress.awaits_pods = not progress.pods.has_passed
            # The healthy hosts have waited for the result. Now they finish, or are reverted.
            outcome = await self._step_all(coordinator)
            if not isinstance(outcome, Done):
                return outcome
        if progress.failures:
            return await self._end_after_failures(coordinator)
        return outcome

    async def _step_all(self, coordinator: Coordinator) -> Outcome:
        attempts = (self._attempt(coordinator.records.require_host(name)) for name in self.hosts)
        self.progress.reverting = any(attempt and attempt.failure for attempt in attempts)
        step = partial(self._step, coordinator)
        return await wait_concurrently(self.hosts, step, self.progress.finished, self.poll_interval_s)

    async def _end_after_failures(self, coordinator: Coordinator) -> Wait | Pause:
        """Check that pods work again on the reverted hosts, and then pause the operation."""
        recovered = tuple(sorted(self.progress.recovered))
        verdict = ChangeVerdict()
        if self.checks_pods:
            verdict = await self.progress.reverted_pods.judge(coordinator, recovered)
        if verdict.wait and not verdict.failure:
            return Wait(f"{verdict.wait}, after the change was reverted", self.poll_interval_s)
        for name in recovered:
            if verdict.failure:
                self.progress.failures[name] += f", but then the rollout {verdict.failure}"
            else:
                self.finish_revert(coordinator, name)
        return self._pause_for_failures(coordinator)

    def _pause_for_failures(self, coordinator: Coordinator) -> Pause:
        hints = [
            "to see the log lines of a crash, run `kfctl events`",
            f"to try again after you fix the cause, run `kfctl operation resume {operation_id()}`",
        ]
        if undo_hint := self.hint(coordinator):
            hints.append(undo_hint)
        hints.append(f"to leave the hosts as they are now, run `kfctl operation abort {operation_id()}`")
        # Only the first reports are shown, so those with the cause go first.
        names = sorted(self.progress.failures, key=lambda name: (name in self.progress.bystanders, name))
        reports = [self.progress.failures[name] for name in names]
        return Pause("\n".join(first_lines(reports)), "\n".join(hints))

    async def _step(self, coordinator: Coordinator, name: str) -> str | None:
        """Advance one host. Return what to wait for, or None if it has succeeded, has failed, or is left unchanged."""
        host = coordinator.records.require_host(name)
        if name in self.progress.failures or self.is_unaffected(coordinator, host):
            return None
        attempt = self._attempt(host)
        if attempt and attempt.failure:
            return await self._await_recovery(coordinator, name, attempt.failure)

        # `changes` is empty once the host's record has the new values. Then only the verification is left.
        if self.changes(coordinator, host):
            if self.progress.failures or self.progress.reverting:
                return None  # a change that has broken one host is not made to another
            if wait := await self.prepare(coordinator, host):
                return wait
            if wait := _disconnected_control_plane_blocker(coordinator, host):
                return wait
            self._publish_change(coordinator, coordinator.records.require_host(name))
        elif failure := self._batch_failure(host):
            return await self._revert(coordinator, name, failure)
        return await self._verify_change(coordinator, name)

    def _batch_failure(self, host: HostRecord) -> str | None:
        """Return why a changed host must be reverted with the rest of its batch, or None if it need not be."""
        progress = self.progress
        if progress.pods_failure:
            return progress.pods_failure
        has_other_host_failed = bool(progress.failures) or progress.reverting
        if progress.awaits_pods and has_other_host_failed and self._attempt(host):
            progress.bystanders.add(host.name)
            return "another host of its batch has failed"
        return None

    async def _verify_change(self, coordinator: Coordinator, name: str) -> str | None:
        """Finish the change of a host that is healthy, or revert one that has failed. Return what to wait for."""
        verdict = await self._judge_startup(coordinator, name, reverted=False)
        if verdict.failure:
            if self.reverts:
                return await self._revert(coordinator, name, verdict.failure)
            self.progress.failures[name] = f"{name}: {verdict.failure}"
            return None
        if verdict.wait:
            return verdict.wait
        if self.progress.awaits_pods:
            return None
        if wait := await self.finish(coordinator, name):
            return wait
        if self.reverts:
            coordinator.publisher.update_host(name, attempt=None)  # forget the values that a revert would restore
        return None

    def _attempt(self, host: HostRecord) -> Attempt | None:
        """Return the host's attempt, unless a different change, which was aborted, left it behind."""
        return host.attempt if host.attempt is not None and host.attempt.change == self.change_id else None

    def _publish_change(self, coordinator: Coordinator, host: HostRecord) -> None:
        """Write the change to the host's record, together with the values that a revert restores."""
        changes = self.changes(coordinator, host)
        status = coordinator.sessions.session(host.name).status
        if host.attempt is None:  # otherwise its processes have yet to prove themselves
            self.progress.stability[host.name, False] = StabilityWatch.before_change(status)
        if self.reverts:
            earlier = self._attempt(host)
            is_broken_by_earlier_change = host.attempt is not None and status is not None and not status.healthy
            if is_broken_by_earlier_change or (earlier and not earlier.previous):
                previous_values = {}  # they are not known to work, so there is nothing to revert to
            else:
                previous_values = {key: msgspec.to_builtins(getattr(host, key)) for key in changes}
                if earlier:  # it was aborted before it had proved healthy, so a revert undoes it too
                    previous_values |= earlier.previous
            changes["attempt"] = Attempt(self.change_id, previous_values)
        coordinator.publisher.update_host(host.name, **changes)

    async def _judge_startup(self, coordinator: Coordinator, name: str, *, reverted: bool) -> ChangeVerdict:
        """Check whether a host is healthy, is still starting, or has failed."""
        try:
            wait = await self.health_blocker(coordinator, name)
            is_cluster_unavailable = False
        except Unavailable as error:
            wait = error.message
            is_cluster_unavailable = True
        now = coordinator.monotonic()
        status = _status_to_judge(coordinator, name, is_cluster_unavailable=is_cluster_unavailable)

        # The time counts from the agent's first good report, so it overlaps with whatever else the host waits for.
        stability = self.progress.stability.setdefault((name, reverted), StabilityWatch())
        has_proved_healthy = self.reverts and coordinator.records.require_host(name).attempt is None
        if status is not None and not has_proved_healthy:
            stability.observe(status, now)
            if not wait and (component := stability.unproven(now)):
                wait = f"{component} on {name} to stay healthy"
        if not wait:
            return ChangeVerdict()
        watch = self.progress.watches.setdefault((name, reverted), StartupWatch())
        failure = watch.observe(status, wait, now)
        if status is not None:
            failure = stability.failure(now) or failure
        return ChangeVerdict(wait, failure)

    async def _revert(self, coordinator: Coordinator, name: str, failure: str) -> str | None:
        """Restore the values that a failed host had before the change, if that is allowed. Return what to wait for."""
        host = coordinator.records.require_host(name)
        attempt = self._attempt(host)
        blocker = self.revert_blocker(coordinator, host)
        if blocker or attempt is None or not attempt.previous:
            reason = blocker or "it has no earlier state that is known to work"
            self.progress.failures[name] = f"{name}: {failure}; the host was not reverted, because {reason}"
            return None

        # The previous values are stored as plain data. Convert each back to the type of its field.
        field_types = {host_field.name: host_field.type for host_field in msgspec.structs.fields(HostRecord)}
        previous = {key: msgspec.convert(value, field_types[key]) for key, value in attempt.previous.items()}
        changes = self.reverted_values(coordinator, host, cast(HostChanges, previous))

        status = coordinator.sessions.session(name).status
        etcd_condition = status.condition("etcd") if status else None
        has_working_member = etcd_condition is not None and not etcd_condition.failed
        if has_working_member and self.revert_stops_etcd(host, changes):
            wait = await etcd_members.prepare_stop(coordinator, host)
            if wait:
                return f"{wait}, to revert {name} ({failure})"

        changes["attempt"] = msgspec.structs.replace(attempt, failure=failure)
        coordinator.publisher.update_host(name, **changes)
        self.progress.reverting = True
        coordinator.events.record(name, "Reverting", f"{self.title}: reverting {name}: {failure}", warning=True)
        return await self._await_recovery(coordinator, name, failure)

    async def _await_recovery(self, coordinator: Coordinator, name: str, failure: str) -> str | None:
        """Return what a reverted host waits for. Once it has recovered or failed again, record the final report."""
        verdict = await self._judge_startup(coordinator, name, reverted=True)
        if verdict.failure:
            result = f"but is not healthy: {verdict.failure}"
        elif verdict.wait:
            return f"{name} to recover after its change was reverted ({failure})"
        else:
            if wait := await cordon.release_in_rollout(coordinator, name):
                return wait
            self.progress.recovered.add(name)
            result = "and is healthy again"
        self.progress.failures[name] = f"{name}: {failure}; the host was reverted {result}"
        return None


def _disconnected_control_plane_blocker(coordinator: Coordinator, host: HostRecord) -> str | None:
    """Return what to wait for if this is a control-plane host that is not connected.

    Such a host would apply the change when it returns. By then, the checks of `prepare` are outdated, and the quorum
    may depend on the host.
    """
    if host.role == CONTROL_PLANE and not coordinator.sessions.session(host.name).connections:
        return host_health.health_blocker(coordinator, host.name)
    return None


def _status_to_judge(coordinator: Coordinator, name: str, *, is_cluster_unavailable: bool) -> NodeStatus | None:
    """Return the host's last report, or None if that cannot show whether the change has broken the host."""
    session = coordinator.sessions.session(name)
    if not session.connections or coordinator.hosts.is_paused(name):
        return None
    status = session.status
    if status is None or status.observed_generation != coordinator.publisher.generation(name):
        return None
    if is_cluster_unavailable and status.healthy:
        return None  # the problem is on another host
    if not status.converged and _waits_for_external_ca(coordinator, name):
        return None  # a person may take hours to sign
    return status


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
