"""kfctl restore: find out what the cluster has lost, and restore it."""

from pathlib import Path

import click

from kfctl.cli.options import (
    Names,
    Output,
    ignore_option,
    mutating,
    output_option,
    timeout_option,
)
from kfctl.cli.source_options import Sources, source_options
lazy from kfctl.actions.recovery.restore import RestoreCommand
lazy from kfctl.actions.recovery.restore_cluster import RestoreOptions
lazy from kfctl.actions.recovery.restore_decision import RestoreChoices


@click.command()
@click.argument("source", metavar="[BACKUP]", required=False, default="")
@click.option(
    "--lost",
    type=Names(),
    multiple=True,
    metavar="HOST,...",
    help="Hosts that will not return. The restore continues without their data, so keep them powered off.",
)
@click.option(
    "--snapshot",
    default="",
    metavar="NAME",
    help="Return etcd to this snapshot, and lose every later change. See `kfctl etcd snapshot list`.",
)
@click.option(
    "--from-host",
    default="",
    metavar="HOST",
    help="Restore etcd from the data on this host, instead of from the member with the newest data. With "
    "--snapshot, restore the snapshot on this host first.",
)
@click.option(
    "--discard-current-data",
    "discard",
    is_flag=True,
    help="Allow --snapshot or --from-host to replace the data of an etcd that still works.",
)
@click.option(
    "--sync",
    default="",
    metavar="HOST",
    help="Restore nothing, and only reset this host's configuration to what the coordinator has stored. Use this "
    "if the host has newer changes than a restored coordinator.",
)
@click.option(
    "--bundle",
    type=click.Path(path_type=Path),
    multiple=True,
    metavar="DIR",
    help="Directory with the bundle that the cluster was running. A new host downloads it otherwise. Can be repeated.",
)
@click.option(
    "--identity",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="File with the age private key, for a backup that is encrypted to a public key.",
)
@click.option(
    "--ca-cert-hash",
    default="",
    metavar="HASH",
    help="Accept only a backup of the cluster with this hash, from `kfctl backup` or a join command.",
)
@click.option(
    "--allow-unverified-backup",
    "allow_unverified",
    is_flag=True,
    help="With --yes, restore a backup even if its origin cannot be verified. The author of the file gets full "
    "control of the cluster.",
)
@click.option(
    "--advertise-address",
    "address",
    default="",
    metavar="ADDRESS",
    help="IP address at which the other hosts reach this host. Detected automatically by default.",
)
@click.option("--vip", default="", metavar="ADDRESS", help="New virtual IP, if this host is on another network.")
@click.option(
    "--endpoint",
    default="",
    metavar="HOST:PORT",
    help="New address of the Kubernetes API, if your load balancer has changed.",
)
@click.option(
    "--service-addresses",
    default="",
    metavar="RANGE[,RANGE]",
    help="New addresses for Services of type LoadBalancer, if this host is on another network.",
)
@click.option(
    "--s3-endpoint",
    default="https://s3.amazonaws.com",
    envvar="AWS_ENDPOINT_URL",
    show_default=True,
    show_envvar=True,
    metavar="URL",
    help="URL of the S3-compatible store.",
)
@source_options
@ignore_option
@timeout_option("60m")
@mutating(
    yes="Skip the confirmation prompts. If the restore needs --lost, --sync or --snapshot, you must still pass "
    "that flag.",
    dry_run="Print what was found, the next step and what it would lose, without changing anything.",
)
@output_option
@click.pass_obj
def command(
    config: Path,
    *,
    source: str,
    lost: tuple[tuple[str, ...], ...],
    snapshot: str,
    from_host: str,
    discard: bool,
    sync: str,
    bundle: tuple[Path, ...],
    identity: Path | None,
    ca_cert_hash: str,
    allow_unverified: bool,
    address: str,
    vip: str,
    endpoint: str,
    service_addresses: str,
    s3_endpoint: str,
    sources: Sources,
    ignored: tuple[str, ...],
    timeout: float,
    yes: bool,
    dry_run: bool,
    output: Output,
) -> None:
    """Find out what the cluster has lost, and restore it.

    Run this command as root on a surviving control-plane host or, if there is none, on a new host. Before each step, it
    prints what it found, what it will do and what that loses, and asks you to confirm. If the control plane needs no
    restore, it changes nothing. If it fails or is interrupted, run it again to continue. It cannot tell whether
    Kubernetes objects were deleted; to get those back, name a snapshot.

    \b
    What is lost               What the command does
    etcd's quorum              Restores etcd from the newest surviving member.
    All etcd data              Restores the snapshot that you name.
    The coordinators' leader   Runs one coordinator from this host's copy.
    The only coordinator       Restores it from BACKUP, and keeps etcd's data.
    Every control-plane host   Restores the cluster from BACKUP on this host.

    The command never assumes that an unreachable host is lost. Try to power the host on first, because etcd then
    recovers without losing data. If it can never return, keep it powered off and name it with --lost.

    BACKUP is a file from `kfctl backup`, or s3://BUCKET/PREFIX for the newest backup there. It is used only if no
    coordinator state has survived. kfctl prompts for its passphrase unless you set KUBEFORT_PASSPHRASE or pass
    --identity. The keys for S3 come from AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN, or else from
    the file AWS_SHARED_CREDENTIALS_FILE, by default ~/.aws/credentials.

    Anyone can encrypt a file to a public key. kfctl therefore verifies such a backup with --ca-cert-hash, or with the
    CA that this host trusts. If it has neither, it warns and asks. With --yes, it refuses the backup unless you also
    pass --allow-unverified-backup.

    Restoring a backup gives access back to the operators and hosts that you revoked after it was saved. If a prompt
    lists one, answer no, revoke it, and run the command again. Pods keep running during a restore, but the Kubernetes
    API stops while etcd is restored.

    \b
    Examples:
      # Find out what is lost
      kfctl restore --dry-run
      # Go on without two of three control-plane hosts
      kfctl restore --lost cp2,cp3
      # Restore without the coordinator's host, or on a new host
      kfctl restore /root/backup.tar --bundle /root/bundle --lost cp1
      # Restore the newest scheduled backup
      kfctl restore s3://backups/prod --identity /root/key.txt --ca-cert-hash sha256:1f2e... --lost cp1
      # Undo an accidental deletion
      kfctl restore --snapshot etcd-20261222T060000Z --discard-current-data
    """
    if discard and not (snapshot or from_host):
        raise click.UsageError("--discard-current-data needs --snapshot or --from-host")
    if sync and (snapshot or from_host):
        raise click.UsageError("--sync cannot be used with --snapshot or --from-host")
    if source and not source.startswith("s3://"):
        source = str(Path(source).resolve())
    service_ranges = service_addresses.split(",") if service_addresses else []
    trusted_hashes = (ca_cert_hash.lower(),) if ca_cert_hash else ()
    options = RestoreOptions(
        operator_config=config,
        source=source,
        bundles=tuple(directory.absolute() for directory in bundle),
        identity=identity,
        address=address,
        vip=vip,
        endpoint=endpoint,
        service_addresses=tuple(text.strip() for text in service_ranges),
        s3_endpoint=s3_endpoint,
        ignored=ignored,
        ca_cert_hashes=trusted_hashes,
        allow_unverified=allow_unverified,
    )
    # --lost can be repeated, and each value is a list of names.
    lost_hosts = tuple(name for names in lost for name in names)
    has_new_addresses = bool(vip or endpoint or service_addresses)
    choices = RestoreChoices(
        backup=options.source or None,
        lost=lost_hosts,
        snapshot=snapshot or None,
        from_host=from_host or None,
        discard=discard,
        sync=sync or None,
        new_addresses=has_new_addresses,
        yes=yes,
    )
    RestoreCommand(choices, options, sources, timeout, output, yes=yes, dry_run=dry_run).run()
