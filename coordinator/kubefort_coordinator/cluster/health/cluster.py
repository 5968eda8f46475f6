"""Combine the checks of hosts, nodes and add-ons into the health of the cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence

import msgspec
from kubefort.errors import KubefortError
from kubefort.model import health
from kubefort.model.health import ClusterHealth, HostHealth, Problem
from kubefort.model.overview import HostOverview, Overview
from kubefort.system.retry import within

from kubefort_coordinator.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.cluster.addons import drift
from kubefort_coordinator.cluster.health import addons, hosts
from kubefort_coordinator.cluster.health.addons import COREDNS, SYSTEM, AddonState
from kubefort_coordinator.cluster.health.network import check_pod_subnets, check_policies
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.util.text import format_names

REQUEST_TIMEOUT_S = 4.0
"""For one request to one API server; the client then tries the next server."""
API_TIMEOUT_S = 18.0
"""For all API requests of a check. kfctl waits 30 s for the result."""


async def check(coordinator: Coordinator) -> tuple[dict[str, HostHealth], ClusterHealth]:
    """Check the whole cluster now. Returns the agents' answers by host, and the problems."""
    members = [host.name for host in coordinator.hosts.members()]
    names = [host.name for host in coordinator.records.hosts()]
    answers, (states, problems) = await asyncio.gather(
        hosts.ask(coordinator, names), _check_api(coordinator, members, set(names))
    )
    # A host that is still joining may not have kube-proxy yet.
    joined = {name: answers.answered[name] for name in members if name in answers.answered}
    problems += await downgrade_dns_failures(coordinator, states, hosts.failed_checks(joined))
    return answers.answered, ClusterHealth((*hosts.unchecked(answers), *problems))


def with_health(overview: Overview, answered: dict[str, HostHealth], found: ClusterHealth) -> Overview:
    """Add the result of `check` to an overview; the agents' answers replace what they reported earlier."""

    def current(host: HostOverview) -> HostOverview:
        answer = answered.get(host.name)
        if answer is None or host.status is None:
            return host
        checked = {each.name for each in answer.conditions}
        omitted = tuple(each for each in host.status.conditions if each.name not in checked)
        status = msgspec.structs.replace(host.status, conditions=(*answer.conditions, *omitted), vip=answer.vip)
        return msgspec.structs.replace(host, status=status)

    found = ClusterHealth((*_reconnected(overview, answered, found), *found.problems))
    return msgspec.structs.replace(overview, hosts=tuple(map(current, overview.hosts)), health=found)


def _reconnected(overview: Overview, answered: Collection[str], found: ClusterHealth) -> list[Problem]:
    """Report the nodes that are connected now, but were disconnected when the check reached them."""
    unchecked = (each for each in found.problems if each.reason in (health.AGENT_TIMEOUT, health.NOT_SUPPORTED))
    asked = {*answered, *(name for each in unchecked for name in each.hosts)}
    nodes = (host.name for host in overview.hosts if host.connected and host.stage == "node")
    names = tuple(name for name in nodes if name not in asked)
    if not names:
        return []
    message, detail = f"could not check {format_names(names)}", "kubefort-agent was disconnected when the check began"
    return [Problem(health.AGENT_TIMEOUT, message, detail, "kfctl doctor    # check again", names)]


async def check_addons(coordinator: Coordinator, node: str = "", *, essential: bool = True) -> list[AddonState]:
    """Check `addons.installed`; with `node`, only the pods that it needs. Raises the client's errors."""
    api = _client(coordinator)
    return await asyncio.gather(
        *(addons.check(api, addon, node) for addon in addons.installed(coordinator, essential=essential))
    )


async def _check_api(
    coordinator: Coordinator, members: Sequence[str], known: Collection[str]
) -> tuple[list[AddonState], list[Problem]]:
    async def read() -> tuple[list[AddonState], list[Problem]]:
        api, pod_network = _client(coordinator), coordinator.records.require_cluster().cluster.pod_network
        states, nodes, policies = await asyncio.gather(
            check_addons(coordinator, essential=False),
            addons.check_nodes(api, members, known, external=pod_network == "external"),
            check_policies(api, pod_network),
        )
        policies += check_pod_subnets(coordinator.records.require_cluster().cluster, len(coordinator.records.hosts()))
        await drift.check(coordinator, api)
        return states, [*nodes, *drift.problems(coordinator), *policies]

    if not members:
        return [], []
    try:
        states, nodes = await within(API_TIMEOUT_S, read())
    except (KubefortError, TimeoutError) as error:
        detail = error.message if isinstance(error, KubefortError) else f"no result within {API_TIMEOUT_S:g} s"
        message = "nodes and add-ons could not be checked through the Kubernetes API"
        return [], [Problem(health.API_NOT_CHECKED, message, detail, "kfctl logs kube-apiserver --tail 50")]
    return states, [*nodes, *(state.problem for state in states if state.problem)]


async def downgrade_dns_failures(
    coordinator: Coordinator, states: Sequence[AddonState], problems: Sequence[Problem]
) -> list[Problem]:
    """Turn DNS failures into warnings if a failed query from a host does not show that anything is broken."""
    coredns = next((state for state in states if state.addon == COREDNS), None)
    found = []
    for problem in problems:
        if coredns is not None and (note := await _dns_exception(coordinator, coredns, problem.reason)):
            problem = msgspec.structs.replace(problem, severity="warning", detail=f"{problem.detail}; {note}")
        found.append(problem)
    return found


async def _dns_exception(coordinator: Coordinator, coredns: AddonState, reason: str) -> str:
    if reason not in (health.DNS_TIMEOUT, health.DNS_FAILED):
        return ""
    if coredns.ready is None and any(host.adopted for host in coordinator.hosts.members()):
        return "this adopted cluster has no CoreDNS Deployment"
    network = coordinator.records.require_cluster().cluster.pod_network
    if reason != health.DNS_TIMEOUT or not coredns.ready or network == "routed":
        return ""
    if network == "external" or await _has_network_policies(coordinator):
        return "CoreDNS is ready, and a network policy may block queries from hosts, so test DNS from a pod"
    return ""


async def _has_network_policies(coordinator: Coordinator) -> bool:
    try:
        listing = _client(coordinator).list("NetworkPolicy", SYSTEM, "networking.k8s.io/v1")
        return bool(await within(REQUEST_TIMEOUT_S, listing))
    except (KubefortError, TimeoutError):
        return False  # the DNS failure stays an error


def _client(coordinator: Coordinator) -> KubernetesClient:
    api = coordinator.kubernetes()
    api.timeout = REQUEST_TIMEOUT_S
    return api
