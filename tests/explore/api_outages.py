"""Keep the coordinator's requests from reaching the simulated API servers."""

import asyncio
from collections.abc import Callable
from typing import Any

from kubefort.errors import TimedOut, Unavailable
from kubefort_coordinator.core.clients.kubernetes import http

from tests.explore.cluster import SimulatedCluster
from tests.explore.rest import Request


def refuse_connections(cluster: SimulatedCluster) -> Callable[[], None]:
    """Fail every request at once. Return the undo."""

    def refuse(_: Request) -> None:
        raise Unavailable("connection refused")

    return cluster.intercept(refuse)


def hang(cluster: SimulatedCluster, *names: str) -> None:
    """Have each request to the API servers on these hosts time out."""
    addresses = {cluster.host(name).address for name in names}
    send = http.request

    async def request(tls: Any, server: str, *arguments: Any, timeout: float, **options: Any) -> http.Response:
        if server.removeprefix("https://").rpartition(":")[0] not in addresses:
            return await send(tls, server, *arguments, timeout=timeout, **options)
        await asyncio.sleep(timeout)
        raise TimedOut(f"request to {server} timed out after {timeout:g} s")

    cluster.replace(f"{http.__name__}.request", request)
