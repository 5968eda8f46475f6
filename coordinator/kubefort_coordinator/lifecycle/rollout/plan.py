"""Plan a rollout: its hosts, their order, the batches and the phases."""

import fnmatch
import functools
import shutil
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, groupby
from typing import NamedTuple, get_args

import msgspec
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm import upgrades
from kubefort.kubeadm.names import BALANCERS, PROXY
from kubefort.kubeadm.run_modes import VIP
from kubefort.model.network import bgp
from kubefort.model.operations.operation import GateSettings, RolloutOptions
from kubefort.model.reports import selector
from kubefort.model.settings import windows
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.settings.rollout_defaults import MAX_GATE_SCRIPT, GateName
from kubefort.model.text import format_names

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import Phase
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle.rollout import new_defaults, node_zones
from kubefort_coordinator.lifecycle.rollout.gate import CheckCluster, HealthGate, NextBatch, RecordProblems
from kubefort_coordinator.lifecycle.rollout.order import in_journalled_order, rollout_order
from kubefort_coordinator.lifecycle.rollout.progress import CONTROL_PLANE_GROUP, Batch, BatchRules
from kubefort_coordinator.lifecycle.rollout.rules.forecast import InterchangeableHosts
from kubefort_coordinator.lifecycle.rollout.rules.zones import NO_ZONES, Zones
from kubefort_coordinator.lifecycle.rollout.shift_traffic import shift_traffic_phases
from kubefort_coordinator.lifecycle.rollout.tracker import Tracker

Step = Callable[[Batch], Iterable[Phase]]
GATE = HealthGate.name
"""The name of the gate's phase, for Resumption.repeated_phases."""

SERVING = frozenset({"etcd", "kube-apiserver", *BALANCERS, VIP, bgp.COMPONENT})
"""Components whose restart on a control-plane host interrupts the API clients of that host."""
_UNDER_PODS = frozenset({"kubelet", "containerd", PROXY})
"""Components on which the pods of a host depend."""


class RolloutSections(NamedTuple):
    """The phases of a rollout, in the sections between which an operation can put phases of its own.

    Attributes:
        baseline: Records the health of the cluster.
        control_plane: The gates, traffic shifts and steps up to the first batch of workers.
        workers: Those from that batch on. In a rollback, they end with the control-plane hosts.
        final_gate: Checks the cluster after the last batch.
    """

    baseline: Sequence[Phase] = ()
    control_plane: Sequence[Phase] = ()
    workers: Sequence[Phase] = ()
    final_gate: Sequence[Phase] = ()


def phases(
    options: RolloutOptions,
    coordinator: Coordinator,
    step: Step,
    *,
    order: Sequence[Batch] | None = None,
    restarts: Collection[str] = SERVING,
    affects_pods: bool = False,
    drains: bool = False,
    require_healthy: bool = False,
    is_rollback: bool = False,
    done: Callable[[str], bool] = lambda name: False,
    stays_up: Callable[[str], bool] | None = None,
    step_checks_pods: bool = False,
    is_gentle: bool = False,
    stage: str = "",
    before: Iterable[Phase] = (),
    after: Iterable[Phase] = (),
) -> tuple[Phase, ...]:
    """Return the phases of a rollout, with `before` ahead of its first batch and `after` behind its last one.

    `sections` describes the other arguments.
    """
    rollout = sections(
        options,
        coordinator,
        step,
        order=order,
        restarts=restarts,
        affects_pods=affects_pods,
        drains=drains,
        require_healthy=require_healthy,
        is_rollback=is_rollback,
        done=done,
        stays_up=stays_up,
        step_checks_pods=step_checks_pods,
        is_gentle=is_gentle,
        stage=stage,
    )
    return (*rollout.baseline, *before, *rollout.control_plane, *rollout.workers, *after, *rollout.final_gate)


