"""kfctl metrics: let Prometheus scrape the coordinators."""

from pathlib import Path

import click

from kfctl.cli.options import Output, mutating, output_option, run
lazy from kfctl.actions.access import metrics
lazy from kfctl.output.formatting import print_result


@click.group()
def command() -> None:
    """Set up monitoring with Prometheus.

    Each coordinator serves metrics for itself, and the leader also for every host. Prometheus needs a client
    certificate to read them.
    """


@command.command()
@click.argument("directory", type=click.Path(path_type=Path, file_okay=False))
@click.option(
    "--name", default="prometheus", show_default=True, help="Name of the read-only operator to create for Prometheus."
)
@click.option("--group", default="", metavar="GROUP", help="Group that may read the private key, such as prometheus.")
@mutating()
@output_option
@click.pass_obj
def setup(config: Path, *, directory: Path, name: str, group: str, dry_run: bool, output: Output) -> None:
    """Write credentials for Prometheus, and print its scrape configuration.

    The first run needs the role admin. It creates an operator with the role viewer, and writes that operator's key,
    Kubefort's own CA certificate (the fleet CA) and the coordinators' addresses to DIRECTORY.

    Later runs use only the credentials in DIRECTORY. They renew the certificate if it is due, follow a rotation of the
    fleet CA, and update the addresses. Run the command daily. Prometheus notices the changes without a reload.

    \b
    Examples:
      # Create the credentials, and a file for scrape_config_files in prometheus.yml
      kfctl metrics setup /etc/prometheus/kubefort --group prometheus > /etc/prometheus/kubefort.yml
    """
    result = run(metrics.setup(config, directory.absolute(), name, group, dry_run=dry_run))
    if dry_run:
        verb = "would create" if result.created else "would update"
        status = "dry-run"
    else:
        verb = "created" if result.created else "updated"
        status = verb
    if output == "text":
        # Standard output is for the scrape configuration alone.
        click.echo(f"{verb} the credentials of the viewer {result.name} in {directory}", err=True)
    print_result(
        output, result.config.rstrip(), status, operator=result.name, targets=result.targets, scrapeConfig=result.config
    )
