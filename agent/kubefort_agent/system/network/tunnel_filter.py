"""The nftables rules of the tunnel. VXLAN has no authentication, so only the cluster's hosts may send to its port."""

import hashlib
import json
import socket
from collections.abc import Collection, Sequence
from typing import NamedTuple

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


class _NftChain(NamedTuple):
    hook: str
    rules: list[str]


def _protocol(address: str) -> str:
    """Return nft's name for the IP family of an address or a subnet."""
    return "ip6" if ":" in address else "ip"


def _chains(local: bytes, subnets: Sequence[str], *, snat: bool) -> dict[str, _NftChain]:
    """Return the table's chains by name. The arguments are those of `apply`. `@hosts` is the set of the other hosts."""
    address = _text(local)
    ip = _protocol(address)
    # The VNI is the 24 bits that start 96 bits into the UDP header. A tunnel with another VNI may share the port.
    tunnel = f"udp dport {PORT} @th,96,24 {VNI}"
    from_host = f'iifname != {{ "cni0", "{DEVICE}" }} {ip} saddr @hosts'
    incoming = f"{tunnel} {ip} daddr {address} {from_host}"
    outgoing = f"{tunnel} {ip} saddr {address} {ip} daddr @hosts"
    clamp_mss = "tcp flags & (syn | rst) == syn tcp option maxseg size set rt mtu"

    chains = {}
    if snat:
        # Masquerading, at priority 100, would choose the address of an uplink, to which other hosts may have no route.
        chains["to-hosts"] = _NftChain("nat hook postrouting priority 99", _snat_rules(address, subnets))

    # A tunnel packet is not tracked, so no NAT rule applies to it, even if it has kube-proxy's masquerade mark.
    chains["prerouting"] = _NftChain("filter hook prerouting priority -300", [f"{incoming} notrack"])
    chains["output"] = _NftChain("filter hook output priority -300", [f"{outgoing} notrack"])

    # A tracked packet may have been sent to a Service whose endpoint is the tunnel's port.
    input_rules = [f"{incoming} ct state untracked accept", f"{tunnel} drop"]
    chains["input"] = _NftChain("filter hook input priority -10", input_rules)

    forward_rules = [
        # Masquerading would give a pod's or a Service client's packet the address of this host.
        # A pod of another host arrives with that host's address, so no Service may lead to the port.
        f"udp dport {PORT} {ip} daddr @hosts {from_host} ct status & dnat == 0 accept",
        f"udp dport {PORT} {ip} daddr @hosts drop",
        # The clients of a Service, and pods with a `podMtu`, may have a larger MTU than the tunnel.
        f'oifname "{DEVICE}" {clamp_mss}',
        f'iifname "{DEVICE}" {clamp_mss}',
    ]
    chains["forward"] = _NftChain("filter hook forward priority -10", forward_rules)

    # A reply to an address outside the pod subnets would not use the tunnel, and fail a reverse path filter.
    masquerade_rules = [f'oifname "{DEVICE}" {_protocol(subnet)} saddr != {subnet} masquerade' for subnet in subnets]
    chains["postrouting"] = _NftChain("nat hook postrouting priority 110", masquerade_rules)
    return chains


def _snat_rules(address: str, subnets: Sequence[str]) -> list[str]:
    """Return the rules that make the traffic of Services and pods to other hosts come from this host's `address`."""
    ip = _protocol(address)
    conditions = ["ct status dnat"]
    conditions += [f"{ip} saddr {subnet}" for subnet in subnets if _protocol(subnet) == ip]
    return [f"{ip} daddr @hosts {condition} snat {ip} to {address}" for condition in conditions]


def _digest(chains: dict[str, _NftChain]) -> str:
    """Return the comment that each rule gets, by which `is_applied` recognizes it."""
    plain = {name: tuple(chain) for name, chain in chains.items()}
    return hashlib.sha256(repr(plain).encode()).hexdigest()[:16]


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
    output = await run("nft", "-j", "list", "table", "inet", _NAME, timeout=30)
    rule_comments = []
    allowed_hosts: set[str] = set()
    for item in json.loads(output.stdout)["nftables"]:
        if "rule" in item:
            rule_comments.append(item["rule"].get("comment"))
        if "set" in item:
            allowed_hosts.update(str(element) for element in item["set"].get("elem", ()))
    chains = _chains(local, subnets, snat=snat)
    rule_count = sum(len(chain.rules) for chain in chains.values())
    # `apply` gives every rule the same comment: the digest of all chains.
    has_expected_rules = rule_comments == [_digest(chains)] * rule_count
    return has_expected_rules and allowed_hosts == {_text(host) for host in hosts}


async def apply(local: bytes, hosts: Collection[bytes], subnets: Sequence[str], *, snat: bool = False) -> None:
    """Replace the table in one transaction. See `script` for the arguments. Raises CommandFailed."""
    await run("nft", "-f", "-", stdin=script(local, hosts, subnets, snat=snat).encode(), timeout=30)


def script(local: bytes, hosts: Collection[bytes], subnets: Sequence[str], *, snat: bool = False) -> str:
    """Return the input for `nft -f` that replaces the table. `local` and `hosts` are packed addresses.

    With `snat`, the traffic of pods and Services to the `hosts` comes from `local`, whichever device it leaves by.
    """
    chains = _chains(local, subnets, snat=snat)
    digest = _digest(chains)
    elements = ", ".join(_text(host) for host in hosts)
    lines = [
        _DELETE_TABLE,
        f"table inet {_NAME} {{",
        # With `type` instead of `typeof`, a set from nft 1.1.2 or later crashes kube-proxy's nft 1.0.6
        # (kubernetes#136786).
        f"set hosts {{ typeof {_protocol(_text(local))} saddr; elements = {{ {elements} }}; }}",
    ]
    for name, chain in chains.items():
        lines += [f"chain {name} {{", f"type {chain.hook};"]
        lines += [f'{rule} comment "{digest}"' for rule in chain.rules]
        lines.append("}")
    lines.append("}\n")
    return "\n".join(lines)


async def remove() -> None:
    """Remove the table if it exists. Raises CommandFailed."""
    if has_rules():
        await run("nft", "-f", "-", stdin=_DELETE_TABLE.encode(), timeout=30)
