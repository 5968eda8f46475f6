"""kfctl shutdown: stop the whole cluster before the power goes."""

from pathlib import Path

import click
lazy from kubefort.model.hosts.cluster_shutdown import countdown

from kfctl.cli.options import (
    DURATION,
    SKIP_PROMPT,
    Output,
    confirm,
    mutating,
    output_option,
    run,
)
lazy from kfctl.actions.hosts import shutdown


@click.command()
@click.option(
    "--deadline",
    type=DURATION,
    default="5m",
    show_default=True,
    help="Time limit for the whole shutdown, from 30s to 1h. Steps that take too long are cut short.",
)
@mutating(yes=SKIP_PROMPT)
@output_option
@click.pass_obj
def command(config: Path, *, deadline: float, yes: bool, dry_run: bool, output: Output) -> None:
    """Stop the whole cluster and power off every host.

    The command saves an etcd snapshot, stops the pods in tiers from the lowest priority to the highest, stops the
    control plane, and powers the hosts off. The volumes of each tier are unmounted before the next tier stops. No node
    is drained or fenced. A host that loses contact stops itself by the deadline.

    A shutdown cannot be cancelled. Running the command again shows its progress, and can bring the deadline forward.
    After power-on, the cluster and any interrupted operation continue by themselves.

    If etcd has no quorum and the cluster has several coordinators, run the command as root on a control-plane host.

    \b
    Examples:
      # Show the steps, and by when each one ends
      kfctl shutdown --deadline 4m --dry-run
      # Shut down from the software of a UPS
      kfctl shutdown --deadline 4m --yes
    """
    countdown(total_s=deadline, left_s=deadline)  # raises InvalidInput for a deadline out of range, before the prompt
    if dry_run:
        run(shutdown.preview(config, deadline, output))
        return
    if not yes:
        confirm("Stop all applications and power off every host of the cluster? This cannot be cancelled.")
    run(shutdown.shut_down(config, deadline, output))
