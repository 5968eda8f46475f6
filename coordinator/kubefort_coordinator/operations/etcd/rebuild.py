"""Rebuild: an etcd member whose data are lost or wrong begins anew, with the data of the others."""

from __future__ import annotations

from kubefort.errors import Refused
from kubefort.model.cluster import CONTROL_PLANE
from kubefort.model.operation import RebuildEtcdArguments

from kubefort_coordinator.cluster import etcd_repair
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.operation import Kind
from kubefort_coordinator.engine.phase import Phase
from kubefort_coordinator.operations.etcd.rebuild_phases import RetireEtcdMember
from kubefort_coordinator.phases.control_plane import JoinEtcd
from kubefort_coordinator.phases.nodes import RegisterNodes


def phases(arguments: RebuildEtcdArguments, _: Coordinator) -> tuple[Phase, ...]:
    host = arguments.host
    return (RetireEtcdMember(host, arguments.force), JoinEtcd(host), RegisterNodes(hosts=(host,)))


def check(arguments: RebuildEtcdArguments, coordinator: Coordinator) -> None:
    """Raises Refused where the host has no member, the only one, or a healthy one."""
    coordinator.records.require_stacked_etcd()
    host = coordinator.records.require_host(arguments.host)
    if host.role != CONTROL_PLANE or not host.joined:
        raise Refused(
            f"{host.name} has no etcd member: it is no control-plane host of this cluster", "see `kfctl nodes`"
        )
    others = etcd_repair.reported(coordinator)
    own = others.pop(host.name, None)
    if not others:
        raise Refused(
            f"{host.name} has the only etcd member: there is nobody to take its data from",
            f"its data are on {host.name} in /var/lib/etcd; where they are lost, so is the cluster",
        )
    if own is not None and own.healthy and not arguments.force:
        raise Refused(
            f"the etcd member of {host.name} is well",
            f"where its data are wrong nevertheless: `kfctl etcd rebuild {host.name} --force`",
        )


KIND = Kind(
    name="rebuild-etcd",
    arguments=RebuildEtcdArguments,
    title=lambda arguments: f"Rebuild the etcd member of {arguments.host}",
    hosts=lambda arguments: (arguments.host,),
    phases=phases,
    check=check,
)
