"""Add the chosen cluster to the kfctl commands that kfctl suggests, so that a pasted command reaches the same one.

Most hints come from the coordinator, which cannot know what this machine calls its cluster.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable
from typing import TYPE_CHECKING

import click

from kfctl.cli import contexts

if TYPE_CHECKING:
    from kubefort.model.reports.fixes import Fix
    from kubefort.model.reports.health import Finding

# A suggested command starts a line, or follows a backtick, a colon, or an operator of the shell.
_COMMAND = re.compile(r"(?:^ *|`|: +|&& |; |\| )kfctl (?=(?P<words>[a-z][^`\n]{0,999}))", re.MULTILINE)
# A Fix for a host is printed as "on HOST: kfctl ...". Root needs no flag there.
_HOST_PREFIX = re.compile(r" *on \S+: ")


def with_cluster(text: str) -> str:
    """Return `text` with the flag that chooses the cluster in each kfctl command for this machine, if one is needed."""
    flag = _flag()
    if not flag:
        return text

    def add_flag(match: re.Match[str]) -> str:
        line_start = text.rfind("\n", 0, match.start()) + 1
        is_for_a_host = _HOST_PREFIX.match(text, line_start)
        if is_for_a_host or not _calls_coordinator(match["words"].split()):
            return match[0]
        return f"{match[0]}{shlex.join(flag)} "

    return _COMMAND.sub(add_flag, text)


def echo(text: str, *, err: bool = False) -> None:
    """Print text that may suggest a kfctl command. Do not use it for data, such as JSON, a file or a log."""
    click.echo(with_cluster(text), err=err)


def findings_with_cluster(findings: Iterable[Finding]) -> tuple[Finding, ...]:
    """Return the findings with fixes that name the cluster, for scripts that run them as well as for people."""
    from msgspec.structs import replace

    if not _flag():
        return tuple(findings)
    named = []
    for finding in findings:
        fixes = tuple(map(_fix_with_cluster, finding.fixes))
        named.append(replace(finding, message=with_cluster(finding.message), fixes=fixes))
    return tuple(named)


def _fix_with_cluster(fix: Fix) -> Fix:
    from msgspec.structs import replace

    if fix.host and fix.kind != "power-on":  # root runs it on that host
        return fix
    if fix.arguments[:1] == ("kfctl",) and _calls_coordinator(list(fix.arguments[1:])):
        arguments = ("kfctl", *_flag(), *fix.arguments[1:])
    else:
        arguments = tuple(map(with_cluster, fix.arguments))  # it may be a line for a shell
    return replace(fix, arguments=arguments, description=with_cluster(fix.description))


def _flag() -> tuple[str, ...]:
    chosen = contexts.current()
    return chosen.flag if chosen is not None else ()


def _calls_coordinator(words: list[str]) -> bool:
    """Return whether the words after "kfctl" are a command that uses the chosen cluster."""
    chosen = contexts.current()
    if chosen is None or not words or words[0] not in chosen.commands:
        return False
    names = {words[0], " ".join(words[:2])}
    return "--local" not in words and names.isdisjoint(contexts.WITHOUT_CLUSTER | contexts.ON_THIS_HOST)
