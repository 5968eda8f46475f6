"""kfctl backup: save the whole cluster in one encrypted file."""

from pathlib import Path

import click

from kfctl.cli.options import Output, mutating, output_option, run
lazy from kfctl.actions.recovery.backup import BackupRequest, save


@click.command()
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@click.option(
    "--recipient",
    multiple=True,
    metavar="PUBLIC_KEY",
    help="Encrypt to this age public key (age1...) instead of a passphrase. Can be repeated.",
)
@click.option(
    "--allow-missing-etcd-data",
    is_flag=True,
    help="Save the backup even if etcd is down and there is no earlier snapshot. It can then restore only the "
    "coordinator.",
)
@mutating()
@output_option
@click.pass_obj
def command(
    config: Path,
    *,
    file: Path,
    recipient: tuple[str, ...],
    allow_missing_etcd_data: bool,
    dry_run: bool,
    output: Output,
) -> None:
    """Save an encrypted backup of the cluster.

    Run this command as an admin on any machine, or as root on a host that runs a coordinator. The cluster keeps
    running. kfctl prompts for a passphrase unless you set KUBEFORT_PASSPHRASE or pass --recipient.

    FILE contains a new, verified etcd snapshot, the coordinator state, the CAs and all keys. It does not contain the
    bundle or the data in persistent volumes. Anyone who can decrypt it has full control of the cluster. Store it
    outside the cluster. To use it, run `kfctl restore`.

    An existing FILE is replaced only if it is a backup of the same cluster. If etcd is down, the backup gets the newest
    earlier snapshot instead, with a warning, and replaces no FILE. Without any snapshot, the command fails. For
    scheduled backups, set etcdSnapshots.recipients in cluster.yaml.

    \b
    Examples:
      # Save a backup that is protected by a passphrase
      kfctl backup backup.tar
      # Encrypt the backup to a key from age-keygen
      kfctl backup backup.tar --recipient age1...
    """
    run(save(config, BackupRequest(file, recipient, allow_missing_etcd_data), output, dry_run=dry_run))
