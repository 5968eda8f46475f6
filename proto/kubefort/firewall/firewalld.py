"""Keep Kubefort's rules in firewalld policies of their own (firewalld.policy(5), firewalld 0.9 and later).

The policies apply to every zone and match on addresses. So no zone of the owner is edited, and the rules hold if an
interface moves to another zone. firewalld loads a new policy only in a reload, which discards runtime-only changes
to zones and policies. These are recorded first and made again afterwards.
"""

from __future__ import annotations

import asyncio
import itertools
import re
from collections.abc import Iterator
from pathlib import Path

from kubefort.firewall.rules import HOST, RuleSet
from kubefort.system import files, log
from kubefort.system.paths import RUN
from kubefort.system.process import run

POLICIES = Path("/etc/firewalld/policies")
ZONES = Path("/etc/firewalld/zones")
INVOCATION = Path("/run/systemd/units/invocation:firewalld.service")
PENDING = RUN / "firewalld-reload"
"""Exists from before a policy changes until the reload is complete, and holds the earlier runtime configuration."""
WATCHED = (INVOCATION, POLICIES / "*", ZONES / "*")

PRIORITY = 100
"""A positive priority runs after the rules of a zone, so that the owner's reject and drop rules take precedence."""
TIMEOUT_S = 180.0

_OPTIONS = {
    "interfaces": "interface",
    "sources": "source",
    "services": "service",
    "ports": "port",
    "protocols": "protocol",
    "forward-ports": "forward-port",
    "source-ports": "source-port",
    "icmp-blocks": "icmp-block",
    "rich rules": "rich-rule",
    "ingress-zones": "ingress-zone",
    "egress-zones": "egress-zone",
}
_SWITCHES = ("masquerade", "forward", "icmp-block-inversion")

Settings = dict[str, set[tuple[str, str]]]
"""--zone=NAME or --policy=NAME → (option, value), such as ("port", "80/tcp") or ("masquerade", "")."""

_log = log.get("firewalld")


def _under(root: Path, path: Path) -> Path:
    return root / path.relative_to("/")


def running(root: Path) -> bool:
    return _under(root, INVOCATION).is_symlink()


def policies(rules: RuleSet) -> dict[str, str]:
    """Return file name → content, which is empty for a policy that must not exist."""
    to_host = [
        _rule(address, f'<destination address="{address}"/><port port="{port.numbers}" protocol="{port.protocol}"/>')
        for address in rules.addresses
        for port in rules.ports
        if port.number
    ]
    if rules.vrrp:  # advertisements may be multicast, so the destination is not matched
        to_host.append(_rule(rules.addresses[0], '<protocol value="112"/>'))
    to_host += [_rule(subnet, f'<source address="{subnet}"/>') for subnet in rules.pods]
    forwarded = [
        _rule(subnet, f'<{side} address="{subnet}"/>') for subnet in rules.pods for side in ("source", "destination")
    ]
    return {f"{rules.name}.xml": _policy("HOST", to_host), f"{rules.name}-pods.xml": _policy("ANY", forwarded)}


def _rule(address: str, match: str) -> str:
    return f'  <rule family="{"ipv6" if ":" in address else "ipv4"}">{match}<accept/></rule>'


def _policy(egress: str, rules: list[str]) -> str:
    lines = (
        '<?xml version="1.0" encoding="utf-8"?>',
        f'<policy priority="{PRIORITY}" target="CONTINUE">',
        "  <description>Written by Kubefort, which reverts edits and removes this policy in a reset.</description>",
        '  <ingress-zone name="ANY"/>',
        f'  <egress-zone name="{egress}"/>',
        *rules,
        "</policy>\n",
    )
    return "\n".join(lines) if rules else ""


def zone(pods: tuple[str, ...], other_zones: str) -> str:
    """Return the zone for the pod subnets that are in no other zone, or "" if there are none.

    firewalld 2 applies no policy to traffic between two interfaces without a zone, such as from cni0 to cni0.
    """
    bindings = re.sub(r"<rule\b.*?</rule>", "", other_zones, flags=re.DOTALL)
    taken = re.findall(r"""<source\s[^>]*address=["']([^"']+)""", bindings)
    sources = "".join(f'  <source address="{subnet}"/>\n' for subnet in pods if subnet not in taken)
    return f'<?xml version="1.0" encoding="utf-8"?>\n<zone target="ACCEPT">\n{sources}</zone>\n' if sources else ""


