"""Write the messages. Pure.

A message leaves the cluster, so it is built only from Kubefort's own words, the names of hosts and operations, and
kfctl commands. It never has a finding's message or detail, or an operation's error: those can quote secrets and
workloads.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from typing import NamedTuple

from kubefort import findings
from kubefort.model.operations.operation import OperationState
from kubefort.model.reports.fixes import Fix
from kubefort.model.reports.health import Finding
from kubefort.model.settings.cluster import Cluster
from kubefort.model.text import duration, first_lines, format_names, printable
from msgspec.structs import replace

from kubefort_coordinator.features.notifications.records import MessageKind, Notification, Topic

MAX_ITEMS = 10
"""The most errors or operations that one message describes."""
MAX_COMMANDS = 3
_MAX_TITLE = 150
_PLAIN_WORD = re.compile(r"[\w./=,-]{1,100}", re.ASCII)
_DOCTOR = "Run `kfctl doctor` for the causes and all fixes."


class News(NamedTuple):
    """Something that has happened once, and is sent once.

    Attributes:
        key: Tells it from everything else that can happen.
        subject: For "booted", the host. Otherwise, one sentence without its period.
        lines: What else to know and to run.
    """

    topic: Topic
    key: str
    subject: str
    lines: tuple[str, ...] = ()


def signed(message: Notification, cluster: Cluster, now: float) -> Notification:
    """Add the cluster and the time to a message. It may arrive late, and among those of other clusters."""
    time = datetime.fromtimestamp(now, UTC).strftime("%Y-%m-%d %H:%M UTC")
    title = printable(f"[{cluster.name}] {message.title}", _MAX_TITLE)
    return Notification(message.kind, title, f"{message.body}\n\nCluster {cluster.name} at {cluster.endpoint}, {time}")


def test(destination: str) -> Notification:
    body = f"The destination {destination} works. Kubefort will write here when the cluster needs help."
    return Notification("info", "Test message", body)


def lasting_errors(errors: Sequence[Finding], after_s: float) -> Notification:
    """Describe all current errors. The first one has lasted, and is in the title."""
    title = _error_headline(errors[0].reason, _hosts_by_reason(errors)[errors[0].reason])
    lines = [f"An error has lasted for {duration(after_s)}.", "", *_error_lines(errors), "", _DOCTOR]
    return Notification("failure", title, "\n".join(lines))


def ended_errors(ended: Sequence[str], remaining: Sequence[str]) -> Notification:
    """Say that the errors with these reasons have ended."""
    lines = [f"{reason} has ended." for reason in ended]
    if remaining:
        lines += ["", f"Other errors remain: {format_names(remaining, MAX_ITEMS)}.", _DOCTOR]
    else:
        lines += ["", "No reported error remains. To check, run `kfctl status`."]
    return Notification("success", f"Resolved: {format_names(ended, 3)}", "\n".join(lines))


def of_news(topic: Topic, news: Sequence[News], errors: Sequence[Finding]) -> Notification:
    """Describe the news of one topic, and the `errors` that go with it."""
    if topic == "booted":
        return _unclean_boots([item.subject for item in news])
    title = news[0].subject if len(news) == 1 else f"{news[0].subject} (and {len(news) - 1} more)"
    paragraphs = ["\n".join((f"{item.subject}.", *item.lines)) for item in news[:MAX_ITEMS]]
    if errors:
        paragraphs.append("\n".join(("The cluster also has these errors:", *_error_lines(errors))))
    kinds: Mapping[Topic, MessageKind] = {"stopped": "failure", "patches": "warning", "upgraded": "success"}
    return Notification(kinds[topic], title, "\n\n".join(paragraphs))


def _unclean_boots(hosts: Sequence[str]) -> Notification:
    lines = (
        f"These hosts have returned after they lost power, crashed or were reset: {format_names(hosts, MAX_ITEMS)}.",
        f"To check the cluster, run `kfctl status`. For the time of the boot, run `kfctl events --host {hosts[0]}`.",
    )
    return Notification("warning", f"{format_names(hosts, 3)} booted without a shutdown", "\n".join(lines))


def stopped_operation(key: str, operation: OperationState, finding: Finding | None) -> News:
    """Describe an operation that has failed or paused. `finding` is the one about it, if there is one."""
    lines = []
    if phase := next((phase for phase in operation.phases if phase.status == "failed"), None):
        lines.append(f"It stopped at: {printable(phase.title, _MAX_TITLE)}")
    if operation.requested_by == "scheduler" and operation.kind in ("upgrade", "reboot"):
        lines.append("Its schedule is suspended until you act.")
    lines.append("Run `kfctl doctor` for the cause.")
    if commands := _commands(finding.fixes if finding else ()):
        lines += ["Then run one of:", *commands]
    subject = f"{printable(operation.title, _MAX_TITLE)} ({operation.id}) has stopped"
    return News("stopped", key, subject, tuple(lines))


def finished_upgrade(operation: OperationState) -> News:
    subject = f"{printable(operation.title, _MAX_TITLE)} ({operation.id}) has succeeded"
    return News("upgraded", f"upgraded/{operation.id}", subject, ("To check the cluster, run `kfctl status`.",))


def patch(finding: Finding) -> News:
    """Describe PatchAvailable or PatchBlocked. Their subject is a valid version, and a wait is in our own words."""
    if finding.reason == findings.PATCH_AVAILABLE.id:
        subject = f"Kubernetes {finding.subject} is available"
        lines = [f"{fix.description[0].upper()}{fix.description[1:]}." for fix in finding.fixes if fix.kind == "wait"]
    else:
        subject = f"The schedule cannot install Kubernetes {finding.subject}"
        lines = ["Run `kfctl doctor` for the cause."]
    if commands := _commands(finding.fixes):
        lines += ["To install it yourself, run:", *commands]
    else:
        lines.append("Run `kfctl doctor` for the steps to install it.")
    return News("patches", f"{finding.reason}/{finding.subject}", subject, tuple(lines))


def no_quorum(address: str, after_s: float) -> Notification:
    lines = (
        f"The coordinator at {address} has found no etcd quorum for {duration(after_s)}.",
        "Without a quorum, the Kubernetes API is down, and no other message is sent.",
        "",
        f"Run `kfctl doctor` as root on {address}.",
    )
    return Notification("failure", "etcd has no quorum", "\n".join(lines))


def quorum_is_back(address: str) -> Notification:
    body = f"The coordinator at {address} reaches etcd again. To check the cluster, run `kfctl status`."
    return Notification("success", "Resolved: etcd has a quorum", body)


def _hosts_by_reason(errors: Iterable[Finding]) -> dict[str, list[str]]:
    hosts: dict[str, dict[str, None]] = {}
    for error in errors:
        hosts.setdefault(error.reason, {}).update(dict.fromkeys(error.hosts))
    return {reason: list(names) for reason, names in hosts.items()}


def _error_headline(reason: str, hosts: Sequence[str]) -> str:
    place = f" on {format_names(hosts, 3)}" if hosts else ""
    summary = findings.CATALOGUE[reason].summary
    if reason == findings.AGENT_DISCONNECTED.id:  # only `status` and `doctor` probe the host
        summary = "the host is down or unreachable, or its agent has stopped"
    return f"{reason}{place}: {summary}"


def _error_lines(errors: Sequence[Finding]) -> list[str]:
    """Return a line for each reason, followed by the commands of its first finding."""
    items = []
    for reason, hosts in _hosts_by_reason(errors).items():
        first = next(error for error in errors if error.reason == reason)
        items.append("\n".join((_error_headline(reason, hosts), *_commands(first.fixes))))
    return first_lines(items, MAX_ITEMS)


def _commands(fixes: Iterable[Fix]) -> list[str]:
    """Return the first harmless kfctl commands, indented. Their descriptions can quote anything, and are left out."""
    lines = []
    for fix in fixes:
        is_harmless = fix.kind in ("run", "inspect") and not fix.destructive
        is_plain = all(_PLAIN_WORD.fullmatch(word) for word in (*fix.arguments, fix.host) if word)
        if is_harmless and is_plain and fix.arguments[:1] == ("kfctl",):
            lines.append(f"    {replace(fix, description='')}")
    return lines[:MAX_COMMANDS]
