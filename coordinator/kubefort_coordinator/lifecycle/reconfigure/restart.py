"""The restart operation: a rolling restart of one component."""

from kubefort.errors import InvalidInput
from kubefort.kubeadm.run_modes import require_run_mode, run_modes
from kubefort.model.operations.operation import RestartArguments
from kubefort.model.text import format_names

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import (
    Admission,
    Lifecycle,
    OperationType,
    Precedence,
    Preview,
    Replanning,
)
from kubefort_coordinator.core.engine.phase import Phase
from kubefort_coordinator.lifecycle import rollout
from kubefort_coordinator.lifecycle.rollout.restart import Restart, now


def resolve(arguments: RestartArguments, coordinator: Coordinator) -> RestartArguments:
    """Choose the hosts and their order. Raises InvalidInput if no host runs the component."""
    coordinator.records.require_bootstrapped_cluster()
    hosts = arguments.hosts or _hosts_running(arguments.component, coordinator)
    return rollout.resolve(arguments, coordinator, hosts)


def _hosts_running(component: str, coordinator: Coordinator) -> tuple[str, ...]:
    """Return the hosts that run a component. Raises InvalidInput if there are none."""
    hosts = []
    all_components: list[str] = []
    for host in coordinator.hosts.members():
        components = run_modes(coordinator.publisher.spec(host.name))
        all_components.extend(components)
        if component in components:
            hosts.append(host.name)
    if not hosts:
        choices = ", ".join(dict.fromkeys(all_components))
        raise InvalidInput(f"no host runs {component}", f"choose from {choices}; for pods, use kubectl")
    return tuple(hosts)


def phases(arguments: RestartArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    component = arguments.component
    requested_at = coordinator.records.require_cluster().restarts.get(component, "")

    def step(batch: rollout.Batch) -> list[Phase]:
        return [Restart(hosts=batch, component=component, requested_at=requested_at)]

    return rollout.phases(arguments, coordinator, step, restarts=[component])


def request_restart(coordinator: Coordinator, *components: str) -> None:
    """Record the time of a restart request. Each host receives the request in its own phase."""
    restarts = {**coordinator.records.require_cluster().restarts, **dict.fromkeys(components, now(coordinator))}
    coordinator.publisher.update_cluster(restarts=restarts)


def check(arguments: RestartArguments, coordinator: Coordinator) -> None:
    """Raise InvalidInput or Refused if a host does not run the component, or the component is the agent."""
    coordinator.records.require_bootstrapped_cluster()
    for name in arguments.hosts:
        require_run_mode(coordinator.publisher.spec(name), arguments.component)
    rollout.check(arguments, coordinator)
    if arguments.component == "kubefort-agent":
        raise InvalidInput(
            "the agent cannot restart itself",
            "run `systemctl restart kubefort-agent` on the host; this does not interrupt other components",
        )


OPERATION_TYPE: OperationType[RestartArguments] = rollout.operation_type(
    OperationType(
        name="restart",
        arguments=RestartArguments,
        title=lambda arguments: f"Restart {arguments.component} on {format_names(arguments.hosts)}",
        phases=phases,
        hosts=lambda arguments: arguments.hosts,
        needs=concurrency.ROLLING,
        admission=Admission(resolve=resolve, check=check),
        preview=Preview(warnings=rollout.warnings),
        lifecycle=Lifecycle(
            on_begin=lambda arguments, coordinator: request_restart(coordinator, arguments.component),
            on_end=rollout.ended,
        ),
        replanning=Replanning(replan=rollout.without_removed),
        precedence=Precedence(is_repair=True),
    )
)
