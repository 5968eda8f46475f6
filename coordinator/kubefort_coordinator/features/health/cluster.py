"""Run the checks that go through the Kubernetes API, and weigh the hosts' DNS failures against their result."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

import msgspec
from kubefort import findings
from kubefort.errors import KubefortError, TimedOut
from kubefort.model.reports.health import Finding
from kubefort.model.settings.named_addons import is_enforcer
from kubefort.system.retry import within

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.util import background
from kubefort_coordinator.features.addons import drift
from kubefort_coordinator.features.addons import own_objects as core
from kubefort_coordinator.features.addons import readiness as addons
from kubefort_coordinator.features.addons.memory import CoreObjects
from kubefort_coordinator.features.addons.readiness import COREDNS, SYSTEM, AddonState
from kubefort_coordinator.features.health import extensions, nodes
from kubefort_coordinator.features.health.network import check_pod_subnets, check_policies, has_enforcer

REQUEST_TIMEOUT_S = 4.0
"""For one request to one API server; the client then tries the next server."""
API_TIMEOUT_S = 18.0
"""For all API requests of a check. kfctl waits 30 s for the result."""
EDITS_TIMEOUT_S = 2.0
STAGGER_S = 0.1
"""The head start of each API server over the next, when looking for one that is ready."""


@dataclass
class Background:
    """What the controllers have last seen: the problems of a background check, and the Nodes with a bad condition."""

    api_problems: Sequence[Finding] = ()
    pressured_nodes: set[str] = field(default_factory=set)


class ApiResult(NamedTuple):
    """`timed_out` means that the only problem is that the API did not answer in time."""

    states: Sequence[AddonState]
    problems: Sequence[Finding]
    timed_out: bool = False


Depth = Literal["quick", "thorough", "background"]
"""A quick check takes deleted permissions from the background, which leaves out the owner's add-ons."""


async def check_addons(coordinator: Coordinator, node: str = "") -> list[AddonState]:
    """Check the essential add-ons; with `node`, only the pods that it needs. Raises the client's errors."""
    api = _client(coordinator)
    installed = addons.installed(coordinator, essential=True)
    return await asyncio.gather(*(addons.check(api, addon, node) for addon in installed))


async def check_api(coordinator: Coordinator, depth: Depth = "quick") -> ApiResult:
    """Check the nodes, the add-ons, the API's extensions and the network policies. Returns within API_TIMEOUT_S."""
    members = [host.name for host in coordinator.hosts.members()]
    known = {host.name for host in coordinator.records.hosts()}
    away = {name for name in members if not coordinator.sessions.session(name).connections}

    async def of_owner(api: KubernetesClient, network: str) -> list[Finding]:
        if depth == "background":
            return []
        policies, _ = await asyncio.gather(check_policies(api, network), drift.check(coordinator, api))
        settings = coordinator.records.require_cluster().cluster
        if any(map(is_enforcer, settings.all_addons)):  # its absence is an error of the add-on
            policies = []
        return [*drift.problems(coordinator), *policies, *check_pod_subnets(settings, len(known))]

    async def read() -> ApiResult:
        api = await ready_client(coordinator)
        network = coordinator.records.require_cluster().cluster.pod_network
        installed = addons.installed(coordinator, essential=depth == "background")
        pressured = coordinator.memory(Background).pressured_nodes
        states, of_nodes, owned, extended, _ = await asyncio.gather(
            asyncio.gather(*(addons.check(api, addon, away=away) for addon in installed)),
            nodes.check_nodes(api, members, known, external=network == "external", pressured=pressured, away=away),
            of_owner(api, network),
            extensions.check(api),
            core.check(coordinator, api, permissions=depth != "quick"),
        )
        missing = set(map(str, coordinator.memory(CoreObjects).missing))
        workloads = (state.problem for state in states if state.problem and str(state.addon) not in missing)
        deleted = core.problems(coordinator.memory(CoreObjects).missing)
        return ApiResult(states, [*of_nodes, *deleted, *extended, *owned, *workloads])

    async def read_or_repeat() -> ApiResult:
        with contextlib.suppress(TimedOut):
            return await read()
        return await read()

    if not members:
        return ApiResult([], [])
    try:
        return await within(API_TIMEOUT_S, read_or_repeat())
    except (KubefortError, TimeoutError) as error:
        detail = error.message if isinstance(error, KubefortError) else f"no result within {API_TIMEOUT_S:g} s"
        problem = findings.API_NOT_CHECKED.report(detail=detail)
        return ApiResult([], [problem], timed_out=isinstance(error, (TimedOut, TimeoutError)))


async def ready_client(coordinator: Coordinator) -> KubernetesClient:
    """Return a client that begins with the first API server to say that it is ready, and not with a dead one."""
    names = [host.name for host in coordinator.hosts.control_planes()]
    names.sort(key=lambda name: not coordinator.sessions.session(name).connections)

    async def if_ready(position: int, name: str) -> str:
        await asyncio.sleep(position * STAGGER_S)
        return name if (await _client(coordinator, name).ready())[0] else ""

    attempts = [background.start(if_ready(*each)) for each in enumerate(names)] if len(names) > 1 else []
    try:
        for attempt in asyncio.as_completed(attempts):
            if first := await attempt:
                return _client(coordinator, *dict.fromkeys((first, *names)))
    finally:
        for each in attempts:
            each.cancel()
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
    found = []
    for problem in problems:
        if coredns is not None and (note := await _dns_exception(coordinator, coredns, problem.reason)):
            problem = msgspec.structs.replace(problem, severity="warning", detail=f"{problem.detail}; {note}")
        found.append(problem)
    return found


async def _dns_exception(coordinator: Coordinator, coredns: AddonState, reason: str) -> str:
    if reason not in (findings.DNS_TIMEOUT.id, findings.DNS_FAILED.id):
        return ""
    if coredns.ready is None and any(host.adopted for host in coordinator.hosts.members()):
        return "this adopted cluster has no CoreDNS Deployment"
    network = coordinator.records.require_cluster().cluster.pod_network
    if reason != findings.DNS_TIMEOUT.id or not coredns.ready:
        return ""
    if network == "external" or await _has_network_policies(coordinator, routed=network == "routed"):
        return "CoreDNS is ready, and a network policy may block queries from hosts, so test DNS from a pod"
    return ""


async def _has_network_policies(coordinator: Coordinator, *, routed: bool) -> bool:
    """The routed pod network enforces them only with an add-on."""

    async def read(api: KubernetesClient) -> bool:
        policies = await api.list("NetworkPolicy", SYSTEM, "networking.k8s.io/v1")
        return bool(policies) and (not routed or await has_enforcer(api))

    try:
        return await within(REQUEST_TIMEOUT_S, read(_client(coordinator)))
    except (KubefortError, TimeoutError):
        return False  # the DNS failure stays an error


def _client(coordinator: Coordinator, *hosts: str) -> KubernetesClient:
    api = coordinator.kubernetes(*hosts)
    api.timeout = REQUEST_TIMEOUT_S
    return api