def sections(
    options: RolloutOptions,
    coordinator: Coordinator,
    step: Step,
    *,
    order: Sequence[Batch] | None = None,
    restarts: Collection[str] = SERVING,
    affects_pods: bool = False,
    drains: bool = False,
    require_healthy: bool = False,
    is_rollback: bool = False,
    done: Callable[[str], bool] = lambda name: False,
    stays_up: Callable[[str], bool] | None = None,
    step_checks_pods: bool = False,
    is_gentle: bool = False,
    stage: str = "",
) -> RolloutSections:
    """Return the phases of a rollout by section. If no host changes, all are empty, unless `require_healthy` is set.

    Args:
        step: Returns the phases that change a batch. If there are none, the batch is left out.
        order: The batches, if not those of `options.hosts`. For a subset, pass `batches(options, coordinator, hosts)`.
        restarts: The components that the step restarts. Traffic is shifted only if one of them serves the API.
        affects_pods: Check each batch's connectivity, even if `restarts` has no component on which pods depend.
        drains: The step drains its hosts, so a gate chooses hosts whose pods can move. Implies `affects_pods`.
        require_healthy: Start only on a healthy cluster, and check it again before the first batch and on a resume.
        is_rollback: The hosts that have yet to change may be breaking pods, so that does not hold a gate.
        done: Returns whether a host has the change by now, so that it needs no gate and no traffic shift.
        stays_up: Returns whether a host needs no traffic shift, if that applies to more hosts than `done`.
        step_checks_pods: The step runs the connectivity check after its change itself, so that it can revert.
        is_gentle: The step restarts nothing on workers. Unless the operator has limited them, batches grow faster.
        stage: The name under which it stores its progress, if the operation has several rollouts.
    """

    @functools.cache
    def step_of(batch: Batch) -> tuple[Phase, ...]:
        return tuple(step(batch))

    control_planes = {host.name for host in coordinator.hosts.control_planes()}
    planned = batches(options, coordinator) if order is None else order
    planned = [batch for batch in planned if step_of(batch)]
    rules = BatchRules(
        order=list(chain.from_iterable(planned)),
        group_of=_group_numbering(options, control_planes),
        zones=zones_of(options),
        largest=max(map(len, planned), default=1),
        is_size_fixed=bool(options.max_unavailable),
        is_gentle=is_gentle and not options.max_unavailable,
    )
    first = planned[0] if planned else ()
    tracker = Tracker(coordinator, rules, stage=stage, first=first, reorders_control_plane=require_healthy)
    changing = tracker.batches
    if not changing and not require_healthy:
        return RolloutSections()

    gates = _GatePlanner(
        options=options,
        tracker=tracker,
        control_planes=control_planes,
        step_of=step_of,
        drains=drains,
        require_healthy=require_healthy,
        is_rollback=is_rollback,
        done=done,
    )
    can_break_pods = affects_pods or drains or not _UNDER_PODS.isdisjoint(restarts)
    checks_connectivity = can_break_pods and "connectivity" not in options.gate.ignored
    interrupts_api = not SERVING.isdisjoint(restarts)

    control_plane_section: list[Phase] = []
    worker_section: list[Phase] = []
    section = control_plane_section
    for position, batch in enumerate(changing):
        is_control_plane = batch[0] in control_planes
        # The section never switches back: in a rollback, control-plane hosts follow the workers, and stay behind them.
        if not is_control_plane:
            section = worker_section
        if gate := gates.gate_before(position):
            section.append(gate)
        if checks_connectivity:
            section.extend(feature.phases(coordinator, hooks.BeforeBatch(batch, done)))
        outdated = () if is_rollback else _with_new_defaults(options, batch, control_planes)
        if is_control_plane and (interrupts_api or outdated):
            section.extend(shift_traffic_phases(coordinator, batch[0], _never if outdated else stays_up or done))
        if outdated:
            section.append(new_defaults.phase_for(coordinator, outdated))
        section.extend(step_of(batch))
        if checks_connectivity and not step_checks_pods:
            section.extend(feature.phases(coordinator, hooks.AfterBatch(batch, options.gate)))
    return RolloutSections([gates.baseline_phase()], control_plane_section, worker_section, [gates.final_gate()])


def _never(name: str) -> bool:
    return False


def _with_new_defaults(options: RolloutOptions, batch: Batch, control_planes: Collection[str]) -> Batch:
    """Return the hosts of a batch that also get the newest defaults. A control-plane host must be alone for that."""
    if len(batch) > 1 and any(name in control_planes for name in batch):
        return ()
    return tuple(name for name in batch if name in options.new_defaults)


