"""The step "kubelet": each API server sends a request to a node's kubelet, as it does for `kubectl logs`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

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


async def fault(
    coordinator: Coordinator,
    servers: Sequence[str],
    node: str,
    ask: Callable[[str, ConnectivityRequest], Awaitable[ConnectivityAnswer | None]],
    seconds: float,
    *,
    final: bool,
) -> FailedStep | None:
    """Try a node from the API servers on the hosts `servers`, and repeat what fails while its agent seeks the cause.

    Each attempt takes up to `seconds`. Unless they are `final`, a timeout is a failure only if the port is silent too.
    """
    errors = await asyncio.gather(*(failure(coordinator, server, node, seconds) for server in servers))
    if not (failing := [server for server, error in zip(servers, errors, strict=True) if error]):
        return None
    address, *sources = (coordinator.records.require_host(each).address for each in (node, *failing))

    async def repeat() -> tuple[bool, list[KubefortError | None]]:
        await asyncio.sleep(TRACE_S / 3)
        again = asyncio.gather(*(failure(coordinator, each, node, seconds) for each in failing))
        # An API server may wait on an old connection, and send nothing that the agent could trace.
        return await asyncio.gather(is_reachable(address, seconds), again)

    answer, (responds, errors) = await asyncio.gather(
        ask(node, ConnectivityRequest(seconds=TRACE_S, trace=tuple(sources))), repeat()
    )
    if not (failed := {server: error for server, error in zip(failing, errors, strict=True) if error}):
        return None
    ready = await asyncio.gather(*(coordinator.kubernetes(each).ready() for each in failed))
    working = [server for server, (is_ready, _) in zip(failed, ready, strict=True) if is_ready]
    if not working and len(failed) < len(servers):  # every API server that works has reached the kubelet
        return None
    error = failed[next(iter(working or failed))]
    detail = f"from {', '.join(working or failed)} to port {KUBELET_PORT}: {abridged(error.message, 400)}"
    cause = answer.cause.message if answer and answer.cause else ""
    is_silent = answer is not None and not answer.busy and (final or not responds)
    is_certain = working and (cause or is_silent or not isinstance(error, TimedOut))
    return FailedStep("kubelet", "failed" if is_certain else "slow", detail, cause)
