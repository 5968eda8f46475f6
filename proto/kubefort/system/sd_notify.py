"""Report readiness and status to systemd. See sd_notify(3)."""

import contextlib
import os
import socket
from collections.abc import Callable
lazy import asyncio

MAX_PING_INTERVAL_S = 5.0
PINGS_PER_TIMEOUT = 3


def notify(*lines: str) -> None:
    """Send lines such as READY=1 to systemd. Do nothing if not running under systemd."""
    address = os.environ.get("NOTIFY_SOCKET", "")
    if not address:
        return
    if address.startswith("@"):  # an abstract socket
        address = "\0" + address[1:]
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.connect(address)
        sender.send("\n".join(lines).encode())


async def watchdog(status: Callable[[], str]) -> None:
    """Ping the systemd watchdog from the event loop and report the first line of `status()`, until cancelled."""
    watchdog_us = int(os.environ.get("WATCHDOG_USEC") or 0)
    pause = MAX_PING_INTERVAL_S
    if watchdog_us:
        pause = min(watchdog_us / (PINGS_PER_TIMEOUT * 1e6), MAX_PING_INTERVAL_S)
    while True:
        notify("WATCHDOG=1", f"STATUS={status().splitlines()[0]}")
        await asyncio.sleep(pause)
