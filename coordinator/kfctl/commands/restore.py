"""kfctl restore: bring a cluster back on a new host."""

from __future__ import annotations

from pathlib import Path

import click

from kfctl.cli.options import SKIP_PROMPT, Output, config_of, ignore_option, mutating, output_option, timeout_option
from kfctl.cli.source_options import Sources, source_options


@click.command()
@click.argument("source", metavar="FILE|s3://BUCKET/PREFIX")
@click.option(
    "--bundle",
    type=click.Path(path_type=Path),
    multiple=True,
    metavar="DIR",
    help="Directory with the bundle that the cluster was running, instead of a download. Can be repeated.",
)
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
@click.option("--vip", default="", metavar="ADDRESS", help="New virtual IP, if this host is on another network.")
@click.option("--endpoint", default="", metavar="HOST:PORT", help="New address of the API, for a new load balancer.")
@click.option(
    "--service-addresses",
    default="",
    metavar="RANGE[,RANGE]",
    help="New addresses for Services of type LoadBalancer, if this host is on another network.",
)
@click.option(
    "--s3-endpoint",
    default="https://s3.amazonaws.com",
    envvar="AWS_ENDPOINT_URL",
    show_default=True,
    show_envvar=True,
    metavar="URL",
    help="URL of the S3-compatible store.",
)
@source_options
@ignore_option
@timeout_option("60m")
@mutating(yes=SKIP_PROMPT, dry_run="Run all checks and print what would be lost, without changing anything.")
@output_option
@click.pass_context
def command(
    context: click.Context,
    source: str,
    bundle: tuple[Path, ...],
    identity: Path | None,
    address: str,
    vip: str,
    endpoint: str,
    service_addresses: str,
    s3_endpoint: str,
    sources: Sources,
    ignored: tuple[str, ...],
    timeout: float,
    yes: bool,
    dry_run: bool,
    output: Output,
) -> None:
    """Restore the cluster from a backup on this new host.

    Use this command if all control-plane hosts are permanently lost. Run it as root on a host that is not in a cluster.
    The host becomes the only control-plane host, and may have the name or the address of a lost one.

    The command verifies the backup and the bundle, runs the preflight checks, prints what will be lost, and asks you to
    confirm. It changes nothing before that. If it fails or is interrupted later, run it again to resume.

    kfctl prompts for the passphrase unless you set KUBEFORT_PASSPHRASE or pass --identity. From S3, it takes the newest
    backup below PREFIX, with the keys in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or in ~/.aws/credentials.

    Surviving workers keep their pods. They return by themselves if this host has the address of a lost control-plane
    host. Otherwise, run `kfctl reconnect ADDRESS` on each one.

    \b
    Examples:
      # Restore from a file, without internet access
      kfctl restore /root/backup.tar --bundle /root/bundle
      # Restore the newest scheduled backup on another network
      kfctl restore s3://backups/prod --identity /root/key.txt --vip 10.1.0.100
    """
    from kfctl.actions.restore import RestoreOptions, restore

    options = RestoreOptions(
        operator_config=config_of(context),
        source=source if source.startswith("s3://") else str(Path(source).resolve()),
        bundles=tuple(directory.absolute() for directory in bundle),
        identity=identity,
        address=address,
        vip=vip,
        endpoint=endpoint,
        service_addresses=tuple(map(str.strip, service_addresses.split(","))) if service_addresses else (),
        s3_endpoint=s3_endpoint,
        ignored=ignored,
    )
    restore(options, sources, timeout, output, yes=yes, dry_run=dry_run)
