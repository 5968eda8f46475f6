"""Report the same finding on many hosts as one, without sending the status of every host.

The coordinator examines all hosts, and sends one *group* for each finding: a Finding with the names of all its hosts,
but without a message or fixes. It sends the status of only a few hosts of each group. The receiver examines those
again, and takes the group's message and fixes from them.
"""

from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from kubefort import findings
from kubefort.diagnosis import hosts
from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import Fixes
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import Overview
from kubefort.model.text import join_nonempty

EXAMPLES = 3
"""An overview describes this many hosts of each group. A group that is no larger is reported host by host."""
MAX_MESSAGES = 20
"""The most different messages that one finding about many hosts lists."""
MAX_GROUPS = 100
"""Beyond this number of groups, subjects are ignored. Hosts choose subjects, so they could create any number."""

_GROUPED_UNDER = {
    # The coordinator probes only the first few disconnected hosts, and only after it has grouped them.
    findings.HOST_UNREACHABLE.id: findings.AGENT_DISCONNECTED.id,
    # The coordinator may know an ID that kfctl does not.
    findings.UNKNOWN_FINDING.id: findings.HOST_CHECK_FAILED.id,
}
_EXPECTED_DURING_OPERATIONS = (
    findings.CERTIFICATE_EXPIRING.id,
    findings.SERVED_CERTIFICATE_EXPIRING.id,
    findings.CA_ROTATION_UNFINISHED.id,
)
"""A running operation may be replacing the certificates."""
_FIXED_BY_NAME = (
    findings.HOST_PAUSED.id,
    findings.HOST_DIVERGED.id,
    findings.SERVED_CERTIFICATE_EXPIRING.id,
    findings.HOST_OFF.id,
    findings.AGENT_DISCONNECTED.id,
)
"""Groups that also offer their declared fixes for the hosts of which the overview has only the name."""


def group_reason(finding: Finding) -> str:
    """Return the reason of the group to which a finding about one host belongs."""
    return _GROUPED_UNDER.get(finding.reason, finding.reason)


def _group_key(finding: Finding) -> Finding:
    """Return what the findings of one group have in common: the reason, the subject and the severity."""
    return Finding(group_reason(finding), "", subject=finding.subject, severity=finding.severity)


def group(host_findings: Iterable[Finding]) -> tuple[Finding, ...]:
    """Return the groups for findings about single hosts, errors first."""
    hosts_by_key: dict[Finding, list[str]] = {}
    for finding in host_findings:
        key = _group_key(finding)
        if key not in hosts_by_key and len(hosts_by_key) >= MAX_GROUPS:
            key = replace(key, subject="")
        hosts_by_key.setdefault(key, []).append(finding.host)
    result = [replace(key, hosts=tuple(dict.fromkeys(names))) for key, names in hosts_by_key.items()]
    return tuple(sorted(result, key=lambda finding: finding.severity != "error"))


def one_host_of_each_variant(host_findings: Iterable[Finding]) -> set[str]:
    """Return the first host with each variant of each finding. One beyond MAX_MESSAGES shows that there are more."""
    host_by_variant: dict[Finding, dict[str, str]] = {}
    for finding in host_findings:
        host_by_variant.setdefault(_group_key(finding), {}).setdefault(finding.variant, finding.host)
    names: set[str] = set()
    for variants in host_by_variant.values():
        names.update(list(variants.values())[: MAX_MESSAGES + 1])
    return names


def of_overview(overview: Overview) -> tuple[Finding, ...]:
    """Return the coordinator's groups. Without any, derive them from the hosts that the overview describes."""
    return overview.groups or group(_examine_known_hosts(overview))


def _examine_known_hosts(overview: Overview) -> Iterator[Finding]:
    for host in overview.known_hosts:
        yield from hosts.examine(host, overview)


