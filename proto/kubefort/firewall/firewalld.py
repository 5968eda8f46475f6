"""Keep Kubefort's rules in firewalld policies of their own (firewalld.policy(5), firewalld 0.9 and later).

The policies apply to every zone and match on addresses. So no zone of the owner is edited, and the rules hold if an
interface moves to another zone. firewalld loads a new policy only in a reload, which discards runtime-only changes
to zones and policies. These are recorded first and made again afterwards.
"""

import asyncio
import itertools
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from kubefort.firewall.rules import HOST, RuleSet
from kubefort.system import file_status, files, log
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

VRRP_PROTOCOL = 112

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
"""A field in firewall-cmd's listings → the NAME in its options --add-NAME and --remove-NAME."""
_SWITCHES = ("masquerade", "forward", "icmp-block-inversion")
"""The fields that are "yes" or "no". Their options take no value."""


class RuntimeSetting(NamedTuple):
    """One setting of a zone or policy, such as ("port", "80/tcp"). The value of a switch is empty."""

    option: str
    value: str = ""

    def argument(self, verb: str) -> str:
        """Return the argument of firewall-cmd that makes ("add") or undoes ("remove") this setting."""
        return f"--{verb}-{self.option}={self.value}" if self.value else f"--{verb}-{self.option}"


Settings = dict[str, set[RuntimeSetting]]
"""A selector (--zone=NAME or --policy=NAME) → the settings of that zone or policy."""

_log = log.get("firewalld")


def _under(root: Path, path: Path) -> Path:
    return root / path.relative_to("/")


def running(root: Path) -> bool:
    return file_status.is_symlink(_under(root, INVOCATION))


def policies(rules: RuleSet) -> dict[str, str]:
    """Return file name → content, which is empty for a policy that must not exist."""
    to_host = []
    for address in rules.addresses:
        for port in rules.ports:
            if port.number:  # VRRP has none
                match = f'<destination address="{address}"/><port port="{port.numbers}" protocol="{port.protocol}"/>'
                to_host.append(_accept_rule(address, match))
    if rules.vrrp:
        # Advertisements may be multicast, so the destination is not matched.
        to_host.append(_accept_rule(rules.addresses[0], f'<protocol value="{VRRP_PROTOCOL}"/>'))

    forwarded = []
    for subnet in rules.pods:
        from_pods = _accept_rule(subnet, f'<source address="{subnet}"/>')
        to_pods = _accept_rule(subnet, f'<destination address="{subnet}"/>')
        to_host.append(from_pods)
        forwarded += [from_pods, to_pods]
    return {f"{rules.name}.xml": _policy("HOST", to_host), f"{rules.name}-pods.xml": _policy("ANY", forwarded)}


def _accept_rule(address: str, match: str) -> str:
    """Return a rich rule that accepts what `match` describes, in the IP family of `address`."""
    family = "ipv6" if ":" in address else "ipv4"
    return f'  <rule family="{family}">{match}<accept/></rule>'


def _policy(egress: str, rules: list[str]) -> str:
    """Return the XML of a policy for traffic from any zone to the zone `egress`. It is empty if there are no rules."""
    if not rules:
        return ""
    lines = (
        '<?xml version="1.0" encoding="utf-8"?>',
        f'<policy priority="{PRIORITY}" target="CONTINUE">',
        "  <description>Written by Kubefort, which reverts edits and removes this policy in a reset.</description>",
        '  <ingress-zone name="ANY"/>',
        f'  <egress-zone name="{egress}"/>',
        *rules,
        "</policy>\n",
    )
    return "\n".join(lines)


def zone(pods: tuple[str, ...], other_zones: str) -> str:
    """Return the zone for the pod subnets that are in no other zone, or "" if there are none.

    firewalld 2 applies no policy to traffic between two interfaces without a zone, such as from cni0 to cni0.
    """
    # A source within a rich rule does not bind the subnet to the zone.
    bindings = re.sub(r"<rule\b.*?</rule>", "", other_zones, flags=re.DOTALL)
    bound_subnets = re.findall(r"""<source\s[^>]*address=["']([^"']+)""", bindings)
    sources = "".join(f'  <source address="{subnet}"/>\n' for subnet in pods if subnet not in bound_subnets)
    if not sources:
        return ""
    return f'<?xml version="1.0" encoding="utf-8"?>\n<zone target="ACCEPT">\n{sources}</zone>\n'


def _outdated_files(rules: RuleSet, root: Path) -> dict[Path, str]:
    """Return the wanted content of each file that differs from it. Empty content means that the file must be removed.

    A stopped firewalld gets the files too, so that it starts with them.
    """
    is_installed = file_status.is_dir(_under(root, POLICIES)) or running(root)
    if not is_installed:
        return {}
    our_zone = ZONES / f"{rules.name}-net.xml"
    other_zones = "".join(_read(path) for path in _under(root, ZONES).glob("*.xml") if path.name != our_zone.name)
    wanted = {POLICIES / name: content for name, content in policies(rules).items()}
    wanted[our_zone] = zone(rules.pods, other_zones)
    return {path: content for path, content in wanted.items() if _read(_under(root, path)) != content}


