"""kfctl coordinator: save it from the loss of its host."""

from __future__ import annotations

from pathlib import Path

import click
from kubefort.model.cluster import StoreKind

from kfctl.cli.options import Output, config_of, example, mutating, output_option, run, timeout_option


@click.group()
def command() -> None:
    """The coordinator itself: backup, restore, store, force-sync."""


@command.command(epilog=example("kfctl coordinator backup /root/coordinator.age"))
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@click.option("--recipient", default="", metavar="age1...", help="Encrypt to this public key, not with a passphrase.")
@mutating()
@output_option
def backup(file: Path, recipient: str, dry_run: bool, output: Output) -> None:
    """Save the coordinator's record, authorities and keys in FILE, encrypted; on its host, also while it works.

    The passphrase is asked for, or taken from KUBEFORT_PASSPHRASE. Keep FILE on another machine.
    """
    from kfctl.actions.coordinator import save

    run(save(file, recipient, dry_run, output))


@command.command(epilog=example("kfctl coordinator restore /root/coordinator.age"))
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@click.option("--identity", type=click.Path(path_type=Path), help="File with the private key of the --recipient.")
@click.option("--advertise-address", "address", default="", metavar="ADDRESS", help="Where other hosts reach this one.")
@mutating()
@output_option
@click.pass_context
def restore(
    context: click.Context, file: Path, identity: Path | None, address: str, dry_run: bool, output: Output
) -> None:
    """Make this host the coordinator's, with what FILE holds; the former one must not come back.

    On a control-plane host all others find it by themselves. Elsewhere, type `kfctl join` on each of them.
    """
    from kfctl.actions.coordinator import restore

    run(restore(config_of(context), file, identity, address, dry_run, output))


@command.command(epilog=example("kfctl coordinator store etcd"))
@click.argument("kind", type=click.Choice(["sqlite", "etcd"]))
@click.option("--force", is_flag=True, help="With sqlite, where etcd is lost: go on with this host's copy.")
@timeout_option("30m")
@mutating()
@output_option
@click.pass_context
def store(context: click.Context, kind: StoreKind, force: bool, timeout: float, dry_run: bool, output: Output) -> None:
    """Move the coordinator's record.

    etcd: every control-plane host runs a coordinator; one leads, and another one goes on when it fails. sqlite: the one
    that leads goes on alone. After --force, keep hosts that are off that way until `kfctl etcd restore` is done.
    """
    from kfctl.actions.coordinator import move

    run(move(config_of(context), kind, timeout, dry_run, output, force=force))


@command.command("force-sync", epilog=example("kfctl coordinator force-sync cp2"))
@click.argument("host")
@timeout_option("30m")
@mutating()
@output_option
@click.pass_context
def force_sync(context: click.Context, host: str, timeout: float, dry_run: bool, output: Output) -> None:
    """Make HOST as the coordinator's record says, although it was changed after the backup of that was made."""
    from kubefort.model.operation import OverruleArguments

    from kfctl.actions.operation import perform

    run(perform(config_of(context), "force-sync", OverruleArguments(host), timeout, dry_run, output))
