"""kfctl convert: components change how they run."""

from __future__ import annotations

import click
from kubefort.kubeadm.names import PROXY, RUN_MODES, components_of

from kfctl.cli.options import Names, Output, config_of, example, mutating, output_option, run, timeout_option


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
    to: str,
    hosts: tuple[str, ...],
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Change how components run, one host after the other, while the cluster works on.

    What was converted can be converted back the same way. etcd keeps its data.
    """
    from kfctl.actions.converting import already, arguments
    from kfctl.actions.operation import perform
    from kfctl.api.client import ask
    from kfctl.output.progress import reporter

    config = config_of(context)
    overview = ask(config, lambda client: client.overview())
    wanted = arguments(overview, components, to, hosts)
    if already(wanted, overview):
        what, where = ", ".join(wanted.components), ", ".join(wanted.hosts)
        text = f"Run mode of {what} on {where} is {to} already: nothing is to be changed."
        reporter(output).result(text, status="unchanged")
        return
    run(perform(config, "convert", wanted, timeout, dry_run, output))
