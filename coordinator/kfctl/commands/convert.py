"""kfctl convert: change the run mode of components."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click
from kubefort.kubeadm.names import PROXY, RUN_MODES, components_of

from kfctl.cli.options import Names, Output, config_of, mutating, output_option, run, timeout_option
from kfctl.cli.rollout_options import rollout_options

if TYPE_CHECKING:
    from kubefort.model.cluster import RunMode
    from kubefort.model.operation import RolloutOptions


@click.command()
@click.option(
    "--component",
    "components",
    type=Names(),
    required=True,
    metavar="NAME,...",
    help=f"Components to convert: {', '.join(components_of('control-plane'))}. "
    f'Use "all" for every component except {PROXY}.',
)
@click.option("--to", type=click.Choice(RUN_MODES), required=True, help="Run mode to convert to.")
@click.option(
    "--host",
    "hosts",
    multiple=True,
    metavar="HOST",
    help="Convert only on this host. Can be repeated. Defaults to all hosts, including those that join later.",
)
@rollout_options
@timeout_option("60m")
@mutating()
@output_option
@click.pass_context
def command(
    context: click.Context,
    components: tuple[str, ...],
    to: RunMode,
    hosts: tuple[str, ...],
    rollout: RolloutOptions,
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Change the run mode of components.

    A component can run as a static pod, a systemd unit or a Docker container. The conversion rolls out to one
    control-plane host at a time, and then to the workers in batches, while the cluster stays in service. etcd keeps its
    data. To undo a conversion, convert to the previous run mode.

    For kube-proxy, static-pod means that it runs as a DaemonSet. The docker run mode requires Docker Engine on the
    host.

    The coordinator does the work and continues if you close kfctl. To follow it again, run `kfctl operation watch`.

    \b
    Examples:
      # Preview running etcd as a systemd unit
      kfctl convert --component etcd --to systemd --dry-run
      # Run the control plane on one host in Docker
      kfctl convert --component all --to docker --host cp2
    """
    from kubefort.model.operation import ConvertArguments

    from kfctl.actions.operation import perform

    arguments = rollout.applied_to(ConvertArguments(components, to, hosts=hosts))
    run(perform(config_of(context), "convert", arguments, timeout, dry_run, output))
