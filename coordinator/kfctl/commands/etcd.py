"""kfctl etcd: maintain, back up and restore etcd."""

from __future__ import annotations

from pathlib import Path

import click

from kfctl.cli.options import (
    SKIP_PROMPT,
    Output,
    config_of,
    confirm,
    mutating,
    output_option,
    run,
    timeout_option,
)


@click.group()
def command() -> None:
    """Maintain, back up and restore etcd.

    If one member is broken and etcd still has quorum, use `kfctl etcd rebuild`. If etcd has permanently lost quorum,
    use `kfctl etcd restore`.
    """


@command.command()
@click.argument("host")
@click.option("--force", is_flag=True, help="Rebuild the member even if it reports that it is healthy.")
@timeout_option("20m")
@mutating()
@output_option
@click.pass_context
def rebuild(context: click.Context, host: str, force: bool, timeout: float, dry_run: bool, output: Output) -> None:
    """Rebuild an etcd member from the other members.

    The member on HOST is removed from the etcd cluster and joins again with an empty data directory. Its old data is
    kept on HOST in /var/lib/etcd/member.before-*.

    The other members must have quorum. If they do not, the command changes nothing; see `kfctl etcd restore`. The
    coordinator rebuilds a member automatically if it detects that the member's data is lost or corrupt.

    \b
    Examples:
      # Rebuild the member on cp2
      kfctl etcd rebuild cp2
    """
    from kubefort.model.etcd_operation import RebuildEtcdArguments

    from kfctl.actions.operation import perform

    run(perform(config_of(context), "rebuild-etcd", RebuildEtcdArguments(host, force), timeout, dry_run, output))


@command.command()
@timeout_option("60m")
@mutating()
@output_option
@click.pass_context
def defrag(context: click.Context, timeout: float, dry_run: bool, output: Output) -> None:
    """Compact and defragment etcd to free disk space.

    The command discards old revisions, defragments one member at a time, and clears the NOSPACE alarm. Current data is
    not affected.

    Kubefort does this automatically when etcd raises the NOSPACE alarm. If etcd is full and stores the coordinator
    state, the command waits until the coordinators have freed enough space to elect a leader.

    \b
    Examples:
      # Defragment all members
      kfctl etcd defrag
    """
    from kfctl.actions.leaderless import defragment

    run(defragment(config_of(context), timeout, dry_run, output))


@command.group()
def snapshot() -> None:
    """Manage etcd snapshots.

    By default, the coordinator saves a snapshot every 6 hours and keeps the latest 12. To change this, set
    etcdSnapshots in cluster.yaml.

    Snapshots are encrypted with a key that belongs to the coordinator. To survive the loss of all control-plane
    hosts, you need a backup: run `kfctl backup`, or set etcdSnapshots.recipients, which makes every snapshot one.
    """


@snapshot.command()
@click.argument("name", required=False, default="")
@timeout_option("30m")
@mutating()
@output_option
@click.pass_context
def save(context: click.Context, name: str, timeout: float, dry_run: bool, output: Output) -> None:
    """Save and verify an etcd snapshot.

    The snapshot is verified with a test restore, encrypted, and copied to every control-plane host. It is also uploaded
    to S3 if cluster.yaml configures a bucket.

    A snapshot with a NAME is kept until you delete it; you can have up to 20. A snapshot without a NAME is called
    manual-TIME, and the latest 12 of those are kept. Neither kind expires a scheduled snapshot.

    \b
    Examples:
      # Save a snapshot and keep it
      kfctl etcd snapshot save before-migration
    """
    from kubefort.model.etcd_operation import SnapshotArguments

    from kfctl.actions.operation import perform

    run(perform(config_of(context), "etcd-snapshot", SnapshotArguments(name), timeout, dry_run, output))


