"""Keeps what is sent to ports of the loopback address waiting: the kernel drops it, and TCP sends it again."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator

from kubefort.system.process import run

MAX_HOLD_MS = 1300
"""Then the kernel lets go by itself, whatever became of us. TCP tries again after 0.2, 0.6 and 1.4 s: sooner than an
API server's /readyz gives etcd up (2 s)."""
_TABLE = "table inet kubefort-hold"
_FORGET = f"add {_TABLE}\ndelete {_TABLE}\n"


def _ruleset(ports: tuple[int, ...]) -> str:
    elements = ", ".join(f"{port} timeout {MAX_HOLD_MS}ms" for port in ports)
    return f"""{_FORGET}{_TABLE} {{
    set ports {{ type inet_service; flags timeout; elements = {{ {elements} }}; }}
    chain input {{
        type filter hook input priority -10;
        ip daddr 127.0.0.1 tcp dport @ports drop
        ip6 daddr ::1 tcp dport @ports drop
    }}
}}
"""


@contextlib.asynccontextmanager
async def held(*ports: int) -> AsyncIterator[None]:
    """Nothing arrives there meanwhile, for MOST_MS at most; answers get out. Raises CommandFailed."""
    await run("nft", "-f", "-", stdin=_ruleset(ports).encode(), timeout=5.0)
    try:
        yield
    finally:
        await remove_table()


async def remove_table() -> None:
    """Remove the table, which an agent that died in a hold has left. Raises CommandFailed."""
    await run("nft", "-f", "-", stdin=_FORGET.encode(), timeout=5.0)