@dataclass(frozen=True)
class _GatePlanner:
    """Builds the phases that guard the batches of `tracker`. `sections` describes the other attributes."""

    options: RolloutOptions
    tracker: Tracker
    control_planes: Collection[str]
    step_of: Callable[[Batch], Sequence[Phase]]
    drains: bool
    require_healthy: bool
    is_rollback: bool
    done: Callable[[str], bool]

    def baseline_phase(self) -> Phase:
        """Return the first phase, which records the health of the cluster."""
        ignored = self.options.gate.ignored
        if self.require_healthy:
            return CheckCluster(ignored=ignored)
        return RecordProblems(ignored=ignored, next_batch=self._next_batch(0))

    def gate_before(self, position: int) -> HealthGate | None:
        """Return the gate before the batch at a position, or None if it needs none."""
        batch = self.tracker.batches[position]
        previous = self._previous_batch(position)
        settings = self._settings_before(position)
        if self.require_healthy:
            # A resume repeats the phases that have the `host` at which the operation stopped.
            return HealthGate(
                host=batch[0] if len(batch) == 1 else "",
                hosts=batch,
                settings=settings,
                previous=previous,
                next_batch=self._next_batch(position),
            )
        if not previous:
            # Nothing has changed yet, so only the operator's own conditions apply.
            if not settings.windows and not settings.command:
                return None
            all_health_checks = get_args(GateName)
            settings = msgspec.structs.replace(settings, settle_s=0.0, ignored=all_health_checks)
        return HealthGate(
            hosts=batch, settings=settings, previous=previous, tolerant=True, next_batch=self._next_batch(position)
        )

    def final_gate(self) -> HealthGate:
        end = len(self.tracker.batches)
        return HealthGate(
            settings=self._settings_before(end),
            previous=self._previous_batch(end),
            tolerant=not self.require_healthy,
            ends_drains=self.drains,
            next_batch=NextBatch(tracker=self.tracker, position=end),
        )

    def _previous_batch(self, position: int) -> Batch:
        return self.tracker.batches[position - 1] if position > 0 else ()

    def _settings_before(self, position: int) -> GateSettings:
        """Return the settings of the gate before a position. The gate after the last canaries waits for the soak."""
        gate = self.options.gate
        if self._has_only_canaries(position - 1) and not self._has_only_canaries(position):
            return msgspec.structs.replace(gate, settle_s=max(gate.settle_s, gate.soak_s))
        return gate

    def _has_only_canaries(self, position: int) -> bool:
        """Return whether there is a batch at this position, and all its hosts are canaries."""
        return 0 <= position < len(self.tracker.batches) and self._canaries.issuperset(self.tracker.batches[position])

    @functools.cached_property
    def _canaries(self) -> set[str]:
        """The workers of the first group."""
        return set(self.options.groups[0]) if self.options.groups else set()

    @functools.cached_property
    def _zones(self) -> Zones:
        return zones_of(self.options)

    def _next_batch(self, position: int) -> NextBatch:
        batch = self.tracker.batches[position]
        is_control_plane = batch[0] in self.control_planes
        is_last = position + 1 == len(self.tracker.batches)
        return NextBatch(
            batch,
            everywhere=is_control_plane or batch[0] in self._canaries,
            drains=self.drains,
            tracker=self.tracker,
            position=position,
            step=self.step_of(batch),
            is_size_fixed=is_control_plane or bool(self.options.max_unavailable),
            is_rollback=self.is_rollback,
            done=self.done,
            zones=NO_ZONES if is_control_plane else self._zones,
            following_size=0 if is_last else len(self.tracker.batches[position + 1]),
        )


def zones_of(options: RolloutOptions) -> Zones:
    """Return the zones that `resolve` has put into the options."""
    return Zones(options.zones, options.skipped)


def _group_numbering(options: RolloutOptions, planes: Collection[str]) -> Callable[[str], int]:
    """Return a function that gives the hosts that can take each other's place the same number."""
    numbers = {name: number for number, group in enumerate(options.groups) for name in group}
    numbers |= dict.fromkeys(planes, CONTROL_PLANE_GROUP)
    number_of_ungrouped_workers = len(options.groups)
    return lambda name: numbers.get(name, number_of_ungrouped_workers)


