"""kfctl etcd: what its members need; copies of its data, and the way back to them."""

from __future__ import annotations

from pathlib import Path

import click

from kfctl.cli.options import (
    SKIP_PROMPT,
    Output,
    config_of,
    confirm,
    example,
    mutating,
    output_option,
    run,
    timeout_option,
)


@click.group()
def command() -> None:
    """etcd: rebuild, defragment, snapshot, restore."""


@command.command(epilog=example("kfctl etcd rebuild cp2"))
@click.argument("host")
@click.option("--force", is_flag=True, help="Also a member that is well, because its data are wrong.")
@timeout_option("20m")
@mutating()
@output_option
@click.pass_context
def rebuild(context: click.Context, host: str, force: bool, timeout: float, dry_run: bool, output: Output) -> None:
    """Let the etcd member of HOST begin anew, with the data of the others.

    Its old data are kept on HOST, in /var/lib/etcd/member.before-*. A member whose data are lost is rebuilt by itself,
    while the others have the quorum; without a quorum nothing is touched.
    """
    from kubefort.model.operation import RebuildEtcdArguments

    from kfctl.actions.operation import perform

    run(perform(config_of(context), "rebuild-etcd", RebuildEtcdArguments(host, force), timeout, dry_run, output))


@command.command(epilog=example("kfctl etcd defrag"))
@timeout_option("60m")
@mutating()
@output_option
@click.pass_context
def defrag(context: click.Context, timeout: float, dry_run: bool, output: Output) -> None:
    """Let etcd forget old revisions, and give the space back, one member at a time.

    It also ends the alarm NOSPACE, with which etcd takes no more data; where that is raised, it is done by itself.
    """
    from kubefort.model.operation import DefragmentEtcdArguments

    from kfctl.actions.operation import perform

    run(perform(config_of(context), "defragment-etcd", DefragmentEtcdArguments(), timeout, dry_run, output))


@command.group()
def snapshot() -> None:
    """Copies of etcd's data: save, add, fetch, list, verify, delete. One is saved automatically every few hours."""


@snapshot.command(epilog=example("kfctl etcd snapshot save before-the-big-change"))
@click.argument("name", required=False, default="")
@timeout_option("30m")
@mutating()
@output_option
@click.pass_context
def save(context: click.Context, name: str, timeout: float, dry_run: bool, output: Output) -> None:
    """Copy etcd's data, restore the copy in a test, encrypt it, and bring it to every control-plane host.

    A snapshot with a NAME is kept until you delete it. One without expires like the automatic ones.
    """
    from kubefort.model.operation import SnapshotArguments

    from kfctl.actions.operation import perform

    run(perform(config_of(context), "etcd-snapshot", SnapshotArguments(name), timeout, dry_run, output))


@snapshot.command(epilog=example("kfctl etcd snapshot add /root/etcd-20261222T060000Z.db.gz.age"))
@click.argument("file", type=click.Path(path_type=Path))
@click.argument("name", required=False, default="")
@timeout_option("30m")
@mutating()
@output_option
@click.pass_context
def add(context: click.Context, file: Path, name: str, timeout: float, dry_run: bool, output: Output) -> None:
    """Take a snapshot from FILE on the coordinator's host: a copy of one of ours, or one that etcdctl saved."""
    from kubefort.model.operation import SnapshotArguments

    from kfctl.actions.operation import perform

    arguments = SnapshotArguments(name, str(file.absolute()))
    run(perform(config_of(context), "etcd-snapshot", arguments, timeout, dry_run, output))


@snapshot.command(epilog=example("kfctl etcd snapshot fetch etcd-20261222T060000Z"))
@click.argument("name", required=False, default="")
@timeout_option("60m")
@mutating()
@output_option
@click.pass_context
def fetch(context: click.Context, name: str, timeout: float, dry_run: bool, output: Output) -> None:
    """Take the snapshot NAME, or the newest, back from the S3 store. --dry-run lists what is there."""
    from kubefort.model.operation import FetchSnapshotArguments

    from kfctl.actions.operation import perform

    run(perform(config_of(context), "etcd-snapshot-fetch", FetchSnapshotArguments(name), timeout, dry_run, output))


