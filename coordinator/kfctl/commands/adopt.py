"""kfctl adopt: take over a cluster that kubeadm made."""

from __future__ import annotations

from pathlib import Path

import click

from kfctl.cli.options import (
    Output,
    config_of,
    example,
    ignore_option,
    mutating,
    output_option,
    run,
    timeout_option,
)


@click.command(epilog=example("kfctl adopt --bundle /root/bundle"))
@click.option("--bundle", type=click.Path(path_type=Path), multiple=True, help="The bundle of the cluster's version.")
@click.option("--config", type=click.Path(path_type=Path), help="What --dry-run printed, with your changes.")
@ignore_option
@timeout_option("4h")
@mutating(yes="Take the hosts over; without it they only find out what would change.")
@output_option
@click.pass_context
def command(
    context: click.Context,
    bundle: tuple[Path, ...],
    config: Path | None,
    yes: bool,
    ignored: tuple[str, ...],
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Take over a cluster that kubeadm made; run as root on one of its control-plane hosts.

    Sets up the coordinator here and lets every node join; then `kfctl plan` shows what would change, and --yes does it.
    Static pods that match are not restarted. --dry-run only prints the cluster as a cluster.yaml.
    """
    from kfctl.actions.adopt import Wish, adopt

    run(adopt(Wish(config_of(context), config, bundle, ignored, yes), timeout, dry_run, output))
