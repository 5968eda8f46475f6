"""What must be so of the whole cluster before the next host's turn. Each says what is waited for, "" where it is so.

A condition is one function, a line in CONDITIONS, and its name in kubefort.model.operation.GateName.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence

from kubefort.model.operation import GateName
from kubefort.system.paths import KUBERNETES
from kubefort.system.process import CommandFailed, run

from kubefort_coordinator.clients.kubernetes import metrics, workloads
from kubefort_coordinator.clients.kubernetes.client import readiness
from kubefort_coordinator.clients.kubernetes.metrics import Requests
from kubefort_coordinator.cluster.etcd_members import member_health
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.state.records import HealthBaseline, HostRecord

MOST_FAILED = 0.01
"""Part of the requests that may fail more than before."""
COMMAND_S = 60.0
ENOUGH = 3
"""So many failed requests say something, however few there were."""


def participants(coordinator: Coordinator) -> list[HostRecord]:
    """The members, but for those that the last upgrade left out: they may be off for long."""
    upgrade = coordinator.records.require_cluster().upgrade
    skipped = upgrade.skipped if upgrade else ()
    return [host for host in coordinator.hosts.members() if host.name not in skipped]


async def nodes(coordinator: Coordinator, before: HealthBaseline) -> str:
    """Every node is Ready, and every API server."""
    found = {node["metadata"]["name"]: node for node in await coordinator.kubernetes().list("Node")}
    for host in participants(coordinator):
        if host.name not in found:
            return f"the node {host.name} to register"
        ready, why = readiness(found[host.name])
        if not ready:
            return f"node {host.name} to be Ready ({why})"
    servers = await asyncio.gather(
        *(coordinator.kubernetes(host.name).ready() for host in coordinator.hosts.control_planes())
    )
    return next((f"all API servers to be ready ({why})" for ready, why in servers if not ready), "")


async def etcd(coordinator: Coordinator, before: HealthBaseline) -> str:
    """Every member answers, knows a leader, and votes."""
    async with coordinator.etcd() as client:
        seen = await member_health(client, await client.members())
    sick = [view.name for view in seen if view.learner or not view.healthy]
    return f"etcd on {', '.join(sick)} to be well" if sick else ""


async def pods(coordinator: Coordinator, before: HealthBaseline) -> str:
    """No workload has fewer ready pods than it shall have, or than it had before."""
    return workloads.missing(await workloads.underreplicated(coordinator.kubernetes()), before.ready_pods)


CONDITIONS: Mapping[GateName, Callable[[Coordinator, HealthBaseline], Awaitable[str]]] = {
    "nodes": nodes,
    "etcd": etcd,
    "pods": pods,
}


async def command(argv: Sequence[str], hosts: Sequence[str]) -> str:
    """An operator's own program ends with 0. KUBEFORT_HOSTS tells it whose turn is next, with commas between."""
    environment = {"KUBECONFIG": str(KUBERNETES / "admin.conf"), "KUBEFORT_HOSTS": ",".join(hosts)}
    try:
        await run(*argv, timeout=COMMAND_S, env=environment)
    except CommandFailed as error:
        return f"the gate's command to succeed ({' '.join(error.message.split())[:300]})"
    return ""


async def requests(coordinator: Coordinator) -> dict[str, Requests]:
    """What each API server has answered until now."""
    names = [host.name for host in coordinator.hosts.control_planes()]
    texts = await asyncio.gather(*(coordinator.kubernetes(name).metrics() for name in names))
    return dict(zip(names, map(metrics.requests, texts), strict=True))


def errors(now: Mapping[str, Requests], then: Mapping[str, Requests], before: HealthBaseline) -> str:
    """The API fails no more often than before, judged by what came in between."""
    passed = sum((now[name].since(then.get(name, Requests())) for name in now), Requests())
    allowed = max(ENOUGH, passed.answered * (MOST_FAILED + before.error_ratio))
    if passed.failed <= allowed:
        return ""
    return f"the API to fail less ({passed.failed} of {passed.answered} requests had a server error)"


async def as_it_is(coordinator: Coordinator) -> HealthBaseline:
    """What is wrong with the cluster already, and so cannot be an operation's fault."""
    short = await workloads.underreplicated(coordinator.kubernetes())
    total = sum((await requests(coordinator)).values(), Requests())
    return HealthBaseline({name: ready for name, (ready, _) in short.items()}, total.failed / max(1, total.answered))