def _outdated(rules: RuleSet, root: Path) -> dict[Path, str]:
    """Return the files to write or remove. A stopped firewalld gets them too, so that it starts with them."""
    if not _under(root, POLICIES).is_dir() and not running(root):
        return {}
    own = ZONES / f"{rules.name}-net.xml"
    others = "".join(_read(path) for path in _under(root, ZONES).glob("*.xml") if path.name != own.name)
    wanted = {POLICIES / name: content for name, content in policies(rules).items()} | {own: zone(rules.pods, others)}
    return {path: content for path, content in wanted.items() if _read(_under(root, path)) != content}


def _read(path: Path) -> str:
    return files.text_or_empty(path, FileNotFoundError)


def difference(rules: RuleSet, root: Path) -> tuple[str, ...]:
    lines = [f"firewalld: {path} is missing or outdated" for path in _outdated(rules, root)]
    if not lines and _under(root, PENDING).exists():
        lines.append("firewalld: has not loaded the changed policies yet")
    return tuple(lines)


async def apply(rules: RuleSet, root: Path) -> None:
    pending = _under(root, PENDING)
    for name, content in _outdated(rules, root).items():
        if not pending.exists():
            files.write(pending, "", 0o600)
        path = _under(root, name)
        files.remove(path.with_name(f"{path.name}.old"))  # firewall-cmd --runtime-to-permanent leaves such a copy
        files.write(path, content) if content else files.remove(path)
    if pending.exists() and running(root):
        if not _read(pending):
            files.write(pending, await _list(), 0o600)
        await run("firewall-cmd", "--reload", timeout=TIMEOUT_S)
        for arguments in restoration(parse(_read(pending)), parse(await _list())):
            result = await run("firewall-cmd", *arguments, check=False, timeout=TIMEOUT_S)
            if result.code:
                _log.warning("cannot restore a runtime setting", setting=" ".join(arguments), error=result.stderr)
    files.remove(pending)


async def _list() -> str:
    """Return the runtime configuration, with each heading prefixed by the option that selects the zone or policy."""
    options = {"--zone": "--list-all-zones", "--policy": "--list-all-policies"}
    outputs = await asyncio.gather(*(run("firewall-cmd", each, timeout=TIMEOUT_S) for each in options.values()))
    return "\n".join(
        f"{selector}={line}" if line[:1].strip() else line
        for selector, output in zip(options, outputs, strict=True)
        for line in output.stdout.splitlines()
    )


def parse(listing: str) -> Settings:
    """Parse the result of `_list`. Fields are indented with spaces; rich rules and forward ports follow after a tab."""
    found: Settings = {}
    current: set[tuple[str, str]] = set()
    field = ""
    for line in filter(str.strip, listing.splitlines()):
        if line.startswith("--"):
            current = found.setdefault(line.split()[0], set())
        elif line.startswith("\t"):
            current.update([(_OPTIONS[field], line.strip())] if field in _OPTIONS else [])
        else:
            field, _, values = line.strip().partition(":")
            if field in _OPTIONS:
                current.update((_OPTIONS[field], value) for value in values.split())
            elif field in _SWITCHES and values.strip() == "yes":
                current.add((field, ""))
    return found


def restoration(before: Settings, after: Settings) -> Iterator[tuple[str, ...]]:
    """Yield the arguments of the firewall-cmd calls that undo what a reload did to the owner's zones and policies."""
    owners = [name for name in before if name in after and not name.partition("=")[2].startswith(HOST)]
    # Removals come first, because a source or an interface can be in only one zone.
    for verb, old, new in (("remove", after, before), ("add", before, after)):
        for name in owners:
            for option, group in itertools.groupby(sorted(old[name] - new[name]), key=lambda setting: setting[0]):
                yield (name, *(f"--{verb}-{option}" + (f"={value}" if value else "") for _, value in group))
