"""The reboot operation: a rolling package update and reboot. Each host goes through these steps:

    pending ─▶ updating ─▶ updated ─▶ rebooting ─▶ rebooted ─▶ done
       └── without --update ──┘ └─── no reboot is required ──┘

Each step is one write to the host's record, so any coordinator can continue. The request names the boot that must end.
Repeating it after a resume therefore cannot reboot a host twice.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from typing import ClassVar

from kubefort.errors import InvalidInput, KubefortError, Refused, Unavailable
from kubefort.model.hosts import reasons
from kubefort.model.hosts.spec import RebootSpec
from kubefort.model.hosts.status import NodeStatus
from kubefort.model.operations.operation import Loss
from kubefort.model.operations.reboot import RebootArguments, drain_settings, gate_settings, suspends_schedule
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.text import first_lines, format_names
from msgspec.structs import replace

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import running_version
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import (
    Admission,
    Lifecycle,
    OperationType,
    Preview,
    Replanning,
    Resumption,
)
from kubefort_coordinator.core.engine.phase import (
    Done,
    Outcome,
    Pause,
    Phase,
    operation_id,
    wait_concurrently,
)
from kubefort_coordinator.core.state.records.documents import OperationRecord
from kubefort_coordinator.features.reboot.records import RebootState, save, state_of
from kubefort_coordinator.lifecycle import rollout
from kubefort_coordinator.lifecycle.hosts import etcd_members, host_health
from kubefort_coordinator.lifecycle.objects import writes
from kubefort_coordinator.lifecycle.rollout import cordon, detach, drain
from kubefort_coordinator.lifecycle.rollout.batch_phase import BatchPhase
from kubefort_coordinator.lifecycle.rollout.cordon import return_to_service
from kubefort_coordinator.lifecycle.rollout.cordon_record import CORDON
from kubefort_coordinator.lifecycle.rollout.evict import require_evictable
from kubefort_coordinator.lifecycle.rollout.rules.drain import refusals_without_drain
from kubefort_coordinator.lifecycle.rollout.rules.reader import read_pods_on

UPDATE_TIMEOUT_S = 2 * 3600.0
POWER_CYCLE_S = 120.0
"""The time allowed for the power cycle that features.power.controller gives a host whose reboot hangs."""
RESUME_WINDOW_S = 86400.0
"""For how long after a reboot operation has stopped the same command continues it."""


def phases(arguments: RebootArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    def is_done(name: str) -> bool:
        return state_of(coordinator.records.require_host(name)).step == "done"

    def hosts_to_drain() -> list[str]:
        return [name for name in arguments.hosts if not is_done(name)]

    before = []
    # A refused cordon can leave a rollout halfway only if it has several hosts.
    if len(arguments.hosts) > 1:
        before.append(writes.TryWrites(drained=hosts_to_drain, settings=arguments.drain))
    return rollout.phases(
        arguments,
        coordinator,
        lambda batch: [RebootNodes(hosts=batch, arguments=arguments)],
        drains=True,
        require_healthy=True,
        done=is_done,
        before=before,
    )


def resolve(arguments: RebootArguments, coordinator: Coordinator) -> RebootArguments:
    """Choose the hosts and their order. Leave out those that are known not to require a requested reboot."""
    coordinator.records.require_bootstrapped_cluster()
    has_both = arguments.all and bool(arguments.hosts)
    has_neither = not arguments.all and not arguments.hosts
    if has_both or has_neither:
        raise InvalidInput("expected either host names or --all", "run `kfctl nodes` to list the hosts")
    plan = rollout.resolve(arguments, coordinator)
    skipped = set(plan.skipped)
    hosts = [name for name in plan.hosts if name not in skipped]
    if arguments.if_required and not arguments.update:
        hosts = [name for name in hosts if _may_require_reboot(coordinator, name)]
    return replace(plan, hosts=tuple(hosts), all=False)


def _may_require_reboot(coordinator: Coordinator, name: str) -> bool:
    """Return False only if the host is connected and reports that it requires no reboot."""
    session = coordinator.sessions.session(name)
    if session.status is None or not session.connections:
        return True
    reboot_reasons = session.status.reboot_required
    return reboot_reasons is None or len(reboot_reasons) > 0


def check(arguments: RebootArguments, coordinator: Coordinator) -> None:
    """Raise Refused if a host cannot be rebooted now, and InvalidInput for invalid arguments."""
    record = coordinator.records.require_cluster()
    rollout.check(arguments, coordinator)
    if record.upgrade is not None and not record.upgrade.done:
        raise Refused(f"the upgrade to {record.upgrade.new} is not finished", "run `kfctl upgrade status`")


def _warnings(arguments: RebootArguments, coordinator: Coordinator) -> Iterator[str]:
    """Yield a warning for each service that the cluster is too small to keep up during the reboots."""
    cluster = coordinator.records.require_cluster().cluster
    control_planes = coordinator.hosts.control_planes()
    hosts = [coordinator.records.require_host(name) for name in arguments.hosts]
    if any(host.role == CONTROL_PLANE for host in hosts):
        if len(control_planes) == 1:
            only_host = control_planes[0].name
            yield f"{only_host} is the only control-plane host: the API will be unavailable until it has booted"
        elif len(control_planes) == 2 and not cluster.external_etcd:
            yield "etcd has only two members and needs both: the API will be unavailable while either host reboots"
        elif cluster.vip is None and cluster.load_balancer != "external":
            yield f"the cluster has no virtual IP: {cluster.endpoint} will be unavailable while its host reboots"
    if len(coordinator.hosts.members()) == 1:
        yield "the cluster has only one node: its pods stop until it is back, whatever their PodDisruptionBudgets"
    coordinator_hosts = [host.name for host in hosts if host.address == coordinator.records.settings().address]
    if coordinator_hosts and coordinator.store_kind == "sqlite":
        name = coordinator_hosts[0]
        yield f"{name} runs the only coordinator: the rollout continues, and kfctl works again, when it has booted"
    yield from rollout.warnings(arguments, coordinator)


async def live_warnings(arguments: RebootArguments, coordinator: Coordinator) -> tuple[str | Loss, ...]:
    resolved = resolve(arguments, coordinator)
    hosts = tuple(chain.from_iterable(rollout.batches(resolved, coordinator)))
    planned_drain = hooks.PlannedDrain(
        hosts, arguments.drain, maintenance=True, ends_pods=True, kind=OPERATION_TYPE.name, options=resolved
    )
    return await feature.blockers(coordinator, planned_drain)


def satisfied(arguments: RebootArguments, coordinator: Coordinator) -> bool:
    """Return whether there is nothing to do.

    A failed reboot suspends the schedule until another one succeeds, so a run without hosts is needed then.
    """
    if arguments.hosts:
        return False
    return not suspends_schedule(operation.state for operation in coordinator.records.operations())


def resumed_by_request(stopped: OperationRecord, coordinator: Coordinator) -> bool:
    """Return whether repeating the command continues the stopped operation, instead of starting a new one.

    Only a recent operation is continued. A command much later must not skip the hosts that rebooted back then.
    """
    is_recent = abs(coordinator.clock() - stopped.state.ended) < RESUME_WINDOW_S
    return stopped.state.status != "aborted" and is_recent


def replan(arguments: RebootArguments, coordinator: Coordinator) -> RebootArguments:
    """Leave out the hosts that were removed. A scheduled reboot also follows a corrected cluster.yaml."""
    if arguments.scheduled:
        gate = gate_settings(coordinator.records.require_cluster().cluster.reboot_schedule)
        # Keep the workloads that the arguments ignore, because a resume may have added some.
        ignored = dict.fromkeys((*arguments.gate.ignored_workloads, *gate.ignored_workloads))
        arguments = replace(arguments, gate=replace(gate, ignored_workloads=tuple(ignored)))
    return rollout.without_removed(arguments, coordinator)


def begin(arguments: RebootArguments, coordinator: Coordinator) -> None:
    coordinator.publisher.update_cluster(health_baseline=None)
    for name in arguments.hosts:
        before = state_of(coordinator.records.require_host(name))
        save(coordinator, name, RebootState(unresolved=before.unresolved, ended=before.ended))


def ended(coordinator: Coordinator) -> None:
    """Withdraw the requests, so that no host updates or reboots later. A resume drains the host and asks again."""
    rollout.ended(coordinator)
    for host in coordinator.hosts.members():
        coordinator.timers.reset("reboot", host.name)
        coordinator.publisher.update_host(host.name, reboot_request=None)


def title(arguments: RebootArguments) -> str:
    verb = "Update and reboot" if arguments.update else "Reboot"
    hosts = format_names(arguments.hosts) or "hosts"
    condition = " if required" if arguments.if_required else ""
    return f"{verb} {hosts}{condition}"


OPERATION_TYPE: OperationType[RebootArguments] = rollout.operation_type(
    OperationType(
        name="reboot",
        arguments=RebootArguments,
        title=title,
        phases=phases,
        hosts=lambda arguments: arguments.hosts,
        needs=concurrency.UPGRADE,
        admission=Admission(resolve=resolve, check=check, is_satisfied=satisfied),
        preview=Preview(
            warnings=lambda arguments, coordinator: tuple(_warnings(arguments, coordinator)),
            live_warnings=live_warnings,
        ),
        lifecycle=Lifecycle(on_begin=begin, on_end=ended),
        # A resume repeats only the phases of a single host, and not those of a batch.
        resumption=Resumption(by_same_request=resumed_by_request, repeated_phases=(rollout.GATE,)),
        replanning=Replanning(replan=replan),
    )
)


class _NeedsOperator(KubefortError):
    """A host needs an operator, so the rollout pauses."""


def _current_status(coordinator: Coordinator, name: str) -> NodeStatus | None:
    """Return the host's status, or None if it is disconnected or has not yet seen its current spec."""
    status = coordinator.sessions.status_of(name)
    return status if status and status.observed_generation == coordinator.publisher.generation(name) else None


