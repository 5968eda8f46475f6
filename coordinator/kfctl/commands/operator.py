"""kfctl operator: manage who can use kfctl."""

from __future__ import annotations

import click

from kfctl.cli.options import SKIP_PROMPT, Output, config_of, confirm, mutating, output_option


@click.group()
def command() -> None:
    """Manage who can use kfctl.

    An operator is an administrator who authenticates to the coordinator with the client certificate in a kfctl.json
    file.
    """


@command.command("list")
@output_option
@click.pass_context
def list_operators(context: click.Context, output: Output) -> None:
    """List the operators.

    An asterisk marks the operator that you are authenticated as.

    \b
    Examples:
      # List the operators
      kfctl operator list
    """
    from kfctl.api.client import call
    from kfctl.output.formatting import columns, echo_json

    operators = call(config_of(context), lambda client: client.operators())
    if output == "json":
        echo_json([{"name": each.name, "keys": each.keys, "caller": each.caller} for each in operators])
    else:
        rows = [(each.name + ("*" if each.caller else ""), str(each.keys)) for each in operators]
        click.echo(columns([("OPERATOR", "KEYS"), *rows]))


@command.command()
@click.argument("name")
@mutating(yes=SKIP_PROMPT)
@output_option
@click.pass_context
def revoke(context: click.Context, name: str, yes: bool, dry_run: bool, output: Output) -> None:
    """Revoke all client certificates of an operator.

    Every copy of that operator's kfctl.json stops working. Kubeconfig files are not affected. To regain access, run
    `kfctl init` as root on the coordinator's host. It writes a new kfctl.json and does not change the cluster.

    \b
    Examples:
      # Revoke an operator
      kfctl operator revoke admin@laptop
    """
    from kubefort.errors import Refused

    from kfctl.api.client import call
    from kfctl.output.formatting import print_result

    config = config_of(context)
    if not dry_run:
        if not yes:
            confirm(f"Revoke operator {name}? Every copy of its kfctl.json will stop working.")
        call(config, lambda client: client.revoke_operator(name))
        print_result(output, f"revoked operator {name}", "revoked", operator=name)
    elif name in {each.name for each in call(config, lambda client: client.operators())}:
        print_result(output, f"would revoke {name}", "dry-run", operator=name)
    else:
        raise Refused(f"operator {name} not found", "run `kfctl operator list` to list the operators")
