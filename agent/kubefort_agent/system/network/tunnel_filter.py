"""The nftables rules of the tunnel. VXLAN has no authentication, so only the cluster's hosts may send to its port."""

from __future__ import annotations

import hashlib
import json
import socket
from collections.abc import Collection, Sequence

from kubefort.model.network.tunnel import DEVICE, PORT, VNI
from kubefort.system.process import run

from kubefort_agent import raw_netlink
from kubefort_agent.system.network.routes import family_of

_NAME = "kubefort-tunnel"
_DELETE_TABLE = f"add table inet {_NAME}\ndelete table inet {_NAME}\n"
# NFT_MSG_GETRULE for NFPROTO_INET, and NFTA_RULE_TABLE (linux/netfilter/nf_tables.h)
_GET_RULES = raw_netlink.message(
    10 << 8 | 7, raw_netlink.DUMP, b"\x01\0\0\0" + raw_netlink.attribute(1, _NAME.encode() + b"\0")
)


def _text(address: bytes) -> str:
    return socket.inet_ntop(family_of(address), address)


def _chains(local: bytes, subnets: Sequence[str], snat: bool) -> dict[str, tuple[str, list[str]]]:
    """Return chain → its hook and its rules."""
    ip = "ip" if len(local) == 4 else "ip6"
    own = _text(local)
    tunnel = f"udp dport {PORT} @th,96,24 {VNI}"  # a tunnel with another VNI may share the port
    from_host = f'iifname != {{ "cni0", "{DEVICE}" }} {ip} saddr @hosts'
    clamp = "tcp flags & (syn | rst) == syn tcp option maxseg size set rt mtu"
    outside = (f"{'ip6' if ':' in subnet else 'ip'} saddr != {subnet}" for subnet in subnets)
    masqueraded = ("ct status dnat", *(f"{ip} saddr {subnet}" for subnet in subnets if (":" in subnet) == (":" in own)))
    # Masquerading, at priority 100, would choose the address of an uplink, to which other hosts may have no route.
    to_hosts = [f"{ip} daddr @hosts {each} snat {ip} to {own}" for each in masqueraded]
    return ({"to-hosts": ("nat hook postrouting priority 99", to_hosts)} if snat else {}) | {
        # A tunnel packet is not tracked, so no NAT rule applies to it, even if it has kube-proxy's masquerade mark.
        "prerouting": ("filter hook prerouting priority -300", [f"{tunnel} {ip} daddr {own} {from_host} notrack"]),
        "output": ("filter hook output priority -300", [f"{tunnel} {ip} saddr {own} {ip} daddr @hosts notrack"]),
        "input": (
            "filter hook input priority -10",
            # A tracked packet may have been sent to a Service whose endpoint is the tunnel's port.
            [f"{tunnel} {ip} daddr {own} {from_host} ct state untracked accept", f"{tunnel} drop"],
        ),
        "forward": (
            "filter hook forward priority -10",
            [
                # Masquerading would give a pod's or a Service client's packet the address of this host.
                # A pod of another host arrives with that host's address, so no Service may lead to the port.
                f"udp dport {PORT} {ip} daddr @hosts {from_host} ct status & dnat == 0 accept",
                f"udp dport {PORT} {ip} daddr @hosts drop",
                # The clients of a Service, and pods with a `podMtu`, may have a larger MTU than the tunnel.
                f'oifname "{DEVICE}" {clamp}',
                f'iifname "{DEVICE}" {clamp}',
            ],
        ),
        # A reply to any other address would not use the tunnel, and fail a reverse path filter.
        "postrouting": (
            "nat hook postrouting priority 110",
            [f'oifname "{DEVICE}" {each} masquerade' for each in outside],
        ),
    }


def _digest(local: bytes, subnets: Sequence[str], snat: bool) -> str:
    return hashlib.sha256(repr(_chains(local, subnets, snat)).encode()).hexdigest()[:16]


def has_rules() -> bool:
    """Return whether the table has any rule, without starting a process."""
    try:
        return any(raw_netlink.query(raw_netlink.NETFILTER, _GET_RULES))
    except OSError:
        return False


async def is_applied(local: bytes, hosts: Collection[bytes], subnets: Sequence[str], *, snat: bool = False) -> bool:
    """Return whether the table is as `apply` left it. Raises CommandFailed."""
    if not has_rules():
        return False
    listed = json.loads((await run("nft", "-j", "list", "table", "inet", _NAME, timeout=30)).stdout)["nftables"]
    comments = [each["rule"].get("comment") for each in listed if "rule" in each]
    elements = {str(element) for each in listed for element in each.get("set", {}).get("elem", ())}
    count = sum(len(rules) for _, rules in _chains(local, subnets, snat).values())
    return comments == [_digest(local, subnets, snat)] * count and elements == set(map(_text, hosts))


async def apply(local: bytes, hosts: Collection[bytes], subnets: Sequence[str], *, snat: bool = False) -> None:
    """Replace the table in one transaction. `local` and `hosts` are packed addresses. Raises CommandFailed.

    With `snat`, the traffic of pods and Services to the `hosts` comes from `local`, whichever device it leaves by.
    """
    key = "ip saddr" if len(local) == 4 else "ip6 saddr"
    digest = _digest(local, subnets, snat)
    # With `type` instead of `typeof`, a set from nft 1.1.2 or later crashes kube-proxy's nft 1.0.6 (kubernetes#136786).
    lines = [
        f"table inet {_NAME} {{",
        f"set hosts {{ typeof {key}; elements = {{ {', '.join(map(_text, hosts))} }}; }}",
    ]
    for name, (hook, rules) in _chains(local, subnets, snat).items():
        lines += [f"chain {name} {{", f"type {hook};", *(f'{rule} comment "{digest}"' for rule in rules), "}"]
    await run("nft", "-f", "-", stdin="\n".join((_DELETE_TABLE, *lines, "}\n")).encode(), timeout=30)


async def remove() -> None:
    """Remove the table if it exists. Raises CommandFailed."""
    if has_rules():
        await run("nft", "-f", "-", stdin=_DELETE_TABLE.encode(), timeout=30)
