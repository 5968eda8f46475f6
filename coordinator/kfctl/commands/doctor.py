"""kfctl doctor: diagnose problems and suggest fixes."""

from typing import Any

import click
lazy from kubefort.model.reports.health import Finding, healthy
lazy from kubefort.model.text import printable, printable_lines

from kfctl.cli.host_options import host_selectors, query_of
from kfctl.cli.options import Output, output_option, run
lazy from kfctl.actions.diagnostics.doctor import examine
lazy from kfctl.cli.exit_codes import FAILED
lazy from kfctl.output.formatting import echo_json

_MAX_MESSAGE_LENGTH = 5000


@click.command()
@host_selectors
@output_option
@click.pass_context
def command(context: click.Context, /, output: Output, **selectors: Any) -> None:
    """Diagnose problems and suggest fixes.

    For each problem, the output shows the cause and the command to run next. If the coordinator is unreachable, the
    command asks the control-plane hosts and checks the local host instead. It does not repair anything.

    To test the pod network, the command creates a Service and a pod on up to 12 of the selected nodes, in the namespace
    kubefort-check, and deletes them afterwards. With the role viewer, you get the result of the last test instead.

    The control-plane hosts and the selected workers (default: all) check themselves now. The findings always cover the
    whole cluster: other workers are judged by their own last check, which is about a minute old. The command also
    queries the management controllers (BMCs) of the selected hosts, for at most 15 seconds.

    The exit code is 1 if there are errors, and 0 if there are only warnings or no problems.

    \b
    Examples:
      # Diagnose the cluster
      kfctl doctor
      # In a large cluster, have only the workers of one zone check themselves
      kfctl doctor -l zone=a
    """
    findings = run(examine(context.obj, query_of(**selectors, limit=0), quiet=output == "json"))
    if output == "json":
        echo_json(findings)
    elif findings:
        for finding in findings:
            _print_finding(finding)
    else:
        click.echo("No problems found.")
    if not healthy(findings):
        context.exit(FAILED)


def _print_finding(finding: Finding) -> None:
    message = f"{finding.host}: {finding.message}" if finding.host else finding.message
    click.echo(click.style(f"{finding.severity}: ", bold=True) + printable(message, _MAX_MESSAGE_LENGTH))
    # A cause can quote text from a host, so mark its further lines: they must not look like a fix.
    for position, line in enumerate(printable_lines(finding.detail).splitlines()):
        label = "  cause  " if position == 0 else "       | "
        click.echo(label + line)
    for line in printable_lines(finding.command).splitlines():
        click.echo(f"  fix    {line}")
