"""kfctl apply: apply a changed cluster.yaml to a running cluster."""

import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
lazy from kubefort.model.operations.operation import ApplyArguments, UpgradeArguments

from kfctl.cli.options import (
    ClusterFileOption,
    Output,
    ignore_option,
    mutating,
    output_option,
    phases_option,
    timeout_option,
)
from kfctl.cli.source_options import Sources, source_options
from kfctl.commands.upgrade import bundle_option, upgrade_options
lazy from kfctl.actions.settings.apply import apply, show


def apply_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add the flags of `kfctl apply` to a command, which receives one parameter for all of them: `apply_file`.

    `apply_file(file, output)` applies a cluster.yaml with these flags. It returns False after a dry run.
    """

    @click.option(
        "--remove-pod-network", is_flag=True, help="Allow the removal of the add-on that provides the pod network."
    )
    @click.option(
        "--skip-delete-hooks",
        multiple=True,
        metavar="ADDON",
        help="Remove this add-on without running its chart's delete hooks. Can be repeated.",
    )
    @phases_option
    @ignore_option
    @upgrade_options
    @bundle_option
    @source_options
    @timeout_option("4h")
    @mutating(
        yes="Skip the confirmation prompt, even if the change removes settings or add-ons, deletes data, or "
        "upgrades etcd."
    )
    @functools.wraps(function)
    def wrapper(
        *,
        remove_pod_network: bool,
        show_phases: bool,
        skip_delete_hooks: tuple[str, ...],
        options: UpgradeArguments,
        bundles: tuple[Path, ...],
        sources: Sources,
        timeout: float,
        dry_run: bool,
        yes: bool,
        **values: Any,
    ) -> Any:
        config: Path = click.get_current_context().obj
        # The file's name and content are filled in when it is read.
        flags = ApplyArguments(
            name="",
            content=b"",
            remove_pod_network=remove_pod_network,
            skip_delete_hooks=skip_delete_hooks,
            drain=options.drain,
            bandwidth=options.bandwidth,
            ignored_checks=options.ignored_checks,
            yes=yes,
        )

        def apply_file(file: Path, output: Output) -> bool:
            request = options.applied_to(flags)
            if dry_run:
                show(config, file, sources, output, flags=request, directories=bundles, with_phases=show_phases)
            else:
                apply(
                    config, file, sources, timeout, output, flags=request, directories=bundles, with_phases=show_phases
                )
            return not dry_run

        return function(apply_file=apply_file, **values)

    return wrapper


@click.command()
@click.option(
    "-f",
    "--file",
    cls=ClusterFileOption,
    type=click.Path(path_type=Path),
    required=True,
    metavar="FILE",
    help="The cluster.yaml to apply.",
)
@output_option
@apply_options
def command(file: Path, output: Output, apply_file: Callable[[Path, Output], bool]) -> None:
    """Apply a changed cluster.yaml to the running cluster.

    Use this command to change any setting, including run modes, the load balancer and the coordinator's store. For a
    quick change without a file, use `kfctl config edit`.

    Changes roll out to one control-plane host at a time, and then to the workers in batches. A host that fails is
    reverted, and the rollout pauses if the cluster becomes less healthy than it was at the start. Add-ons are
    installed, changed and removed last.

    A newer kubernetesVersion upgrades the cluster as `kfctl upgrade apply --multi-minor` does, with the same flags for
    bundles, drains and preflight checks. The command prints the plan first, and asks for confirmation if etcd needs an
    upgrade of its own or pods would lose the data in emptyDir volumes.

    Settings that the file omits keep their current values: objects and maps merge, and a list replaces the old one. If
    the file has `complete: true`, as the output of `kfctl config view` does, they get their defaults instead. The
    command asks before it removes anything. An omission never removes a host, data or a key. If the file changes an
    immutable setting, the command fails before it changes anything.

    The coordinator queues the operations that the file needs, and continues if you close kfctl. To follow them again,
    run the same command or `kfctl operation watch`. If one stops, the rest stay queued until you resume it. To
    withdraw a change that has stopped, or waits for its window, apply the old file.

    \b
    Examples:
      # Preview the changes
      kfctl apply -f cluster.yaml --dry-run
      # Apply the changes
      kfctl apply -f cluster.yaml
      # Upgrade to the file's kubernetesVersion without internet access
      kfctl apply -f cluster.yaml --bundle /root/bundle
      # Change one worker first, then a tenth of the workers at a time
      kfctl apply -f cluster.yaml --canary w1 --max-unavailable 10%
    """
    apply_file(file, output)
