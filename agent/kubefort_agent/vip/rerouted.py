"""The nftables rules that let an open request finish when the routers choose another host for its connection.

A TCP packet that arrives for the API's address, and belongs to no connection of this host, was rerouted. For GRACE_S
after a connection's first one, this host sends copies to the own addresses of the other control-plane hosts, marked
with a DSCP value. The one that has the connection restores the destination, and replies directly to the client. After
that time, this host resets the connection, because its host may be dead.

The announcers of a Service address do the same. A copy does not say for which address it was, so each of them remembers
the destinations of the connections that began in the last NEW_S.
"""

from collections.abc import Mapping
from urllib.parse import urlsplit

from kubefort.model.network.vip import AnycastFile

from kubefort_agent.vip.drain import FORWARDED_DSCP

TABLE = "kubefort_anycast"
GRACE_S = 2
NEW_S = 10
NO_RULES = "".join(f"table {ip} {TABLE} {{ }}\ndelete table {ip} {TABLE}\n" for ip in ("ip", "ip6"))


def ruleset(config: AnycastFile) -> str:
    """Build the script that replaces the rules. They cover the first address, at the port of the health check.

    The chain `rerouted` sends a packet without a connection to the peers, while its flow is in the set `grace`. The set
    `seen` keeps a flow from entering `grace` twice. The chain `copy` accepts a peer's copy if this host has its socket.
    """
    if not config.peers:
        return NO_RULES
    address = config.addresses[0]
    port = urlsplit(config.health.url).port
    ip = "ip6" if ":" in address else "ip"
    address_type = "ipv6_addr" if ":" in address else "ipv4_addr"
    flow = f"{ip} saddr . tcp sport"
    set_options = f"type {address_type} . inet_service; size 65535; flags dynamic,timeout"
    # `socket wildcard 1` matches if the packet would go to the listener. `socket transparent 0` matches if there is any
    # socket, also one that is half open. A host without the address forwards its pods' packets.
    copies = "\n    ".join(f"{ip} daddr set {peer} dup to {peer}" for peer in config.peers)
    return f"""{NO_RULES}table {ip} {TABLE} {{
  set seen {{ {set_options}; timeout 10s; }}
  set grace {{ {set_options}; timeout {GRACE_S}s; }}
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


def service_rules(table: str, peers_by_address: Mapping[str, tuple[str, ...]], source: str | None) -> str:
    """Build the script that adds the rules for Service addresses to an empty table. It is empty without `source`.

    The chain `restore` remembers the destination of each new connection in the map `begun`, and restores it in the
    copies that peers send to `source`. The chain `unknown` handles packets without a connection: it drops a peer's
    copy, and passes the others to `rerouted`, which sends them to the peers while their flow is in the set `grace`.

    It covers only IPv4, because nft 1.0.6 aborts on such a map of IPv6 addresses.
    """
    if source is None or ":" in source:
        return ""
    addresses_by_peers: dict[tuple[str, ...], list[str]] = {}
    for address, peers in sorted(peers_by_address.items()):
        if ":" not in address:
            addresses_by_peers.setdefault(peers, []).append(address)
    if not addresses_by_peers:
        return ""

    service_addresses = ", ".join(", ".join(addresses) for addresses in addresses_by_peers.values())
    flow = "ip saddr . tcp sport . tcp dport"
    key_type = "type ipv4_addr . inet_service . inet_service"
    set_options = "size 65535; flags dynamic,timeout"
    is_copy = f"ip dscp {FORWARDED_DSCP}"
    has_no_connection = "tcp flags & syn == 0 ct state new,invalid"
    copies = "\n    ".join(_copy_rule(addresses, peers) for peers, addresses in addresses_by_peers.items() if peers)
    # With `type` instead of `typeof`, a map from nft 1.1.2 or later crashes kube-proxy's nft 1.0.6 (kubernetes#136786).
    # `restore` runs before the chain of `ruleset` (priority raw, -300) and before conntrack (-200). `unknown` runs
    # between conntrack and DNAT (-100). In `rerouted`, a flow enters `grace` only the first time that it is `seen`.
    # After that time, its packets are accepted, so that this host resets the connection.
    return f"""table ip {table} {{
  map begun {{ typeof {flow} : ip daddr; {set_options}; timeout {NEW_S}s; }}
  set seen {{ {key_type}; {set_options}; timeout 10s; }}
  set grace {{ {key_type}; {set_options}; timeout {GRACE_S}s; }}
  chain restore {{
    type filter hook prerouting priority -310
    tcp flags & (syn | ack) == syn ip daddr {{ {service_addresses} }} update @begun {{ {flow} : ip daddr }}
    {is_copy} ip daddr {source} tcp flags & syn == 0 ip daddr set {flow} map @begun
  }}
  chain unknown {{
    type filter hook prerouting priority -139
    {is_copy} ip daddr {{ {source}, {service_addresses} }} {has_no_connection} drop
    {has_no_connection} ip daddr {{ {service_addresses} }} limit rate 2000/second burst 2000 packets goto rerouted
  }}
  chain rerouted {{
    {flow} != @seen add @seen {{ {flow} }} add @grace {{ {flow} }}
    {flow} != @grace update @seen {{ {flow} }} accept
    ip dscp set {FORWARDED_DSCP}
    {copies}
  }}
}}
"""  # noqa: S608 - This is nftables syntax, not SQL, and the addresses are validated.


def _copy_rule(addresses: list[str], peers: tuple[str, ...]) -> str:
    """Build the rule that sends a copy of a packet for one of the addresses to each peer, and drops the original."""
    send_copies = " ".join(f"ip daddr set {peer} dup to {peer}" for peer in peers)
    return f"ip daddr {{ {', '.join(addresses)} }} {send_copies} drop"
