"""Apply a set of rules to each firewall of this host. `root` is the prefix of every path."""

from pathlib import Path

from kubefort.firewall import firewalld, ufw
from kubefort.firewall.rules import RuleSet

WATCHED = (*firewalld.WATCHED, *ufw.WATCHED)
"""The files that change when a firewall is turned on or its rules are edited."""


def active(root: Path) -> tuple[str, ...]:
    """Return the names of the firewalls that are on."""
    names = []
    if firewalld.running(root):
        names.append("firewalld")
    if ufw.enabled(root):
        names.append("ufw")
    return tuple(names)


def difference(rules: RuleSet, root: Path) -> tuple[str, ...]:
    """Return the changes that `apply` would make. Reads files, and starts no process."""
    return (*firewalld.difference(rules, root), *ufw.difference(rules, root))


async def apply(rules: RuleSet, root: Path = Path("/")) -> None:
    """Make the rules effective now and after a reboot. Safe to interrupt and repeat. Raises CommandFailed."""
    await firewalld.apply(rules, root)
    await ufw.apply(rules, root)


async def remove(name: str, root: Path = Path("/")) -> None:
    """Remove a set of rules, also from a firewall that is off. Raises CommandFailed."""
    await apply(RuleSet(name), root)
