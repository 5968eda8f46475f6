"""kfctl kubeconfig: generate an administrator kubeconfig."""

from __future__ import annotations

from pathlib import Path

import click

from kfctl.cli.options import config_of, run


@click.command()
@click.option(
    "--output-file",
    "file",
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    help="Write the kubeconfig to this file, with mode 0600. An existing file is overwritten only if it is "
    "a kubeconfig for this cluster alone, with the same CA.",
)
@click.pass_context
def command(context: click.Context, file: Path | None) -> None:
    """Generate an administrator kubeconfig.

    kfctl generates a private key on this machine and asks the coordinator to sign a client certificate for it. The key
    never leaves this machine. By default, the kubeconfig is printed to standard output.

    \b
    Examples:
      # Set up kubectl for the current user
      kfctl kubeconfig --output-file ~/.kube/config
    """
    from kubefort.errors import Refused
    from kubefort.system import files

    from kfctl.actions.kubeconfig import cas, issue

    content = run(issue(config_of(context)))
    if file is None:
        click.echo(content, nl=False)
        return
    if file.exists() and cas(file.read_bytes()) != cas(content.encode()):
        raise Refused(
            f"cannot overwrite {file}: it is not a kubeconfig for this cluster alone",
            "move the file away, or pass another path to --output-file",
        )
    files.write(file.absolute(), content, 0o600)
    click.echo(f"wrote {file}; to use it, run: export KUBECONFIG={file.absolute()}", err=True)
