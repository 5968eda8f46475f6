"""The phases that guard a rollout: the health baseline at its start, and the gate between its batches."""

import asyncio
import contextlib
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import ClassVar, NamedTuple

from kubefort.errors import KubefortError, Unavailable
from kubefort.model.operations.operation import GateSettings
from kubefort.model.operations.phases import GATE
from kubefort.model.settings import windows
from kubefort.model.settings.rollout_defaults import GateName
from kubefort.model.text import first_lines, format_names
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Pause, Phase, Wait, operation_id, wait_for_all
from kubefort_coordinator.core.state.records.documents import HealthBaseline
from kubefort_coordinator.lifecycle.hosts import host_health
from kubefort_coordinator.lifecycle.rollout import cordon, health_gates, pod_uptime, pods_gate, records
from kubefort_coordinator.lifecycle.rollout.api_metrics import Requests
from kubefort_coordinator.lifecycle.rollout.cordon_record import CORDON
from kubefort_coordinator.lifecycle.rollout.node_sample import NodeSample
from kubefort_coordinator.lifecycle.rollout.rules import batches, health, reader
from kubefort_coordinator.lifecycle.rollout.rules.placement import Placement
from kubefort_coordinator.lifecycle.rollout.rules.view import View
from kubefort_coordinator.lifecycle.rollout.rules.zones import NO_ZONES, Zones
from kubefort_coordinator.lifecycle.rollout.tracker import Tracker

POLL_INTERVAL_S = 2.0
POLL_REST_FACTOR = 2
"""In a large cluster, a gate rests this multiple of the time that its last poll took."""
INITIAL_POLL_INTERVAL_S = 0.5
"""The initial poll interval while the cluster is unhealthy, usually because a pod is still starting."""


NAMED_WORKLOADS = 5
"""How many of the workloads that hold a gate it names."""


class NextBatch(NamedTuple):
    """The batch that a gate admits, or replaces with hosts that are better drained now.

    Attributes:
        everywhere: The batch can affect any pod.
        drains: Its hosts are drained.
        tracker, position: The progress of its rollout, and its position there. None stores nothing.
        step: The phases that change it.
        is_size_fixed: The batch does not grow or shrink with the cluster's free resources.
        done: Returns whether a host needs no change.
        zones: Those of the workers. Hosts that go instead are in one zone too.
        following_size: The number of hosts in the planned batch after this one, or 0 if there is none.
    """

    hosts: tuple[str, ...] = ()
    everywhere: bool = False
    drains: bool = False
    tracker: Tracker | None = None
    position: int = 0
    step: Sequence[Phase] = ()
    is_size_fixed: bool = True
    is_rollback: bool = False
    done: Callable[[str], bool] = lambda name: False
    zones: Zones = NO_ZONES
    following_size: int = 0

    async def choose(self, coordinator: Coordinator, view: View | None) -> tuple[str, ...]:
        """Return the hosts that go next. `view` has the cluster's pods, if they have been read."""
        if not self.drains or self.tracker is None or self.tracker.is_done(self.position):
            return self.hosts
        due = [name for name in self.hosts if not self.done(name)]
        candidates = due + [name for name in self.tracker.substitutes(self.position) if not self.done(name)]
        has_choice = bool(due) and len(candidates) > 1
        # Keep the planned batch if no other host could go, or work on it has begun.
        if not has_choice or _has_begun(coordinator, due):
            return self.hosts

        api = coordinator.kubernetes()
        if view is None:
            view = await reader.read_pods(api)
        full_view = await reader.with_placement(api, view)
        settings = pods_gate.drain_settings(coordinator)
        already_done = [name for name in self.hosts if name not in due]
        size = len(due) if already_done else self.zones.size_to_choose(len(due), self.following_size)
        chosen = await asyncio.to_thread(
            lambda: batches.choose(
                Placement(full_view), candidates, size, settings, is_size_fixed=self.is_size_fixed, zones=self.zones
            )
        )
        if self.zones.of(chosen[0]) != self.zones.of(due[0]):
            return tuple(chosen)
        return tuple(already_done + chosen)

    async def begin(self, coordinator: Coordinator, hosts: tuple[str, ...], view: View | None) -> Done:
        """Make the chosen `hosts` active, and record the pods that they can affect, unless there is no `view`.

        If they are not the planned hosts, the result has the later phases planned again.
        """
        pod_uptime.reset(coordinator)
        if view is not None:
            await pods_gate.record(
                coordinator,
                view,
                hosts,
                everywhere=self.everywhere,
                is_rollback=self.is_rollback,
                drains=self.drains,
            )
        if self.tracker is not None and set(hosts) != set(self.hosts):
            return Done(replan=partial(self.tracker.choose, self.position, hosts))
        self.begin_as_planned()
        return DONE

    def begin_as_planned(self) -> None:
        """Make the planned hosts active, and those before them done."""
        if self.tracker is not None:
            self.tracker.begin(self.position)


