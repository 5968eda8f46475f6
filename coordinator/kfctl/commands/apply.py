"""kfctl apply: apply a changed cluster.yaml to a running cluster."""

from __future__ import annotations

from pathlib import Path

import click

from kfctl.cli.options import Output, config_of, mutating, output_option, run, timeout_option


@click.command()
@click.option(
    "-f", "--file", type=click.Path(path_type=Path), required=True, metavar="FILE", help="The cluster.yaml to apply."
)
@click.option(
    "--remove-pod-network", is_flag=True, help="Allow the removal of the add-on that provides the pod network."
)
@click.option(
    "--skip-delete-hooks",
    multiple=True,
    metavar="ADDON",
    help="Remove this add-on without running its chart's delete hooks. Can be repeated.",
)
@timeout_option("60m")
@mutating()
@output_option
@click.pass_context
def command(
    context: click.Context,
    file: Path,
    remove_pod_network: bool,
    skip_delete_hooks: tuple[str, ...],
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Apply a changed cluster.yaml to the running cluster.

    Changes roll out to one host at a time. You can change run modes, component settings, node labels and taints, the
    names in the API server certificate, the load balancer, the etcd snapshot settings and the coordinator's store.
    Files that need no restart go to all hosts at once. Add-ons are installed, changed and removed last.

    Settings that the file omits keep their current values. If the file changes an immutable setting, the command fails
    before it changes anything.

    The coordinator queues the operations that the file needs, and continues if you close kfctl. To follow them again,
    run the same command or `kfctl operation watch`. If one stops, the rest stay queued until you resume it.

    \b
    Examples:
      # Preview the changes
      kfctl apply -f cluster.yaml --dry-run
      # Apply the changes
      kfctl apply -f cluster.yaml
    """
    from kfctl.actions.apply import Consent, apply, show

    config, consent = config_of(context), Consent(remove_pod_network, skip_delete_hooks)
    if dry_run:
        run(show(config, file, output, consent))
    else:
        run(apply(config, file, timeout, output, consent))