@snapshot.command("list", epilog=example("kfctl etcd snapshot list"))
@output_option
@click.pass_context
def list_snapshots(context: click.Context, output: Output) -> None:
    """All snapshots, the oldest first. One that was not restored in a test, or could not be, does not count."""
    from kfctl.api.client import ask
    from kfctl.output.formatting import clock, columns, echo_json, size

    overview = ask(config_of(context), lambda client: client.overview())
    if output == "json":
        echo_json(overview.snapshots)
        return
    rows = [("SNAPSHOT", "TAKEN", "RESTORED IN A TEST", "KUBERNETES", "KEYS", "REVISION", "SIZE", "IN S3")]
    for each in overview.snapshots:
        checked = clock(each.checked) if each.checked else "no: verify it again"
        numbers = (str(each.keys), str(each.revision), size(each.size))
        rows.append(
            (each.name, clock(each.taken), checked, each.kubernetes_version, *numbers, "yes" if each.uploaded else "no")
        )
    click.echo(columns(rows))


@snapshot.command(epilog=example("kfctl etcd snapshot verify before-the-big-change"))
@click.argument("name")
@timeout_option("30m")
@mutating()
@output_option
@click.pass_context
def verify(context: click.Context, name: str, timeout: float, dry_run: bool, output: Output) -> None:
    """Restore the snapshot NAME in a test once more, as the coordinator has it on its disk."""
    from kubefort.model.operation import VerifySnapshotArguments

    from kfctl.actions.operation import perform

    run(perform(config_of(context), "etcd-snapshot-verify", VerifySnapshotArguments(name), timeout, dry_run, output))


@snapshot.command(epilog=example("kfctl etcd snapshot delete before-the-big-change --yes"))
@click.argument("name")
@timeout_option("30m")
@mutating(yes=SKIP_PROMPT)
@output_option
@click.pass_context
def delete(context: click.Context, name: str, yes: bool, timeout: float, dry_run: bool, output: Output) -> None:
    """Delete the snapshot NAME from the coordinator, every control-plane host and the S3 store."""
    from kubefort.model.operation import DeleteSnapshotArguments

    from kfctl.actions.operation import perform

    if not yes and not dry_run:
        confirm(f"Delete every copy of the snapshot {name}?")
    run(perform(config_of(context), "etcd-snapshot-delete", DeleteSnapshotArguments(name), timeout, dry_run, output))


@command.command(epilog=example("kfctl etcd restore etcd-20261222T060000Z --dry-run"))
@click.argument("name", metavar="SNAPSHOT", required=False, default="")
@click.option("--from-host", default="", metavar="HOST", help="Not from a snapshot, but from the data that HOST has.")
@click.option("--host", default="", help="Where the first member is made; default: the first host that is there.")
@click.option("--discard-current-data", "discard", is_flag=True, help="Also where etcd works: what is newer is lost.")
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
    """Give the cluster its data back after etcd lost a majority of its members for good.

    All control planes that are connected stop, one begins with the data of SNAPSHOT, the others join it. Pods go on.
    The data that the hosts had stay in /var/lib/etcd/member.before-*.
    """
    from kubefort.model.operation import RestoreArguments

    from kfctl.actions.operation import perform

    if bool(name) == bool(from_host):
        raise click.UsageError("name a SNAPSHOT, or --from-host HOST")
    ask = None if yes or dry_run else confirm
    arguments = RestoreArguments(from_host or host, snapshot=name, discard=discard)
    click.echo("Checking which hosts are alive. This takes a few seconds.", err=True)
    run(perform(config_of(context), "etcd-restore", arguments, timeout, dry_run, output, ask))
