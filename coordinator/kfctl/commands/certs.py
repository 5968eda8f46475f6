"""kfctl certs: certificates and the cluster's keys."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import click
from kubefort.model.keys import STEPS, Key

from kfctl.cli.options import DURATION, Output, config_of, example, mutating, output_option, run, timeout_option

F = TypeVar("F", bound=Callable[..., Any])
AUTHORITIES: tuple[Key, ...] = ("kubernetes", "etcd", "front-proxy")


def until_option(function: F) -> F:
    """--until STEP"""
    text = "Stop after this step; typed again without it, the command goes on."
    return click.option("--until", type=click.Choice(STEPS[1:]), default="drop", show_default=True, help=text)(function)


@click.group()
def command() -> None:
    """Certificates and keys: list, renew, rotate-ca and more."""


@command.command("list", epilog=example("kfctl certs list --host cp1"))
@click.option("--host", "hosts", multiple=True, help="Only of this host; may be repeated.")
@output_option
@click.pass_context
def list_(context: click.Context, hosts: tuple[str, ...], output: Output) -> None:
    """Every certificate on every host: when it ends, who signed it, and whether it is the one that is served."""
    from kfctl.api.client import ask
    from kfctl.output.certificates import page, rows
    from kfctl.output.formatting import echo_json

    overview = ask(config_of(context), lambda client: client.overview())
    found = rows(overview, hosts)
    if output == "json":
        echo_json([{"host": host, "certificate": each} for host, each in found])
    else:
        click.echo(page(found, overview.time))


@command.command(epilog=example("kfctl certs renew --host cp1"))
@click.option(
    "--host", "hosts", multiple=True, help="Only of this host; may be repeated. Without: of all control planes."
)
@timeout_option("30m")
@mutating()
@output_option
@click.pass_context
def renew(context: click.Context, hosts: tuple[str, ...], timeout: float, dry_run: bool, output: Output) -> None:
    """Make new certificates now, one host after the other. By themselves hosts do so in their last third."""
    from kubefort.model.operation import RenewArguments

    from kfctl.actions.operation import perform

    run(perform(config_of(context), "renew", RenewArguments(hosts), timeout, dry_run, output))


@command.command(epilog=example("kfctl certs csr --output-dir /root/requests"))
@click.option(
    "--output-dir",
    "out",
    type=click.Path(path_type=Path, file_okay=False),
    help="Write them as AUTHORITY/NAME.csr there.",
)
@output_option
@click.pass_context
def csr(context: click.Context, out: Path | None, output: Output) -> None:
    """What waits to be signed by an external CA. Each asks for just what its host may have: that was checked."""
    from kubefort.system import files

    from kfctl.api.client import ask
    from kfctl.output.formatting import columns, echo_json

    found = ask(config_of(context), lambda client: client.overview()).requests
    if out is not None:
        for each in found:
            files.write(out.absolute() / each.authority / f"{each.name}.csr", each.request)
    if output == "json":
        echo_json(found)
    elif found:
        click.echo(columns([("NAME", "AUTHORITY"), *((each.name, each.authority) for each in found)]))
        click.echo("\nHave them signed with their extensions, then: kfctl certs import FILE...")
    else:
        click.echo("Nothing waits to be signed.")


@command.command("import", epilog=example("kfctl certs import /root/signed/cp1.apiserver.crt"))
@click.argument("paths", metavar="FILE...", nargs=-1, required=True, type=click.Path(path_type=Path))
@mutating()
@output_option
@click.pass_context
def import_(context: click.Context, paths: tuple[Path, ...], dry_run: bool, output: Output) -> None:
    """Take certificates (PEM) that an external CA has signed; all of them, or none. Hosts go on by themselves."""
    from kubefort.model.operation import ImportArguments

    from kfctl.actions.operation import perform
    from kfctl.output.certificates import read

    arguments = ImportArguments({str(path): read(path) for path in paths})
    run(perform(config_of(context), "import-certificates", arguments, 60.0, dry_run, output))


@command.command("rotate-ca", epilog=example("kfctl certs rotate-ca --until accept"))
@click.option(
    "--ca",
    "authorities",
    type=click.Choice(AUTHORITIES),
    multiple=True,
    help="Only this one; may be repeated. Without: all three.",
)
@until_option
@click.option(
    "--restart-workloads/--no-restart-workloads",
    default=True,
    show_default=True,
    help="Let workloads replace their pods after `accept`: they learn whom to trust at their start. Or do it yourself.",
)
@timeout_option("6h")
@mutating()
@output_option
@click.pass_context
def rotate_ca(
    context: click.Context,
    authorities: tuple[Key, ...],
    until: str,
    restart_workloads: bool,
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Replace the cluster's certificate authorities while it is used, one host after the other.

    accept: everybody trusts the old and the new ones. use: new certificates are signed by the new ones. drop: nobody
    trusts the old ones any more. Kubeconfigs that you gave away must be made anew after `accept`.
    """
    chosen = tuple(name for name in AUTHORITIES if name in authorities) or AUTHORITIES
    _rotate(context, chosen, until, "restart" if restart_workloads else "leave", timeout, dry_run, output)


@command.command("rotate-sa-key", epilog=example("kfctl certs rotate-sa-key"))
@until_option
@click.option(
    "--grace-period", type=DURATION, default="65m", show_default=True, help="How long old tokens count after `use`."
)
@timeout_option("4h")
@mutating()
@output_option
@click.pass_context
def rotate_sa_key(
    context: click.Context, until: str, grace_period: float, timeout: float, dry_run: bool, output: Output
) -> None:
    """Replace the key that signs the tokens of service accounts, in the same steps; it takes more than an hour.

    Before `drop` it waits until pods have new tokens. Tokens that you took out of Secrets end. Say a shorter
    --grace-period where the key was stolen, and a longer one (and --timeout) where pods ask for longer-lived tokens.
    """
    _rotate(context, ("service-account",), until, "leave", timeout, dry_run, output, tokens_s=grace_period)


@command.command("rotate-encryption-key", epilog=example("kfctl certs rotate-encryption-key"))
@until_option
@timeout_option("4h")
@mutating()
@output_option
@click.pass_context
def rotate_encryption_key(context: click.Context, until: str, timeout: float, dry_run: bool, output: Output) -> None:
    """Replace the key that encrypts Secrets in etcd, in the same steps, and encrypt every Secret anew."""
    _rotate(context, ("encryption",), until, "leave", timeout, dry_run, output)


def _rotate(
    context: click.Context,
    keys: tuple[Key, ...],
    until: str,
    pods: str,
    timeout: float,
    dry_run: bool,
    output: Output,
    **more: float,
) -> None:
    from kubefort.model.operation import RotateArguments

    from kfctl.actions.operation import perform

    arguments = RotateArguments(keys, until, pods, **more)  # type: ignore[arg-type]
    run(perform(config_of(context), "rotate", arguments, timeout, dry_run, output))
