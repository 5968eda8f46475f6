"""kfctl token: manage join tokens."""

from pathlib import Path

import click
from kubefort.errors import Refused
from kubefort.model.access import TOKEN_LIFETIME_S

from kfctl.cli.options import Output, ignore_option, mutating, output_option, run
from kfctl.cli.rollout_options import duration_option
lazy from kfctl.actions.setup import tokens
lazy from kfctl.api.client import call
lazy from kfctl.output.formatting import clock, columns, echo_json, print_result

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
@duration_option("--ttl", TOKEN_LIFETIME_S, "How long the token is valid.")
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
@click.option(
    "--pool",
    metavar="NAME",
    help="Node pool that the workers join. You need the role admin if the pool puts files on its hosts.",
)
@click.option("--label", "labels", multiple=True, metavar="KEY=VALUE", help="Label for the nodes. Can be repeated.")
@click.option(
    "--taint", "taints", multiple=True, metavar="KEY=VALUE:EFFECT", help="Taint for the nodes. Can be repeated."
)
@click.option(
    "--packages",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="With -o cloud-init: directory with the packages of a Kubefort release and their SHA256SUMS. Hosts "
    "verify these checksums.",
)
@click.option(
    "--package-url",
    default="",
    metavar="URL",
    help="With -o cloud-init: URL at which the hosts find a copy of --packages.",
)
@click.option(
    "--preinstalled",
    is_flag=True,
    help="With -o cloud-init: install nothing, because the machine image already has Kubefort.",
)
@click.option(
    "--hostname-prefix",
    default="",
    metavar="PREFIX",
    help="With -o cloud-init: name each host with this prefix, followed by a hash of its machine ID. By default, "
    "hosts keep their names.",
)
@ignore_option
@mutating()
@click.option(
    "-o",
    "--output",
    type=click.Choice(["text", "json", "cloud-init"]),
    default="text",
    show_default=True,
    help="Output format.",
)
@click.pass_obj
def create(
    config: Path,
    *,
    role: str,
    ttl: float,
    uses: int,
    host: str,
    pool: str | None,
    labels: tuple[str, ...],
    taints: tuple[str, ...],
    packages: Path | None,
    package_url: str,
    preinstalled: bool,
    hostname_prefix: str,
    ignored: tuple[str, ...],
    dry_run: bool,
    output: str,
) -> None:
    """Create a join token and print the join command.

    Run the printed command as root on the new host. The token is shown only once. A host cannot join under the name of
    an existing host or Kubernetes Node, unless you pass that name as --host.

    With -o cloud-init, the command prints user data that installs Kubefort, waits for the coordinator and joins. The
    user data contains the token, so keep it secret. The flags for user data, and --ignore-preflight-errors, apply only
    to this format.

    \b
    Examples:
      # Create a token for one worker
      kfctl token create
      # Create a token for two control-plane hosts
      kfctl token create --role control-plane --uses 2 --ttl 2h
      # Create a token for ten workers in the pool gpu
      kfctl token create --pool gpu --uses 10
      # Print user data for 20 workers
      kfctl token create -o cloud-init --uses 20 --packages dist --package-url https://files.example.com/kubefort
    """
    token = tokens.TokenOptions(role, ttl, uses, host, labels, taints, pool)
    data = tokens.UserDataOptions(packages, package_url, preinstalled, hostname_prefix, ignored)
    run(tokens.create(config, token, data, output, dry_run=dry_run))


@command.command("list")
@output_option
@click.pass_obj
def list_tokens(config: Path, output: Output) -> None:
    """List the valid join tokens.

    Only token IDs are shown. The coordinator does not store the secret part of a token.

    \b
    Examples:
      # List the tokens
      kfctl token list
    """
    tokens = call(config, lambda client: client.tokens())
    if output == "json":
        echo_json(
            [
                {
                    "id": token.id,
                    "role": token.role,
                    "host": token.host,
                    "pool": token.pool,
                    "usesLeft": token.uses_left,
                    "expires": token.expires,
                }
                for token in tokens
            ]
        )
    else:
        rows = [
            (token.id, token.role, token.host or "-", token.pool or "-", str(token.uses_left), clock(token.expires))
            for token in tokens
        ]
        click.echo(columns([("TOKEN", "ROLE", "HOST", "POOL", "USES LEFT", "EXPIRES"), *rows]))


@command.command()
@click.argument("id")
@mutating()
@output_option
@click.pass_obj
def delete(config: Path, *, id: str, dry_run: bool, output: Output) -> None:
    """Delete a join token.

    ID is the six characters before the dot. You can also give the full token. Hosts that have already joined are not
    affected.

    \b
    Examples:
      # Delete a token
      kfctl token delete abcdef
    """
    token_id = id.split(".", 1)[0]
    if dry_run:
        tokens = call(config, lambda client: client.tokens())
        if not any(token.id == token_id for token in tokens):
            raise Refused(f"token {token_id} not found", "run `kfctl token list` to list the tokens")
        print_result(output, f"would delete token {token_id}", "dry-run", token=token_id)
        return
    call(config, lambda client: client.delete_token(token_id))
    print_result(output, f"deleted token {token_id}", "deleted", token=token_id)
