"""Redirect this host's own connections to one TCP port from old addresses to new ones, with nftables."""

import hashlib

from kubefort.system.process import run

_TABLE = "inet kubefort-redirect"
_DELETE_TABLE = f"add table {_TABLE}\ndelete table {_TABLE}\n"
_PROTOCOL = "76"
"""The protocol number of the routes, so that `remove` finds them. Pod routes have 75."""

Moves = tuple[tuple[str, str], ...]
"""(old address, new address) pairs, in the IP family of the source address."""


def _digest(source: str, moves: Moves) -> str:
    return hashlib.sha256(repr((source, moves)).encode()).hexdigest()[:16]


async def is_applied(source: str, moves: Moves) -> bool:
    """Return whether `apply` has run with these arguments since the last boot."""
    return _digest(source, moves) in (await run("nft", "list", "table", *_TABLE.split(), check=False)).stdout


async def apply(source: str, moves: Moves, port: int, interface: str) -> None:
    """Redirect the connections, and make them come from `source`. Raises CommandFailed.

    The kernel needs a route to the old address before it applies the rules. One is added only if there is none, so no
    other traffic changes its way.
    """
    for old, _ in moves:
        lookup = await run("ip", "route", "get", old, check=False)
        if lookup.code != 0:
            await run("ip", "route", "replace", old, "dev", interface, "proto", _PROTOCOL)
    family = "ip6" if ":" in source else "ip"
    dnat_rules = "".join(f"{family} daddr {old} tcp dport {port} dnat {family} to {new}\n" for old, new in moves)
    targets = ", ".join(dict.fromkeys(new for _, new in moves))
    # Both chains run before the standard NAT priorities (-100 and 100). `is_applied` looks for the rule's comment.
    ruleset = f"""{_DELETE_TABLE}table {_TABLE} {{
    chain output {{
        type nat hook output priority -110;
        {dnat_rules}
    }}
    chain postrouting {{
        type nat hook postrouting priority 90;
        ct status dnat {family} daddr {{ {targets} }} tcp dport {port} snat {family} to {source} \\
            comment "{_digest(source, moves)}"
    }}
}}
"""
    await run("nft", "-f", "-", stdin=ruleset.encode())


async def remove() -> None:
    """Remove the rules and the routes, if there are any. Raises CommandFailed."""
    await run("nft", "-f", "-", stdin=_DELETE_TABLE.encode())
    for family in ("-4", "-6"):  # the command fails if the family is disabled
        await run("ip", family, "route", "flush", "proto", _PROTOCOL, check=False)