@dataclass(frozen=True)
class RebootNodes(BatchPhase):
    """Drain, update, reboot and release all `hosts` at once. The next health gate checks that they stay healthy."""

    arguments: RebootArguments = field(default_factory=RebootArguments)
    finished: set[str] = field(default_factory=set, init=False, compare=False, repr=False)
    name: ClassVar[str] = "reboot-nodes"
    deadline: ClassVar[float] = 86400.0

    @property
    def title(self) -> str:
        verb = "Drain, update and reboot" if self.arguments.update else "Drain and reboot"
        condition = " if required" if self.arguments.if_required else ""
        return f"{verb} {format_names(self.hosts)}{condition}"

    def unchanged(self, coordinator: Coordinator) -> tuple[str, ...]:
        names = []
        for name in self.hosts:
            host = coordinator.records.require_host(name)
            if state_of(host).step == "done":
                continue
            is_out_of_service = CORDON.of(host) is not None and cordon.is_away(coordinator, host)
            if not is_out_of_service:
                names.append(name)
        return tuple(names)

    async def run(self, coordinator: Coordinator) -> Outcome:
        step = partial(self._step, coordinator)
        try:
            outcome = await wait_concurrently(self.hosts, step, self.finished, drain.POLL_INTERVAL_S)
        except _NeedsOperator as error:
            resume = f"then run `kfctl operation resume {operation_id()}`; no other host is rebooted until then"
            return Pause(error.message, f"{error.hint}\n{resume}")
        if not isinstance(outcome, Done):
            return outcome

        warnings = []
        for name in self.hosts:
            state = state_of(coordinator.records.require_host(name))
            has_rebooted = bool(state.boot_id)
            if has_rebooted and state.unresolved:
                warnings.append(f"{name} still requires a reboot: {', '.join(state.unresolved)}")
        return Done("\n".join(first_lines(warnings)))

    async def _step(self, coordinator: Coordinator, name: str) -> str | None:
        """Take a host through as many steps as possible. Return what it waits for, or None when it is done.

        Each handler also returns what the host waits for, or None after it has saved the host's next state.
        """
        handlers = {
            "pending": self._start,
            "updating": self._update,
            "updated": self._decide,
            "rebooting": self._reboot,
            "rebooted": self._finish,
        }
        while True:
            state = state_of(coordinator.records.require_host(name))
            if state.step == "done":
                return None
            if wait := await handlers[state.step](coordinator, name, state):
                return wait

    async def _start(self, coordinator: Coordinator, name: str, state: RebootState) -> str | None:
        _save_state(coordinator, name, replace(state, step="updating" if self.arguments.update else "updated"))
        return None

    async def _update(self, coordinator: Coordinator, name: str, state: RebootState) -> str | None:
        """Drain the host, ask it to update its packages, and wait until it has.

        The drain comes first because packages restart their services, including containerd and Docker. The update
        is part of the host's spec, so it has finished when the host has converged.
        """
        if state.request is None:
            request = RebootSpec(coordinator.publisher.generation(name), "update")
            return await self._drain_and_request(coordinator, name, replace(state, request=request))

        status = _current_status(coordinator, name)
        hint = f"on {name}, see `journalctl -u kubefort-os-update` and repair the package manager"
        if status is not None:
            if failures := status.pending_with(reasons.PACKAGE_INSTALL_FAILED):
                raise _NeedsOperator(f"cannot update {name}: {failures[0].message}", hint)
            if status.converged:
                coordinator.events.record(name, "PackagesUpdated", f"the packages of {name} were updated")
                _save_state(coordinator, name, replace(state, step="updated", request=None))
                return None
        elif coordinator.sessions.disconnected_for(name) > self.arguments.timeout_s:
            raise _NeedsOperator(f"the agent on {name} disconnected during the package update", hint)

        if coordinator.timers.elapsed("reboot", name) > UPDATE_TIMEOUT_S:
            message = f"the package update on {name} has not finished after {UPDATE_TIMEOUT_S:.0f} s"
            raise _NeedsOperator(message, hint)
        return host_health.not_converged(coordinator, name) or f"the agent on {name} to connect"

    async def _decide(self, coordinator: Coordinator, name: str, state: RebootState) -> str | None:
        """Decide whether the host reboots, and if so record the boot that must end.

        A host that needs no reboot goes straight to the step "rebooted", with an empty `boot_id`.
        `status.reboot_required` lists the reasons for a reboot, and is None while they are not known.
        """
        status = _current_status(coordinator, name)
        if status is None or (self.arguments.if_required and status.reboot_required is None):
            return self._wait_or_time_out(coordinator, name, f"the agent on {name} to report")

        # The schedule does not reboot a host again for reasons that its last reboot did not remove.
        is_futile = self.arguments.scheduled and state.is_unresolved(status)
        needs_reboot = bool(status.reboot_required) and not is_futile
        if self.arguments.if_required and not needs_reboot:
            _save_state(coordinator, name, replace(state, step="rebooted"))
            return None

        if not status.boot_id:
            raise _NeedsOperator(f"{name} does not report a boot ID", "run `kfctl self-upgrade` to upgrade its agent")
        _save_state(coordinator, name, replace(state, step="rebooting", boot_id=status.boot_id))
        return None

    async def _reboot(self, coordinator: Coordinator, name: str, state: RebootState) -> str | None:
        """Ask the host to reboot, and wait until it reports another boot ID than `state.boot_id`.

        Each poll handles the first of these cases that applies:

        1. The host reports a new boot: the step ends.
        2. The reboot is requested, but etcd can no longer spare the host: withdraw the request, which leads to case 4.
        3. The host has no current status, normally because it is rebooting: wait.
        4. The reboot is not requested: drain the host, and request it. This is where the step normally begins. The
           drain ends with a check of etcd's quorum, so a withdrawn request returns only when that is safe.
        5. The host has the request, and still reports its old boot: wait, unless it reports a failure.
        """
        status = _current_status(coordinator, name)
        is_requested = state.request is not None

        if status is not None and status.boot_id and status.boot_id != state.boot_id:
            coordinator.events.record(name, "Rebooted", f"{name} rebooted into kernel {status.facts.kernel}")
            _save_state(coordinator, name, replace(state, step="rebooted", request=None))
            return None

        if is_requested and not await _prepare_etcd_for_reboot(coordinator, name):
            _save_state(coordinator, name, replace(state, request=None))
            return f"etcd to tolerate a reboot of {name}"

        if status is None:
            return self._wait_for_return(coordinator, name)

        if not is_requested:
            request = RebootSpec(coordinator.publisher.generation(name), "reboot", state.boot_id)
            return await self._drain_and_request(coordinator, name, replace(state, request=request))

        return self._wait_for_old_boot_to_end(coordinator, name, status)

    def _wait_for_return(self, coordinator: Coordinator, name: str) -> str:
        """Return what to wait for while a host is away. It gets more time if a power cycle may still bring it back."""
        extra_s = self._power_cycle_allowance_s if _can_be_power_cycled(coordinator, name) else 0.0
        return self._wait_or_time_out(coordinator, name, f"{name} to reboot and return", extra_s)

    def _wait_for_old_boot_to_end(self, coordinator: Coordinator, name: str, status: NodeStatus) -> str:
        """Return what to wait for while `status` is still that of the old boot. Raises _NeedsOperator on a failure."""
        if failures := status.pending_with(reasons.REBOOT_FAILED):
            hint = f"on {name}, see `journalctl -u systemd-logind`"
            raise _NeedsOperator(f"cannot reboot {name}: {failures[0].message}", hint)

        # A host that returns from a power cycle gets here for a moment: its agent is connected, but has not yet
        # reported the new boot. The plain timeout has passed by then, so the host keeps its extra time.
        extra_s = self._power_cycle_allowance_s if _was_powered_on_during_step(coordinator, name) else 0.0
        wait = host_health.not_converged(coordinator, name) or f"{name} to reboot"
        return self._wait_or_time_out(coordinator, name, wait, extra_s)

    @property
    def _power_cycle_allowance_s(self) -> float:
        """The extra time for a host whose reboot hangs: for the power cycle that ends it, and for a second boot."""
        return self.arguments.timeout_s + POWER_CYCLE_S

    async def _finish(self, coordinator: Coordinator, name: str, state: RebootState) -> str | None:
        """Wait until the host is healthy, return it to service, and record why it still requires a reboot."""
        try:
            wait = await self._health_blocker(coordinator, name, state)
        except Unavailable as error:
            wait = error.message
        if wait:
            return self._wait_or_time_out(coordinator, name, wait)
        status = _current_status(coordinator, name)
        if status is None or status.reboot_required is None:
            return self._wait_or_time_out(coordinator, name, f"the agent on {name} to report")
        if wait := await return_to_service(coordinator, name):
            return wait

        has_rebooted = bool(state.boot_id)
        if has_rebooted:
            unresolved = tuple(status.reboot_required)
        else:
            # Only a reboot shows that a reason is unresolved, so no new one is added.
            unresolved = tuple(reason for reason in status.reboot_required if reason in state.unresolved)
        _save_state(coordinator, name, replace(state, step="done", unresolved=unresolved, ended=coordinator.clock()))
        return None

    async def _health_blocker(self, coordinator: Coordinator, name: str, state: RebootState) -> str | None:
        """Return what to wait for until the node is healthy in its new boot, or None."""
        version = running_version(coordinator.records.require_cluster(), coordinator.records.require_host(name))
        if wait := await host_health.node_blocker(coordinator, name, version):
            return wait
        node = await coordinator.kubernetes().get("Node", name) or {}
        node_boot_id = node.get("status", {}).get("nodeInfo", {}).get("bootID")
        # After a fast reboot, the node can still be Ready from the previous boot.
        if state.boot_id and node_boot_id == state.boot_id:
            return f"the kubelet on {name} to report the new boot"
        return None

    async def _drain_and_request(self, coordinator: Coordinator, name: str, state: RebootState) -> str | None:
        """Drain the host and then publish `state.request`, but only to a connected agent.

        Every poll of the drain restarts the timer of the step, so that the drain does not use up its timeout.
        """
        coordinator.hosts.require_unpaused(name)
        if not coordinator.sessions.session(name).connections:
            return self._wait_or_time_out(coordinator, name, f"the agent on {name} to connect")
        coordinator.timers.reset("reboot", name)
        if wait := await self._drain(coordinator, name):
            return wait

        is_control_plane = coordinator.records.require_host(name).role == CONTROL_PLANE
        if is_control_plane and "nodes" not in self.arguments.gate.ignored:
            # The gate was passed before the drain and the update, which may have taken hours.
            wait = host_health.other_control_plane_blocker(coordinator, name)
            if wait:
                return wait
        _save_state(coordinator, name, state)  # this publishes the request
        return None

    async def _drain(self, coordinator: Coordinator, name: str) -> str | None:
        """Evict the host's pods. Return what to wait for, or None once they are gone and their volumes detached."""
        settings = self.arguments.drain
        if self.arguments.scheduled:
            # Read the settings again, so that a resume follows a corrected cluster.yaml.
            settings = drain_settings(coordinator.records.require_cluster().cluster.reboot_schedule)
        if await cordon.is_only_node(coordinator):
            # The only node is not drained, but its shutdown ends the pods all the same.
            view = await read_pods_on(coordinator.kubernetes(), name)
            require_evictable(name, refusals_without_drain(view.pods, settings), settings)
        if wait := await drain.drain_host(coordinator, name, settings, ends_pods=True):
            return wait
        return await detach.await_volumes(coordinator, name, settings)

    def _wait_or_time_out(self, coordinator: Coordinator, name: str, wait: str, extra_s: float = 0.0) -> str:
        """Return `wait`. Raise _NeedsOperator if the host's current step has outlasted the timeout plus `extra_s`."""
        limit_s = self.arguments.timeout_s + extra_s
        if coordinator.timers.elapsed("reboot", name) > limit_s:
            raise _NeedsOperator(
                f"still waiting for {wait} after {limit_s:.0f} s",
                f"run `kfctl doctor`, and check the console of {name} if it is unreachable",
            )
        return wait