def problems(overview: Overview) -> Iterator[Finding]:
    """Yield one finding for each large group of hosts, and then the findings about single hosts."""
    ignored = [findings.REBOOT_REQUIRED.id]  # kubefort.diagnosis.operations reports it, unless a schedule handles it
    if overview.running:
        ignored += _EXPECTED_DURING_OPERATIONS
    groups = {_group_key(group): group for group in of_overview(overview) if group.reason not in ignored}

    examples_by_key: dict[Finding, list[Finding]] = {}
    for finding in _examine_known_hosts(overview):
        if finding.reason in ignored:
            continue
        key = _group_key(finding)
        without_subject = replace(key, subject="")
        if key not in groups and without_subject in groups:
            # There were more than MAX_GROUPS groups, so the finding is in one that ignores subjects.
            key = without_subject
        examples_by_key.setdefault(key, []).append(finding)

    for key, group in groups.items():
        described_hosts = {example.host for example in examples_by_key.get(key, ())}
        is_large = len(group.hosts) > EXAMPLES
        knows_every_status = described_hosts.issuperset(group.hosts)
        if is_large or not knows_every_status:
            # Take the examples out, so that only the findings to report host by host remain.
            group_examples = examples_by_key.pop(key, [])
            yield _describe_group(group, group_examples)

    ungrouped = [finding for examples in examples_by_key.values() for finding in examples]
    position = {host.name: index for index, host in enumerate(overview.known_hosts)}
    yield from sorted(ungrouped, key=lambda finding: position[finding.host])


def _describe_group(group: Finding, examples: Sequence[Finding]) -> Finding:
    """Give a group its message, detail and fixes. `examples` are the findings of those hosts whose status is known."""
    names = ", ".join(group.hosts[:EXAMPLES])
    if len(group.hosts) > EXAMPLES:
        names += f" and {len(group.hosts) - EXAMPLES} more"

    if not examples:
        message = f"{group.reason} {group.subject}".strip()
    elif group.reason == findings.AGENT_DISCONNECTED.id:
        message = findings.AGENT_DISCONNECTED.summary  # also if the first host is unreachable: others may not be
    else:
        message = examples[0].message

    is_unknown = {example.reason for example in examples} == {findings.UNKNOWN_FINDING.id}
    return replace(
        group,
        reason=findings.UNKNOWN_FINDING.id if is_unknown else group.reason,
        message=f"{len(group.hosts)} host(s) ({names}): {message}",
        detail=_quote_variants(examples),
        fixes=_fixes_of_group(group, examples),
    )


def _quote_variants(examples: Sequence[Finding]) -> str:
    """Return the detail of the first example, and a line for each other variant."""
    if not examples:
        return ""
    first_of_variant: dict[str, Finding] = {}
    for example in examples:
        first_of_variant.setdefault(example.variant, example)
    host_messages = [
        (example.host, join_nonempty("; ", example.message, example.detail)) for example in first_of_variant.values()
    ]
    lines = _lines_for_other_messages(host_messages)
    if examples[0].detail:
        lines.insert(0, f"on {examples[0].host}: {examples[0].detail}")
    return "\n".join(lines)


def _fixes_of_group(group: Finding, examples: Sequence[Finding]) -> Fixes:
    """Merge the fixes of the examples with those for the group's other hosts; see _FIXED_BY_NAME."""
    if group.reason == findings.IDENTITY_INVALID.id:  # each host needs a token of its own
        return tuple(fixes.readmit(name) for name in group.hosts[: fixes.MAX_HOSTS])
    fixes_by_host = [example.fixes for example in examples]
    described_hosts = {example.host for example in examples}
    declared = findings.CATALOGUE[group.reason] if group.reason in _FIXED_BY_NAME else None
    if group.reason == findings.AGENT_DISCONNECTED.id and not _are_all_unreachable(examples):
        # Nothing suggests that the other hosts are off. After a change of leader, all agents are briefly disconnected.
        declared = None
    for name in group.hosts[: fixes.MAX_HOSTS]:
        if name not in described_hosts:
            fixes_by_host.append(declared.fixes_for(name) if declared else ())
    return fixes.merged(fixes_by_host) or (fixes.host_details(group.hosts[0]),)


def _are_all_unreachable(examples: Sequence[Finding]) -> bool:
    return bool(examples) and all(example.reason == findings.HOST_UNREACHABLE.id for example in examples)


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
