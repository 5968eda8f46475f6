"""kfctl support-bundle: collect state, logs and facts in one archive."""

import time
from pathlib import Path

import click
lazy from kubefort.model.text import printable

from kfctl.cli.options import DURATION, Output, output_option, run
lazy from kfctl.actions.diagnostics import support_archive, support_bundle
lazy from kfctl.output.formatting import print_result, size


@click.command()
@click.argument("hosts", nargs=-1, metavar="[HOST]...")
@click.option("-l", "--selector", default="", metavar="SELECTOR", help="Collect from the hosts with these labels.")
@click.option("--local", is_flag=True, help="Collect only from this host, without the coordinator. Needs root.")
@click.option(
    "--max-hosts",
    type=click.IntRange(1, 200),
    default=20,
    show_default=True,
    metavar="COUNT",
    help="Maximum number of hosts to collect from.",
)
@click.option(
    "--since", type=DURATION, default="24h", show_default=True, help="Collect only log lines that are newer than this."
)
@click.option(
    "--tail",
    type=click.IntRange(1, 100000),
    default=5000,
    show_default=True,
    metavar="LINES",
    help="Maximum number of lines to collect from each log.",
)
@click.option(
    "--timeout", type=DURATION, default="5m", show_default=True, help="How long to collect before writing the archive."
)
@click.option(
    "--output-file",
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    help="Name of the archive. The default is kubefort-support-TIME.tar.gz.",
)
@output_option
@click.pass_obj
def command(
    config: Path,
    *,
    hosts: tuple[str, ...],
    selector: str,
    local: bool,
    max_hosts: int,
    since: float,
    tail: int,
    timeout: float,
    output_file: Path | None,
    output: Output,
) -> None:
    """Collect state, logs and facts in one archive.

    By default, the archive covers the control-plane hosts and the unhealthy hosts. If the coordinator cannot be used,
    it covers this host. A host that does not respond is noted in index.json, and does not fail the command.

    Secrets are removed. Names and addresses are not, so review the archive before you share it. As with `kfctl logs`,
    workers need the role operator, and control-plane hosts need the role admin.

    \b
    Examples:
      # Collect from the control plane and the unhealthy hosts
      kfctl support-bundle
      # Collect the last two hours from two hosts
      kfctl support-bundle w1 w2 --since 2h
      # Collect from this host, for example after a failed join
      kfctl support-bundle --local
    """
    if local and (hosts or selector):
        raise click.UsageError("--local cannot be used with host names or --selector")
    path = output_file or Path(time.strftime("kubefort-support-%Y%m%d-%H%M%S.tar.gz"))
    support_bundle.check_target(path)

    def note(text: str) -> None:
        click.echo(printable(text), err=True)

    request = support_bundle.SupportBundleRequest(hosts, selector, local, max_hosts, since, tail, timeout)
    bundle = run(support_bundle.collect(config, request, note))
    note("removing secrets and writing the archive")
    problems = support_archive.write(bundle, path)
    for problem in problems:
        note(f"Warning: {problem}")
    names = [host.name for host in bundle.hosts]
    archive_bytes = path.stat().st_size
    complete_hosts = sum(not host.error for host in bundle.hosts)
    text = (
        f"wrote {path} ({size(archive_bytes)}, {complete_hosts} of {len(names)} hosts); review it before you share it"
    )
    print_result(output, text, "written", file=str(path), size=archive_bytes, hosts=names, problems=problems)
