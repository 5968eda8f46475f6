"""Change the records of many hosts without blocking the coordinator for the whole time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from kubefort_coordinator.core.context import Coordinator

HOSTS_PER_TRANSACTION = 100


async def in_batches(coordinator: Coordinator, names: Sequence[str], change: Callable[[str], None]) -> None:
    """Call `change` for each host, and serve other requests between transactions. A crash can leave some hosts undone.

    `change` may set only host-local fields, and only those of the host that it is given.
    """
    for start in range(0, len(names), HOSTS_PER_TRANSACTION):
        if start:
            await asyncio.sleep(0.01)  # a request needs several turns of the event loop
        some = names[start : start + HOSTS_PER_TRANSACTION]
        with coordinator.publisher.transaction(*some):
            for name in some:
                change(name)
