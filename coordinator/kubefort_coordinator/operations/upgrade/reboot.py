"""The reboot operation: a rolling package update and reboot."""

from __future__ import annotations

from collections.abc import Iterator

from kubefort.errors import InvalidInput, Refused
from kubefort.model.cluster import CONTROL_PLANE
from kubefort.model.reboot import RebootArguments, suspends_schedule
from msgspec.structs import replace

from kubefort_coordinator import rollout
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.operation import OperationType
from kubefort_coordinator.engine.phase import Phase
from kubefort_coordinator.operations.upgrade.reboot_phases import RebootNodes
from kubefort_coordinator.state.records import OperationRecord, RebootState
from kubefort_coordinator.util.text import format_names


def phases(arguments: RebootArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    return rollout.phases(
        arguments,
        coordinator,
        lambda batch: [RebootNodes(hosts=batch, arguments=arguments)],
        require_healthy=True,
        done=lambda name: coordinator.records.require_host(name).reboot.step == "done",
        uncordon=True,
    )


def resolve(arguments: RebootArguments, coordinator: Coordinator) -> RebootArguments:
    """Choose the hosts and their order. Leave out those that are known not to require a requested reboot."""
    coordinator.records.require_bootstrapped_cluster()
    if arguments.all == bool(arguments.hosts):
        raise InvalidInput("expected either host names or --all", "run `kfctl nodes` to list the hosts")
    plan = rollout.resolve(arguments, coordinator)
    skipped = {*plan.skipped}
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
    cluster, planes = coordinator.records.require_cluster().cluster, coordinator.hosts.control_planes()
    hosts = [coordinator.records.require_host(name) for name in arguments.hosts]
    if any(host.role == CONTROL_PLANE for host in hosts):
        if len(planes) == 1:
            yield f"{planes[0].name} is the only control-plane host: the API will be unavailable until it has booted"
        elif len(planes) == 2 and not cluster.external_etcd:
            yield "etcd has only two members and needs both: the API will be unavailable while either host reboots"
        elif cluster.vip is None and cluster.load_balancer != "external":
            yield f"the cluster has no virtual IP: {cluster.endpoint} will be unavailable while its host reboots"
    if len(coordinator.hosts.members()) == 1:
        yield "the cluster has only one node: its pods will not run until it is back"
    own = [host.name for host in hosts if host.address == coordinator.records.settings().address]
    if own and coordinator.store_kind == "sqlite":
        yield f"{own[0]} runs the only coordinator: the rollout continues, and kfctl works again, when it has booted"
    yield from rollout.warnings(arguments, coordinator)


def satisfied(arguments: RebootArguments, coordinator: Coordinator) -> bool:
    """Return whether there is nothing to do. After a failure, a run without hosts lets the schedule continue."""
    return not arguments.hosts and not suspends_schedule(each.state for each in coordinator.records.operations())


def resumed_by_request(stopped: OperationRecord, coordinator: Coordinator) -> bool:
    """Return whether repeating the command means "continue". Later, it must not skip the hosts that rebooted then."""
    return stopped.state.status != "aborted" and coordinator.clock() - stopped.state.ended < 86400.0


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


OPERATION_TYPE = OperationType(
    name="reboot",
    arguments=RebootArguments,
    title=title,
    hosts=lambda arguments: arguments.hosts,
    phases=phases,
    resolve=resolve,
    satisfied=satisfied,
    check=check,
    begin=begin,
    rechecks=("gate",),  # a resume repeats only the phases of a single host, and not those of a batch
    resumed_by_request=resumed_by_request,
    ended=ended,
    warnings=lambda arguments, coordinator: tuple(_warnings(arguments, coordinator)),
)
