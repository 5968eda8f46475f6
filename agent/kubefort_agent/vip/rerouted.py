"""The nftables rules that let an open request finish when the routers choose another host for its connection.

A TCP packet that arrives for the API's address, and belongs to no connection of this host, was rerouted. For GRACE_S
after a connection's first one, this host sends copies to the own addresses of the other control-plane hosts, marked
with a DSCP value. The one that has the connection restores the destination, and replies directly to the client. After
that time, this host resets the connection, because its host may be dead.
"""

from __future__ import annotations

from urllib.parse import urlsplit

from kubefort.model.vip import AnycastFile

from kubefort_agent.vip.drain import FORWARDED_DSCP

TABLE = "kubefort_anycast"
GRACE_S = 2
NO_RULES = "".join(f"table {ip} {TABLE} {{ }}\ndelete table {ip} {TABLE}\n" for ip in ("ip", "ip6"))


def ruleset(config: AnycastFile) -> str:
    """Build the script that replaces the rules. They cover the first address, at the port of the health check."""
    if not config.peers:
        return NO_RULES
    address, port = config.addresses[0], urlsplit(config.health.url).port
    ip, kind = ("ip6", "ipv6_addr") if ":" in address else ("ip", "ipv4_addr")
    flow, keys = f"{ip} saddr . tcp sport", f"type {kind} . inet_service; size 65535; flags dynamic,timeout"
    # `socket wildcard 1` matches if the packet would go to the listener. `socket transparent 0` matches if there is any
    # socket, also one that is half open. A host without the address forwards its pods' packets.
    copies = "\n    ".join(f"{ip} daddr set {peer} dup to {peer}" for peer in config.peers)
    return f"""{NO_RULES}table {ip} {TABLE} {{
  set seen {{ {keys}; timeout 10s; }}
  set grace {{ {keys}; timeout {GRACE_S}s; }}
  chain prerouting {{
    type filter hook prerouting priority raw
    {ip} daddr {config.source} {ip} dscp {FORWARDED_DSCP} tcp dport {port} goto copy
    {ip} daddr {address} tcp dport {port} tcp flags & syn == 0 iif != lo socket wildcard 1 goto rerouted
  }}
  chain rerouted {{
    fib daddr type != local accept
    {flow} != @seen add @seen {{ {flow} }} add @grace {{ {flow} }}
    {flow} != @grace update @seen {{ {flow} }} accept
    {ip} dscp set {FORWARDED_DSCP}
    {copies}
    drop
  }}
  chain copy {{
    {ip} daddr set {address}
    socket wildcard 1 drop
    fib daddr type local socket transparent 0 accept
    drop
  }}
}}
"""  # noqa: S608 - This is nftables syntax, not SQL, and the addresses are validated.
