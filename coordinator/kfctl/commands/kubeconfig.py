"""kfctl kubeconfig: generate a kubeconfig for an administrator or a user."""

import shlex
from pathlib import Path

import click

from kfctl.cli.options import DURATION, run
lazy from kfctl.actions.access.kubeconfig import issue, save


@click.command()
@click.option(
    "--user", metavar="NAME", help="Kubernetes user name. By default, you get an administrator's of your own."
)
@click.option("--group", "groups", multiple=True, metavar="NAME", help="Group of the user. Can be repeated.")
@click.option(
    "--ttl",
    type=DURATION,
    help="How long the certificate is valid: at most 365d, and no longer than the CA. The default is 8h with --user, "
    "and 365d without.",
)
@click.option(
    "--server",
    metavar="HOST[:PORT]",
    help="Address at which kubectl reaches the API, such as a public one, instead of the cluster's endpoint. The "
    "default port is 6443. kubectl still verifies the API server's certificate.",
)
@click.option(
    "--output-file",
    "file",
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    help="Write the kubeconfig to this file, with mode 0600. An existing file is overwritten only if it is "
    "a kubeconfig for this cluster and user alone, with the same CA.",
)
@click.pass_obj
def command(
    config: Path, *, user: str | None, groups: tuple[str, ...], ttl: float | None, server: str | None, file: Path | None
) -> None:
    """Generate a kubeconfig for an administrator or a user.

    kfctl generates a private key on this machine and asks the coordinator to sign a client certificate for it. The key
    is only in the kubeconfig, which is printed to standard output by default. The command needs the role admin, and is
    recorded in `kfctl audit`.

    Without --user, the kubeconfig has an identity that belongs to you as an operator. It has the role cluster-admin
    until you are revoked or get a lower role.

    A user has no rights until you bind a role to the user or a group, as in `kubectl create rolebinding developers
    --namespace shop --clusterrole edit --group developers`. Names that belong to the cluster, such as system:masters,
    are refused. Kubernetes cannot revoke a certificate, so keep --ttl short. To end a user's access earlier, delete the
    role bindings.

    \b
    Examples:
      # Set up kubectl for the current user
      kfctl kubeconfig --output-file ~/.kube/config
      # Reach the API at a public address
      kfctl kubeconfig --server 203.0.113.1 --output-file prod.conf
      # Give alice the rights of the group developers for 8 hours
      kfctl kubeconfig --user alice --group developers --ttl 8h --output-file alice.conf
    """
    if groups and user is None:
        raise click.UsageError("--group requires --user")
    issued = run(issue(config, user, groups, ttl or 0.0, server))
    if file is None:
        click.echo(issued.content, nl=False)
    else:
        save(file, issued.content)
    for note in issued.notes:
        click.echo(note, err=True)
    if file is not None:
        click.echo(f"wrote {file}; to use it, run: export KUBECONFIG={shlex.quote(str(file.absolute()))}", err=True)
