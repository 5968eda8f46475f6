"""kfctl etcd: maintain etcd and manage its snapshots."""

from pathlib import Path

import click
lazy from kubefort.model.operations.etcd_operation import (
    DeleteSnapshotArguments,
    FetchSnapshotArguments,
    RebuildEtcdArguments,
    SnapshotArguments,
    VerifySnapshotArguments,
)

from kfctl.cli.options import (
    SKIP_PROMPT,
    Output,
    Size,
    confirm,
    operation_options,
    output_option,
    run,
)
lazy from kfctl.actions.operation import perform
lazy from kfctl.actions.recovery.full_etcd import QuotaRaise
lazy from kfctl.actions.recovery.leaderless import defragment, snapshots
lazy from kfctl.api.client import connect
lazy from kfctl.local import staging
lazy from kfctl.output.formatting import clock, columns, echo_json, size


@click.group()
def command() -> None:
    """Maintain etcd and manage its snapshots.

    If one member is broken and etcd still has quorum, use `kfctl etcd rebuild`. If etcd has permanently lost quorum,
    use `kfctl restore`.
    """


@command.command()
@click.argument("host")
@click.option("--force", is_flag=True, help="Rebuild the member even if it reports that it is healthy.")
@operation_options("20m")
@click.pass_obj
def rebuild(config: Path, *, host: str, force: bool, timeout: float, dry_run: bool, output: Output) -> None:
    """Rebuild an etcd member from the other members.

    The member on HOST is removed from the etcd cluster and joins again with an empty data directory. Its old data is
    kept on HOST in /var/lib/etcd/member.before-*.

    The other members must have quorum. If they do not, the command changes nothing; see `kfctl restore`. The
    coordinator rebuilds a member automatically if it detects that the member's data is lost or corrupt.

    \b
    Examples:
      # Rebuild the member on cp2
      kfctl etcd rebuild cp2
    """
    run(perform(config, "rebuild-etcd", RebuildEtcdArguments(host, force), timeout, output, dry_run=dry_run))


@command.command()
@click.option(
    "--quota",
    type=Size(),
    help="First raise the quota of etcd's database to this size, such as 4Gi. Requires root on a control-plane host.",
)
@operation_options("60m")
@click.pass_obj
def defrag(config: Path, *, quota: int | None, timeout: float, dry_run: bool, output: Output) -> None:
    """Compact and defragment etcd to free disk space.

    The command discards old revisions, defragments one member at a time, and clears the NOSPACE alarm. Current data is
    not affected.

    Kubefort does this automatically when etcd raises the NOSPACE alarm. If etcd is full and stores the coordinator
    state, the command waits until the coordinators have freed enough space to elect a leader.

    If the current objects fill etcd, use --quota; `kfctl doctor` suggests a size. The command then checks the disk of
    every member, restarts one member at a time with the new quota, and records it in the cluster's settings. If no
    coordinator can lead, this host runs the only one until etcd works again, which aborts running operations.

    \b
    Examples:
      # Defragment all members
      kfctl etcd defrag
      # Make space in an etcd that is full of current objects
      kfctl etcd defrag --quota 4Gi
    """
    if quota is None:
        run(defragment(config, timeout, output, dry_run=dry_run))
    else:
        run(QuotaRaise(config, quota, timeout, output, dry_run=dry_run).run())


@command.group()
def snapshot() -> None:
    """Manage etcd snapshots.

    By default, the coordinator saves a snapshot every 6 hours and keeps the latest 12. To change this, set
    etcdSnapshots in cluster.yaml.

    Snapshots are encrypted with a key that belongs to the coordinator. To survive the loss of all control-plane hosts,
    you need a backup: run `kfctl backup`, or set etcdSnapshots.recipients, which makes every snapshot a backup."""


@snapshot.command()
@click.argument("name", required=False, default="")
@operation_options("30m")
@click.pass_obj
def save(config: Path, *, name: str, timeout: float, dry_run: bool, output: Output) -> None:
    """Save and verify an etcd snapshot.

    The snapshot is verified with a test restore, encrypted, and copied to every control-plane host. It is also uploaded
    to S3 if cluster.yaml configures a bucket. If that upload fails, the command fails, and the hosts keep the snapshot.

    A snapshot with a NAME is kept until you delete it; you can have up to 20. A snapshot without a NAME is called
    manual-TIME, and the latest 12 of those are kept. Neither kind counts towards the number of scheduled snapshots that
    are kept.

    \b
    Examples:
      # Save a snapshot and keep it
      kfctl etcd snapshot save before-migration
    """
    run(perform(config, "etcd-snapshot", SnapshotArguments(name), timeout, output, dry_run=dry_run))