def host_groups(options: RolloutOptions, coordinator: Coordinator, hosts: Sequence[str]) -> list[InterchangeableHosts]:
    """Return hosts that are in rollout order as the groups from which the gates choose each batch."""
    control_planes = {host.name for host in coordinator.hosts.control_planes()}
    worker_count = sum(name not in control_planes for name in hosts)
    largest_batch = upgrades.max_unavailable_count(options.max_unavailable, worker_count)
    is_size_fixed = bool(options.max_unavailable)
    zones = zones_of(options)
    groups = []
    for number, names in groupby(hosts, _group_numbering(options, control_planes)):
        if number == CONTROL_PLANE_GROUP:
            groups.append(InterchangeableHosts(list(names)))
        else:
            groups.append(InterchangeableHosts(list(names), largest_batch, is_size_fixed=is_size_fixed, zones=zones))
    return groups


def batches(options: RolloutOptions, coordinator: Coordinator, hosts: Iterable[str] | None = None) -> list[Batch]:
    """Return each control-plane host alone, then the workers in batches, group by group and zone by zone.

    Skipped hosts are left out. `hosts` replaces `options.hosts`, which then only gives the order.
    """
    skipped = set(options.skipped)
    control_planes = {host.name for host in coordinator.hosts.control_planes()}
    ordered = options.hosts if hosts is None else in_journalled_order(hosts, options.hosts)
    control_plane_batches: list[Batch] = [(name,) for name in ordered if name in control_planes]

    # A dict keeps the order, and finds a name quickly.
    workers = dict.fromkeys(name for name in ordered if name not in control_planes and name not in skipped)
    grouped = set(chain.from_iterable(options.groups))
    zones = zones_of(options)
    groups = []
    for group in options.groups:
        groups.append(zones.in_order(name for name in group if name in workers))
    # The workers that are in no group go last.
    groups.append(zones.in_order(name for name in workers if name not in grouped))

    # Unless the operator has fixed their size, batches grow from one host.
    largest_size = upgrades.max_unavailable_count(options.max_unavailable, len(workers))
    first_size = largest_size if options.max_unavailable else 1
    return [*control_plane_batches, *zones.batches(groups, first_size, largest_size)]


def resolve[A: RolloutOptions](
    options: A, coordinator: Coordinator, hosts: Iterable[str] | None = None, first: Collection[str] = ()
) -> A:
    """Choose the hosts and their order, note their zones, expand `groups`, and find the workers to skip.

    It also notes the hosts that get the newest defaults on the way.

    The hosts are `hosts`, or else those of `options`, or else all. For `first`, see `rollout_order`.
    Raises InvalidInput if a pattern or a selector matches no worker.
    """
    members = coordinator.hosts.members()
    workers = {host.name: host for host in members if host.role != CONTROL_PLANE}
    unreachable = []
    if options.skip_unreachable:
        unreachable = [name for name in workers if coordinator.sessions.is_overdue(name)]
    if hosts is None:
        hosts = options.hosts or [host.name for host in members]
    ordered = rollout_order(coordinator, hosts, first)
    return msgspec.structs.replace(
        options,
        hosts=ordered,
        zones=node_zones.around(coordinator, ordered, options.zones),
        groups=_expand_patterns(options.groups, workers),
        skipped=tuple(dict.fromkeys((*options.skipped, *unreachable))),
        skip_unreachable=False,
        new_defaults=new_defaults.due(coordinator, ordered),
    )


def replan[A: RolloutOptions](options: A, coordinator: Coordinator) -> A:
    """Update the hosts of a change to all hosts after joins and removals. One left out would change without a gate."""
    members = dict.fromkeys(host.name for host in coordinator.hosts.members())
    if not options.hosts or members.keys() == set(options.hosts):
        return options
    return msgspec.structs.replace(without_removed(options, coordinator), hosts=tuple(members))


def without_removed[A: RolloutOptions](options: A, coordinator: Coordinator) -> A:
    """Leave out the hosts that are no longer members. Before `resolve`, the groups still hold patterns."""
    members = {host.name: host for host in coordinator.hosts.members()}

    def only_members(patterns: Iterable[str]) -> tuple[str, ...]:
        return tuple(pattern for pattern in patterns if pattern in members or _matching(members, pattern))

    groups = [only_members(group) for group in options.groups]
    return msgspec.structs.replace(
        options,
        hosts=only_members(options.hosts),
        skipped=only_members(options.skipped),
        zones={zone: only_members(workers) for zone, workers in options.zones.items()},
        groups=tuple(group for group in groups if group),
    )


