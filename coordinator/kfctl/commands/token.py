"""kfctl token: manage join tokens."""

from __future__ import annotations

import click

from kfctl.cli.options import DURATION, Output, config_of, mutating, output_option

ROLES = ["control-plane", "worker"]


@click.group()
def command() -> None:
    """Manage join tokens.

    A host needs a join token to join the cluster with `kfctl join`.
    """


@command.command()
@click.option(
    "--role",
    type=click.Choice(ROLES),
    default="worker",
    show_default=True,
    help="Role of the hosts that join with this token.",
)
@click.option("--ttl", type=DURATION, default="24h", show_default=True, help="How long the token is valid.")
@click.option(
    "--uses",
    type=click.IntRange(1, 10000),
    default=1,
    show_default=True,
    metavar="COUNT",
    help="Number of hosts that can join with this token.",
)
@click.option(
    "--host",
    default="",
    metavar="NAME",
    help="Admit only the host with this name, even if a host or a Kubernetes Node already has the name.",
)
@mutating()
@output_option
@click.pass_context
def create(context: click.Context, role: str, ttl: float, uses: int, host: str, dry_run: bool, output: Output) -> None:
    """Create a join token and print the join command.

    Run the printed command as root on the new host. The token is shown only once. Without --host, it admits only
    a name that no host and no Kubernetes Node has.

    \b
    Examples:
      # Create a token for one worker
      kfctl token create
      # Create a token for two control-plane hosts
      kfctl token create --role control-plane --uses 2 --ttl 2h
    """
    from kfctl.api.client import call
    from kfctl.output.formatting import duration, echo_json, print_result

    if dry_run:
        text = (
            f"would create a {role} token{f' for {host}' if host else ''}, valid for {duration(ttl)} and {uses} use(s)"
        )
        print_result(output, text, "dry-run", role=role, uses=uses)
        return
    response = call(config_of(context), lambda client: client.create_token(role, ttl, uses, host))
    if output == "json":
        echo_json({"token": response.token, "joinCommand": response.join_command, "role": role, "uses": uses})
    else:
        click.echo(response.join_command)


@command.command("list")
@output_option
@click.pass_context
def list_tokens(context: click.Context, output: Output) -> None:
    """List the valid join tokens.

    Only token IDs are shown. The coordinator does not store the secret part of a token.

    \b
    Examples:
      # List the tokens
      kfctl token list
    """
    from kfctl.api.client import call
    from kfctl.output.formatting import clock, columns, echo_json

    tokens = call(config_of(context), lambda client: client.tokens())
    if output == "json":
        echo_json(
            [
                {"id": t.id, "role": t.role, "host": t.host, "usesLeft": t.uses_left, "expires": t.expires}
                for t in tokens
            ]
        )
    else:
        rows = [(t.id, t.role, t.host or "-", str(t.uses_left), clock(t.expires)) for t in tokens]
        click.echo(columns([("TOKEN", "ROLE", "HOST", "USES LEFT", "EXPIRES"), *rows]))


@command.command()
@click.argument("id")
@mutating()
@output_option
@click.pass_context
def delete(context: click.Context, id: str, dry_run: bool, output: Output) -> None:
    """Delete a join token.

    ID is the six characters before the dot. You can also give the full token. Hosts that have already joined are not
    affected.

    \b
    Examples:
      # Delete a token
      kfctl token delete abcdef
    """
    from kubefort.errors import Refused

    from kfctl.api.client import call
    from kfctl.output.formatting import print_result

    config, token_id = config_of(context), id.split(".", 1)[0]
    if not dry_run:
        call(config, lambda client: client.delete_token(token_id))
        print_result(output, f"deleted token {token_id}", "deleted", token=token_id)
    elif token_id in {token.id for token in call(config, lambda client: client.tokens())}:
        print_result(output, f"would delete token {token_id}", "dry-run", token=token_id)
    else:
        raise Refused(f"token {token_id} not found", "run `kfctl token list` to list the tokens")
