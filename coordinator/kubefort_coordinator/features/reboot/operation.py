"""The reboot operation: a rolling package update and reboot. Each host goes through these steps:

    pending ─▶ updating ─▶ updated ─▶ rebooting ─▶ rebooted ─▶ done
       └── without --update ──┘ └─── no reboot is required ──┘

Each step is one write to the host's record, so any coordinator can continue. The request names the boot that must end.
Repeating it after a resume therefore cannot reboot a host twice.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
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

from kubefort_coordinator.core import feature, hooks, rollout
from kubefort_coordinator.core.checks import etcd_members, host_health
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
from kubefort_coordinator.core.engine.phase import BatchPhase, Done, Outcome, Pause, Phase, wait_concurrently
from kubefort_coordinator.core.phases import cordon, detach, drain, writes
from kubefort_coordinator.core.phases.cordon import return_to_service
from kubefort_coordinator.core.phases.evict import require_evictable
from kubefort_coordinator.core.rules.drain import refusals_without_drain
from kubefort_coordinator.core.rules.reader import read_pods_on
from kubefort_coordinator.core.state.records.documents import OperationRecord, RebootState

UPDATE_TIMEOUT_S = 2 * 3600.0
POWER_CYCLE_S = 120.0


def phases(arguments: RebootArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    def is_done(name: str) -> bool:
        return coordinator.records.require_host(name).reboot.step == "done"

    def drained() -> list[str]:
        return [name for name in arguments.hosts if not is_done(name)]

    before = []
    if len(arguments.hosts) > 1:  # one host cannot be left halfway by a refused cordon
        before.append(writes.TryWrites(drained=drained, settings=arguments.drain))
    return rollout.phases(
        arguments,
        coordinator,
        lambda batch: [RebootNodes(hosts=batch, arguments=arguments)],
        drains=True,
        require_healthy=True,
        done=is_done,
        uncordon=True,
        before=before,
    )


def resolve(arguments: RebootArguments, coordinator: Coordinator) -> RebootArguments:
    """Choose the hosts and their order. Leave out those that are known not to require a requested reboot."""
    coordinator.records.require_bootstrapped_cluster()
    if arguments.all == bool(arguments.hosts):
        raise InvalidInput("expected either host names or --all", "run `kfctl nodes` to list the hosts")
    plan = rollout.resolve(arguments, coordinator)
    skipped = set(plan.skipped)
    hosts = [name for name in plan.hosts if name not in skipped]
    if arguments.if_required and not arguments.update:
        hosts = [name for name in hosts if _may_require_reboot(coordinator, name)]
    return replace(plan, hosts=tuple(hosts), all=False)


def _may_require_reboot(coordinator: Coordinator, name: str) -> bool:
    session = coordinator.sessions.session(name)
    return session.status is None or not session.connections or session.status.reboot_required != ()


def check(arguments: RebootArguments, coordinator: Coordinator) -> None:
    """Raise Refused if a host cannot be rebooted now, and InvalidInput for invalid arguments."""
    record = coordinator.records.require_cluster()
    rollout.check(arguments, coordinator)
    if record.upgrade is not None and not record.upgrade.done:
        raise Refused(f"the upgrade to {record.upgrade.new} is not finished", "run `kfctl upgrade status`")


def _warnings(arguments: RebootArguments, coordinator: Coordinator) -> Iterator[str]:
    cluster = coordinator.records.require_cluster().cluster
    planes = coordinator.hosts.control_planes()
    hosts = [coordinator.records.require_host(name) for name in arguments.hosts]
    if any(host.role == CONTROL_PLANE for host in hosts):
        if len(planes) == 1:
            yield f"{planes[0].name} is the only control-plane host: the API will be unavailable until it has booted"
        elif len(planes) == 2 and not cluster.external_etcd:
            yield "etcd has only two members and needs both: the API will be unavailable while either host reboots"
        elif cluster.vip is None and cluster.load_balancer != "external":
            yield f"the cluster has no virtual IP: {cluster.endpoint} will be unavailable while its host reboots"
    if len(coordinator.hosts.members()) == 1:
        yield "the cluster has only one node: its pods stop until it is back, whatever their PodDisruptionBudgets"
    own = [host.name for host in hosts if host.address == coordinator.records.settings().address]
    if own and coordinator.store_kind == "sqlite":
        yield f"{own[0]} runs the only coordinator: the rollout continues, and kfctl works again, when it has booted"
    yield from rollout.warnings(arguments, coordinator)


async def live_warnings(arguments: RebootArguments, coordinator: Coordinator) -> tuple[str | Loss, ...]:
    resolved = resolve(arguments, coordinator)
    hosts = tuple(name for batch in rollout.batches(resolved, coordinator) for name in batch)
    drains = hooks.PlannedDrain(
        hosts, arguments.drain, maintenance=True, ends_pods=True, kind=OPERATION_TYPE.name, options=resolved
    )
    return await feature.blockers(coordinator, drains)


def satisfied(arguments: RebootArguments, coordinator: Coordinator) -> bool:
    """Return whether there is nothing to do. After a failure, a run without hosts lets the schedule continue."""
    return not arguments.hosts and not suspends_schedule(
        operation.state for operation in coordinator.records.operations()
    )


def resumed_by_request(stopped: OperationRecord, coordinator: Coordinator) -> bool:
    """Return whether repeating the command means "continue". Later, it must not skip the hosts that rebooted then."""
    return stopped.state.status != "aborted" and abs(coordinator.clock() - stopped.state.ended) < 86400.0


def replan(arguments: RebootArguments, coordinator: Coordinator) -> RebootArguments:
    """Leave out the hosts that were removed. A scheduled reboot also follows a corrected cluster.yaml."""
    if arguments.scheduled:
        gate = gate_settings(coordinator.records.require_cluster().cluster.reboot_schedule)
        ignored = dict.fromkeys((*arguments.gate.ignored_workloads, *gate.ignored_workloads))  # a resume may add some
        arguments = replace(arguments, gate=replace(gate, ignored_workloads=tuple(ignored)))
    return rollout.without_removed(arguments, coordinator)


def begin(arguments: RebootArguments, coordinator: Coordinator) -> None:
    coordinator.publisher.update_cluster(health_baseline=None)
    for name in arguments.hosts:
        before = coordinator.records.require_host(name).reboot
        coordinator.publisher.update_host(name, reboot=RebootState(unresolved=before.unresolved, ended=before.ended))


def ended(coordinator: Coordinator) -> None:
    """Withdraw the requests, so that no host updates or reboots later. A resume drains the host and asks again."""
    rollout.ended(coordinator)
    for host in coordinator.hosts.members():
        coordinator.timers.reset("reboot", host.name)
        if host.reboot.request is not None:
            coordinator.publisher.update_host(host.name, reboot=replace(host.reboot, request=None))


def title(arguments: RebootArguments) -> str:
    hosts = format_names(arguments.hosts) or "hosts"
    return f"{'Update and reboot' if arguments.update else 'Reboot'} {hosts}{' if required' * arguments.if_required}"


OPERATION_TYPE: OperationType[RebootArguments] = OperationType(
    name="reboot",
    arguments=RebootArguments,
    title=title,
    phases=phases,
    hosts=lambda arguments: arguments.hosts,
    needs=concurrency.UPGRADE,
    admission=Admission(resolve=resolve, check=check, is_satisfied=satisfied),
    preview=Preview(
        warnings=lambda arguments, coordinator: tuple(_warnings(arguments, coordinator)), live_warnings=live_warnings
    ),
    lifecycle=Lifecycle(on_begin=begin, on_end=ended),
    # A resume repeats only the phases of a single host, and not those of a batch.
    resumption=Resumption(by_same_request=resumed_by_request, repeated_phases=(rollout.GATE,)),
    replanning=Replanning(replan=replan),
)


class _Stuck(KubefortError):
    """A host needs an operator, so the rollout pauses."""


def _status(coordinator: Coordinator, name: str) -> NodeStatus | None:
    """Return the host's status if it is connected and has seen its current spec."""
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
        update = self.arguments.update
        condition = " if required" if self.arguments.if_required else ""
        return f"Drain{', update' if update else ''} and reboot {format_names(self.hosts)}{condition}"

    def unchanged(self, coordinator: Coordinator) -> tuple[str, ...]:
        hosts = (host for host in map(coordinator.records.require_host, self.hosts) if host.reboot.step != "done")
        return tuple(host.name for host in hosts if not (host.cordon and cordon.is_away(coordinator, host)))

    async def run(self, coordinator: Coordinator) -> Outcome:
        step = partial(self._step, coordinator)
        try:
            outcome = await wait_concurrently(self.hosts, step, self.finished, drain.POLL_INTERVAL_S)
        except _Stuck as error:
            id = self.operation_id(coordinator)
            resume = f"then run `kfctl operation resume {id}`; no other host is rebooted until then"
            return Pause(error.message, f"{error.hint}\n{resume}")
        if not isinstance(outcome, Done):
            return outcome
        states = {name: coordinator.records.require_host(name).reboot for name in self.hosts}
        unresolved = {name: state.unresolved for name, state in states.items() if state.boot_id and state.unresolved}
        lines = [f"{name} still requires a reboot: {', '.join(why)}" for name, why in unresolved.items()]
        return Done("\n".join(first_lines(lines)))

    async def _step(self, coordinator: Coordinator, name: str) -> str:
        steps = {
            "pending": self._start,
            "updating": self._update,
            "updated": self._decide,
            "rebooting": self._reboot,
            "rebooted": self._finish,
        }
        while (state := coordinator.records.require_host(name).reboot).step != "done":
            if wait := await steps[state.step](coordinator, name, state):
                return wait
        return ""

    async def _start(self, coordinator: Coordinator, name: str, state: RebootState) -> str:
        return _save(coordinator, name, replace(state, step="updating" if self.arguments.update else "updated"))

    async def _update(self, coordinator: Coordinator, name: str, state: RebootState) -> str:
        """Update a drained host, because packages restart their services, including containerd and Docker."""
        if state.request is None:
            request = RebootSpec(coordinator.publisher.generation(name), "update")
            return await self._request(coordinator, name, replace(state, request=request))
        status = _status(coordinator, name)
        hint = f"on {name}, see `journalctl -u kubefort-os-update` and repair the package manager"
        if status and (failed := status.pending_with(reasons.PACKAGE_INSTALL_FAILED)):
            raise _Stuck(f"cannot update {name}: {failed[0].message}", hint)
        if status and status.converged:
            coordinator.events.record(name, "PackagesUpdated", f"the packages of {name} were updated")
            return _save(coordinator, name, replace(state, step="updated", request=None))
        if status is None and coordinator.sessions.disconnected_for(name) > self.arguments.timeout_s:
            raise _Stuck(f"the agent on {name} disconnected during the package update", hint)
        if coordinator.timers.elapsed("reboot", name) > UPDATE_TIMEOUT_S:
            raise _Stuck(f"the package update on {name} has not finished after {UPDATE_TIMEOUT_S:.0f} s", hint)
        return host_health.not_converged(coordinator, name) or f"the agent on {name} to connect"

    async def _decide(self, coordinator: Coordinator, name: str, state: RebootState) -> str:
        status = _status(coordinator, name)
        if status is None or (self.arguments.if_required and status.reboot_required is None):
            return self._limited(coordinator, name, f"the agent on {name} to report")
        futile = self.arguments.scheduled and state.is_unresolved(status)
        if self.arguments.if_required and (not status.reboot_required or futile):
            return _save(coordinator, name, replace(state, step="rebooted"))
        if not status.boot_id:
            raise _Stuck(f"{name} does not report a boot ID", "run `kfctl self-upgrade` to upgrade its agent")
        return _save(coordinator, name, replace(state, step="rebooting", boot_id=status.boot_id))

    async def _reboot(self, coordinator: Coordinator, name: str, state: RebootState) -> str:
        status = _status(coordinator, name)
        if status and status.boot_id not in ("", state.boot_id):
            coordinator.events.record(name, "Rebooted", f"{name} rebooted into kernel {status.facts.kernel}")
            return _save(coordinator, name, replace(state, step="rebooted", request=None))
        if state.request is not None and await _endangers_quorum(coordinator, name):
            _save(coordinator, name, replace(state, request=None))
            return f"etcd to tolerate a reboot of {name}"
        cycle_s = self.arguments.timeout_s + POWER_CYCLE_S  # see features.power.controller
        if status is None:
            fencing = coordinator.records.require_cluster().cluster.fencing
            is_cycled = fencing.enabled and coordinator.records.require_host(name).bmc is not None
            return self._limited(coordinator, name, f"{name} to reboot and return", cycle_s if is_cycled else 0.0)
        if state.request is None:
            request = RebootSpec(coordinator.publisher.generation(name), "reboot", state.boot_id)
            return await self._request(coordinator, name, replace(state, request=request))
        if failed := status.pending_with(reasons.REBOOT_FAILED):
            raise _Stuck(f"cannot reboot {name}: {failed[0].message}", f"on {name}, see `journalctl -u systemd-logind`")
        # After a power cycle, the agent connects before its first report replaces the status of the old boot.
        since_on_s = coordinator.clock() - coordinator.records.require_host(name).power.on_at
        was_cycled = since_on_s < coordinator.timers.elapsed("reboot", name)
        wait = host_health.not_converged(coordinator, name) or f"{name} to reboot"
        return self._limited(coordinator, name, wait, cycle_s if was_cycled else 0.0)

    async def _finish(self, coordinator: Coordinator, name: str, state: RebootState) -> str:
        try:
            wait = await self._health_blocker(coordinator, name, state)
        except Unavailable as error:
            wait = error.message
        status = _status(coordinator, name)
        if wait or status is None or status.reboot_required is None:
            return self._limited(coordinator, name, wait or f"the agent on {name} to report")
        if uncordon_wait := await return_to_service(coordinator, name):
            return uncordon_wait
        unresolved = tuple(each for each in status.reboot_required if state.boot_id or each in state.unresolved)
        return _save(coordinator, name, replace(state, step="done", unresolved=unresolved, ended=coordinator.clock()))

    async def _health_blocker(self, coordinator: Coordinator, name: str, state: RebootState) -> str:
        version = running_version(coordinator.records.require_cluster(), coordinator.records.require_host(name))
        if wait := await host_health.node_blocker(coordinator, name, version):
            return wait
        node = await coordinator.kubernetes().get("Node", name) or {}
        # After a fast reboot, the node can still be Ready from the previous boot.
        stale = state.boot_id and node.get("status", {}).get("nodeInfo", {}).get("bootID") == state.boot_id
        return f"the kubelet on {name} to report the new boot" if stale else ""

    async def _request(self, coordinator: Coordinator, name: str, state: RebootState) -> str:
        """Drain the host and then publish the request, but only to a connected agent."""
        coordinator.hosts.require_unpaused(name)
        if not coordinator.sessions.session(name).connections:
            return self._limited(coordinator, name, f"the agent on {name} to connect")
        coordinator.timers.reset("reboot", name)
        settings = self.arguments.drain
        if self.arguments.scheduled:  # read again, so that a resume follows a corrected cluster.yaml
            settings = drain_settings(coordinator.records.require_cluster().cluster.reboot_schedule)
        if await cordon.is_only_node(coordinator):  # it is not drained, but its shutdown ends the pods all the same
            view = await read_pods_on(coordinator.kubernetes(), name)
            require_evictable(name, refusals_without_drain(view.pods, settings), settings)
        wait = await drain.drain_host(coordinator, name, settings, ends_pods=True)
        wait = wait or await detach.await_volumes(coordinator, name, settings)
        if coordinator.records.require_host(name).role == CONTROL_PLANE and "nodes" not in self.arguments.gate.ignored:
            # The gate was passed before the drain and the update, which may have taken hours.
            wait = wait or host_health.other_control_plane_blocker(coordinator, name)
        return wait or _save(coordinator, name, state)

    def _limited(self, coordinator: Coordinator, name: str, wait: str, extra_s: float = 0.0) -> str:
        """Return `wait`, or raise _Stuck if the host has been at its current step for too long."""
        if coordinator.timers.elapsed("reboot", name) > (limit := self.arguments.timeout_s + extra_s):
            raise _Stuck(
                f"still waiting for {wait} after {limit:.0f} s",
                f"run `kfctl doctor`, and check the console of {name} if it is unreachable",
            )
        return wait


async def _endangers_quorum(coordinator: Coordinator, name: str) -> bool:
    """Check again while a request is open: an inhibitor or a lost connection can delay the reboot for a long time."""
    host = coordinator.records.require_host(name)
    with contextlib.suppress(Unavailable):  # as expected if the host has the only member
        return host.etcd is not None and bool(await etcd_members.prepare_stop(coordinator, host))
    return False


def _save(coordinator: Coordinator, name: str, state: RebootState) -> str:
    """Move the host to another step. Return "", because there is nothing to wait for."""
    coordinator.publisher.update_host(name, reboot=state)
    coordinator.timers.reset("reboot", name)
    return ""
