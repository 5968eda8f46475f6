"""kfctl convert: components change how they run."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click
from kubefort.kubeadm.names import PROXY, RUN_MODES, components_of

from kfctl.cli.options import Names, Output, config_of, example, mutating, output_option, run, timeout_option

if TYPE_CHECKING:
    from kubefort.model.cluster import RunMode


@click.command(epilog=example("kfctl convert --component etcd --to systemd --dry-run"))
@click.option(
    "--component",
    "components",
    type=Names(),
    required=True,
    metavar="NAME,...",
    help=f"{', '.join(components_of('control-plane'))}; all: those of the control plane, all but {PROXY}.",
)
@click.option("--to", type=click.Choice(RUN_MODES), required=True, help="How they shall run.")
@click.option(
    "--host", "hosts", multiple=True, help="Only on this host; may be repeated. Without: on all, and later ones."
)
@timeout_option("60m")
@mutating()
@output_option
@click.pass_context
def command(
    context: click.Context,
    components: tuple[str, ...],
    to: RunMode,
    hosts: tuple[str, ...],
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Change how components run, one host after the other, while the cluster works on.

    What was converted can be converted back the same way. etcd keeps its data.
    """
    from kubefort.model.operation import ConvertArguments

    from kfctl.actions.operation import perform

    run(perform(config_of(context), "convert", ConvertArguments(components, to, hosts), timeout, dry_run, output))
