"""The renew operation: reissue certificates before they expire, one host at a time."""

from __future__ import annotations

from kubefort.errors import Refused
from kubefort.model.operation import RenewArguments

from kubefort_coordinator.cluster.rollout_order import rollout_order
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.operation import OperationType
from kubefort_coordinator.operations.certs.renew_phases import RenewCertificates


def resolve(arguments: RenewArguments, coordinator: Coordinator) -> RenewArguments:
    """Choose the hosts and their order."""
    hosts = arguments.hosts or [host.name for host in coordinator.hosts.control_planes() if host.joined]
    return RenewArguments(rollout_order(coordinator, hosts))


def check(arguments: RenewArguments, coordinator: Coordinator) -> None:
    """Raise Refused if a host is not a control-plane host, and so has no certificates to renew."""
    coordinator.records.require_bootstrapped_cluster()
    running = [host.name for host in coordinator.hosts.control_planes() if host.joined]
    others = [name for name in arguments.hosts if name not in running]
    if others or not arguments.hosts:
        raise Refused(
            f"{', '.join(others)}: not a control-plane host of this cluster" if others else "no host was selected",
            f"choose from {', '.join(running)}; the certificates of a worker renew automatically",
        )


OPERATION_TYPE = OperationType(
    name="renew",
    arguments=RenewArguments,
    title=lambda arguments: f"Renew certificates on {', '.join(arguments.hosts)}",
    hosts=lambda arguments: arguments.hosts,
    phases=lambda arguments, _: tuple(RenewCertificates(host) for host in arguments.hosts),
    resolve=resolve,
    check=check,
    begin=lambda _, coordinator: coordinator.publisher.update_cluster(renew_before=coordinator.clock()),
)
