"""kfctl coordinator: restore or replicate the coordinator."""

from __future__ import annotations

from pathlib import Path

import click
from kubefort.model.cluster import StoreSetting

from kfctl.cli.options import SKIP_PROMPT, Output, config_of, confirm, mutating, output_option, run, timeout_option


@click.group()
def command() -> None:
    """Restore or replicate the coordinator.

    The coordinator stores the cluster's desired state, CAs and keys, and runs all operations. If it is down, Kubernetes
    keeps running, but you cannot join hosts or change the cluster with kfctl.
    """


@command.command()
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@click.option(
    "--identity",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="File with the age private key, for a backup that is encrypted to a public key.",
)
@click.option(
    "--advertise-address",
    "address",
    default="",
    metavar="ADDRESS",
    help="IP address at which the other hosts reach this host. Detected automatically by default.",
)
@mutating()
@output_option
@click.pass_context
def restore(
    context: click.Context, file: Path, identity: Path | None, address: str, dry_run: bool, output: Output
) -> None:
    """Restore the coordinator from a backup onto this host.

    Use this command if the coordinator's host is permanently lost, but another control-plane host has survived. It
    does not change etcd. If none has survived, use `kfctl restore`. Make sure that the old coordinator cannot start.

    Run the command as root, preferably on a control-plane host. The host needs the kubefort package and
    must not have coordinator state yet. FILE is a backup from `kfctl backup`. kfctl prompts for the
    passphrase unless you set KUBEFORT_PASSPHRASE or pass --identity.

    Agents find the restored coordinator within about two minutes if it runs on a control-plane host or at the old
    address. Otherwise, run `kfctl node readmit HOST` for every host, and run the printed command on that host.

    The restore deletes all join tokens. Afterwards:

    \b
    1. Run `kfctl bundle add DIR`. Bundles are not part of the backup.
    2. Run `kfctl coordinator confirm` when the agents have connected.
    3. Run `kfctl doctor` to find hosts that changed after the backup.
    4. Run `kfctl operation list`. Operations that were running at the time
       of the backup are marked as aborted and do not resume automatically.

    \b
    Examples:
      # Restore a backup that is protected by a passphrase
      kfctl coordinator restore /root/backup.tar
      # Restore a backup that is encrypted to an age key
      kfctl coordinator restore /root/backup.tar --identity /root/key.txt
    """
    from kfctl.actions.coordinator import restore

    run(restore(config_of(context), file, identity, address, dry_run, output))


@command.command("confirm")
@timeout_option("10m")
@mutating(yes=SKIP_PROMPT)
@output_option
@click.pass_context
def confirm_restore(context: click.Context, timeout: float, yes: bool, dry_run: bool, output: Output) -> None:
    """Confirm the state of a restored coordinator.

    A backup brings back the operators, hosts and add-ons that you revoked or removed after it was taken. So a restored
    coordinator starts nothing by itself: no etcd snapshots, repairs or reboots, and no changes to Service addresses.

    This command lists who has access, and asks you to confirm. Run it when the surviving agents have connected. If it
    lists an operator or a host that must not have access, answer no, and revoke that one first.

    The coordinator then learns from the hosts what must not revert to the backup: rotated keys, upgrades, etcd
    memberships and run modes.

    \b
    Examples:
      # List who has access
      kfctl coordinator confirm --dry-run
      # Confirm the restored state
      kfctl coordinator confirm
    """
    from kubefort.model.operation import ConfirmRestoreArguments

    from kfctl.actions.operation import perform

    ask = None if yes or dry_run else confirm
    run(perform(config_of(context), "confirm-restore", ConfirmRestoreArguments(), timeout, dry_run, output, ask))


@command.command()
@click.argument("kind", type=click.Choice(["auto", "sqlite", "etcd"]))
@click.option(
    "--force", is_flag=True, help="Switch to sqlite even if etcd is unavailable, using this host's copy of the state."
)
@timeout_option("30m")
@mutating()
@output_option
@click.pass_context
def store(
    context: click.Context, kind: StoreSetting, force: bool, timeout: float, dry_run: bool, output: Output
) -> None:
    """Move the coordinator state to SQLite or etcd.

    \b
    auto    The default: etcd as soon as there are three control-plane
            hosts, unless etcd is external. The command does not wait.
    etcd    Every control-plane host runs a coordinator. One is the leader,
            and another takes over if it fails. Requires at least three
            control-plane hosts.
    sqlite  The current leader becomes the only coordinator. The others
            delete their copies of the state and the keys.

    `kfctl self-upgrade`, `kfctl etcd restore` and `kfctl etcd defrag` work with either store. Use --force only to leave
    an etcd that you cannot repair with them, such as an external one. Run it as root on one control-plane host, which
    becomes the only coordinator, using its local copy of the state.

    Warning: before you use --force after a loss of quorum, make sure that the unreachable control-plane hosts are
    powered off. If they are only cut off from this host, they can elect their own leader, and the changes that it makes
    are lost. Do not power them on until `kfctl etcd restore` finishes.

    \b
    Examples:
      # Keep one coordinator, whatever the number of control-plane hosts
      kfctl coordinator store sqlite
      # Recover the coordinator while an external etcd is down
      kfctl coordinator store sqlite --force
    """
    from kfctl.actions.coordinator import move

    run(move(config_of(context), kind, timeout, dry_run, output, force=force))


@command.command("force-sync")
@click.argument("host")
@timeout_option("30m")
@mutating(yes=SKIP_PROMPT)
@output_option
@click.pass_context
def force_sync(context: click.Context, host: str, timeout: float, yes: bool, dry_run: bool, output: Output) -> None:
    """Force a host to match the restored coordinator state.

    After `kfctl coordinator restore`, a host that changed after the backup was taken has a newer configuration than the
    coordinator. The coordinator does not modify such a host, and `kfctl doctor` reports it.

    This command lists the newer settings on HOST, and replaces them with those from the backup. HOST keeps its keys,
    its versions of Kubernetes and etcd, its etcd data and its run modes: the coordinator learns these from the hosts.

    \b
    Examples:
      # Show which hosts differ from the restored state
      kfctl doctor
      # Revert cp2 to the configuration in the backup
      kfctl coordinator force-sync cp2
    """
    from kubefort.model.operation import ForceSyncArguments

    from kfctl.actions.operation import perform

    ask = None if yes or dry_run else confirm
    run(perform(config_of(context), "force-sync", ForceSyncArguments(host), timeout, dry_run, output, ask))
