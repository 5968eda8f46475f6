"""kfctl dashboard: show the cluster in a browser."""

import contextlib
from pathlib import Path

import click

from kfctl.cli.options import Output, output_option, run
lazy from kfctl.actions.diagnostics.dashboard import serve


@click.command()
@click.option("--port", type=click.IntRange(1, 65535), help="Port to listen on. By default, a free port.")
@output_option
@click.pass_obj
def command(config: Path, port: int | None, output: Output) -> None:
    """Show the cluster live in a browser.

    The command serves a read-only page on 127.0.0.1 until you stop it, and prints a URL that works once. The page shows
    hosts, components, addresses, etcd, certificates, snapshots, findings, events and the timeline of each operation.

    The role viewer is enough. Your credentials stay in kfctl, and the page needs no internet access.

    \b
    Examples:
      # Serve the page on a free port
      kfctl dashboard
      # Serve it on a remote host, after `ssh -L 8440:127.0.0.1:8440 HOST`
      kfctl dashboard --port 8440
    """
    with contextlib.suppress(KeyboardInterrupt):
        run(serve(config, port or 0, output))
