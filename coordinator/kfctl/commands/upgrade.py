"""kfctl upgrade: upgrade or roll back Kubernetes."""

import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
lazy from kubefort.model.operations.operation import (
    DrainSettings,
    RolloutOptions,
    UpgradableComponent,
    UpgradeArguments,
)
lazy from kubefort.model.reports.fleet import NO_HOSTS

from kfctl.cli.options import (
    SKIP_PROMPT,
    Output,
    ignore_option,
    operation_options,
    output_option,
    run,
    timeout_option,
)
from kfctl.cli.rollout_options import drain_options, rollout_options
from kfctl.cli.source_options import Sources, source_options
lazy from kfctl.actions.operation import watch_operation
lazy from kfctl.actions.upgrades.upgrade import apply as apply_upgrade
lazy from kfctl.actions.upgrades.upgrade import (
    apply_component,
    newest,
    of_component,
    show_choices,
    show_plan,
    show_status,
)
lazy from kfctl.actions.upgrades.upgrade import rollback as roll_back
lazy from kfctl.actions.upgrades.upgrade_target import choose, download
lazy from kfctl.api.client import call
lazy from kfctl.cli.exit_codes import CHANGES
lazy from kfctl.output.progress import reporter


def upgrade_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add the flags of every upgrade, and pass them as `options`: an UpgradeArguments without a version.

    It includes the value of `ignore_option` if the command has that.
    """

    @rollout_options
    @drain_options
    @click.option(
        "--bandwidth",
        type=click.IntRange(0),
        default=0,
        metavar="MB/S",
        help="Download limit per host, in megabytes per second. Defaults to unlimited.",
    )
    @functools.wraps(function)
    def wrapper(*args: Any, rollout: RolloutOptions, drain: DrainSettings, bandwidth: int, **values: Any) -> Any:
        bytes_per_second = bandwidth * 1_000_000
        ignored_checks = values.pop("ignored", ())
        options = UpgradeArguments(version="", drain=drain, bandwidth=bytes_per_second, ignored_checks=ignored_checks)
        return function(*args, options=rollout.applied_to(options), **values)

    return wrapper


def bundle_option[F: Callable[..., Any]](function: F) -> F:
    """Add --bundle DIR."""
    return click.option(
        "--bundle",
        "bundles",
        type=click.Path(path_type=Path),
        multiple=True,
        metavar="DIR",
        help="Bundle directory to add before the upgrade. Can be repeated.",
    )(function)


def multi_minor_option[F: Callable[..., Any]](function: F) -> F:
    """Add --multi-minor."""
    return click.option(
        "--multi-minor",
        is_flag=True,
        help="Allow an upgrade across several minor versions, one minor version at a time.",
    )(function)


@click.group()
def command() -> None:
    """Upgrade or roll back Kubernetes.

    To pause, resume or abort an upgrade, use `kfctl operation`. To upgrade Kubefort itself, use `kfctl self-upgrade`.
    """


@command.command()
@click.argument("version", required=False)
@multi_minor_option
@ignore_option
@upgrade_options
@source_options
@output_option
@click.pass_context
def plan(
    context: click.Context,
    *,
    version: str | None,
    multi_minor: bool,
    options: UpgradeArguments,
    sources: Sources,
    output: Output,
) -> None:
    """Show the available upgrades, or the steps of one.

    Without VERSION, the command lists the newer bundles, the newest patch release and the next minor version. With
    VERSION, it shows the steps in order and warns about removed APIs, unsupported flags and failed preflight checks. It
    never changes anything.

    The exit code is 0 if there is nothing to upgrade, 3 if there is, and 1 if the upgrade is not possible. Without
    VERSION, the code is 3 only if the coordinator already has a newer bundle.

    \b
    Examples:
      # List the available versions
      kfctl upgrade plan
      # Show the steps of an upgrade
      kfctl upgrade plan v1.36
    """
    config = context.obj
    if version:
        has_upgrade = run(show_plan(config, version, options, sources, output, multi_minor=multi_minor))
    else:
        has_upgrade = run(show_choices(config, sources, output))
    if has_upgrade:
        context.exit(CHANGES)


@command.command()
@click.argument("version")
@click.option(
    "--component",
    type=click.Choice(["etcd", "kubelet", "containerd"]),
    help="Upgrade only this component.",
)
@multi_minor_option
@ignore_option
@upgrade_options
@bundle_option
@source_options
@operation_options("4h", yes=SKIP_PROMPT)
@click.pass_obj
def apply(
    config: Path,
    *,
    version: str,
    component: UpgradableComponent | None,
    multi_minor: bool,
    options: UpgradeArguments,
    bundles: tuple[Path, ...],
    sources: Sources,
    timeout: float,
    dry_run: bool,
    yes: bool,
    output: Output,
) -> None:
    """Upgrade the cluster to a Kubernetes version.

    VERSION is a release such as v1.36.7, or a minor version such as v1.36 for its newest patch. With --bundle, or
    without internet access, a minor version means the newest patch that a bundle has.

    If the coordinator has no bundle for VERSION, pass --bundle, or run the command as root on a control-plane host,
    which downloads the bundle. From a laptop, kfctl downloads it to ~/.cache/kubefort, and uploads it.

    The coordinator runs the preflight checks and saves an etcd snapshot. It then drains and upgrades the control-plane
    hosts one at a time, followed by the workers. The cluster must pass health checks before the next host starts.

    If etcd must be upgraded separately, or moves to another minor version, the command lists the steps, says which
    cannot be undone, and asks for confirmation. It also asks before --component etcd, and if pods would lose the data
    in emptyDir volumes. There is at most one question, before the start.

    With a single control-plane host, the Kubernetes API is briefly unavailable.

    With --multi-minor, the coordinator queues one upgrade for each minor version. If one stops, the rest stay queued
    until you run `kfctl operation resume`.

    With --component, VERSION names the bundle that has the new binary; see `kfctl bundle list`. Nothing is downloaded.
    etcd can advance by one minor version at a time, and the kubelet must stay within the cluster's minor version. For
    containerd, a bundle's version (with a leading "v") upgrades containerd and runc on the hosts that got them from a
    bundle. A package version upgrades the other hosts, from their own package repositories.

    The coordinator does the work and continues if you close kfctl. To follow, pause or abort it, use `kfctl operation`.
    If the upgrade fails, fix the cause and run the same command again, or run `kfctl upgrade rollback`.

    \b
    Examples:
      # Upgrade two workers at a time
      kfctl upgrade apply v1.36.7 --bundle /root/bundle --max-unavailable 2
      # Upgrade w1 first, and wait an hour before the other workers
      kfctl upgrade apply v1.36 --canary w1 --soak 1h
      # Upgrade only etcd, to the version in the v1.36.7 bundle
      kfctl upgrade apply --component etcd v1.36.7 --bundle /root/bundle
      # Upgrade only the containerd package
      kfctl upgrade apply --component containerd 1.7.27-1
    """
    if component and multi_minor:
        raise click.UsageError("--component cannot be used with --multi-minor")
    if component:
        bundles_to_add = () if dry_run else bundles  # `of_component` adds them, which a dry run must not
        arguments = run(of_component(config, component, version, options, bundles_to_add))
        run(apply_component(config, arguments, timeout, output, dry_run=dry_run, yes=yes))
        return
    if dry_run:
        run(show_plan(config, version, options, sources, output, directories=bundles, multi_minor=multi_minor))
        return
    # Without --bundle, resolve VERSION to a release, and download the bundles that the coordinator lacks.
    if not bundles:
        report = reporter(output)
        target = call(config, lambda client: choose(client, version, sources, report.note, multi_minor=multi_minor))
        download(config, target, sources, report)
        version = target.version
    run(apply_upgrade(config, version, options, timeout, output, directories=bundles, multi_minor=multi_minor, yes=yes))


@command.command()
@upgrade_options
@operation_options("4h", yes=SKIP_PROMPT)
@click.pass_obj
def rollback(
    config: Path, *, options: UpgradeArguments, timeout: float, dry_run: bool, yes: bool, output: Output
) -> None:
    """Roll back the most recent Kubernetes upgrade.

    You can roll back an upgrade that is running, has stopped or has finished. A running upgrade is aborted first. Hosts
    return to the previous version in reverse order. Object fields that only the newer version supports are lost.
    If pods would lose the data in emptyDir volumes, the command lists them and asks.

    A rollback is not possible after all etcd members have moved to a new etcd minor version. You can then still restore
    the etcd snapshot from before the upgrade, but that reverts only the data, not the version.

    \b
    Examples:
      # Preview the rollback
      kfctl upgrade rollback --dry-run
      # Roll back
      kfctl upgrade rollback
    """
    run(roll_back(config, options, timeout, output, dry_run=dry_run, yes=yes))


@command.command()
@click.option(
    "--watch", "-w", is_flag=True, help="Show progress until the upgrade ends. Exit with 1 if it does not succeed."
)
@timeout_option("4h")
@output_option
@click.pass_obj
def status(config: Path, *, watch: bool, timeout: float, output: Output) -> None:
    """Show the progress of the most recent upgrade.

    The output shows the completed phases, what the upgrade is waiting for, the next phases, and the version of each
    host.

    \b
    Examples:
      # Watch the upgrade from another terminal
      kfctl upgrade status --watch
    """
    if watch:
        overview = call(config, lambda client: client.overview(NO_HOSTS))
        run(watch_operation(config, newest(overview).id, timeout, output))
    else:
        run(show_status(config, output))
