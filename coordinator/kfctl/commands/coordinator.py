"""kfctl coordinator: act on the coordinators themselves."""

from pathlib import Path

import click

from kfctl.cli.options import Names, Output, mutating, output_option, run
lazy from kfctl.actions.recovery.leaderless import ask_and_take_over


@click.group()
def command() -> None:
    """Recover from a failure that leaves no coordinator as the leader."""


@command.command("take-over")
@click.option(
    "--without",
    type=Names(),
    multiple=True,
    metavar="HOST,...",
    help="Unreachable control-plane hosts to ignore. Make sure that they are off: one of them may still run the "
    "leading coordinator, or have newer state.",
)
@mutating(yes="Skip the confirmation prompt. If a host does not respond, you must still name it with --without.")
@output_option
@click.pass_obj
def take_over(config: Path, *, without: tuple[tuple[str, ...], ...], yes: bool, dry_run: bool, output: Output) -> None:
    """Run the only coordinator on this host, until etcd works again.

    Three coordinators need etcd to elect a leader. If etcd does not start, for example because of a setting, run this
    command as root on the control-plane host that `kfctl doctor` names. You can then use kfctl to repair etcd.
    The other coordinators return by themselves.

    The command aborts running operations, and does not change etcd. It refuses while any host sees a leader.

    \b
    Examples:
      # Get a coordinator while etcd is down
      kfctl coordinator take-over
      # Then correct the setting that stops etcd
      kfctl config edit
      # Take over while cp3 is powered off
      kfctl coordinator take-over --without cp3
    """
    # The flag can be repeated, and each value is a list of names.
    left_out_hosts = [name for names in without for name in names]
    run(ask_and_take_over(config, left_out_hosts, output, yes=yes, dry_run=dry_run))
