"""Find what on this host keeps a pod's packets from passing. It starts processes, so call it after a failure."""

import asyncio
import contextlib
import ipaddress
import json
import re
from collections.abc import AsyncIterator, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple

from kubefort.model.hosts.connectivity import POD_PORT
from kubefort.model.hosts.status import Check
from kubefort.system.process import CommandFailed, output_or_empty, run, stream_lines

from kubefort_agent.system.host import Host
from kubefort_agent.system.network.routes import PROTOCOL

_output = partial(output_or_empty, timeout=3.0)

_DROP = re.compile(
    r"trace id (?P<id>\w+) (?P<chain>\w+ (?!kube|firewalld)\S+ (?!KUBE-|KUBEFORT-)\S+) "
    r"(?:rule (?P<rule>.*) # handle (?P<handle>\d+) \(verdict drop\)|policy drop)"
)
"""A line of nft's trace in which a rule or a policy drops a packet, unless of Kubernetes, Kubefort or firewalld."""
_PACKET = re.compile(r"trace id (?P<id>\w+) \w+ \S+ \S+ packet: .*?\bip6? saddr (?P<source>\S+)")
_COUNTER = re.compile(r" *counter packets [0-9]+ bytes [0-9]+")
_DISCARDS = ("blackhole", "unreachable", "prohibit")
_CONNTRACK = "/proc/sys/net/netfilter/nf_conntrack_"
_CONNTRACK_FULL_RATIO = 0.99


class TracedDestination(NamedTuple):
    address: str
    protocol: str
    port: int


@contextlib.asynccontextmanager
async def traced(
    addresses: Sequence[str], destinations: Iterable[TracedDestination], name: str = "pods"
) -> AsyncIterator[list[Check]]:
    """Trace packets while the context is open. The yielded list receives the first rule that discards one.

    The traced packets go between the pods at `addresses`, or from one of them to one of the `destinations`.
    A rule's counter would prove nothing, because anyone can raise it. The kernel does not trace iptables-legacy,
    and stops by itself after a minute. Traces with another `name` can run at the same time.
    """
    table = f"table inet kubefort-trace-{name}"
    # Adding the table first keeps the deletion from failing if there is none.
    delete_table = f"add {table}\ndelete {table}\n"
    create_table = _trace_table(table, addresses, destinations)
    dropping_rules: list[Check] = []
    reading = asyncio.create_task(_read_trace(addresses, dropping_rules))
    try:
        await _load(delete_table + create_table)
        yield dropping_rules
    finally:
        reading.cancel()
        await _load(delete_table)


def _trace_table(table: str, addresses: Sequence[str], destinations: Iterable[TracedDestination]) -> str:
    """Return the nft script for a table that turns on tracing for the packets that `traced` describes."""
    ipv6 = ":" in addresses[0]
    family = "ip6" if ipv6 else "ip"
    elements = ", ".join(f"{ipaddress.ip_address(address)} timeout 60s" for address in set(addresses))
    flows = []
    for address, protocol, port in destinations:
        if (":" in address) == ipv6:
            flows.append(f"{ipaddress.ip_address(address)} {protocol} dport {port}")
    flows += [f"@pods tcp sport {POD_PORT}", f"@pods tcp dport {POD_PORT}"]
    rules = " ".join(f"{family} saddr @pods {family} daddr {flow} meta nftrace set 1;" for flow in flows)
    return f"""{table} {{
    set pods {{ typeof {family} saddr; flags timeout; elements = {{ {elements} }}; }}
    chain mark_pods {{ type filter hook prerouting priority -500; {rules} }}
}}
"""


async def _load(script: str) -> None:
    with contextlib.suppress(CommandFailed):  # then no rule is named
        await run("nft", "-f", "-", stdin=script.encode(), timeout=3.0)


async def _read_trace(addresses: Sequence[str], dropping_rules: list[Check]) -> None:
    """Follow nft's trace until a rule drops a packet from one of the `addresses`, and append it to `dropping_rules`."""
    trace_ids: set[str] = set()
    with contextlib.suppress(CommandFailed):
        async with contextlib.aclosing(stream_lines("nft", "--handle", "monitor", "trace")) as lines:
            async for line in lines:
                if rule := dropping_rule(line, addresses, trace_ids):
                    dropping_rules.append(rule)
                    return


