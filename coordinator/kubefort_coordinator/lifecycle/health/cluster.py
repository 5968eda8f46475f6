"""Run the checks that go through the Kubernetes API, and weigh the hosts' DNS failures against their result."""

import asyncio
import contextlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

import msgspec
from kubefort import findings
from kubefort.errors import KubefortError, TimedOut
from kubefort.model.reports.health import Finding
from kubefort.system.retry import within

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.util import background
from kubefort_coordinator.lifecycle.addons import drift
from kubefort_coordinator.lifecycle.addons import own_objects as core
from kubefort_coordinator.lifecycle.addons import readiness as addons
from kubefort_coordinator.lifecycle.addons.memory import CoreObjects
from kubefort_coordinator.lifecycle.addons.readiness import COREDNS, SYSTEM, AddonState
from kubefort_coordinator.lifecycle.health import extensions, network_policies, nodes
from kubefort_coordinator.lifecycle.health.network import check_pod_subnets

REQUEST_TIMEOUT_S = 4.0
"""For one request to one API server; the client then tries the next server."""
API_TIMEOUT_S = 18.0
"""For all API requests of a check. kfctl waits 30 s for the result."""
EDITS_TIMEOUT_S = 2.0
STAGGER_S = 0.1
"""The head start of each API server over the next, when looking for one that is ready."""
DNS_REASONS = (findings.DNS_TIMEOUT.id, findings.DNS_FAILED.id)
"""The findings for a DNS query from a host that has failed."""


@dataclass
class Background:
    """What the controllers have last seen: the problems of a background check, and the Nodes with a bad condition."""

    api_problems: Sequence[Finding] = ()
    pressured_nodes: set[str] = field(default_factory=set)


class ApiResult(NamedTuple):
    """`timed_out` means that the only problem is that the API did not answer in time.

    `policy_names` are some of the network policies that should be enforced.
    """

    states: Sequence[AddonState]
    problems: Sequence[Finding]
    timed_out: bool = False
    policy_names: Sequence[str] = ()


Depth = Literal["quick", "thorough", "background"]
"""How much `check_api` reads.

- quick: all but the permissions of the core add-ons, for which the last result is used.
- thorough: everything.
- background: only the nodes, the extensions, and the essential add-ons with their permissions.
"""


async def check_addons(coordinator: Coordinator, node: str | None = None) -> list[AddonState]:
    """Check the essential add-ons; with `node`, only the pods that it needs. Raises the client's errors."""
    api = _client(coordinator)
    installed = addons.installed(coordinator, essential=True)
    return await asyncio.gather(*(addons.check(api, addon, node or "") for addon in installed))


async def check_api(coordinator: Coordinator, depth: Depth = "quick") -> ApiResult:
    """Check the nodes, the add-ons, the API's extensions and the network policies. Returns within API_TIMEOUT_S."""
    members = [host.name for host in coordinator.hosts.members()]
    if not members:
        return ApiResult([], [])
    enrolled = {host.name for host in coordinator.records.hosts()}
    disconnected = {name for name in members if not coordinator.sessions.session(name).connections}

    async def read_with_one_retry() -> ApiResult:
        with contextlib.suppress(TimedOut):
            return await _read_api(coordinator, depth, members, enrolled, disconnected)
        return await _read_api(coordinator, depth, members, enrolled, disconnected)

    try:
        return await within(API_TIMEOUT_S, read_with_one_retry())
    except (KubefortError, TimeoutError) as error:
        detail = error.message if isinstance(error, KubefortError) else f"no result within {API_TIMEOUT_S:g} s"
        problem = findings.API_NOT_CHECKED.report(detail=detail)
        return ApiResult([], [problem], timed_out=isinstance(error, (TimedOut, TimeoutError)))


async def _read_api(
    coordinator: Coordinator, depth: Depth, members: Sequence[str], enrolled: set[str], disconnected: set[str]
) -> ApiResult:
    """Run all checks of `check_api` concurrently. Raises the client's errors."""
    api = await ready_client(coordinator)
    pod_network = coordinator.records.require_cluster().cluster.pod_network
    installed = addons.installed(coordinator, essential=depth == "background")
    states, node_problems, setup, extension_problems, _ = await asyncio.gather(
        asyncio.gather(*(addons.check(api, addon, away=disconnected) for addon in installed)),
        nodes.check_nodes(
            api,
            members,
            enrolled,
            external_network=pod_network == "external",
            pressured=coordinator.memory(Background).pressured_nodes,
            disconnected=disconnected,
        ),
        _check_operator_setup(coordinator, api, depth, len(enrolled)),
        extensions.check(api),
        # This leaves its result in the memory CoreObjects.
        core.check(coordinator, api, permissions=depth != "quick"),
    )
    missing = coordinator.memory(CoreObjects).missing
    # A workload that was deleted is reported once, as a missing object.
    missing_names = set(map(str, missing))
    addon_problems = [state.problem for state in states if state.problem and str(state.addon) not in missing_names]
    problems = [*node_problems, *core.problems(missing), *extension_problems, *setup.problems, *addon_problems]
    return ApiResult(states, problems, policy_names=setup.policy_names)


