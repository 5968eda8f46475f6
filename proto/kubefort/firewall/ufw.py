"""Keep Kubefort's rules in ufw. A comment marks them, and a rule without that comment is never changed or removed.

ufw takes one slow process for each change, so the current rules are read from its files instead of `ufw status`.
"""

from __future__ import annotations

import ipaddress
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from kubefort.firewall.rules import RuleSet
from kubefort.system.files import text_or_empty
from kubefort.system.process import run

SETTINGS = Path("/etc/ufw/ufw.conf")
STORED = (Path("/etc/ufw/user.rules"), Path("/etc/ufw/user6.rules"))
PROTOCOLS = Path("/etc/protocols")
WATCHED = (SETTINGS, *STORED)
TIMEOUT_S = 120.0

_TUPLE = re.compile(
    r"^### tuple ### (route:)?\S+ (\S+) (\S+) (\S+) any (\S+) in(?: comment=([0-9a-f]*))?$", re.MULTILINE
)
"""Action, protocol, port, destination, source port, source, direction and the comment in hexadecimal."""


class UfwRule(NamedTuple):
    """What a rule matches, in the notation of user.rules. `route` is set for forwarded traffic."""

    route: bool
    protocol: str
    ports: str
    destination: str
    source: str

    def arguments(self, *verb: str) -> tuple[str, ...]:
        return (
            *(("route",) if self.route else ()),
            *verb,
            *(("proto", self.protocol) if self.protocol != "any" else ()),
            *("from", self.source, "to", self.destination),
            *(("port", self.ports) if self.ports != "any" else ()),
        )


def _read(root: Path, path: Path) -> str:
    return text_or_empty(root / path.relative_to("/"), FileNotFoundError)


def enabled(root: Path) -> bool:
    """Return whether ufw is on. Removing the package without purging it leaves ENABLED=yes behind."""
    on = re.search(r"""^ENABLED=["']?yes""", _read(root, SETTINGS), re.MULTILINE | re.IGNORECASE)
    return on is not None and shutil.which("ufw") is not None


def stored(root: Path) -> dict[UfwRule, str]:
    """Return the inbound and route rules that name no interface or application, each with its encoded comment."""
    text = "\n".join(_read(root, path) for path in STORED)
    return {UfwRule(bool(route), *match): comment for route, *match, comment in _TUPLE.findall(text)}


def _anywhere(address: str) -> str:
    return "::/0" if ":" in address else "0.0.0.0/0"


def _normal(address: str) -> str:
    network = ipaddress.ip_network(address)
    return str(network.network_address if network.num_addresses == 1 else network)


def _vrrp(rules: RuleSet) -> UfwRule:
    return UfwRule(False, "vrrp", "any", _anywhere(rules.addresses[0]), _anywhere(rules.addresses[0]))


def wanted(rules: RuleSet, *, knows_vrrp: bool) -> Iterator[UfwRule]:
    """Yield the rules. If ufw does not know the protocol VRRP, all traffic from the other routers is allowed."""
    for protocol in ("tcp", "udp"):
        ranges = sorted({(port.number, port.last or port.number) for port in rules.ports if port.protocol == protocol})
        numbers = ",".join(str(first) if first == last else f"{first}:{last}" for first, last in ranges)
        yield from (
            UfwRule(False, protocol, numbers, _normal(address), _anywhere(address))
            for address in rules.addresses
            if ranges
        )
    if rules.vrrp and knows_vrrp:
        yield _vrrp(rules)
    elif rules.vrrp:
        yield from (UfwRule(False, "any", "any", _anywhere(router), _normal(router)) for router in rules.routers)
    for subnet in map(_normal, rules.pods):
        yield UfwRule(False, "any", "any", _anywhere(subnet), subnet)
        yield UfwRule(True, "any", "any", _anywhere(subnet), subnet)
        yield UfwRule(True, "any", "any", subnet, _anywhere(subnet))


def _changes(rules: RuleSet, root: Path) -> tuple[list[UfwRule], list[UfwRule]]:
    """Return the rules to add and to delete. ufw would overwrite an owner's rule with the same match, so that stays."""
    found = stored(root)
    comment = rules.name.encode().hex()
    needed = list(wanted(rules, knows_vrrp=rules.vrrp and _vrrp(rules) in found))
    missing = [rule for rule in needed if rule not in found] if enabled(root) else []
    surplus = [rule for rule in found if found[rule] == comment and rule not in needed]
    return missing, surplus if surplus and shutil.which("ufw") else []


def difference(rules: RuleSet, root: Path) -> tuple[str, ...]:
    missing, surplus = _changes(rules, root)
    signed = (*(("+", rule) for rule in missing), *(("-", rule) for rule in surplus))
    return tuple(f"ufw: {sign} {' '.join(rule.arguments('allow'))}" for sign, rule in signed)


async def apply(rules: RuleSet, root: Path) -> None:
    comment = ("comment", rules.name)
    # An older ufw rejects the protocol. Without /etc/protocols, ufw would store a rule that iptables cannot load.
    named = re.search(r"^vrrp\s", _read(root, PROTOCOLS), re.MULTILINE)
    if rules.vrrp and named and _changes(rules, root)[0] and _vrrp(rules) not in stored(root):
        await run("ufw", *_vrrp(rules).arguments("allow"), *comment, check=False, timeout=TIMEOUT_S)
    missing, surplus = _changes(rules, root)
    for rule in missing:
        await run("ufw", *rule.arguments("allow"), *comment, timeout=TIMEOUT_S)
    for rule in surplus:
        await run("ufw", *rule.arguments("delete", "allow"), timeout=TIMEOUT_S)