def _read(path: Path) -> str:
    return files.text_or_empty(path, FileNotFoundError)


def difference(rules: RuleSet, root: Path) -> tuple[str, ...]:
    lines = [f"firewalld: {path} is missing or outdated" for path in _outdated_files(rules, root)]
    if not lines and file_status.exists(_under(root, PENDING)):
        lines.append("firewalld: has not loaded the changed policies yet")
    return tuple(lines)


async def apply(rules: RuleSet, root: Path) -> None:
    """Update the policy files, and reload firewalld if they changed in this call or in an interrupted one."""
    pending = _under(root, PENDING)
    for name, content in _outdated_files(rules, root).items():
        if not file_status.exists(pending):
            files.write(pending, "", 0o600)
        path = _under(root, name)
        files.remove(path.with_name(f"{path.name}.old"))  # firewall-cmd --runtime-to-permanent leaves such a copy
        if content:
            files.write(path, content)
        else:
            files.remove(path)
    if file_status.exists(pending) and running(root):
        await _reload_keeping_runtime_settings(pending)
    files.remove(pending)


async def _reload_keeping_runtime_settings(pending: Path) -> None:
    """Save the runtime configuration in the file `pending`, reload firewalld, and restore what that has discarded."""
    # If an interrupted call has saved the configuration, keep that: its reload may have discarded settings already.
    if not _read(pending):
        files.write(pending, await _list_runtime_settings(), 0o600)
    await run("firewall-cmd", "--reload", timeout=TIMEOUT_S)
    before = parse(_read(pending))
    after = parse(await _list_runtime_settings())
    for arguments in restoration(before, after):
        result = await run("firewall-cmd", *arguments, check=False, timeout=TIMEOUT_S)
        if result.code != 0:
            _log.warning("cannot restore a runtime setting", setting=" ".join(arguments), error=result.stderr)


async def _list_runtime_settings() -> str:
    """Return the runtime configuration, with each heading prefixed by the option that selects the zone or policy."""
    zones, all_policies = await asyncio.gather(
        run("firewall-cmd", "--list-all-zones", timeout=TIMEOUT_S),
        run("firewall-cmd", "--list-all-policies", timeout=TIMEOUT_S),
    )
    lines = []
    for option, output in (("--zone", zones), ("--policy", all_policies)):
        for line in output.stdout.splitlines():
            is_heading = line != "" and not line[0].isspace()
            lines.append(f"{option}={line}" if is_heading else line)
    return "\n".join(lines)


def parse(listing: str) -> Settings:
    """Parse the result of `_list_runtime_settings`.

    A heading starts with "--". Its fields are indented with spaces, as in "  ports: 80/tcp 443/tcp". The values of
    the fields for rich rules and forward ports follow on lines of their own, after a tab.
    """
    settings: Settings = {}
    section: set[RuntimeSetting] = set()
    field: str | None = None
    for line in listing.splitlines():
        if not line.strip():
            continue
        if line.startswith("--"):
            selector = line.split()[0]
            section = settings.setdefault(selector, set())
        elif line.startswith("\t"):
            if field is not None and field in _OPTIONS:
                section.add(RuntimeSetting(_OPTIONS[field], line.strip()))
        else:
            field, _, values = line.strip().partition(":")
            if field in _OPTIONS:
                section.update(RuntimeSetting(_OPTIONS[field], value) for value in values.split())
            elif field in _SWITCHES and values.strip() == "yes":
                section.add(RuntimeSetting(field))
    return settings


def restoration(before: Settings, after: Settings) -> Iterator[tuple[str, ...]]:
    """Yield the arguments of the firewall-cmd calls that undo what a reload did to the owner's zones and policies."""
    selectors = [selector for selector in before if selector in after and not _is_ours(selector)]
    # Removals come first, because a source or an interface can be in only one zone.
    for selector in selectors:
        yield from _calls(selector, "remove", after[selector] - before[selector])
    for selector in selectors:
        yield from _calls(selector, "add", before[selector] - after[selector])


def _is_ours(selector: str) -> bool:
    """Return whether --zone=NAME or --policy=NAME selects one of Kubefort's, whose names all start with HOST."""
    return selector.partition("=")[2].startswith(HOST)


def _calls(selector: str, verb: str, settings: set[RuntimeSetting]) -> Iterator[tuple[str, ...]]:
    """Yield the arguments of the firewall-cmd calls that add or remove settings, with one call for each option."""
    for _, group in itertools.groupby(sorted(settings), key=lambda setting: setting.option):
        yield (selector, *(setting.argument(verb) for setting in group))
