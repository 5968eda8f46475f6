"""Build overviews and operations, for the functions that print or diagnose them."""

from typing import Any

import msgspec
from kfctl.output.status import page
from kubefort.model.hosts.status import Condition, Facts, NodeStatus
from kubefort.model.operations.operation import OperationState, OperationStatus, PhaseState
from kubefort.model.reports.fleet import ALL_HOSTS, HostQuery
from kubefort.model.reports.overview import HostOverview, Overview
from kubefort.model.settings.cluster import Cluster, Role, VirtualIP
from kubefort_coordinator.lifecycle.health.diagnosis import host_rows
from kubefort_coordinator.lifecycle.health.diagnosis.cluster import diagnose
from kubefort_coordinator.lifecycle.health.diagnosis.planned import PlannedChanges
from kubefort_coordinator.registry import FEATURES


def operation(
    status: OperationStatus = "running", id: str = "op-1", kind: str = "join", **changes: Any
) -> OperationState:
    """Return an operation with two phases."""
    phases = (
        PhaseState("check", "Check w1", "done", started=1.0, ended=3.0),
        PhaseState("prepare", "Prepare w1", "running", started=3.0, waiting_for="w1 to import images"),
    )
    values: dict[str, Any] = {"title": "Join w1", "phases": phases, "created": 1.0, "requested_by": "host/w1"} | changes
    return OperationState(id=id, kind=kind, status=status, **values)


STATUS = NodeStatus(3, True, Facts("cp1", "m", "10.0.0.1"), (Condition("etcd", True),), version="9.9.9")
HOST = HostOverview("cp1", "control-plane", "10.0.0.1", "node", 3, True, 998.0, STATUS)
FINE = Overview("9.9.9", 1000.0, Cluster("v1.36.2"), (HOST,), (operation("succeeded"),))


def host(name: str, holder: bool = False, role: Role = "control-plane", **changes: object) -> HostOverview:
    status = NodeStatus(3, True, Facts(name, "m", "10.0.0.1"), version="9", vip={"holder": holder})
    return HostOverview(name, role, "10.0.0.1", "node", 3, True, 99.0, msgspec.structs.replace(status, **changes))


def overview(*hosts: HostOverview, vip: bool = True, **changes: object) -> Overview:
    cluster = Cluster("v1.36.2", vip=VirtualIP("10.0.0.100") if vip else None)
    return msgspec.structs.replace(Overview("9", 100.0, cluster, hosts), **changes)


def queried(whole: Overview, query: HostQuery = ALL_HOSTS) -> Overview:
    """Return the coordinator's answer to a query, if `whole` lists every host of the cluster."""
    hosts = {host.name: host for host in whole.hosts}
    rows = [host_rows.row_of(host, whole.time, whole.version, FEATURES) for host in whole.hosts]
    planned = PlannedChanges(whole.operations, rows, whole.time, FEATURES)
    selected, _ = host_rows.with_hosts(whole, rows, query, hosts.__getitem__, changing=planned)
    return diagnose(selected, rows, hosts.__getitem__, FEATURES, planned)


def status_page(whole: Overview) -> str:
    """Return what `kfctl status` prints, if `whole` lists every host of the cluster."""
    answer = queried(whole)
    return page(answer, answer.findings)
