"""Keep Kubefort's rules in ufw. A comment marks them, and a rule without that comment is never changed or removed.

ufw takes one slow process for each change, so the current rules are read from its files instead of `ufw status`.
"""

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

_STORED_RULE = re.compile(
    r"^### tuple ### (route:)?\S+ (\S+) (\S+) (\S+) any (\S+) in(?: comment=([0-9a-f]*))?$", re.MULTILINE
)
"""Action, protocol, port, destination, source port, source, direction and the comment in hexadecimal."""


class UfwRule(NamedTuple):
    """What a rule matches, in the notation of user.rules. `route` is set for forwarded traffic."""

    source: str
    destination: str
    protocol: str = "any"
    ports: str = "any"
    route: bool = False

    def arguments(self, *verb: str) -> tuple[str, ...]:
        """Return the arguments of `ufw` that apply a verb, such as "allow", to this rule."""
        arguments = []
        if self.route:
            arguments.append("route")
        arguments += verb
        if self.protocol != "any":
            arguments += ["proto", self.protocol]
        arguments += ["from", self.source, "to", self.destination]
        if self.ports != "any":
            arguments += ["port", self.ports]
        return tuple(arguments)


class _RuleChanges(NamedTuple):
    to_add: list[UfwRule]
    to_delete: list[UfwRule]


def _read(root: Path, path: Path) -> str:
    return text_or_empty(root / path.relative_to("/"), FileNotFoundError)


def enabled(root: Path) -> bool:
    """Return whether ufw is on. Removing the package without purging it leaves ENABLED=yes behind."""
    setting = re.search(r"""^ENABLED=["']?yes""", _read(root, SETTINGS), re.MULTILINE | re.IGNORECASE)
    return setting is not None and shutil.which("ufw") is not None


def stored(root: Path) -> dict[UfwRule, str]:
    """Return the inbound and route rules that name no interface or application, each with its encoded comment."""
    text = "\n".join(_read(root, path) for path in STORED)
    comments = {}
    for route, protocol, ports, destination, source, comment in _STORED_RULE.findall(text):
        rule = UfwRule(source=source, destination=destination, protocol=protocol, ports=ports, route=bool(route))
        comments[rule] = comment
    return comments


def _anywhere(address: str) -> str:
    """Return the subnet of all addresses in the IP family of `address`."""
    return "::/0" if ":" in address else "0.0.0.0/0"


def _ufw_notation(address: str) -> str:
    """Return an address or a subnet as ufw stores it: a single address has no prefix length."""
    network = ipaddress.ip_network(address)
    return str(network.network_address if network.num_addresses == 1 else network)


def _vrrp_rule(rules: RuleSet) -> UfwRule:
    anywhere = _anywhere(rules.addresses[0])
    return UfwRule(source=anywhere, destination=anywhere, protocol="vrrp")


def _port_list(rules: RuleSet, protocol: str) -> str | None:
    """Return the ports of a protocol in ufw's notation, such as "6443,30000:32767", or None if there are none."""
    ranges = {(port.number, port.last or port.number) for port in rules.ports if port.protocol == protocol}
    if not ranges:
        return None
    return ",".join(str(first) if first == last else f"{first}:{last}" for first, last in sorted(ranges))


def wanted(rules: RuleSet, *, knows_vrrp: bool) -> Iterator[UfwRule]:
    """Yield the rules. If ufw does not know the protocol VRRP, all traffic from the other routers is allowed."""
    for protocol in ("tcp", "udp"):
        ports = _port_list(rules, protocol)
        if ports is None:
            continue
        for address in rules.addresses:
            yield UfwRule(source=_anywhere(address), destination=_ufw_notation(address), protocol=protocol, ports=ports)

    if rules.vrrp and knows_vrrp:
        yield _vrrp_rule(rules)
    elif rules.vrrp:
        for router in rules.routers:
            yield UfwRule(source=_ufw_notation(router), destination=_anywhere(router))

    for subnet in map(_ufw_notation, rules.pods):
        anywhere = _anywhere(subnet)
        # Allow traffic from pods to this host, and then forwarded traffic from and to pods.
        yield UfwRule(source=subnet, destination=anywhere)
        yield UfwRule(source=subnet, destination=anywhere, route=True)
        yield UfwRule(source=anywhere, destination=subnet, route=True)


def _changes(rules: RuleSet, root: Path) -> _RuleChanges:
    """Compare ufw's stored rules with the wanted ones. Rules are added only if ufw is on, but deleted in any case."""
    stored_rules = stored(root)
    # A stored VRRP rule proves that this ufw knows the protocol. See `_try_to_allow_vrrp`.
    knows_vrrp = rules.vrrp and _vrrp_rule(rules) in stored_rules
    wanted_rules = list(wanted(rules, knows_vrrp=knows_vrrp))

    to_add = []
    if enabled(root):
        # An owner's rule with the same match counts as present, because ufw would overwrite it with ours.
        to_add = [rule for rule in wanted_rules if rule not in stored_rules]

    our_comment = rules.name.encode().hex()
    our_rules = [rule for rule, comment in stored_rules.items() if comment == our_comment]
    to_delete = [rule for rule in our_rules if rule not in wanted_rules]
    if to_delete and shutil.which("ufw") is None:
        to_delete = []  # the package was removed, and has left its files behind
    return _RuleChanges(to_add, to_delete)


def difference(rules: RuleSet, root: Path) -> tuple[str, ...]:
    """Return a line for each rule that `apply` would add (+) or delete (-)."""
    changes = _changes(rules, root)
    added = [f"ufw: + {' '.join(rule.arguments('allow'))}" for rule in changes.to_add]
    deleted = [f"ufw: - {' '.join(rule.arguments('allow'))}" for rule in changes.to_delete]
    return (*added, *deleted)


async def apply(rules: RuleSet, root: Path) -> None:
    """Add the missing rules, and then delete those that are no longer wanted. Raises CommandFailed."""
    if rules.vrrp:
        await _try_to_allow_vrrp(rules, root)
    changes = _changes(rules, root)
    for rule in changes.to_add:
        await run("ufw", *rule.arguments("allow"), "comment", rules.name, timeout=TIMEOUT_S)
    for rule in changes.to_delete:
        await run("ufw", *rule.arguments("delete", "allow"), timeout=TIMEOUT_S)


async def _try_to_allow_vrrp(rules: RuleSet, root: Path) -> None:
    """Add the rule for the protocol VRRP, if ufw accepts it.

    An older ufw rejects the protocol. That is not an error: `_changes` then allows the other routers by address.
    """
    if not re.search(r"^vrrp\s", _read(root, PROTOCOLS), re.MULTILINE):
        return  # ufw would store a rule that iptables cannot load
    if not _changes(rules, root).to_add:
        return  # ufw is off, or already allows all that is needed
    rule = _vrrp_rule(rules)
    if rule not in stored(root):
        await run("ufw", *rule.arguments("allow"), "comment", rules.name, check=False, timeout=TIMEOUT_S)