@snapshot.command()
@click.argument("file", type=click.Path(path_type=Path))
@click.argument("name", required=False, default="")
@timeout_option("30m")
@mutating()
@output_option
@click.pass_context
def add(context: click.Context, file: Path, name: str, timeout: float, dry_run: bool, output: Output) -> None:
    """Import an etcd snapshot from a file.

    FILE can be a snapshot or a backup of this cluster, or a file from
    `etcdctl snapshot save`. NAME is the name to store it under. Without NAME, a snapshot that Kubefort saved keeps its
    name, and any other is called added-TIME. An imported snapshot is kept until you delete it.

    This command does not change the data in etcd. To restore the imported snapshot, run `kfctl etcd restore`.

    \b
    Examples:
      # Import a snapshot that you kept on another machine
      kfctl etcd snapshot add /root/etcd-20261222T060000Z.tar
    """
    from kubefort.model.etcd_operation import SnapshotArguments

    from kfctl.actions.operation import perform
    from kfctl.api.client import connect
    from kfctl.local import staging

    config, file = config_of(context), file.resolve()

    async def send() -> None:
        async with (
            connect(config) as client,
            staging.readable(client, file.parent, [file.name], keep_on_error=not dry_run) as directory,
        ):
            arguments = SnapshotArguments(name, str(directory / file.name))
            await perform(config, "etcd-snapshot", arguments, timeout, dry_run, output)

    run(send())


@snapshot.command()
@click.argument("name", required=False, default="")
@timeout_option("60m")
@mutating(dry_run="List the snapshots in S3 without downloading one.")
@output_option
@click.pass_context
def fetch(context: click.Context, name: str, timeout: float, dry_run: bool, output: Output) -> None:
    """Download an etcd snapshot from S3.

    The coordinator downloads the snapshot NAME, or the latest snapshot if you omit NAME. This command does not change
    the data in etcd. To restore the snapshot, run `kfctl etcd restore`.

    \b
    Examples:
      # List the snapshots in S3
      kfctl etcd snapshot fetch --dry-run
      # Download a snapshot
      kfctl etcd snapshot fetch etcd-20261222T060000Z
    """
    from kubefort.model.etcd_operation import FetchSnapshotArguments

    from kfctl.actions.operation import perform

    run(perform(config_of(context), "etcd-snapshot-fetch", FetchSnapshotArguments(name), timeout, dry_run, output))


@snapshot.command("list")
@output_option
@click.pass_context
def list_snapshots(context: click.Context, output: Output) -> None:
    """List etcd snapshots, oldest first.

    The VERIFIED column shows when a snapshot last passed a test restore. It shows "no" if the file is damaged, or is
    not on the coordinator's host. Import another copy of such a snapshot with `kfctl etcd snapshot add`.
    The BACKUP column shows whether `kfctl restore` accepts the file.

    \b
    Examples:
      # List all snapshots
      kfctl etcd snapshot list
    """
    from kfctl.actions.leaderless import snapshots
    from kfctl.output.formatting import clock, columns, echo_json, size

    found = run(snapshots(config_of(context)))
    if output == "json":
        echo_json(found)
        return
    rows = [("SNAPSHOT", "CREATED", "VERIFIED", "KUBERNETES", "KEYS", "REVISION", "SIZE", "IN S3", "BACKUP")]
    for each in found:
        checked = clock(each.verified) if each.verified else "no"
        numbers = (str(each.keys), str(each.revision), size(each.size))
        rows.append(
            (
                each.name,
                clock(each.created),
                checked,
                each.kubernetes_version or "unknown",
                *numbers,
                "yes" if each.uploaded else "no",
                "yes" if each.backup else "no",
            )
        )
    click.echo(columns(rows))


@snapshot.command()
@click.argument("name")
@timeout_option("30m")
@mutating()
@output_option
@click.pass_context
def verify(context: click.Context, name: str, timeout: float, dry_run: bool, output: Output) -> None:
    """Verify an etcd snapshot with a test restore.

    The command tests the coordinator's copy of the snapshot NAME. It does not affect the running etcd cluster.

    \b
    Examples:
      # Verify a snapshot
      kfctl etcd snapshot verify before-migration
    """
    from kubefort.model.etcd_operation import VerifySnapshotArguments

    from kfctl.actions.operation import perform

    run(perform(config_of(context), "etcd-snapshot-verify", VerifySnapshotArguments(name), timeout, dry_run, output))