def _has_begun(coordinator: Coordinator, hosts: Sequence[str]) -> bool:
    """Return whether one of the hosts is cordoned, or is changed a second time, which may be its repair."""
    baseline = pods_gate.baseline(coordinator)
    if baseline is not None and not baseline.changed.keys().isdisjoint(hosts):
        return True
    return any(CORDON.of(coordinator.records.require_host(name)) for name in hosts)


@dataclass(frozen=True)
class CheckCluster(Phase):
    """Wait until hosts, nodes and etcd are healthy before changing anything, and record the health baseline.

    An operation clears the baseline when it begins, unless it continues the work of an earlier one.
    """

    ignored: tuple[GateName, ...] = ()
    name: ClassVar[str] = "check-cluster"
    title: ClassVar[str] = "Check the health of hosts, nodes and etcd"
    deadline: ClassVar[float] = 120.0
    timeout_hint: ClassVar[str] = (
        "run `kfctl doctor` and fix the problem; an upgrade of Kubernetes and a reboot can skip unreachable workers "
        "with --on-unreachable=skip"
    )

    async def run(self, coordinator: Coordinator) -> Outcome:
        """Check the hosts, and the cluster's conditions only once those are healthy. Keep a baseline that exists."""
        # What each check waits for, or None if it has passed.
        waits: list[str | None] = []
        if "nodes" not in self.ignored:
            waits = [
                host_health.health_blocker(coordinator, host.name) for host in health_gates.participants(coordinator)
            ]
        if not any(waits):
            coordinator.memory(NodeSample).reset()
            checks = [check for name, check in health_gates.CONDITIONS.items() if name not in self.ignored]
            waits = [await check(coordinator, HealthBaseline()) for check in checks]
        if any(waits):
            return wait_for_all(waits, 2.0)

        if coordinator.records.require_cluster().health_baseline is None:
            baseline = HealthBaseline()
            if "errors" not in self.ignored:
                baseline = await health_gates.measure_baseline(coordinator)
            pods_gate.start_again(coordinator)
            coordinator.publisher.update_cluster(health_baseline=baseline)
        return DONE


@dataclass(frozen=True)
class RecordProblems(Phase):
    """Record what is already wrong with the cluster, which the gates then tolerate. Never waits for it to recover.

    The record belongs to the operation, so that a repair during a pause does not change what a resume tolerates.
    """

    ignored: tuple[GateName, ...] = ()
    next_batch: NextBatch = field(default_factory=NextBatch, compare=False, repr=False)
    name: ClassVar[str] = "record-health"
    title: ClassVar[str] = "Record the health of the cluster"

    async def run(self, coordinator: Coordinator) -> Outcome:
        pods_gate.forget(coordinator)
        # Otherwise a gate would wait for such a node, although only a later batch may repair it.
        members = coordinator.hosts.members()
        failed_nodes = tuple(host.name for host in members if pods_gate.has_failed_node(coordinator, host.name))
        if failed_nodes:  # the record of the first batch's pods needs them
            records.update_running(coordinator, tolerated_problems=HealthBaseline(nodes=failed_nodes))
        problems, first_batch = await asyncio.gather(
            health_gates.measure_problems(coordinator, self.ignored), self._try_to_begin_first_batch(coordinator)
        )
        problems = replace(problems, nodes=tuple(dict.fromkeys((*problems.nodes, *failed_nodes))))
        are_pods_unread = first_batch is None  # the API server did not answer
        if are_pods_unread and "pods" not in self.ignored:
            problems = replace(problems, unmeasured=tuple(sorted((*problems.unmeasured, "pods"))))
        records.update_running(coordinator, tolerated_problems=problems)

        warnings = ""
        if problems.unmeasured:
            warnings = f"these health checks got no answer, so the gates skip them: {', '.join(problems.unmeasured)}"
        return Done(warnings, replan=first_batch.replan if first_batch else None)

    async def _try_to_begin_first_batch(self, coordinator: Coordinator) -> Done | None:
        """Choose the first batch and record its pods. Return None if the API server does not answer."""

        async def begin_first_batch(coordinator: Coordinator) -> Done:
            view = None if "pods" in self.ignored else await reader.read_pods(coordinator.kubernetes())
            hosts = await self.next_batch.choose(coordinator, view)
            return await self.next_batch.begin(coordinator, hosts, view)

        try:
            return await health_gates.measured(begin_first_batch, coordinator)
        except KubefortError, TimeoutError:
            return None