def _expand_patterns(
    groups: tuple[tuple[str, ...], ...], workers: Mapping[str, HostRecord]
) -> tuple[tuple[str, ...], ...]:
    """Put each worker into the first group that has a matching pattern or label selector."""
    taken: set[str] = set()
    expanded = []
    for patterns in groups:
        group: list[str] = []
        for pattern in patterns:
            matching = _matching(workers, pattern)
            if not matching:
                raise InvalidInput(f"no worker matches {pattern}", _hint_for_no_match(workers, pattern))
            group += [name for name in matching if name not in taken]
            taken.update(matching)
        expanded.append(tuple(group))
    return tuple(group for group in expanded if group)


def _matching(hosts: Mapping[str, HostRecord], pattern: str) -> list[str]:
    """Return the names of the hosts that match a shell pattern or a label selector. Raises InvalidInput."""
    if not selector.is_selector(pattern):
        return fnmatch.filter(hosts, pattern)
    requirements = selector.parse(pattern)
    names = []
    for name, host in hosts.items():
        # A kubelet can label its own Node, so only the labels from the record and its pool count.
        labels = host.node_labels
        if all(requirement.matches(labels) for requirement in requirements):
            names.append(name)
    return names


def _hint_for_no_match(workers: Collection[str], pattern: str) -> str:
    if selector.is_selector(pattern):
        return "a selector matches only the labels set with Kubefort; try it with `kfctl nodes -l SELECTOR`"
    return f"choose from the workers: {format_names(list(workers), 20) or 'none'}"


def check(options: RolloutOptions, coordinator: Coordinator) -> None:
    """Raise InvalidInput if the options are invalid, and Refused if a host has not joined or is paused."""
    members = coordinator.hosts.members()
    if outside := sorted(set(options.hosts) - {host.name for host in members}):
        raise Refused(f"{format_names(outside)} has not joined the cluster yet", "run `kfctl nodes` to check its state")
    upgrades.max_unavailable_count(options.max_unavailable, len(members))  # raises if the value is invalid
    workers = {host.name for host in members if host.role != CONTROL_PLANE}
    mentions = Counter(chain(options.skipped, *options.groups))
    invalid = [name for name, count in mentions.items() if name not in workers or count > 1]
    if invalid:
        raise InvalidInput(
            f"{', '.join(invalid)}: not a worker, or listed twice", "run `kfctl nodes` to list the hosts"
        )
    _check_gate_settings(options.gate, coordinator)
    coordinator.hosts.require_unpaused(*sorted(set(options.hosts) - set(options.skipped)))


def _check_gate_settings(gate: GateSettings, coordinator: Coordinator) -> None:
    upgrades.require_workload_patterns(gate.ignored_workloads)
    for text in gate.windows:
        windows.parse(text)  # raises if the window is invalid
    if len(gate.script) > MAX_GATE_SCRIPT:
        raise InvalidInput(f"the gate's script has {len(gate.script)} characters, expected at most {MAX_GATE_SCRIPT}")
    if gate.command and not gate.script and shutil.which(gate.command[0]) is None:
        raise InvalidInput(
            f"executable {gate.command[0]} not found on {coordinator.records.settings().address}",
            "pass an executable script to --gate-command, or install the binary on every control-plane host",
        )


def warnings(options: RolloutOptions, coordinator: Coordinator) -> tuple[str, ...]:
    """Name the workers that the rollout skips, the unreachable hosts that it will wait for, and unused canaries."""
    skipped = set(options.skipped)
    session = coordinator.sessions.session
    lines = [f"unreachable and skipped: {format_names(options.skipped)}"] if skipped else []
    absent = [name for name in options.hosts if name not in skipped and not session(name).connections]
    absent_hosts = [coordinator.records.require_host(name) for name in absent]
    if powered_off := [host.name for host in absent_hosts if feature.absence(coordinator, host).is_powered_off]:
        lines.append(
            f"powered off: {format_names(powered_off)}; the rollout waits until you run `kfctl node power on HOST`"
        )
    if absent:
        lines.append(f"unreachable: {format_names(absent)}; to skip unreachable workers, pass --on-unreachable=skip")
    changed_hosts = set(options.hosts) - skipped
    if options.groups and changed_hosts.isdisjoint(options.groups[0]):
        canaries = format_names(options.groups[0])
        lines.append(f"the rollout has no canary and no soak, because it does not change {canaries}; choose another")
    return tuple(lines)
