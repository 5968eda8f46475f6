"""kfctl token: what lets hosts join."""

from __future__ import annotations

import click

from kfctl.cli.options import DURATION, Output, config_of, example, mutating, output_option

ROLES = ["control-plane", "worker"]


@click.group()
def command() -> None:
    """Tokens that let hosts join."""


@command.command(epilog=example("kfctl token create --role control-plane --ttl 2h"))
@click.option("--role", type=click.Choice(ROLES), default="worker", show_default=True, help="What hosts become.")
@click.option("--ttl", type=DURATION, default="24h", show_default=True, help="How long it is good.")
@click.option("--uses", type=click.IntRange(1, 10000), default=1, show_default=True, help="For how many hosts.")
@mutating()
@output_option
@click.pass_context
def create(context: click.Context, role: str, ttl: float, uses: int, dry_run: bool, output: Output) -> None:
    """Make a token and print the command that joins a host with it."""
    from kfctl.api.client import ask
    from kfctl.output.formatting import conclude, duration, echo_json

    if dry_run:
        text = f"would make a token for the role {role}, good for {duration(ttl)} and {uses} use(s)"
        conclude(output, text, "dry-run", role=role, uses=uses)
        return
    answer = ask(config_of(context), lambda client: client.create_token(role, ttl, uses))
    if output == "json":
        echo_json({"token": answer.token, "joinCommand": answer.join_command, "role": role, "uses": uses})
    else:
        click.echo(answer.join_command)


@command.command("list", epilog=example("kfctl token list -o json"))
@output_option
@click.pass_context
def list_tokens(context: click.Context, output: Output) -> None:
    """Tokens that are still good; their secret half is not kept anywhere."""
    from kfctl.api.client import ask
    from kfctl.output.formatting import clock, columns, echo_json

    tokens = ask(config_of(context), lambda client: client.tokens())
    if output == "json":
        echo_json([{"id": t.id, "role": t.role, "usesLeft": t.uses_left, "expires": t.expires} for t in tokens])
    else:
        rows = [(t.id, t.role, str(t.uses_left), clock(t.expires)) for t in tokens]
        click.echo(columns([("TOKEN", "ROLE", "USES LEFT", "EXPIRES"), *rows]))


@command.command(epilog=example("kfctl token delete abcdef"))
@click.argument("id")
@mutating()
@output_option
@click.pass_context
def delete(context: click.Context, id: str, dry_run: bool, output: Output) -> None:
    """Make a token worthless. ID is its public half, six characters; the whole token is taken too."""
    from kubefort.errors import Refused

    from kfctl.api.client import ask
    from kfctl.output.formatting import conclude

    config, public = config_of(context), id.split(".", 1)[0]
    if not dry_run:
        ask(config, lambda client: client.delete_token(public))
        conclude(output, f"token {public} is deleted", "deleted", token=public)
    elif public in {token.id for token in ask(config, lambda client: client.tokens())}:
        conclude(output, f"would delete token {public}", "dry-run", token=public)
    else:
        raise Refused(f"there is no token {public}", "see `kfctl token list`")