@dataclass
class GateState:
    """A gate's progress, in monotonic seconds. Only the length of a long soak survives a restart.

    The soak is the time for which the cluster must stay healthy before the gate opens.

    Attributes:
        timeout_began: When the gate first polled, or fewer workloads held it than ever before; None until then.
        fewest_workloads: That number of workloads; None if none has held it.
        view: The pods during a poll, if the gate `pods` is on.
        chosen: The hosts that go next, if the last poll has chosen them for the operator's command.
        next_poll: When to poll again.
        waiting_for: What the last poll that did not open the gate found to wait for.
        healthy_since: When the soak began; None while the cluster is unhealthy.
        last_healthy: When a poll last found the cluster healthy; minus infinity if never.
        requests: The API servers' request counters at `healthy_since`.
        uptimes: For how long the pods on the last changed hosts have been ready. Only a final gate measures that.
        extra_timeout_s: The time that the uptime check adds to the timeout, once it has held the gate.
    """

    timeout_began: float | None = None
    fewest_workloads: int | None = None
    view: View | None = None
    chosen: tuple[str, ...] | None = None
    next_poll: float = 0.0
    waiting_for: str = ""
    healthy_since: float | None = None
    last_healthy: float = -math.inf
    requests: dict[str, Requests] = field(default_factory=dict)
    uptimes: pods_gate.UptimeWatch = field(default_factory=pods_gate.UptimeWatch)
    extra_timeout_s: float = 0.0


