"""Find out whether a host is up, or a server listens."""

import asyncio
from collections.abc import Sequence

from kubefort.system.retry import within

KUBELET_PORT = 10250
TIMEOUT_S = 0.5
"""Seconds to wait for a TCP response. On a local network, a running host responds almost immediately."""
_CONNECT_S = 1.0
"""After this time, TCP would repeat its first packet less and less often, so a new connection is faster."""
_RETRY_S = 0.2


async def is_reachable(address: str, timeout: float = TIMEOUT_S) -> bool:
    """Return whether a host is up: it accepts or actively refuses a connection to the kubelet port."""
    try:
        _, writer = await within(timeout, asyncio.open_connection(address, KUBELET_PORT))
    except ConnectionRefusedError:
        return True
    except OSError, TimeoutError:
        return False
    writer.close()
    return True


async def wait_until_any_listens(addresses: Sequence[str], timeout: float) -> bool:
    """Wait until one of some HOST:PORT addresses accepts a TCP connection. Return False after `timeout` seconds.

    Each address is tried again and again by itself, so one that does not respond delays no other.
    """
    attempts = [asyncio.create_task(_wait_until_listening(address)) for address in addresses]
    try:
        done, _ = await asyncio.wait(attempts, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
        return bool(done)
    finally:
        for attempt in attempts:
            attempt.cancel()


async def _wait_until_listening(address: str) -> None:
    host, _, port = address.rpartition(":")
    while True:
        try:
            _, writer = await within(_CONNECT_S, asyncio.open_connection(host.strip("[]"), int(port)))
        except OSError:
            await asyncio.sleep(_RETRY_S)
        else:
            writer.close()
            return