def dropping_rule(line: bytes, addresses: Sequence[str], trace_ids: set[str]) -> Check | None:
    """Return the rule if a line of the trace says that it has discarded a packet from one of the `addresses`.

    The host's owner may trace other packets, and only an earlier line has a packet's source. So this function keeps
    the IDs of the check's packets in `trace_ids`. Pass the same set with each line.
    """
    text = line.decode(errors="replace")
    if packet := _PACKET.match(text):
        if packet["source"] in addresses:
            trace_ids.add(packet["id"])
        else:
            trace_ids.discard(packet["id"])
    drop = _DROP.match(text)
    if drop is None or drop["id"] not in trace_ids:
        return None
    chain = drop["chain"]
    if drop["rule"]:
        culprit = f"the rule `{_COUNTER.sub('', drop['rule'])}`"
        fix = f"nft delete rule {chain} handle {drop['handle']}"
    else:
        culprit = "the policy"
        fix = f"nft chain {chain} '{{ policy accept; }}'"
    return Check("PacketFilter", "error", f"{culprit} of the chain {chain} discarded the packets", fix)


async def find_cause(host: Host, addresses: Sequence[str], subnets: Sequence[str]) -> Check | None:
    """Return the likeliest cause of failures between pods other than a packet filter rule, or None.

    `addresses` are those of the pods, the local one first. Only Kubefort should have routes inside `subnets`.
    """
    version = 6 if ":" in addresses[0] else 4
    cause = _disabled_forwarding(host) if version == 4 else None
    if cause:
        return cause
    if cause := _full_conntrack_table(host):
        return cause
    ip_command = "ip -6" if version == 6 else "ip"
    if cause := await _discarding_routing_rule(ip_command):
        return cause
    networks = [network for network in map(ipaddress.ip_network, subnets) if network.version == version]
    for address in addresses:
        if cause := await _foreign_route(ip_command, address, networks):
            return cause
    return None


def _disabled_forwarding(host: Host) -> Check | None:
    for path in sorted(host.path("/proc/sys/net/ipv4/conf").glob("*/forwarding")):
        device = path.parent.name
        with contextlib.suppress(OSError):  # a pod's device may go at any time
            if device not in ("all", "default", "lo") and path.read_text().strip() == "0":
                fix = f"sysctl -w net/ipv4/conf/{device}/forwarding=1"
                return Check("Forwarding", "error", f"forwarding is off on {device}", fix)
    return None


def _full_conntrack_table(host: Host) -> Check | None:
    try:
        used = int(host.path(_CONNTRACK + "count").read_text())
        limit = int(host.path(_CONNTRACK + "max").read_text())
    except OSError, ValueError:
        return None
    if limit <= 0 or used < _CONNTRACK_FULL_RATIO * limit:
        return None
    message = f"the connection tracking table is full: {used} of {limit} entries"
    return Check("Conntrack", "error", message, f"sysctl -w net.netfilter.nf_conntrack_max={2 * limit}")


async def _discarding_routing_rule(ip_command: str) -> Check | None:
    for line in (await _output(*ip_command.split(), "rule", "show")).splitlines():
        priority, *words = line.split()
        # An l3mdev rule applies only to packets in a VRF.
        if words[-1] in _DISCARDS and "l3mdev" not in line:
            message = f"the routing rule `{' '.join(words)}` discards packets"
            return Check("RoutingRule", "error", message, f"{ip_command} rule del priority {priority.rstrip(':')}")
    return None


async def _foreign_route(
    ip_command: str, address: str, pod_subnets: Sequence[ipaddress.IPv4Network | ipaddress.IPv6Network]
) -> Check | None:
    """Report the most specific route to a pod's address if it discards the packets or leads them elsewhere."""
    matching = await _json(*ip_command.split(), "-N", "-j", "route", "show", "match", address) or ()
    routes = {ipaddress.ip_network(route["dst"]): route for route in matching if route["dst"] != "default"}
    if not routes:
        return None
    destination = max(routes, key=lambda network: network.prefixlen)
    route = routes[destination]
    is_foreign = route.get("protocol") != str(PROTOCOL) and route.get("dev") != "cni0"
    # The destination and a pod subnet both contain the pod's address, so the longer prefix lies inside the other.
    is_inside_pod_subnet = any(destination.prefixlen > subnet.prefixlen for subnet in pod_subnets)
    # `ip` shows a type, such as blackhole, only for a route that is not unicast.
    if "type" in route:
        effect = "discards packets"
    elif is_foreign and is_inside_pod_subnet:
        effect = f"leads to {route.get('gateway') or route.get('dev')}"
    else:
        return None
    message = f"the route to {destination}, which Kubefort did not add, {effect}"
    return Check("Route", "error", message, f"{ip_command} route del {destination} metric {route.get('metric', 0)}")


async def _json(*command: str) -> Any:
    with contextlib.suppress(ValueError):
        return json.loads(await _output(*command))
    return None
