"""Detect changes to the kernel's packet filter rules with one netlink query, without starting a process."""

from __future__ import annotations

import socket
import struct
from pathlib import Path

NETLINK_NETFILTER = 12
GETGEN, NEWGEN = 10 << 8 | 16, 10 << 8 | 15
"""NFNL_SUBSYS_NFTABLES, NFT_MSG_GETGEN and NFT_MSG_NEWGEN (linux/netfilter/nf_tables.h)."""
GEN_ID = 1
_HEADER = struct.Struct("=IHHII")
_REQUEST = _HEADER.pack(20, GETGEN, 1, 1, 0) + b"\0\0\0\0"


def generation() -> int | None:
    """Return the generation of the nftables ruleset (including iptables-nft), which changes with every update.

    Return None if the kernel does not report it. Changes made with iptables-legacy are not counted.
    """
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER) as netlink:
            netlink.settimeout(0.5)
            netlink.send(_REQUEST)
            return parse(netlink.recv(4096))
    except OSError:
        return None


def has_legacy(root: Path = Path("/")) -> bool:
    """Return whether iptables-legacy or ip6tables-legacy has tables in this network namespace."""
    return any(_read(root / "proc/net" / name).strip() for name in ("ip_tables_names", "ip6_tables_names"))


def _read(path: Path) -> str:
    try:
        return path.read_text()
    except OSError:
        return ""


def parse(answer: bytes) -> int | None:
    """Return the generation in a netlink response, or None for any other response."""
    if len(answer) < 28 or _HEADER.unpack_from(answer)[1] != NEWGEN:
        return None
    length, kind = struct.unpack_from("=HH", answer, 20)
    if kind != GEN_ID or length != 8:
        return None
    (number,) = struct.unpack_from("!I", answer, 24)
    return int(number)
