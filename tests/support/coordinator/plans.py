"""Plan and run changes of settings in a simulated cluster, with access to each step."""

import json
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.operations.operation import ApplyArguments, GateSettings, OperationState
from kubefort_coordinator.core.engine.planner import Steps
from kubefort_coordinator.lifecycle.apply import planner

from tests.explore.cluster import SimulatedCluster
from tests.explore.host import Host

QUICK_GATE = GateSettings(settle_s=0.0)
IMPATIENT = GateSettings(settle_s=0.0, timeout_s=0.0)
"""A gate that pauses its operation at the first problem."""


def request(settings: Mapping[str, Any], **options: Any) -> ApplyArguments:
    """Return what `kfctl apply` sends for a cluster.yaml with these settings."""
    content = json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", **settings}).encode()
    return ApplyArguments("cluster.yaml", content, **{"gate": QUICK_GATE, **options})


def plan(
    cluster: SimulatedCluster, settings: Mapping[str, Any], files: Mapping[str, bytes] = {}, **options: Any
) -> Steps:
    """Return the steps for a cluster.yaml. `files` has the content of each file that it names."""
    stored = {name: cluster.coordinator.pki.store_file(content) for name, content in files.items()}
    return planner.plan(request(settings, stored=stored, **options), cluster.coordinator)


def apply(
    cluster: SimulatedCluster, settings: Mapping[str, Any], files: Mapping[str, bytes] = {}, **options: Any
) -> OperationState:
    """Run the only operation of a `plan`, until it has ended or is paused."""
    ((kind, arguments),) = plan(cluster, settings, files, **options).operations
    return cluster.run(kind, arguments)


def succeeds(state: OperationState) -> OperationState:
    assert (state.status, state.error) == ("succeeded", "")
    return state


def waiting_for(cluster: SimulatedCluster) -> str:
    """Return what the running phase of the newest operation waits for."""
    return "".join(phase.waiting_for for phase in cluster.operation().phases if phase.status == "running")


def at_each_restart[T](cluster: SimulatedCluster, observe: Callable[[Host], T]) -> list[T]:
    """Return a list that gets what `observe` returns just before a host restarts components on request."""
    observations: list[T] = []

    def note(host: Host, spec: NodeSpec) -> None:
        if host.applied is not None and spec.restarts != host.applied.restarts:
            observations.append(observe(host))

    for host in cluster.hosts:
        host.on_apply = partial(note, host)
    return observations


def break_kubelet(host: Host, when: Callable[[NodeSpec], bool]) -> None:
    """Have the kubelet exit whenever it starts with such a spec."""

    def judge(spec: NodeSpec) -> None:
        host.broken = {"kubelet"} if when(spec) else set()

    host.on_apply = judge
