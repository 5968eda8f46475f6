"""Check and read the fixes of findings."""

import re
import shlex
from collections.abc import Iterator, Sequence
from typing import Any

import click
from kfctl.main import cli
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import Overview

from tests.support.kfctl.overviews import queried


def parse(words: Sequence[str]) -> None:
    """Parse kfctl's arguments without running the command. Raises click.UsageError."""
    context, rest = click.Context(cli, info_name="kfctl", **cli.context_settings), [*words]
    while isinstance(group := context.command, click.Group):
        if not rest:
            context.fail("Missing command.")
        name, command, rest = group.resolve_command(context, rest)
        assert command is not None
        context = click.Context(command, parent=context, info_name=name)
    context.command.make_context(context.info_name, rest, parent=context.parent).close()


def faults(problem: Finding) -> Iterator[str]:
    """Yield the rules that the fixes of a finding break."""
    if not problem.fixes:
        yield "no fix"
    if [each.destructive for each in problem.fixes] != sorted(each.destructive for each in problem.fixes):
        yield "a destructive fix precedes a harmless one"
    for each in problem.fixes:
        is_command = each.kind in ("run", "inspect")
        if not (each.arguments if is_command else str(each)) or (each.kind == "power-on" and not each.host):
            yield f"incomplete: {each!r}"
        if "{host}" in str(each) or (is_command and any(re.fullmatch("[A-Z]+", word) for word in each.arguments)):
            yield f"placeholder: {each}"
        if is_command and each.arguments[:1] == ("kfctl",):
            try:
                parse(each.arguments[1:])
            except click.UsageError as error:
                yield f"{each}: {error.format_message()}"


def findings(whole: Overview, *, advice: bool = False) -> tuple[Finding, ...]:
    """Diagnose an overview that lists every host, and return its findings like `sent`."""
    return sent(queried(whole), advice=advice)


def sent(answer: Overview, *, advice: bool = False) -> tuple[Finding, ...]:
    """Return the findings in the coordinator's answer, and assert that their fixes follow the rules."""
    found = (*answer.findings, *answer.advice) if advice else answer.findings
    assert [(each.reason, fault) for each in found for fault in faults(each)] == []
    return found


def commands(finding: Any, *kinds: str) -> list[str]:
    """Return a line for the shell for each fix of a finding in JSON that has a command, or only for these kinds."""
    found = (each["arguments"] for each in finding["fixes"] if not kinds or each["kind"] in kinds)
    return [each[2] if each[:2] == ["sh", "-c"] else shlex.join(each) for each in found if each]