def _can_be_power_cycled(coordinator: Coordinator, name: str) -> bool:
    """Return whether the coordinator power cycles the host by itself if its reboot hangs."""
    fencing = coordinator.records.require_cluster().cluster.fencing
    return fencing.enabled and coordinator.records.require_host(name).bmc is not None


def _was_powered_on_during_step(coordinator: Coordinator, name: str) -> bool:
    """Return whether Kubefort has powered the host on since the current step of its reboot began."""
    since_power_on_s = (
        coordinator.clock() - feature.absence(coordinator, coordinator.records.require_host(name)).powered_on_at
    )
    return since_power_on_s < coordinator.timers.elapsed("reboot", name)


async def _prepare_etcd_for_reboot(coordinator: Coordinator, name: str) -> bool:
    """Move etcd's leadership off the host. Return False only if etcd answers, and cannot spare its member now.

    The drain has done this once. It is repeated while a request is open, because a systemd inhibitor lock or a lost
    connection can delay the reboot for a long time.
    """
    host = coordinator.records.require_host(name)
    if host.etcd is None:
        return True
    try:
        blocker = await etcd_members.prepare_stop(coordinator, host)
    except Unavailable:
        # This is expected if the host has the only member.
        return True
    return not blocker


def _save_state(coordinator: Coordinator, name: str, state: RebootState) -> None:
    """Store the host's new reboot state, and restart the timer of its current step."""
    save(coordinator, name, state)
    coordinator.timers.reset("reboot", name)
