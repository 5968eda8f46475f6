"""Find out whether a host is up."""

from __future__ import annotations

import asyncio

from kubefort.system.retry import within

KUBELET_PORT = 10250
TIMEOUT_S = 0.5
"""Seconds to wait for a TCP response. On a local network, a running host responds almost immediately."""


async def is_reachable(address: str, timeout: float = TIMEOUT_S) -> bool:
    """Return whether a host is up: it accepts or actively refuses a connection to the kubelet port."""
    try:
        _, writer = await within(timeout, asyncio.open_connection(address, KUBELET_PORT))
    except ConnectionRefusedError:
        return True
    except (OSError, TimeoutError):
        return False
    writer.close()
    return True
