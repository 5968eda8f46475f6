"""Report the same finding on many hosts as one, so that the answer stays short however large the fleet is."""

from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from kubefort import findings
from kubefort.model import document
from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import Fixes
from kubefort.model.reports.health import Finding
from kubefort.model.text import join_nonempty
from msgspec.structs import replace

EXAMPLES = 3
"""A finding about many hosts names this many. No more hosts than this are reported one by one."""
MAX_MESSAGES = 20
"""The most different messages that one finding about many hosts lists."""
MAX_GROUPS = 100
"""Beyond this number of groups, subjects are ignored. Hosts choose subjects, so they could create any number."""
MAX_BYTES = 1 << 20
"""Once the findings have this size, each further group gets only one message. Hosts choose the texts too."""


class _Key(NamedTuple):
    """What the findings of one group have in common."""

    reason: str
    subject: str
    severity: str


def _group(host_findings: Iterable[Finding]) -> list[list[Finding]]:
    """Return the groups of findings about single hosts, errors first."""
    groups: dict[_Key, list[Finding]] = {}
    for finding in host_findings:
        key = _Key(_group_reason(finding), finding.subject, finding.severity)
        if key not in groups and len(groups) >= MAX_GROUPS:
            key = key._replace(subject="")
        groups.setdefault(key, []).append(finding)
    return sorted(groups.values(), key=lambda group: group[0].severity != "error")


def _group_reason(finding: Finding) -> str:
    # Only the first few disconnected hosts are probed, so the others may be unreachable too.
    is_unreachable = finding.reason == findings.HOST_UNREACHABLE.id
    return findings.AGENT_DISCONNECTED.id if is_unreachable else finding.reason


def _variants(group: Sequence[Finding]) -> list[Finding]:
    """Return the first finding of each variant. One beyond MAX_MESSAGES shows that there are more."""
    first_of_variant: dict[str, Finding] = {}
    for finding in group:
        first_of_variant.setdefault(finding.variant, finding)
    return list(first_of_variant.values())[: MAX_MESSAGES + 1]


def quoted_hosts(host_findings: Iterable[Finding]) -> list[str]:
    """Return the hosts whose messages or fixes `merged` uses, first those with errors."""
    quoted: list[Finding] = []
    for group in _group(host_findings):
        quoted += group[: fixes.MAX_HOSTS] + _variants(group)
    return list(dict.fromkeys(finding.host for finding in quoted))


def merged(host_findings: Sequence[Finding], control_planes: Collection[str]) -> list[Finding]:
    """Return one finding for each large group, and then the other findings in their order."""
    of_groups = []
    separate: set[Finding] = set()
    size = 0
    for whole_group in _group(host_findings):
        for group in _split_by_role(whole_group, control_planes):
            is_within_limit = size < MAX_BYTES
            if is_within_limit and len({finding.host for finding in group}) <= EXAMPLES:
                separate.update(group)
                size += len(document.encode(group))
            else:
                of_groups.append(_merge(group, is_within_limit=is_within_limit))
                size += len(document.encode(of_groups[-1]))
    return of_groups + [finding for finding in host_findings if finding in separate]


def _split_by_role(group: list[Finding], control_planes: Collection[str]) -> list[list[Finding]]:
    """Split a group whose text would repeat a control-plane host's words next to a worker's words or name.

    Only text that no worker can choose is searched for short secrets; see kubefort_coordinator.core.api.redaction.
    """
    of_control_planes = [finding for finding in group if finding.host in control_planes]
    of_workers = [finding for finding in group if finding.host not in control_planes]
    names_a_worker = len({finding.host for finding in of_control_planes}) < EXAMPLES
    repeats_status = any(finding.variant for finding in of_control_planes)
    if of_workers and repeats_status and (names_a_worker or len(_variants(group)) > 1):
        return [of_control_planes, of_workers]
    return [of_control_planes + of_workers]


def _merge(group: Sequence[Finding], *, is_within_limit: bool) -> Finding:
    first = group[0]
    hosts = tuple(dict.fromkeys(finding.host for finding in group))
    names = ", ".join(hosts[:EXAMPLES])
    if len(hosts) > EXAMPLES:
        names += f" and {len(hosts) - EXAMPLES} more"
    reason = _group_reason(first)
    message = findings.AGENT_DISCONNECTED.summary if reason == findings.AGENT_DISCONNECTED.id else first.message
    has_one_subject = all(finding.subject == first.subject for finding in group)
    return replace(
        first,
        reason=reason,
        message=f"{len(hosts)} host(s) ({names}): {message}",
        detail=_quote_variants(_variants(group)) if is_within_limit else "",
        fixes=_fixes_of_group(group),
        hosts=hosts,
        subject=first.subject if has_one_subject else "",
        variant=next((finding.variant for finding in group if finding.variant), ""),
    )


def _quote_variants(variants: Sequence[Finding]) -> str:
    """Return the detail of the first finding, and a line for each other one."""
    host_messages = [(finding.host, join_nonempty("; ", finding.message, finding.detail)) for finding in variants]
    lines = _lines_for_other_messages(host_messages)
    if variants[0].detail:
        lines.insert(0, f"on {variants[0].host}: {variants[0].detail}")
    return "\n".join(lines)


def _fixes_of_group(group: Sequence[Finding]) -> Fixes:
    """Merge the fixes of the first hosts. Destructive ones are offered only for the hosts that the message names."""
    first_findings = group[: fixes.MAX_HOSTS]
    if group[0].reason == findings.IDENTITY_INVALID.id:  # each host needs a token of its own
        return tuple(fixes.readmit(finding.host) for finding in first_findings)
    fixes_by_host = [finding.fixes for finding in first_findings[:EXAMPLES]]
    for finding in first_findings[EXAMPLES:]:
        fixes_by_host.append(tuple(fix for fix in finding.fixes if not fix.destructive))
    return fixes.merged(fixes_by_host) or (fixes.host_details(group[0].host),)


def each_cause(host_messages: Sequence[tuple[str, str]]) -> str:
    """Join pairs of a host and its message: the message alone if all agree, or else a line for each different one."""
    first_host, first_message = host_messages[0]
    other_lines = _lines_for_other_messages(host_messages)
    if not other_lines:
        return first_message
    return "\n".join((f"on {first_host}: {first_message}", *other_lines))


def _lines_for_other_messages(host_messages: Sequence[tuple[str, str]]) -> list[str]:
    """Return a line for each message that differs from the first, with one host that has it. See MAX_MESSAGES."""
    host_by_message = {message: host for host, message in host_messages}
    lines = [f"on {host}: {message}" for message, host in host_by_message.items()]
    if len(lines) > MAX_MESSAGES:
        lines[MAX_MESSAGES:] = ["other hosts report other details; see `kfctl nodes HOST -o json`"]
    return lines[1:]
