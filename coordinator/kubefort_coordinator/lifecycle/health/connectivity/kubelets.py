"""The step "kubelet": each API server sends a request to a node's kubelet, as it does for `kubectl logs`."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from kubefort.errors import KubefortError, TimedOut
from kubefort.model.hosts.connectivity import ConnectivityAnswer, ConnectivityRequest
from kubefort.model.text import abridged
from kubefort.system.reachability import KUBELET_PORT, is_reachable
from kubefort.system.retry import within

from kubefort_coordinator.core.agents.connectivity_results import FailedStep
from kubefort_coordinator.core.context import Coordinator

TRACE_S = 3.0
"""How long the agent looks for a rule that drops the packets. The second attempt begins after a third of it."""


async def failure(coordinator: Coordinator, server: str, node: str, seconds: float) -> KubefortError | None:
    """Return why the API server on the host `server` gets no answer from the kubelet on `node`, or None."""
    try:
        await within(seconds, coordinator.kubernetes(server).ping_kubelet(node))
    except TimeoutError:
        return TimedOut(f"no response within {seconds:g} s")
    except KubefortError as error:
        return error
    return None


class _TracedRetry(NamedTuple):
    """The outcome of a second attempt.

    Attributes:
        errors: The error of each API server that has failed again, by the name of its host.
        agent_answer: What the node's agent has seen meanwhile, or None if it did not answer.
        port_responds: Whether the coordinator itself gets a response from the kubelet's port.
    """

    errors: dict[str, KubefortError]
    agent_answer: ConnectivityAnswer | None
    port_responds: bool


_AskAgent = Callable[[str, ConnectivityRequest], Awaitable[ConnectivityAnswer | None]]


async def fault(
    coordinator: Coordinator, servers: Sequence[str], node: str, ask: _AskAgent, seconds: float, *, final: bool
) -> FailedStep | None:
    """Try a node's kubelet from the API servers on the hosts `servers`. Return None if all that work reach it.

    A server that fails tries once more. The fault is "failed" only if a server that is itself ready has failed
    twice, and slowness cannot explain that. Otherwise it is "slow".

    Each attempt takes up to `seconds`. `final` says that this is long enough to call a timeout a failure.
    """
    first_errors = await _errors_by_server(coordinator, servers, node, seconds)
    if not first_errors:
        return None
    retry = await _retry_with_trace(coordinator, list(first_errors), node, ask, seconds)
    if not retry.errors:
        return None
    readiness = await asyncio.gather(*(coordinator.kubernetes(server).ready() for server in retry.errors))
    ready_but_failing = [server for server, (is_ready, _) in zip(retry.errors, readiness, strict=True) if is_ready]
    has_any_reached_it = len(retry.errors) < len(servers)
    if has_any_reached_it and not ready_but_failing:  # every API server that works has reached it
        return None

    reported_servers = ready_but_failing or list(retry.errors)
    error = retry.errors[reported_servers[0]]
    detail = f"from {', '.join(reported_servers)} to port {KUBELET_PORT}: {abridged(error.message, 400)}"
    answer = retry.agent_answer
    cause = answer.cause.message if answer and answer.cause else ""
    # A timeout proves a fault only on a node that is not busy, and after a short wait only if its port is silent too.
    is_node_idle = answer is not None and not answer.busy
    is_timeout_conclusive = is_node_idle and (final or not retry.port_responds)
    has_evidence = bool(cause) or is_timeout_conclusive or not isinstance(error, TimedOut)
    return FailedStep("kubelet", "failed" if ready_but_failing and has_evidence else "slow", detail, cause)


async def _errors_by_server(
    coordinator: Coordinator, servers: Sequence[str], node: str, seconds: float
) -> dict[str, KubefortError]:
    errors = await asyncio.gather(*(failure(coordinator, server, node, seconds) for server in servers))
    return {server: error for server, error in zip(servers, errors, strict=True) if error}


async def _retry_with_trace(
    coordinator: Coordinator, servers: Sequence[str], node: str, ask: _AskAgent, seconds: float
) -> _TracedRetry:
    """Try the kubelet again while the node's agent looks for a rule that drops the packets."""
    node_address = coordinator.records.require_host(node).address
    server_addresses = tuple(coordinator.records.require_host(server).address for server in servers)

    async def retry_after_trace_starts() -> tuple[dict[str, KubefortError], bool]:
        await asyncio.sleep(TRACE_S / 3)
        # Also connect directly: an API server may wait on an old connection, and send nothing that could be traced.
        return await asyncio.gather(
            _errors_by_server(coordinator, servers, node, seconds), is_reachable(node_address, seconds)
        )

    answer, (errors, port_responds) = await asyncio.gather(
        ask(node, ConnectivityRequest(seconds=TRACE_S, trace=server_addresses)), retry_after_trace_starts()
    )
    return _TracedRetry(errors, answer, port_responds)
