"""kfctl node power and kfctl node fence: switch a host through its BMC, and move the pods of a dead host."""

from __future__ import annotations

import click
from kubefort.model.power_record import FenceArguments, PowerArguments

from kfctl.cli.options import SKIP_PROMPT, Output, config_of, confirm, mutating, output_option, run, timeout_option


@click.group()
def power() -> None:
    """Show or switch the power of a host through its BMC."""


@power.command()
@click.argument("host")
@output_option
@click.pass_context
def status(context: click.Context, host: str, output: Output) -> None:
    """Ask a host's BMC whether the host is on.

    The command fails if the BMC does not respond, or if it belongs to another machine.

    \b
    Examples:
      # Show the power state of w1
      kfctl node power status w1
    """
    from kfctl.actions.power import show

    run(show(config_of(context), host, output))


@power.command()
@click.argument("host")
@click.option("--force", is_flag=True, help="Power on a fenced host even if its old pods have not been deleted yet.")
@timeout_option("5m")
@mutating()
@output_option
@click.pass_context
def on(context: click.Context, host: str, force: bool, timeout: float, dry_run: bool, output: Output) -> None:
    """Power on a host.

    The command does not wait for HOST to boot. It needs neither the Kubernetes API nor an etcd quorum. If no
    coordinator is the leader, run it as root on a control-plane host.

    \b
    Examples:
      # Power on w1
      kfctl node power on w1
    """
    from kfctl.actions.power import power_on

    run(power_on(config_of(context), PowerArguments(host, "on", force), timeout, dry_run, output))


_force_option = click.option("--force", is_flag=True, help="Cut the power even if etcd would lose quorum.")


@power.command()
@click.argument("host")
@_force_option
@timeout_option("5m")
@mutating(yes=SKIP_PROMPT)
@output_option
@click.pass_context
def off(
    context: click.Context, host: str, force: bool, yes: bool, timeout: float, dry_run: bool, output: Output
) -> None:
    """Cut the power of a host.

    HOST is not drained or shut down, and stays off until you power it on. Its StatefulSet pods do not move: for that,
    use `kfctl node fence`.

    \b
    Examples:
      # Power off w1 after a drain
      kfctl node power off w1
    """
    _perform(context, PowerArguments(host, "off", force), yes, timeout, dry_run, output)


@power.command()
@click.argument("host")
@_force_option
@timeout_option("5m")
@mutating(yes=SKIP_PROMPT)
@output_option
@click.pass_context
def cycle(
    context: click.Context, host: str, force: bool, yes: bool, timeout: float, dry_run: bool, output: Output
) -> None:
    """Cut the power of a host, and power it on again.

    Use this command for a host that hangs. For a host that works, use `kfctl node reboot`, which drains it first.

    \b
    Examples:
      # Restart w1, which no longer responds
      kfctl node power cycle w1
    """
    _perform(context, PowerArguments(host, "cycle", force), yes, timeout, dry_run, output)


@click.command()
@click.argument("host")
@click.option("--confirm-off", is_flag=True, help="Confirm that you have switched HOST off, instead of using its BMC.")
@_force_option
@timeout_option("20m")
@mutating(yes=SKIP_PROMPT)
@output_option
@click.pass_context
def fence(
    context: click.Context,
    host: str,
    confirm_off: bool,
    force: bool,
    yes: bool,
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Power off a failed host, and move its pods and volumes.

    The command cuts the power of HOST, confirms that it is off, sets the taint node.kubernetes.io/out-of-service, and
    deletes its pods. HOST stays off until you power it on. The taint is removed when HOST is back.

    Warning: if you pass --confirm-off for a host that still runs, two pods can write to one volume.

    \b
    Examples:
      # Fence w1 through its BMC
      kfctl node fence w1
      # Fence w2, which has no BMC, after you have unplugged it
      kfctl node fence w2 --confirm-off
    """
    _perform(context, FenceArguments(host, confirm_off, force), yes, timeout, dry_run, output)


def _perform(
    context: click.Context,
    arguments: PowerArguments | FenceArguments,
    yes: bool,
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    from kfctl.actions.operation import perform

    kind = "node-power" if isinstance(arguments, PowerArguments) else "node-fence"
    run(perform(config_of(context), kind, arguments, timeout, dry_run, output, None if yes else confirm))
