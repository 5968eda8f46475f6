"""Keep a suggested kfctl command on the cluster that it is about.

Most hints come from the coordinator, which cannot know what this machine calls its cluster. Their text is never
changed, because some are for a host. A fix says where it runs, and so can get the flag.
"""

import shlex
from collections.abc import Iterable

import click
from kubefort.system import file_status
lazy from kubefort.model.reports.fixes import Fix
lazy from kubefort.model.reports.health import Finding
lazy from msgspec.structs import replace

from kfctl.cli import contexts


def print_cluster_note(*, has_failed: bool) -> None:
    """Say which flag a suggested command needs: after an error, or if it would reach another cluster without it."""
    chosen = contexts.current()
    if chosen is None or not chosen.flag:
        return
    default_path = contexts.path_without_flags()
    if default_path == chosen.path:
        return
    command = shlex.join(("kfctl", *chosen.flag))
    note = f"Note: on this machine, start any suggested kfctl command with `{command}`"
    if default_path is not None and file_status.is_visible(default_path):
        click.echo(f"{note}; without the flag, it uses {default_path}.", err=True)
    elif has_failed:
        click.echo(f"{note}.", err=True)


def findings_with_cluster(findings: Iterable[Finding]) -> tuple[Finding, ...]:
    """Return the findings with fixes that name the cluster, for scripts that run them as well as for people."""
    chosen = contexts.current()
    if chosen is None or not chosen.flag:
        return tuple(findings)
    named = []
    for finding in findings:
        fixes = tuple(_fix_with_flag(fix, chosen.flag) for fix in finding.fixes)
        named.append(replace(finding, fixes=fixes))
    return tuple(named)


def _fix_with_flag(fix: Fix, flag: tuple[str, ...]) -> Fix:
    is_for_a_host = fix.host and fix.kind != "power-on"  # root needs no flag there
    if is_for_a_host:
        return fix
    if _calls_coordinator(fix.arguments):
        return replace(fix, arguments=("kfctl", *flag, *fix.arguments[1:]))
    if fix.arguments[:2] != ("sh", "-c"):
        return fix
    lines = []
    for line in fix.arguments[2].splitlines():
        if _calls_coordinator(tuple(line.split())):
            lines.append(shlex.join(("kfctl", *flag)) + line.removeprefix("kfctl"))
        else:
            lines.append(line)
    return replace(fix, arguments=("sh", "-c", "\n".join(lines)))


def _calls_coordinator(arguments: tuple[str, ...]) -> bool:
    """Return whether the arguments are those of a kfctl command that uses the chosen cluster."""
    if arguments[:1] != ("kfctl",) or "--local" in arguments:
        return False
    names = {" ".join(arguments[1:2]), " ".join(arguments[1:3])}
    return names.isdisjoint(contexts.WITHOUT_CLUSTER | contexts.ON_THIS_HOST)
