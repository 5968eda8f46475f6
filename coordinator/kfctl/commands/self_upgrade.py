"""kfctl self-upgrade: upgrade Kubefort itself."""

from __future__ import annotations

import contextlib
from pathlib import Path

import click

from kfctl.cli.options import DURATION, Output, config_of, mutating, output_option, run, timeout_option


@click.command()
@click.argument("version")
@click.option(
    "--packages",
    "directories",
    type=click.Path(path_type=Path),
    multiple=True,
    metavar="DIR",
    help="Directory on the coordinator's host with the packages and SHA256SUMS of a release. Can be "
    "repeated. On the first self-upgrade, also supply the installed version's packages, for rollback.",
)
@click.option(
    "--host",
    "hosts",
    multiple=True,
    metavar="HOST",
    help="Upgrade only this host. Can be repeated. Defaults to all hosts.",
)
@click.option(
    "--rollback-timeout",
    type=DURATION,
    default="2m",
    show_default=True,
    help="How long a host has to report healthy before it rolls back, from 10s to 15m.",
)
@click.option(
    "--max-unavailable",
    default="1",
    show_default=True,
    metavar="N|P%",
    help="Number or percentage of workers to upgrade at the same time.",
)
@timeout_option("4h")
@mutating()
@output_option
@click.pass_context
def command(
    context: click.Context,
    version: str,
    directories: tuple[Path, ...],
    hosts: tuple[str, ...],
    rollback_timeout: float,
    max_unavailable: str,
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Upgrade Kubefort itself on every host.

    The command installs VERSION of the Kubefort packages on the coordinator's host, then on the other control-plane
    hosts, then on the workers. Kubernetes keeps running. To upgrade Kubernetes, use `kfctl upgrade`.

    If the new agent on a host does not report healthy within --rollback-timeout, that host reinstalls the previous
    packages and the rollout stops. Hosts that were already upgraded keep the new version.

    If you run three coordinators, the leader runs alone during the upgrade, and the others start again at the end.

    \b
    Examples:
      # Upgrade from 0.1.0 to 0.2.0
      kfctl self-upgrade 0.2.0 --packages /root/0.2.0 --packages /root/0.1.0
    """
    from kubefort.model.operation import SelfUpgradeArguments

    from kfctl.actions.operation import perform
    from kfctl.local import staging

    config = config_of(context)
    with contextlib.ExitStack() as stack:
        package_dirs = []
        for directory in directories:
            names = [file.name for each in ("SHA256SUMS*", "k*.deb", "k*.rpm") for file in directory.glob(each)]
            package_dirs.append(str(stack.enter_context(staging.readable(directory, names, keep_on_error=not dry_run))))
        arguments = SelfUpgradeArguments(
            version.removeprefix("v"), hosts, tuple(package_dirs), int(rollback_timeout), max_unavailable
        )
        run(perform(config, "self-upgrade", arguments, timeout, dry_run, output))
