"""kfctl kubeconfig: generate a kubeconfig for an administrator or a user."""

from pathlib import Path

import click
from kubefort.errors import Refused
from kubefort.system import file_status
lazy from kubefort.system import files

from kfctl.cli.options import DURATION, run
lazy from kfctl.actions.access.kubeconfig import access, issue


@click.command()
@click.option("--user", metavar="NAME", help="Kubernetes user name. By default, the kubeconfig is an administrator's.")
@click.option("--group", "groups", multiple=True, metavar="NAME", help="Group of the user. Can be repeated.")
@click.option(
    "--ttl",
    type=DURATION,
    help="How long the certificate is valid: at most 365d, and no longer than the CA. The default is 8h with --user, "
    "and 365d without.",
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
def command(config: Path, user: str | None, groups: tuple[str, ...], ttl: float | None, file: Path | None) -> None:
    """Generate a kubeconfig for an administrator or a user.

    kfctl generates a private key on this machine and asks the coordinator to sign a client certificate for it. The key
    is only in the kubeconfig, which is printed to standard output by default. The command needs the role admin, and is
    recorded in `kfctl audit`.

    A user has no rights until you bind a role to the user or a group, as in `kubectl create rolebinding developers
    --namespace shop --clusterrole edit --group developers`. Names that belong to the cluster, such as system:masters,
    are refused. Kubernetes cannot revoke a certificate, so keep --ttl short. To end a user's access earlier, delete the
    role bindings.

    \b
    Examples:
      # Set up kubectl for the current user
      kfctl kubeconfig --output-file ~/.kube/config
      # Give alice the rights of the group developers for 8 hours
      kfctl kubeconfig --user alice --group developers --ttl 8h --output-file alice.conf
    """
    if groups and user is None:
        raise click.UsageError("--group requires --user")
    content, summary = run(issue(config, user, groups, ttl or 0.0))
    if file is None:
        click.echo(content, nl=False)
        click.echo(summary, err=True)
        return
    if file_status.exists(file) and access(file.read_bytes()) != access(content.encode()):
        raise Refused(
            f"cannot overwrite {file}: it is not a kubeconfig for this cluster and user alone",
            "move the file away, or pass another path to --output-file",
        )
    files.write(file.absolute(), content, 0o600)
    click.echo(summary, err=True)
    click.echo(f"wrote {file}; to use it, run: export KUBECONFIG={file.absolute()}", err=True)