@dataclass(frozen=True)
class HealthGate(Phase):
    """Wait for the maintenance window and a healthy cluster before changing `hosts`. A final gate has no `hosts`.

    Attributes:
        previous: The batch before this gate, whose nodes it reads even in a large cluster.
        tolerant: Compare with what RecordProblems found, and not with the baseline of CheckCluster.
        next_batch: If none of its hosts needs a change, the gate does not wait. A final gate's has no hosts.
        ends_drains: It is the final gate of a rollout that drains. It runs the uptime check on the last hosts, and
            names the workloads that the drains have left on one node.
    """

    hosts: tuple[str, ...] = ()
    settings: GateSettings = field(default_factory=GateSettings)
    previous: tuple[str, ...] = ()
    tolerant: bool = False
    ends_drains: bool = False
    next_batch: NextBatch = field(default_factory=NextBatch, compare=False, repr=False)
    watch: GateState = field(default_factory=GateState, compare=False, repr=False)
    name: ClassVar[str] = GATE
    deadline: ClassVar[float] = 30 * 86400.0
    guards: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return "Check cluster health" + (f" before changing {format_names(self.hosts)}" if self.hosts else "")

    async def run(self, coordinator: Coordinator) -> Outcome:
        """Wait for the maintenance window, then poll the cluster until the gate opens. Pause if that takes too long."""
        watch = self.watch
        # `timeout_began` is None until the first poll.
        if watch.timeout_began is None:
            self._note_previous_batch(coordinator)
        if self.hosts and all(self.next_batch.done(name) for name in self.hosts):
            self.next_batch.begin_as_planned()
            return DONE
        if opening := self._next_window_opening(coordinator):
            return Wait(f"the maintenance window that opens on {opening:%A, %Y-%m-%d, at %H:%M}", 30.0, planned=True)

        now = coordinator.monotonic()
        if watch.timeout_began is None:
            watch.timeout_began = now
        if now >= watch.next_poll:  # not on every state change, because listing all objects is expensive
            if opened := await self._try_to_open(coordinator):
                return opened
            watch.next_poll = self._next_poll(polled_at=now, now=coordinator.monotonic())

        if self._is_overdue(now):
            return self._pause_after_timeout(coordinator)
        is_soaking = watch.healthy_since is not None
        return Wait(watch.waiting_for, max(0.0, watch.next_poll - coordinator.monotonic()), planned=is_soaking)

    async def _try_to_open(self, coordinator: Coordinator) -> Done | None:
        """Poll the cluster, and open the gate if it passes. Otherwise note what to wait for, and return None."""
        watch = self.watch
        try:
            wait = await self._poll(coordinator)
            if not wait:
                return await self._open(coordinator)
            watch.waiting_for = wait
        except Unavailable as error:
            watch.healthy_since = None  # the recorded soak stands: unknown is not unhealthy
            watch.waiting_for = error.message
        finally:
            watch.view = None  # it is large, and the phase lives as long as the operation
        return None

    def _pause_after_timeout(self, coordinator: Coordinator) -> Pause:
        return Pause(
            f"the cluster is not healthy after {self.settings.timeout_s:.0f} s: "
            f"still waiting for {self.watch.waiting_for}",
            "run `kfctl doctor` and `kubectl get pods -A`, fix the problem, then run "
            f"`kfctl operation resume {operation_id()}`; "
            "to skip a workload or a namespace, add --ignore-workloads NAMESPACE[/NAME]\n"
            "to skip a health check, re-run the command with --ignore-gates NAME",
        )

    def _note_previous_batch(self, coordinator: Coordinator) -> None:
        for name in self.previous:
            coordinator.memory(NodeSample).changing(name)
        pods_gate.note_changed(coordinator, self.previous)

    def _next_poll(self, polled_at: float, now: float) -> float:
        """Return when to poll again, after a poll that lasted from `polled_at` until `now`."""
        watch = self.watch
        regular_poll = now + max(POLL_INTERVAL_S, POLL_REST_FACTOR * (now - polled_at))
        if watch.healthy_since is not None:
            end_of_soak = watch.healthy_since + self.settings.settle_s
            return min(regular_poll, end_of_soak)
        # Poll often at first, and back off by a tenth of the time that the gate has waited.
        waited_s = polled_at - (watch.timeout_began or polled_at)
        early_poll = now + INITIAL_POLL_INTERVAL_S + waited_s / 10
        return min(regular_poll, early_poll)

    def _is_overdue(self, now: float) -> bool:
        """Return whether the gate gives up. It never does during a soak, which only has to finish."""
        watch = self.watch
        if watch.timeout_began is None or watch.healthy_since is not None:
            return False
        timeout_s = self.settings.timeout_s + watch.extra_timeout_s
        unhealthy_s = now - max(watch.timeout_began, watch.last_healthy)
        # A cluster that is healthy now and then, but never for a whole soak, times out too.
        keeps_failing = now - watch.timeout_began >= timeout_s + self.settings.settle_s
        return unhealthy_s >= timeout_s or keeps_failing

    async def _open(self, coordinator: Coordinator) -> Done:
        """Let the next batch begin, or end the rollout."""
        view = self.watch.view
        is_final_gate = not self.hosts
        if is_final_gate:
            warnings = await self._concentrated_workloads(coordinator, view)
            done = Done("\n".join(warnings)) if warnings else DONE
            pods_gate.forget(coordinator)
            self.next_batch.begin_as_planned()
        elif self.tolerant and view is None:
            done = await self._open_without_pods(coordinator)
        else:
            hosts = self.watch.chosen or await self.next_batch.choose(coordinator, view)
            done = await self.next_batch.begin(coordinator, hosts, view)
        records.update_running(coordinator, soaked_s=0.0)
        return done

    async def _open_without_pods(self, coordinator: Coordinator) -> Done:
        """Let the next batch of a repair begin, even if the API is down."""
        skipped = (*pods_gate.settings(coordinator).ignored, *self._baseline(coordinator).unmeasured)
        with contextlib.suppress(KubefortError):
            # A first gate waits only for the operator's own conditions, and the pods may have changed meanwhile.
            view = None if "pods" in skipped else await reader.read_pods(coordinator.kubernetes())
            if self.settings.command:  # it has approved the planned hosts
                hosts = self.hosts
            else:
                hosts = await self.next_batch.choose(coordinator, view)
            return await self.next_batch.begin(coordinator, hosts, view)
        self.next_batch.begin_as_planned()
        return DONE

    async def _concentrated_workloads(self, coordinator: Coordinator, view: View | None) -> list[str]:
        """Return a warning for each workload that the drains have left on one node."""
        baseline = pods_gate.baseline(coordinator)
        if view is None or baseline is None or not self.ends_drains:
            return []
        view = await reader.with_owners(coordinator.kubernetes(), view, health.concentrated_workloads(view, baseline))
        return first_lines(health.concentrated(view, baseline))

    def _baseline(self, coordinator: Coordinator) -> HealthBaseline:
        """Return the problems that the cluster had when the rollout began, and that therefore do not hold the gate."""
        if not self.tolerant:
            return coordinator.records.require_cluster().health_baseline or HealthBaseline()
        return records.running(coordinator).tolerated_problems or HealthBaseline()

    def _next_window_opening(self, coordinator: Coordinator) -> datetime | None:
        """Return when the next maintenance window opens, or None if the gate need not wait for one."""
        has_polled = self.watch.timeout_began is not None
        if not self.hosts or has_polled:
            return None
        allowed = [windows.parse(text) for text in self.settings.windows]
        return windows.next_opening(allowed, datetime.fromtimestamp(coordinator.clock()))

    async def _poll(self, coordinator: Coordinator) -> str | None:
        """Return what to wait for, or None if the cluster has been healthy for long enough."""
        watch = self.watch
        wait = await self._first_blocker(coordinator)
        if wait:
            watch.healthy_since = None
        else:
            wait = await self._soak(coordinator)

        soaked_s = 0.0
        if watch.healthy_since is not None:
            # In whole minutes, so that the record does not change with every poll.
            soaked_s = (coordinator.monotonic() - watch.healthy_since) // 60 * 60
        records.update_running(coordinator, soaked_s=soaked_s)
        return wait

    def _skipped_checks(self, coordinator: Coordinator) -> set[str]:
        return {*self.settings.ignored, *self._baseline(coordinator).unmeasured}

    async def _first_blocker(self, coordinator: Coordinator) -> str | None:
        """Return what the first failing check waits for, or None if the cluster is healthy now."""
        await cordon.release_leftovers(coordinator)  # the pods that the gate waits for may need those nodes
        baseline = self._baseline(coordinator)
        skipped = self._skipped_checks(coordinator)
        checks = [
            check(coordinator, baseline) for name, check in health_gates.CONDITIONS.items() if name not in skipped
        ]
        for wait in await asyncio.gather(*checks):
            if wait:
                return wait
        if "pods" not in skipped:
            wait = await self._pods_blocker(coordinator)
            if wait:
                return wait
        if self.settings.command:
            return await self._command_blocker(coordinator)
        return None

    async def _pods_blocker(self, coordinator: Coordinator) -> str | None:
        """Return which workloads hold the gate, or None. The timeout starts again whenever they become fewer."""
        watch = self.watch
        watch.view = await reader.read_pods(coordinator.kubernetes())
        waits_by_workload = await pods_gate.waits(coordinator, watch.view, self.hosts)
        waits = list(waits_by_workload.values())
        # Also while other pods hold the gate, so that the check sees each time that a pod is not ready.
        uptime_wait = await self._uptime_blocker(coordinator, watch.view)
        if not waits:
            is_soaking = watch.healthy_since is not None
            if not is_soaking:  # the pods have just recovered
                pods_gate.note_recovered(coordinator, watch.view)
            return uptime_wait
        if watch.fewest_workloads is None:
            watch.fewest_workloads = len(waits)
        elif len(waits) < watch.fewest_workloads:
            watch.fewest_workloads = len(waits)
            watch.timeout_began = coordinator.monotonic()
        return "; ".join(first_lines(waits, NAMED_WORKLOADS))

    async def _uptime_blocker(self, coordinator: Coordinator, view: View) -> str | None:
        """Return which pod on the last changed hosts has yet to run for long enough, or None."""
        is_soaking = self.watch.healthy_since is not None  # the check has passed, and a later pod must not undo that
        if not self.ends_drains or is_soaking:
            return None
        wait = await pod_uptime.last_batch_blocker(coordinator, view, self.watch.uptimes)
        if wait:
            self.watch.extra_timeout_s = self.settings.min_pod_uptime_s
        return wait

    async def _command_blocker(self, coordinator: Coordinator) -> str | None:
        """Run the operator's command. It approves particular hosts, so those are chosen first."""
        hosts = self.hosts
        # Choosing needs the API, which may be down during a repair that has not read the pods.
        if self.watch.view is not None or not self.tolerant:
            hosts = await self.next_batch.choose(coordinator, self.watch.view)
            self.watch.chosen = hosts
        return await health_gates.command_blocker(coordinator, self.settings, hosts)

    async def _soak(self, coordinator: Coordinator) -> str | None:
        """Return what a healthy cluster has yet to wait for, or None. The API's errors are counted over that time."""
        watch = self.watch
        counts_errors = "errors" not in self._skipped_checks(coordinator)
        # The soak is measured between the starts of two requests for metrics, whatever their latency.
        watch.last_healthy = coordinator.monotonic()
        if watch.healthy_since is None:
            # The soak begins. After a restart of the coordinator, the time that was recorded counts too.
            watch.healthy_since = watch.last_healthy - records.running(coordinator).soaked_s
            if counts_errors:
                watch.requests = await health_gates.requests(coordinator)
        if watch.last_healthy - watch.healthy_since < self.settings.settle_s:
            return "the cluster to stay healthy"
        if not counts_errors:
            return None

        requests = await health_gates.requests(coordinator)
        wait = health_gates.errors_blocker(requests, watch.requests, self._baseline(coordinator))
        if wait:
            watch.healthy_since = None  # too many requests have failed, so the soak starts again
        return wait
