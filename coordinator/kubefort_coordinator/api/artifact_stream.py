"""Send a file to a host, in its time slices (see artifacts/downloads.py) and within its rate limits."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator
from pathlib import Path

from kubefort.model.cluster import CONTROL_PLANE
from kubefort.v1.fleet_pb2 import FetchArtifactResponse

from kubefort_coordinator.artifacts.bundles import CHUNK
from kubefort_coordinator.artifacts.downloads import RateLimiter, rate_limit
from kubefort_coordinator.context import Coordinator

KEEPALIVE_S = 25.0
"""Seconds between the empty chunks that a waiting host gets. An agent gives up after 60 seconds without a chunk."""


async def send(
    coordinator: Coordinator, host: str, path: Path, offset: int, limiter: RateLimiter
) -> AsyncGenerator[FetchArtifactResponse, None]:
    """Yield the file from `offset` on.

    Each wait begins with an empty chunk. The interceptors keep the last message, which must not be a full one then.
    """
    queue, budget = coordinator.downloads, coordinator.budgets[host].downloads
    rate = rate_limit(coordinator.records)
    urgent = coordinator.records.require_host(host).role == CONTROL_PLANE  # only these restore snapshots, too
    with await asyncio.to_thread(path.open, "rb", 0) as file, queue.download(host, urgent=urgent) as download:
        end = os.fstat(file.fileno()).st_size
        for start in range(offset, end, CHUNK):
            size = min(CHUNK, end - start)
            delay = limiter.delay(size, rate, coordinator.monotonic()) if rate else 0.0
            if delay or budget.delay():
                queue.release(download)
                yield FetchArtifactResponse()
                await asyncio.sleep(delay)
            await budget.spend(size)
            while not queue.request(download):
                yield FetchArtifactResponse()
                await download.wait(KEEPALIVE_S)
            yield FetchArtifactResponse(chunk=await asyncio.to_thread(os.pread, file.fileno(), size, start))
