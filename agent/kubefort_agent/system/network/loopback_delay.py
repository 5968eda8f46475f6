"""Briefly delay traffic to loopback ports: the kernel drops the packets, and TCP retransmits them."""

import contextlib
from collections.abc import AsyncIterator

from kubefort.system.process import run

MAX_HOLD_MS = 1300
"""The kernel ends the hold after this time, even if the agent has died. TCP retransmits after 0.2, 0.6 and 1.4 s,
which is within the 2 s etcd timeout of the API server's /readyz."""
_TABLE = "table inet kubefort-hold"
_DELETE_TABLE = f"add {_TABLE}\ndelete {_TABLE}\n"


def _ruleset(ports: tuple[int, ...]) -> str:
    elements = ", ".join(f"{port} timeout {MAX_HOLD_MS}ms" for port in ports)
    # With `type` instead of `typeof`, a set from nft 1.1.2 or later crashes kube-proxy's nft 1.0.6 (kubernetes#136786).
    return f"""{_DELETE_TABLE}{_TABLE} {{
    set ports {{ typeof tcp dport; flags timeout; elements = {{ {elements} }}; }}
    chain input {{
        type filter hook input priority -10;
        ip daddr 127.0.0.1 tcp dport @ports drop
        ip6 daddr ::1 tcp dport @ports drop
    }}
}}
"""


@contextlib.asynccontextmanager
async def held(*ports: int) -> AsyncIterator[None]:
    """Drop packets to the ports inside the context, for at most MAX_HOLD_MS. Replies pass. Raises CommandFailed."""
    await run("nft", "-f", "-", stdin=_ruleset(ports).encode(), timeout=5.0)
    try:
        yield
    finally:
        await remove_table()


async def remove_table() -> None:
    """Remove the nftables table, including one left by an agent that died during a hold. Raises CommandFailed."""
    await run("nft", "-f", "-", stdin=_DELETE_TABLE.encode(), timeout=5.0)
