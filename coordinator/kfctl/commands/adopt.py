"""kfctl adopt: take over a cluster that kubeadm created."""

from pathlib import Path

import click

from kfctl.cli.options import (
    ClusterFileOption,
    Output,
    ignore_option,
    mutating,
    output_option,
    run,
    timeout_option,
)
lazy from kfctl.actions.adoption.adopt import AdoptOptions, adopt


@click.command()
@click.option(
    "--bundle",
    type=click.Path(path_type=Path),
    multiple=True,
    metavar="DIR",
    help="Directory with the bundle for the cluster's Kubernetes version. Can be repeated.",
)
@click.option(
    "--config",
    cls=ClusterFileOption,
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="An edited copy of the cluster.yaml that --dry-run prints.",
)
@ignore_option
@timeout_option("4h")
@mutating(
    yes="Take over the hosts. Without this flag, they only report what would change.",
    dry_run="Print the cluster's configuration as a cluster.yaml and exit. With --config, validate that file.",
)
@output_option
@click.pass_context
def command(
    context: click.Context,
    *,
    bundle: tuple[Path, ...],
    config: Path | None,
    yes: bool,
    ignored: tuple[str, ...],
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Take over a cluster that kubeadm created.

    Run this command as root on a control-plane host of the cluster. It sets up the coordinator on this host and prints
    a `kfctl join` command to run on each of the other nodes.

    Without --yes, the hosts only report what would change, and the cluster is not modified. Review the changes with
    `kfctl plan`, then run the command again with --yes.

    With --yes, containerd and the kubelet restart on one host at a time. Workloads keep running. A static pod restarts
    only if its configuration changes. Do not use kubeadm on the cluster afterwards.

    \b
    Examples:
      # Print the cluster's configuration as a cluster.yaml
      kfctl adopt --dry-run
      # Register the hosts and report what would change
      kfctl adopt --bundle /root/bundle
      # Take over the cluster
      kfctl adopt --bundle /root/bundle --yes
    """
    run(adopt(AdoptOptions(context.obj, config, bundle, ignored, yes), timeout, output, dry_run=dry_run))
