"""kfctl join: join this host to a cluster."""

from __future__ import annotations

import click

from kfctl.cli.options import Output, ignore_option, mutating, output_option, run, timeout_option


@click.command()
@click.argument("address")
@click.option("--token", required=True, metavar="TOKEN", help="Join token from `kfctl token create`.")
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
@ignore_option
@timeout_option("20m")
@mutating()
@output_option
def command(
    address: str,
    token: str,
    ca_cert_hash: str,
    advertise_address: str | None,
    ignored: tuple[str, ...],
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Join this host to a cluster.

    Run this command as root on the new host. `kfctl token create` prints it with all values filled in. ADDRESS is the
    address of the coordinator. The token determines whether the host becomes a control-plane node or a worker.

    The command returns when the node is Ready. It is safe to run again: a failed join resumes, and completed steps are
    skipped.

    \b
    Examples:
      # Join the cluster whose coordinator is at 10.0.0.1
      kfctl join 10.0.0.1 --token abcdef.0123456789abcdef --ca-cert-hash sha256:1f2e...
    """
    from kfctl.actions.join import JoinOptions, dry_join, join
    from kfctl.local.enrolment import JoinTarget

    options = JoinOptions(JoinTarget.parse(address, token, ca_cert_hash), advertise_address or "", ignored)
    run(dry_join(options, output) if dry_run else join(options, timeout, output))