@snapshot.command()
@click.argument("source", metavar="[FILE]", required=False, default="")
@click.argument("name", required=False, default="")
@click.option("--from-s3", is_flag=True, help="Download the snapshot from the cluster's S3 store. Omit FILE.")
@operation_options("60m", dry_run="Print what would be done. With --from-s3, also list the snapshots in S3.")
@click.pass_obj
def add(config: Path, *, source: str, name: str, from_s3: bool, timeout: float, dry_run: bool, output: Output) -> None:
    """Import an etcd snapshot from a file or from S3.

    FILE can be a snapshot or a backup of this cluster, or a file from
    `etcdctl snapshot save`. NAME is the name to store it under. Without NAME, a snapshot that Kubefort saved keeps its
    name, and any other is called added-TIME. An imported snapshot is kept until you delete it.

    With --from-s3, the coordinator downloads the snapshot NAME, or the latest one if you omit NAME.

    This command does not change the data in etcd. To restore the snapshot, run `kfctl restore --snapshot NAME`.

    \b
    Examples:
      # Import a snapshot that you kept on another machine
      kfctl etcd snapshot add /root/etcd-20261222T060000Z.tar
      # List the snapshots in S3
      kfctl etcd snapshot add --from-s3 --dry-run
      # Download one of them
      kfctl etcd snapshot add --from-s3 etcd-20261222T060000Z
    """
    # With --from-s3 there is no FILE, so click puts NAME into `source`, and `name` stays empty.
    has_both_file_and_s3 = from_s3 and bool(name)
    has_neither_file_nor_s3 = not from_s3 and not source
    if has_both_file_and_s3 or has_neither_file_nor_s3:
        raise click.UsageError("specify either FILE or --from-s3")
    file = Path(source).resolve()
    if from_s3:
        name_in_s3 = source
        run(
            perform(config, "etcd-snapshot-fetch", FetchSnapshotArguments(name_in_s3), timeout, output, dry_run=dry_run)
        )
        return

    async def send() -> None:
        async with (
            connect(config) as client,
            staging.readable(client, file.parent, [file.name], keep_on_error=not dry_run) as directory,
        ):
            arguments = SnapshotArguments(name, str(directory / file.name))
            await perform(config, "etcd-snapshot", arguments, timeout, output, dry_run=dry_run)

    run(send())


@snapshot.command("list")
@output_option
@click.pass_obj
def list_snapshots(config: Path, output: Output) -> None:
    """List etcd snapshots, oldest first.

    The VERIFIED column shows when a snapshot last passed a test restore. It shows "no" if the file is damaged, or is
    not on the coordinator's host. Import another copy of such a snapshot with `kfctl etcd snapshot add`.
    The BACKUP column shows whether `kfctl restore` accepts the file.

    \b
    Examples:
      # List all snapshots
      kfctl etcd snapshot list
    """
    records = run(snapshots(config))
    if output == "json":
        echo_json(records)
        return
    rows = [("SNAPSHOT", "CREATED", "VERIFIED", "KUBERNETES", "KEYS", "REVISION", "SIZE", "IN S3", "BACKUP")]
    for record in records:
        verified = clock(record.verified) if record.verified else "no"
        rows.append(
            (
                record.name,
                clock(record.created),
                verified,
                record.kubernetes_version or "unknown",
                str(record.keys),
                str(record.revision),
                size(record.size),
                "yes" if record.uploaded else "no",
                "yes" if record.backup else "no",
            )
        )
    click.echo(columns(rows))


@snapshot.command()
@click.argument("name")
@operation_options("30m")
@click.pass_obj
def verify(config: Path, *, name: str, timeout: float, dry_run: bool, output: Output) -> None:
    """Verify an etcd snapshot with a test restore.

    The command tests the coordinator's copy of the snapshot NAME. It does not affect the running etcd cluster.

    \b
    Examples:
      # Verify a snapshot
      kfctl etcd snapshot verify before-migration
    """
    run(perform(config, "etcd-snapshot-verify", VerifySnapshotArguments(name), timeout, output, dry_run=dry_run))


@snapshot.command()
@click.argument("name")
@operation_options("30m", yes=SKIP_PROMPT)
@click.pass_obj
def delete(config: Path, *, name: str, yes: bool, timeout: float, dry_run: bool, output: Output) -> None:
    """Delete an etcd snapshot.

    The snapshot NAME is permanently deleted from the coordinator, from every control-plane host and from S3.

    \b
    Examples:
      # Delete a snapshot
      kfctl etcd snapshot delete before-migration
    """
    if not yes and not dry_run:
        confirm(f"Permanently delete all copies of snapshot {name}?")
    run(perform(config, "etcd-snapshot-delete", DeleteSnapshotArguments(name), timeout, output, dry_run=dry_run))
