"""kfctl operator: who may tell the coordinator what to do."""

from __future__ import annotations

import click

from kfctl.cli.options import SKIP_PROMPT, Output, config_of, confirm, example, mutating, output_option


@click.group()
def command() -> None:
    """Operators, who may use kfctl: list, revoke."""


@command.command("list", epilog=example("kfctl operator list"))
@output_option
@click.pass_context
def list_operators(context: click.Context, output: Output) -> None:
    """Operators that the coordinator knows; the one you are has a star."""
    from kfctl.api.client import ask
    from kfctl.output.formatting import columns, echo_json

    found = ask(config_of(context), lambda client: client.operators())
    if output == "json":
        echo_json([{"name": each.name, "keys": each.keys, "caller": each.caller} for each in found])
    else:
        rows = [(each.name + ("*" if each.caller else ""), str(each.keys)) for each in found]
        click.echo(columns([("OPERATOR", "KEYS"), *rows]))


@command.command(epilog=example("kfctl operator revoke admin@laptop"))
@click.argument("name")
@mutating(yes=SKIP_PROMPT)
@output_option
@click.pass_context
def revoke(context: click.Context, name: str, yes: bool, dry_run: bool, output: Output) -> None:
    """Make every key of operator NAME worthless. `kfctl init` on the coordinator's host admits one again."""
    from kubefort.errors import Refused

    from kfctl.api.client import ask
    from kfctl.output.formatting import conclude

    config = config_of(context)
    if not dry_run:
        if not yes:
            confirm(f"Revoke {name}? Each copy of that kfctl.json becomes worthless.")
        ask(config, lambda client: client.revoke_operator(name))
        conclude(output, f"{name} is revoked", "revoked", operator=name)
    elif name in {each.name for each in ask(config, lambda client: client.operators())}:
        conclude(output, f"would revoke {name}", "dry-run", operator=name)
    else:
        raise Refused(f"there is no operator {name}", "see `kfctl operator list`")
