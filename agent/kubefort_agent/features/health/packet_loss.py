"""Find what on this host keeps a pod's packets from passing. It starts processes, so call it after a failure."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import json
import re
from collections.abc import AsyncIterator, Iterable, Sequence
from functools import partial
from typing import Any

from kubefort.model.hosts.connectivity import POD_PORT
from kubefort.model.hosts.status import Check
from kubefort.system.process import CommandFailed, output_or_empty, run, stream_lines

from kubefort_agent.system.host import Host
from kubefort_agent.system.network.routes import PROTOCOL

_output = partial(output_or_empty, timeout=3.0)

_DROP = re.compile(
    r"trace id (\w+) (\w+ (?!kube|firewalld)\S+ (?!KUBE-|KUBEFORT-)\S+) "
    r"(?:rule (.*) # handle (\d+) \(verdict drop\)|policy drop)"
)
_PACKET = re.compile(r"trace id (\w+) \w+ \S+ \S+ packet: .*?\bip6? saddr (\S+)")
_DISCARDS = ("blackhole", "unreachable", "prohibit")
_CONNTRACK = "/proc/sys/net/netfilter/nf_conntrack_"


@contextlib.asynccontextmanager
async def traced(
    addresses: Sequence[str], ends: Iterable[tuple[str, str, int]], name: str = "pods"
) -> AsyncIterator[list[Check]]:
    """Yield a list that gets the first rule that discards a packet of the check.

    Those go between the pods' `addresses`, or from one of them to one of the `ends` (address, protocol and port).
    A rule's counter proves nothing, because anyone can raise it. The kernel does not trace iptables-legacy,
    and stops by itself after a minute. Traces with another `name` can run at the same time.
    """
    family = "ip6" if ":" in addresses[0] else "ip"
    found = list[Check]()
    elements = ", ".join(f"{ipaddress.ip_address(address)} timeout 60s" for address in set(addresses))
    flows = [
        f"{ipaddress.ip_address(to)} {protocol} dport {port}"
        for to, protocol, port in ends
        if (":" in to) == (family == "ip6")
    ]
    flows += [f"@pods tcp {side} {POD_PORT}" for side in ("sport", "dport")]
    rules = " ".join(f"{family} saddr @pods {family} daddr {flow} meta nftrace set 1;" for flow in flows)
    table = f"table inet kubefort-trace-{name}"
    delete = f"add {table}\ndelete {table}\n"
    script = f"""{delete}{table} {{
    set pods {{ typeof {family} saddr; flags timeout; elements = {{ {elements} }}; }}
    chain mark_pods {{ type filter hook prerouting priority -500; {rules} }}
}}
"""
    reading = asyncio.create_task(_read_trace(addresses, found))
    try:
        await _load(script)
        yield found
    finally:
        reading.cancel()
        await _load(delete)


async def _load(script: str) -> None:
    with contextlib.suppress(CommandFailed):  # then no rule is named
        await run("nft", "-f", "-", stdin=script.encode(), timeout=3.0)


async def _read_trace(addresses: Sequence[str], found: list[Check]) -> None:
    own = set[str]()
    with contextlib.suppress(CommandFailed):
        async with contextlib.aclosing(stream_lines("nft", "--handle", "monitor", "trace")) as lines:
            async for line in lines:
                if rule := dropping_rule(line, addresses, own):
                    found.append(rule)
                    return


def dropping_rule(line: bytes, addresses: Sequence[str], own: set[str]) -> Check | None:
    """Return the rule if a line of the trace says that it has discarded a packet from one of the `addresses`.

    The host's owner may trace other packets. `own` collects the IDs of the check's, and is passed with each line.
    """
    text = line.decode(errors="replace")
    if packet := _PACKET.match(text):
        (own.add if packet[2] in addresses else own.discard)(packet[1])
    if not (drop := _DROP.match(text)) or drop[1] not in own:
        return None
    _, chain, rule, handle = drop.groups()
    what = f"the rule `{re.sub(r' *counter packets [0-9]+ bytes [0-9]+', '', rule)}`" if rule else "the policy"
    fix = f"nft delete rule {chain} handle {handle}" if rule else f"nft chain {chain} '{{ policy accept; }}'"
    return Check("PacketFilter", "error", f"{what} of the chain {chain} discarded the packets", fix)


async def cause(host: Host, addresses: Sequence[str], subnets: Sequence[str]) -> Check | None:
    """Return the likeliest cause of failures between pods other than a rule, or None.

    `addresses` are those of the pods, the local one first. Only Kubefort should have routes inside `subnets`.
    """
    return _kernel(host, ipv6=":" in addresses[0]) or await _routes(addresses, subnets)


def _kernel(host: Host, *, ipv6: bool) -> Check | None:
    for path in () if ipv6 else sorted(host.path("/proc/sys/net/ipv4/conf").glob("*/forwarding")):
        with contextlib.suppress(OSError):  # a pod's device may go at any time
            if path.parent.name not in ("all", "default", "lo") and path.read_text().strip() == "0":
                name = f"net/ipv4/conf/{path.parent.name}/forwarding"
                return Check("Forwarding", "error", f"forwarding is off on {path.parent.name}", f"sysctl -w {name}=1")
    with contextlib.suppress(OSError, ValueError):
        used, most = (int(host.path(_CONNTRACK + each).read_text()) for each in ("count", "max"))
        if used >= 0.99 * most > 0:
            message = f"the connection tracking table is full: {used} of {most} entries"
            return Check("Conntrack", "error", message, f"sysctl -w net.netfilter.nf_conntrack_max={2 * most}")
    return None


async def _routes(addresses: Sequence[str], subnets: Sequence[str]) -> Check | None:
    ip = "ip -6" if ":" in addresses[0] else "ip"
    for line in (await _output(*ip.split(), "rule", "show")).splitlines():
        priority, *words = line.split()
        if words[-1] in _DISCARDS and "l3mdev" not in line:
            message = f"the routing rule `{' '.join(words)}` discards packets"
            return Check("RoutingRule", "error", message, f"{ip} rule del priority {priority.rstrip(':')}")
    networks = [each for each in map(ipaddress.ip_network, subnets) if (each.version == 6) == (":" in addresses[0])]
    for address in addresses:
        matching = await _json(*ip.split(), "-N", "-j", "route", "show", "match", address) or ()
        routes = {ipaddress.ip_network(each["dst"]): each for each in matching if each["dst"] != "default"}
        if (best := max(routes, key=lambda each: each.prefixlen, default=None)) is None:
            continue
        route = routes[best]
        is_foreign = route.get("protocol") != str(PROTOCOL) and route.get("dev") != "cni0"
        if "type" in route or (is_foreign and any(best.prefixlen > network.prefixlen for network in networks)):
            way = "discards packets" if "type" in route else f"leads to {route.get('gateway') or route.get('dev')}"
            message = f"the route to {best}, which Kubefort did not add, {way}"
            return Check("Route", "error", message, f"{ip} route del {best} metric {route.get('metric', 0)}")
    return None


async def _json(*command: str) -> Any:
    with contextlib.suppress(ValueError):
        return json.loads(await _output(*command))
    return None
