"""The rebuild operation: recreate an etcd member whose data is lost or corrupt from the other members."""

from __future__ import annotations

from kubefort.errors import Refused
from kubefort.model.cluster import CONTROL_PLANE
from kubefort.model.etcd_operation import RebuildEtcdArguments

from kubefort_coordinator.cluster import etcd_repair
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.operation import OperationType
from kubefort_coordinator.engine.phase import Phase
from kubefort_coordinator.operations.etcd.rebuild_phases import RetireEtcdMember
from kubefort_coordinator.phases.control_plane import JoinEtcd
from kubefort_coordinator.phases.nodes import RegisterNodes


def phases(arguments: RebuildEtcdArguments, _: Coordinator) -> tuple[Phase, ...]:
    host = arguments.host
    return (RetireEtcdMember(host, arguments.force), JoinEtcd(host), RegisterNodes(hosts=(host,)))


def check(arguments: RebuildEtcdArguments, coordinator: Coordinator) -> None:
    """Raise Refused if the host has no etcd member, the only member, or a healthy member (unless forced)."""
    coordinator.records.require_stacked_etcd()
    host = coordinator.records.require_host(arguments.host)
    if host.role != CONTROL_PLANE or not host.joined:
        raise Refused(
            f"{host.name} has no etcd member: it is not a control-plane host of this cluster",
            "run `kfctl nodes` to list the hosts",
        )
    coordinator.hosts.require_unpaused(host.name)
    others = etcd_repair.reported(coordinator)
    own = others.pop(host.name, None)
    if not others:
        raise Refused(
            f"cannot rebuild the only etcd member, on {host.name}: there is no other member to copy the data from",
            f"check /var/lib/etcd on {host.name}; if the data is lost, run `kfctl etcd restore SNAPSHOT`",
        )
    if own is not None and etcd_repair.may_be_alive(coordinator, host.name) and not arguments.force:
        raise Refused(
            f"the etcd member on {host.name} is {'healthy' if own.healthy else 'slow, but has not failed'}",
            f"run `kfctl etcd rebuild {host.name} --force` to rebuild it anyway",
        )


OPERATION_TYPE = OperationType(
    name="rebuild-etcd",
    arguments=RebuildEtcdArguments,
    title=lambda arguments: f"Rebuild the etcd member on {arguments.host}",
    hosts=lambda arguments: (arguments.host,),
    phases=phases,
    check=check,
)
