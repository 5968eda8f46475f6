"""Detect changes to the kernel's packet filter rules with one netlink query, without starting a process.

The agent asks every two seconds. pyroute2 has no call for this query, and needs far longer to open a socket than the
query takes.
"""

from pathlib import Path

from kubefort.system.files import text_or_empty

from kubefort_agent import raw_netlink

# NFNL_SUBSYS_NFTABLES, NFT_MSG_GETGEN and NFTA_GEN_ID (linux/netfilter/nf_tables.h)
_REQUEST = raw_netlink.message(10 << 8 | 16, 0, bytes(4))
_GENERATION = 1


def generation() -> int | None:
    """Return the generation of the nftables ruleset (including iptables-nft), which changes with every update.

    Return None if the kernel does not report it. Changes made with iptables-legacy are not counted.
    """
    try:
        (reply,) = raw_netlink.query(raw_netlink.NETFILTER, _REQUEST)
    except OSError:
        return None
    attributes = raw_netlink.attributes(reply[4:])  # after struct nfgenmsg
    return int.from_bytes(attributes[_GENERATION], "big")


def has_legacy(root: Path = Path("/")) -> bool:
    """Return whether iptables-legacy or ip6tables-legacy has tables in this network namespace."""
    return any(text_or_empty(root / "proc/net" / name).strip() for name in ("ip_tables_names", "ip6_tables_names"))
