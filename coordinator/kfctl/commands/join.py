"""kfctl join: join this host to a cluster."""

import os
from typing import BinaryIO

import click
from kubefort.system import user_files

from kfctl.cli.options import (
    DURATION,
    Output,
    ignore_option,
    operation_options,
    run,
)
lazy from kfctl.actions.setup.join import JoinOptions, dry_join, join
lazy from kfctl.local.enrolment import JoinTarget

TOKEN_VARIABLE = "KUBEFORT_TOKEN"  # noqa: S105 - a name


def read_token(given: str | None, file: BinaryIO | None) -> str:
    """Return the token from a flag, or else from the environment. Child processes do not inherit the variable."""
    from_environment = os.environ.pop(TOKEN_VARIABLE, "").strip()
    if given is not None and file is not None:
        raise click.UsageError("--token and --token-file cannot be used together")
    if file is not None:
        content = user_files.read_stream(file, user_files.MAX_KEY_BYTES, "the token's file")
        return user_files.decode(content, "the token's file").strip()
    if given is not None:
        return given
    if not from_environment:
        raise click.UsageError(f"a join token is required: pass --token or --token-file, or set {TOKEN_VARIABLE}")
    return from_environment


@click.command()
@click.argument("address")
@click.option(
    "--token",
    metavar="TOKEN",
    help="Join token from `kfctl token create`. Other users of this host can see it in the process list; to prevent "
    f"that, use --token-file or set {TOKEN_VARIABLE}.",
)
@click.option("--token-file", type=click.File("rb"), metavar="FILE", help="File with the join token, or - for stdin.")
@click.option(
    "--ca-cert-hash",
    required=True,
    metavar="sha256:HEX",
    help="Hash of the coordinator's CA certificate. The host verifies it before it sends the token.",
)
@click.option(
    "--advertise-address",
    metavar="ADDRESS",
    help="IP address at which the other hosts reach this host. Detected automatically by default.",
)
@click.option(
    "--wait",
    type=DURATION,
    help="How long to wait for a coordinator that cannot be reached. If the coordinator rejects the host, the "
    "command fails at once. By default, the command does not wait.",
)
@ignore_option
@operation_options("20m")
def command(
    *,
    address: str,
    token: str | None,
    token_file: BinaryIO | None,
    ca_cert_hash: str,
    advertise_address: str | None,
    wait: float | None,
    ignored: tuple[str, ...],
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Join this host to a cluster.

    Run this command as root on the new host. `kfctl token create` prints it with all values filled in. ADDRESS is the
    address of the coordinator, or those of several with commas between them. The token determines whether the host
    becomes a control-plane node or a worker.

    The command returns when the node is Ready. It is safe to run again: a failed join resumes, and completed steps are
    skipped.

    \b
    Examples:
      # Join the cluster whose coordinator is at 10.0.0.1
      kfctl join 10.0.0.1 --token abcdef.0123456789abcdef --ca-cert-hash sha256:1f2e...
      # Read the token from standard input, to keep it out of the process list
      kfctl join 10.0.0.1 --token-file - --ca-cert-hash sha256:1f2e...
      # Wait up to an hour for a coordinator that is not running yet
      kfctl join 10.0.0.1 --token-file - --ca-cert-hash sha256:1f2e... --wait 1h
    """
    token = read_token(token, token_file)
    target, *other_targets = [JoinTarget.parse(coordinator, token, ca_cert_hash) for coordinator in address.split(",")]
    options = JoinOptions(target, advertise_address, ignored, wait or 0.0, tuple(other_targets))
    if dry_run:
        run(dry_join(options, output))
    else:
        run(join(options, timeout, output))
