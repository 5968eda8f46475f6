"""kfctl backup: save the whole cluster in one encrypted file."""

from pathlib import Path

import click

from kfctl.cli.options import Output, mutating, output_option, run
lazy from kfctl.actions.recovery.backup import save


@click.command()
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@click.option(
    "--recipient",
    multiple=True,
    metavar="PUBLIC_KEY",
    help="Encrypt to this age public key (age1...) instead of a passphrase. Can be repeated.",
)
@mutating()
@output_option
@click.pass_obj
def command(config: Path, *, file: Path, recipient: tuple[str, ...], dry_run: bool, output: Output) -> None:
    """Save an encrypted backup of the cluster.

    Run this command as root on a host that runs a coordinator: with three, on any control-plane host. The cluster keeps
    running. kfctl prompts for a passphrase unless you set KUBEFORT_PASSPHRASE or pass --recipient.

    FILE contains a new, verified etcd snapshot, the coordinator state, the CAs and all keys. It does not contain the
    bundle or the data in persistent volumes. Anyone who can decrypt it has full control of the cluster. Store it on
    another machine. To use it, run `kfctl restore`.

    If etcd is down, the backup gets the newest earlier snapshot instead, with a warning, and does not replace an
    existing FILE. For scheduled backups, set etcdSnapshots.recipients in cluster.yaml.

    \b
    Examples:
      # Save a backup that is protected by a passphrase
      kfctl backup /root/backup.tar
      # Encrypt the backup to a key from age-keygen
      kfctl backup /root/backup.tar --recipient age1...
    """
    run(save(config, file, recipient, output, dry_run=dry_run))