@snapshot.command()
@click.argument("name")
@timeout_option("30m")
@mutating(yes=SKIP_PROMPT)
@output_option
@click.pass_context
def delete(context: click.Context, name: str, yes: bool, timeout: float, dry_run: bool, output: Output) -> None:
    """Delete an etcd snapshot.

    The snapshot NAME is permanently deleted from the coordinator, from every control-plane host and from S3.

    \b
    Examples:
      # Delete a snapshot
      kfctl etcd snapshot delete before-migration
    """
    from kubefort.model.etcd_operation import DeleteSnapshotArguments

    from kfctl.actions.operation import perform

    if not yes and not dry_run:
        confirm(f"Permanently delete all copies of snapshot {name}?")
    run(perform(config_of(context), "etcd-snapshot-delete", DeleteSnapshotArguments(name), timeout, dry_run, output))


@command.command()
@click.argument("name", metavar="[SNAPSHOT]", required=False, default="")
@click.option(
    "--from-host", default="", metavar="HOST", help="Restore from the etcd data on this host instead of a snapshot."
)
@click.option(
    "--host",
    default="",
    metavar="HOST",
    help="Control-plane host on which to restore SNAPSHOT first. Defaults to the first connected one.",
)
@click.option(
    "--discard-current-data",
    "discard",
    is_flag=True,
    help="Restore even though etcd has quorum. All data that is newer than the restored data is lost.",
)
@timeout_option("60m")
@mutating(yes=SKIP_PROMPT)
@output_option
@click.pass_context
def restore(
    context: click.Context,
    name: str,
    from_host: str,
    host: str,
    discard: bool,
    yes: bool,
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Restore etcd from a snapshot or a surviving member.

    Use this command if etcd has permanently lost quorum. If a majority of the control-plane hosts can be brought back,
    do that instead: etcd then recovers without losing data.

    Warning: restoring SNAPSHOT discards every change made to the cluster after the snapshot was taken. If a member
    survived, --from-host usually has newer data.

    Before you start:

    \b
    1. Power off the failed control-plane hosts, and keep them off until the
       restore finishes. Otherwise they could form a second cluster.
    2. If you run three coordinators and none is the leader, run this command
       as root on a surviving control-plane host. One coordinator does the
       restore, and the others start again when their hosts are back.
    3. If no control-plane host is left, use `kfctl restore` instead.

    One host first tests the restore. If that fails, nothing is stopped.

    The restore then stops etcd and the API server on every connected control-plane host. One host starts a new etcd
    cluster from the restored data, and the others join it. Then every kubelet restarts. Pods keep running, but the
    Kubernetes API is unavailable during the restore. Each host keeps its previous data in
    /var/lib/etcd/member.before-*.

    The coordinator does the work and continues if you close kfctl. To follow it again, run `kfctl operation watch`.

    \b
    Examples:
      # Find the snapshot to restore
      kfctl etcd snapshot list
      # Preview the restore and what would be lost
      kfctl etcd restore etcd-20261222T060000Z --dry-run
      # Restore from the snapshot
      kfctl etcd restore etcd-20261222T060000Z
      # Restore from the surviving member on cp2
      kfctl etcd restore --from-host cp2
    """
    from kubefort.model.etcd_operation import RestoreArguments

    from kfctl.actions import leaderless

    if bool(name) == bool(from_host):
        raise click.UsageError("specify either SNAPSHOT or --from-host HOST, but not both")
    ask = None if yes or dry_run else confirm
    arguments = RestoreArguments(from_host or host, snapshot=name, discard=discard)
    click.echo("Checking which hosts are reachable. This takes a few seconds.", err=True)
    run(leaderless.restore(config_of(context), arguments, timeout, dry_run, output, ask))
