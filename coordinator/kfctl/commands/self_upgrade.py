"""kfctl self-upgrade: upgrade Kubefort itself."""

import contextlib
from pathlib import Path

import click
from kubefort.model.settings.rollout_defaults import SELF_UPGRADE_ROLLBACK_S
lazy from kubefort.model.operations.operation import RolloutOptions, SelfUpgradeArguments

from kfctl.cli.options import Output, operation_options, run
from kfctl.cli.rollout_options import duration_option, rollout_options, selector_option
lazy from kfctl.actions.hosts.selection import select_hosts
lazy from kfctl.actions.operation import perform
lazy from kfctl.api.client import connect
lazy from kfctl.local import staging


@click.command()
@click.argument("version")
@click.option(
    "--packages",
    "directories",
    type=click.Path(path_type=Path),
    multiple=True,
    metavar="DIR",
    help="Directory with the packages and SHA256SUMS of a release. Can be "
    "repeated. On the first self-upgrade, also supply the installed version's packages, for rollback.",
)
@click.option(
    "--host",
    "hosts",
    multiple=True,
    metavar="HOST",
    help="Upgrade only this host. Can be repeated. Defaults to all hosts.",
)
@selector_option
@duration_option(
    "--rollback-timeout",
    SELF_UPGRADE_ROLLBACK_S,
    "How long a host has to report healthy before it rolls back, from 10s to 15m.",
)
@rollout_options
@operation_options("4h")
@click.pass_obj
def command(
    config: Path,
    *,
    version: str,
    directories: tuple[Path, ...],
    hosts: tuple[str, ...],
    selector: str | None,
    rollback_timeout: float,
    rollout: RolloutOptions,
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Upgrade Kubefort itself on every host.

    The command installs VERSION of the Kubefort packages on the leader's host, then on the other control-plane hosts,
    then on the workers. Kubernetes keeps running. To upgrade Kubernetes, use `kfctl upgrade`.

    If the new agent on a host does not report healthy within --rollback-timeout, that host reinstalls the previous
    packages and the rollout stops. Hosts that were already upgraded keep the new version.

    If you run three coordinators, the leader runs alone during the upgrade, and the others start again at the end.

    \b
    Examples:
      # Upgrade from 0.1.0 to 0.2.0
      kfctl self-upgrade 0.2.0 --packages /root/0.2.0 --packages /root/0.1.0
    """

    async def upgrade() -> None:
        selected = await select_hosts(config, hosts, selector)
        async with connect(config) as client, contextlib.AsyncExitStack() as stack:
            leader_directories = []
            for directory in directories:
                staged = staging.readable(client, directory, _release_files(directory), keep_on_error=not dry_run)
                leader_directory = await stack.enter_async_context(staged)
                leader_directories.append(str(leader_directory))
            arguments = SelfUpgradeArguments(
                version=version.removeprefix("v"),
                directories=tuple(leader_directories),
                rollback_timeout_s=int(rollback_timeout),
                hosts=selected,
            )
            await perform(config, "self-upgrade", rollout.applied_to(arguments), timeout, output, dry_run=dry_run)

    run(upgrade())


def _release_files(directory: Path) -> list[str]:
    """Return the names of a release's checksums, their signature and the packages."""
    names: list[str] = []
    for pattern in ("SHA256SUMS*", "k*.deb", "k*.rpm"):
        names += [file.name for file in directory.glob(pattern)]
    return names
