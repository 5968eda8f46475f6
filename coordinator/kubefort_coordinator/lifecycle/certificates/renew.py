"""The renew operation: reissue certificates before they expire, one host at a time."""

from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import Refused
from kubefort.model.operations.operation import RenewArguments

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import Admission, Lifecycle, OperationType, Precedence, Replanning
from kubefort_coordinator.core.engine.phase import Phase
from kubefort_coordinator.core.state.records.changes import HostChanges
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle import rollout
from kubefort_coordinator.lifecycle.hosts import host_health
from kubefort_coordinator.lifecycle.rollout.change import ChangeHosts


def resolve(arguments: RenewArguments, coordinator: Coordinator) -> RenewArguments:
    """Choose the hosts and their order."""
    hosts = arguments.hosts or [host.name for host in coordinator.hosts.control_planes() if host.joined]
    return rollout.resolve(arguments, coordinator, hosts)


def phases(arguments: RenewArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    return rollout.phases(arguments, coordinator, lambda batch: [RenewCertificates(hosts=batch)], restarts=())


def check(arguments: RenewArguments, coordinator: Coordinator) -> None:
    """Raise Refused if a host is not a control-plane host, and so has no certificates to renew."""
    coordinator.records.require_bootstrapped_cluster()
    control_planes = [host.name for host in coordinator.hosts.control_planes() if host.joined]
    hint = f"choose from {', '.join(control_planes)}; the certificates of a worker renew automatically"
    if not arguments.hosts:
        raise Refused("no host was selected", hint)
    if invalid_hosts := [name for name in arguments.hosts if name not in control_planes]:
        raise Refused(f"{', '.join(invalid_hosts)}: not a control-plane host of this cluster", hint)
    rollout.check(arguments, coordinator)


def begin(arguments: RenewArguments, coordinator: Coordinator) -> None:
    """Record the time of the request. Each host then replaces the certificates that were issued before it."""
    coordinator.publisher.update_cluster(renew_before=coordinator.clock())


@dataclass(frozen=True)
class RenewCertificates(ChangeHosts):
    """Have the agent generate new keys and get them signed, and wait until the new certificates are served."""

    name: ClassVar[str] = "renew-certificates"
    deadline: ClassVar[float] = 900.0
    reverts: ClassVar[bool] = False

    @property
    def title(self) -> str:
        return f"Renew certificates on {self.host}"

    def changes(self, coordinator: Coordinator, host: HostRecord) -> HostChanges:
        requested_at = coordinator.records.require_cluster().renew_before
        return {"renew_before": requested_at} if host.renew_before < requested_at else {}

    async def prepare(self, coordinator: Coordinator, host: HostRecord) -> str | None:
        return await host_health.stop_blocker(coordinator, host.name, "kube-apiserver")

    async def health_blocker(self, coordinator: Coordinator, name: str) -> str | None:
        return await host_health.keys_blocker(coordinator, name)


OPERATION_TYPE: OperationType[RenewArguments] = rollout.operation_type(
    OperationType(
        name="renew",
        arguments=RenewArguments,
        title=lambda arguments: f"Renew certificates on {', '.join(arguments.hosts)}",
        phases=phases,
        hosts=lambda arguments: arguments.hosts,
        needs=concurrency.ROLLING,
        admission=Admission(resolve=resolve, check=check),
        lifecycle=Lifecycle(on_begin=begin),
        replanning=Replanning(replan=rollout.without_removed),
        precedence=Precedence(is_repair=True),
    )
)
