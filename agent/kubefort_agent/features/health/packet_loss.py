"""Find what on this host keeps a pod's packets from passing. It starts processes, so call it after a failure."""

from __future__ import annotations

import contextlib
import ipaddress
import json
import re
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from kubefort.model.status import Check
from kubefort.system.process import output_or_empty

from kubefort_agent.system.host import Host
from kubefort_agent.system.network import netfilter
from kubefort_agent.system.network.routes import PROTOCOL

_output = partial(output_or_empty, timeout=3.0)

_DROP = re.compile(r"\[(\d+):\d+\] -A ((?!KUBE-|KUBEFORT-)\S+(?: .*)? -j (?:DROP|REJECT)\b.*)")
_POLICY = re.compile(r":(FORWARD|PREROUTING|POSTROUTING) DROP \[(\d+):")
_DISCARDS = ("blackhole", "unreachable", "prohibit")
_OF_IPTABLES = ("filter", "nat", "mangle", "raw", "security")
_CONNTRACK = "/proc/sys/net/netfilter/nf_conntrack_"

Counters = Mapping[tuple[str, str], int]
"""(A rule that discards packets, the command that removes it) → how many it has discarded."""


async def counters(host: Host, *, ipv6: bool) -> Counters:
    """Return the counters of the iptables rules and policies that discard packets, except those of Kubernetes."""
    found, plain = {}, "ip6tables" if ipv6 else "iptables"
    for binary in (plain, *([f"{plain}-legacy"] if netfilter.has_legacy(host.root) else [])):
        command = binary
        for line in (await _output(f"{binary}-save", "-c")).splitlines():
            if line.startswith("*"):
                command = f"{binary} -t {line[1:]}"
            elif rule := _DROP.fullmatch(line):
                found[f"the rule `{command} -A {rule[2]}`", f"{command} -D {rule[2]}"] = int(rule[1])
            elif policy := _POLICY.match(line):
                found[f"the policy `{command} -P {policy[1]} DROP`", f"{command} -P {policy[1]} ACCEPT"] = int(
                    policy[2]
                )
    return found


async def cause(host: Host, before: Counters, addresses: Sequence[str], subnets: Sequence[str]) -> Check | None:
    """Return the likeliest cause of failures between pods since `before`, or None.

    `addresses` are those of the pods, the local one first. Only Kubefort should have routes inside `subnets`.
    """
    ipv6 = ":" in addresses[0]
    now = await counters(host, ipv6=ipv6)
    if risen := [each for each in now if now[each] > before.get(each, 0)]:
        rule, removal = max(risen, key=lambda each: now[each] - before.get(each, 0))
        return Check("PacketFilter", "error", f"{rule} discarded packets during the check", removal)
    return _kernel(host, ipv6=ipv6) or await _routes(addresses, subnets) or await _nftables()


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
        if "type" in route or (is_foreign and any(best.prefixlen > each.prefixlen for each in networks)):
            way = "discards packets" if "type" in route else f"leads to {route.get('gateway') or route.get('dev')}"
            message = f"the route to {best}, which Kubefort did not add, {way}"
            return Check("Route", "error", message, f"{ip} route del {best} metric {route.get('metric', 0)}")
    return None


async def _nftables() -> Check | None:
    """Rules of nftables rarely have counters, so this is only a suspicion."""
    listed = (await _json("nft", "-j", "list", "chains") or {}).get("nftables", ())
    for chain in (each["chain"] for each in listed if "chain" in each):
        is_known = chain["table"].startswith(("kube", "firewalld")) or (
            chain["family"] in ("ip", "ip6") and chain["table"] in _OF_IPTABLES and chain["name"].isupper()
        )
        if is_known or chain.get("hook") not in ("prerouting", "forward", "postrouting"):
            continue
        name = f"{chain['family']} {chain['table']} {chain['name']}"
        text = await _output("nft", "-a", "list", "chain", chain["family"], chain["table"], chain["name"])
        if rule := re.search(r"^\s*(.*\b(?:drop|reject)\b.*) # handle (\d+)$", text, re.MULTILINE):
            message = f"the rule `{rule[1]}` in the nftables chain {name} may discard the packets"
            return Check("PacketFilter", "error", message, f"nft delete rule {name} handle {rule[2]}")
        if chain.get("policy") == "drop":
            message = f"the nftables chain {name} discards all packets that its own rules do not accept"
            return Check("PacketFilter", "error", message, f"nft chain {name} '{{ policy accept; }}'")
    return None


async def _json(*command: str) -> Any:
    with contextlib.suppress(ValueError):
        return json.loads(await _output(*command))
    return None