async def _check_operator_setup(
    coordinator: Coordinator, api: KubernetesClient, depth: Depth, host_count: int
) -> ApiResult:
    """Report edited add-ons, network policies that nothing enforces, and pod subnets that are nearly full."""
    if depth == "background":
        return ApiResult([], [])
    settings = coordinator.records.require_cluster().cluster
    policies, _ = await asyncio.gather(network_policies.check(api, settings), drift.check(coordinator, api))
    problems = [*drift.problems(coordinator), *policies.problems, *check_pod_subnets(settings, host_count)]
    return ApiResult([], problems, policy_names=policies.names)


async def ready_client(coordinator: Coordinator) -> KubernetesClient:
    """Return a client that begins with the first API server to say that it is ready, and not with a dead one.

    The servers are asked concurrently, each STAGGER_S after the one before. If none is ready, the client has the
    default order.
    """
    names = [host.name for host in coordinator.hosts.control_planes()]
    if len(names) <= 1:
        return _client(coordinator)
    # Hosts whose agent is connected get a head start.
    names.sort(key=lambda name: not coordinator.sessions.session(name).connections)

    async def name_if_ready(position: int, name: str) -> str | None:
        await asyncio.sleep(position * STAGGER_S)
        is_ready, _ = await _client(coordinator, name).ready()
        return name if is_ready else None

    attempts = [background.start(name_if_ready(position, name)) for position, name in enumerate(names)]
    try:
        for finished in asyncio.as_completed(attempts):
            if ready_name := await finished:
                fallbacks = [name for name in names if name != ready_name]
                return _client(coordinator, ready_name, *fallbacks)
    finally:
        for attempt in attempts:
            attempt.cancel()
    return _client(coordinator)


async def with_edits(coordinator: Coordinator, problems: Sequence[Finding]) -> Sequence[Finding]:
    """Name the edits that may explain failures of DNS and Services, if the API answers in time."""
    with contextlib.suppress(KubefortError, TimeoutError):
        return await within(EDITS_TIMEOUT_S, core.with_edits(coordinator, _client(coordinator), problems))
    return problems


async def downgrade_dns_failures(
    coordinator: Coordinator, states: Sequence[AddonState], problems: Sequence[Finding]
) -> list[Finding]:
    """Turn DNS failures into warnings if a failed query from a host does not show that anything is broken."""
    coredns = next((state for state in states if state.addon == COREDNS), None)
    if coredns is None:
        return list(problems)
    weighed = []
    for problem in problems:
        if excuse := await _dns_excuse(coordinator, coredns, problem.reason):
            weighed.append(msgspec.structs.replace(problem, severity="warning", detail=f"{problem.detail}; {excuse}"))
        else:
            weighed.append(problem)
    return weighed


async def _dns_excuse(coordinator: Coordinator, coredns: AddonState, reason: str) -> str | None:
    """Return why a finding with this `reason` need not mean that DNS is broken, or None if there is no excuse."""
    if reason not in DNS_REASONS:
        return None
    has_no_deployment = coredns.ready is None
    if has_no_deployment and any(host.adopted for host in coordinator.hosts.members()):
        return "this adopted cluster has no CoreDNS Deployment"
    network = coordinator.records.require_cluster().cluster.pod_network
    # A policy drops packets, so it explains only a timeout.
    if reason != findings.DNS_TIMEOUT.id or not coredns.ready:
        return None
    if network == "external" or await _has_network_policies(coordinator, routed=network == "routed"):
        return "CoreDNS is ready, and a network policy may block queries from hosts, so test DNS from a pod"
    return None


async def _has_network_policies(coordinator: Coordinator, *, routed: bool) -> bool:
    """Return whether kube-system has network policies in force. The `routed` pod network needs an enforcer for that."""

    async def read(api: KubernetesClient) -> bool:
        policies = await api.list("NetworkPolicy", SYSTEM, "networking.k8s.io/v1")
        return bool(policies) and (not routed or bool(await network_policies.find_enforcer(api)))

    try:
        return await within(REQUEST_TIMEOUT_S, read(_client(coordinator)))
    except KubefortError, TimeoutError:
        return False  # the DNS failure stays an error


def _client(coordinator: Coordinator, *hosts: str) -> KubernetesClient:
    api = coordinator.kubernetes(*hosts)
    api.timeout = REQUEST_TIMEOUT_S
    return api
