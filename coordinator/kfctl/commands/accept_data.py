"""kfctl accept-data: go on with a replaced disk, or with the older data that etcd has come back with."""

from pathlib import Path

import click
lazy from kubefort.model.operations.etcd_operation import AcceptEtcdDataArguments

from kfctl.cli.options import (
    SKIP_PROMPT,
    Output,
    confirm,
    operation_options,
    run,
)
lazy from kfctl.actions.hosts.accept_data import accept_disks
lazy from kfctl.actions.operation import perform


@click.command()
@click.argument("host", required=False)
@click.option(
    "--etcd",
    is_flag=True,
    help="Keep the data that etcd has now, although it is older than before or comes from another cluster.",
)
@operation_options("10m", yes=SKIP_PROMPT)
@click.pass_obj
def command(
    config: Path, *, host: str | None, etcd: bool, timeout: float, yes: bool, dry_run: bool, output: Output
) -> None:
    """Accept that data is lost, and go on without it.

    While a disk that held the data of etcd, the kubelet, containerd or Kubefort is missing, the services that use it
    wait, and `kfctl doctor` names the mount. If the disk is only late, mount it: you do not need this command.

    If you have replaced the disk, mount the new one and run this command. HOST then starts with what its directories
    hold now. An etcd member without data is rebuilt from the other members. The command deletes nothing.

    If the missing disk also keeps the agent or the coordinator from starting, run the command as root on HOST.

    If `kfctl doctor` says that etcd has gone back to older data, or has another cluster's, pass --etcd instead of HOST.
    The kubelets then restart. Scheduled snapshots continue with that data, and in time replace the earlier snapshots.

    \b
    Examples:
      # Show what is missing on cp2
      kfctl accept-data cp2 --dry-run
      # Go on with the new disk of cp2
      kfctl accept-data cp2
      # Keep the data that etcd has now
      kfctl accept-data --etcd
    """
    if (host and etcd) or (not host and not etcd):
        raise click.UsageError("specify either HOST or --etcd")
    ask = None if yes or dry_run else confirm
    if host:
        run(accept_disks(config, host, timeout, output, dry_run=dry_run, ask=ask))
    else:
        run(perform(config, "accept-etcd-data", AcceptEtcdDataArguments(), timeout, output, dry_run=dry_run, ask=ask))
