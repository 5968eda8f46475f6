"""kfctl hand-back: leave the cluster running without Kubefort, for kubeadm."""

from pathlib import Path

import click

from kfctl.cli.options import SKIP_PROMPT, Output, operation_options, run
lazy from kfctl.actions.adoption.hand_back import hand_back


@click.command()
@operation_options("1h", yes=SKIP_PROMPT, dry_run="Print the steps, and what ends, without changing anything.")
@click.pass_obj
def command(config: Path, *, yes: bool, timeout: float, dry_run: bool, output: Output) -> None:
    """Leave the cluster running without Kubefort, for kubeadm.

    This is the reverse of `kfctl adopt`. No pod restarts. The virtual IP goes to keepalived, which you install first,
    and the routes and settings of each host go to ordinary files. You can then remove the package from every host.

    The command lists what ends, such as snapshots and the renewal of certificates, and what replaces it. It refuses a
    cluster in which traffic would break, and says what to change. If it is interrupted, run it again.

    \b
    Examples:
      # Show what must change first, or else what ends
      kfctl hand-back --dry-run
      # Hand the cluster back
      kfctl hand-back
    """
    run(hand_back(config, timeout, output, yes=yes, dry_run=dry_run))
