"""Change the records of many hosts without blocking the coordinator for the whole time."""

import asyncio
from collections.abc import Callable, Sequence

from kubefort_coordinator.core.context import Coordinator

HOSTS_PER_TRANSACTION = 100
REST_S = 0.01
"""The pause between two transactions. A request needs several passes of the event loop, so one pass is too few."""


async def in_batches(coordinator: Coordinator, names: Sequence[str], change: Callable[[str], None]) -> None:
    """Call `change` for each host, and serve other requests between transactions. A crash can leave some hosts undone.

    `change` may set only host-local fields, and only those of the host that it is given.
    """
    for start in range(0, len(names), HOSTS_PER_TRANSACTION):
        if start > 0:
            await asyncio.sleep(REST_S)
        batch = names[start : start + HOSTS_PER_TRANSACTION]
        with coordinator.publisher.transaction(*batch):
            for name in batch:
                change(name)
