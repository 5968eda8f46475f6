"""kfctl self-upgrade: another version of Kubefort itself."""

from __future__ import annotations

from pathlib import Path

import click

from kfctl.cli.options import DURATION, Output, config_of, example, mutating, output_option, run, timeout_option


@click.command(epilog=example("kfctl self-upgrade 0.2.0 --packages /root/0.2.0 --packages /root/0.1.0"))
@click.argument("version")
@click.option(
    "--packages",
    "folders",
    type=click.Path(path_type=Path),
    multiple=True,
    metavar="FOLDER",
    help="A release's packages and SHA256SUMS, on the coordinator's host. The first time also those installed now.",
)
@click.option("--host", "hosts", multiple=True, help="Only on this host; may be repeated.")
@click.option(
    "--rollback-timeout", type=DURATION, default="2m", show_default=True, help="Until a host goes back by itself."
)
@click.option("--max-unavailable", default="1", show_default=True, metavar="N|P%", help="Workers at once.")
@timeout_option("4h")
@mutating()
@output_option
@click.pass_context
def command(
    context: click.Context,
    version: str,
    folders: tuple[Path, ...],
    hosts: tuple[str, ...],
    rollback_timeout: float,
    max_unavailable: str,
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Install VERSION of Kubefort's packages, host by host, the coordinator's first. Kubernetes runs on.

    A host whose new agent does not report in time that all is well installs the former packages again, by itself, and
    the others keep theirs.
    """
    from kubefort.model.operation import SelfUpgradeArguments

    from kfctl.actions.operation import perform

    config = config_of(context)
    places = tuple(str(folder.absolute()) for folder in folders)
    arguments = SelfUpgradeArguments(version.removeprefix("v"), hosts, places, int(rollback_timeout), max_unavailable)
    run(perform(config, "self-upgrade", arguments, timeout, dry_run, output))
