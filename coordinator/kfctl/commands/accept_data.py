"""kfctl accept-data: go on with a replaced disk."""

from __future__ import annotations

import click

from kfctl.cli.options import SKIP_PROMPT, Output, config_of, confirm, mutating, output_option, run, timeout_option


@click.command()
@click.argument("host")
@timeout_option("10m")
@mutating(yes=SKIP_PROMPT)
@output_option
@click.pass_context
def command(context: click.Context, host: str, timeout: float, yes: bool, dry_run: bool, output: Output) -> None:
    """Accept that data is lost, and go on without it.

    While a disk that held the data of etcd, the kubelet, containerd or Kubefort is missing, the services that use it
    wait, and `kfctl doctor` names the mount. If the disk is only late, mount it: you do not need this command.

    If you have replaced the disk, mount the new one and run this command. HOST then starts with what its directories
    hold now. An etcd member without data is rebuilt from the other members. The command deletes nothing.

    If the agent or the coordinator is waiting too, run the command as root on HOST.

    \b
    Examples:
      # Show what is missing on cp2
      kfctl accept-data cp2 --dry-run
      # Go on with the new disk of cp2
      kfctl accept-data cp2
    """
    from kfctl.actions.accept_data import accept_disks

    ask = None if yes or dry_run else confirm
    run(accept_disks(config_of(context), host, timeout, dry_run, output, ask))
