"""kfctl kubeconfig: access to the cluster for its administrator."""

from __future__ import annotations

from pathlib import Path

import click

from kfctl.cli.options import config_of, example, run


@click.command(epilog=example("kfctl kubeconfig --output-file ~/.kube/config"))
@click.option(
    "--output-file", "file", type=click.Path(path_type=Path, dir_okay=False), help="Write it there, mode 0600."
)
@click.pass_context
def command(context: click.Context, file: Path | None) -> None:
    """A kubeconfig for the cluster's administrator, with a key that is made here and goes nowhere else."""
    from kubefort.errors import Refused
    from kubefort.system import files

    from kfctl.actions.kubeconfig import authorities, issue

    content = run(issue(config_of(context)))
    if file is None:
        click.echo(content, nl=False)
        return
    if file.exists() and authorities(file.read_bytes()) != authorities(content.encode()):
        raise Refused(f"{file} is something else than access to this cluster alone", "choose another file, or move it")
    files.write(file.absolute(), content, 0o600)
    click.echo(f"written to {file}; use it with: export KUBECONFIG={file.absolute()}", err=True)
