"""kfctl vip: the virtual IP, seen and steered."""

from __future__ import annotations

import click

from kfctl.cli.options import Output, config_of, example, mutating, output_option, run, timeout_option


@click.group()
def command() -> None:
    """The virtual IP: who holds it, moving it, the key of its adverts."""


@command.command(epilog=example("kfctl vip status"))
@output_option
@click.pass_context
def status(context: click.Context, output: Output) -> None:
    """Holder, priorities, adverts, authentication, clocks. Exit code 1 where not exactly one host holds it."""
    from kfctl.api.client import ask
    from kfctl.cli.exit_codes import FAILED
    from kfctl.output.formatting import echo_json
    from kfctl.output.vip import document, holders, page

    overview = ask(config_of(context), lambda client: client.overview())
    if output == "json":
        echo_json(document(overview))
    else:
        click.echo(page(overview))
    if overview.cluster is not None and overview.cluster.vip is not None and len(holders(overview)) != 1:
        context.exit(FAILED)


@command.command(epilog=example("kfctl vip move cp2"))
@click.argument("host", required=False, default="")
@timeout_option("3m")
@mutating()
@output_option
@click.pass_context
def move(context: click.Context, host: str, timeout: float, dry_run: bool, output: Output) -> None:
    """Let HOST hold the virtual IP, or the next fit host; connections that are open go on."""
    from kubefort.model.operation import VipMoveArguments

    from kfctl.actions.operation import perform

    run(perform(config_of(context), "vip-move", VipMoveArguments(host), timeout, dry_run, output))


@command.command("rotate-key", epilog=example("kfctl vip rotate-key"))
@timeout_option("15m")
@mutating()
@output_option
@click.pass_context
def rotate_key(context: click.Context, timeout: float, dry_run: bool, output: Output) -> None:
    """Sign the virtual IP's adverts with a new key; where they were not signed, they are from then on.

    The coordinator does it by itself every 30 days.
    """
    from kubefort.model.operation import VipRotateKeyArguments

    from kfctl.actions.operation import perform

    run(perform(config_of(context), "vip-rotate-key", VipRotateKeyArguments(), timeout, dry_run, output))
