"""kfctl restart and kfctl node reboot: restart a component, or whole hosts, in a rollout."""

from pathlib import Path

import click
from kubefort.model.settings.rollout_defaults import REBOOT_TIMEOUT_S
lazy from kubefort.model.operations.operation import DrainSettings, RestartArguments, RolloutOptions
lazy from kubefort.model.operations.reboot import RebootArguments

from kfctl.cli.options import (
    SKIP_PROMPT,
    Output,
    operation_options,
    run,
)
from kfctl.cli.rollout_options import drain_options, duration_option, rollout_options, selector_option
lazy from kfctl.actions.hosts.reboot import reboot as reboot_hosts
lazy from kfctl.actions.hosts.selection import select_hosts
lazy from kfctl.actions.operation import perform


@click.command()
@click.argument("component")
@click.option(
    "--host",
    "hosts",
    multiple=True,
    metavar="HOST",
    help="Restart only on this host. Can be repeated. Defaults to all hosts that run the component.",
)
@selector_option
@rollout_options
@operation_options("30m")
@click.pass_obj
def command(
    config: Path,
    *,
    component: str,
    hosts: tuple[str, ...],
    selector: str | None,
    rollout: RolloutOptions,
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Restart a component in a rollout.

    Control-plane hosts go first, one at a time, and then the workers in batches. The next hosts start when the
    component is healthy and the cluster is no worse than at the start. If the restart would interrupt API clients, the
    virtual IP moves to another host first. An etcd member is not stopped if etcd would lose quorum.

    COMPONENT is one of etcd, kube-apiserver, kube-controller-manager, kube-scheduler, haproxy, nginx, kubelet,
    containerd, bird or kubefort-vip.

    The coordinator does the work and continues if you close kfctl. To follow it again, run `kfctl operation watch`.

    \b
    Examples:
      # Restart all API servers
      kfctl restart kube-apiserver
      # Restart the kubelet on w1
      kfctl restart kubelet --host w1
      # Restart all kubelets, a tenth of the workers at a time
      kfctl restart kubelet --max-unavailable 10%
    """
    hosts = run(select_hosts(config, hosts, selector, component=component))
    arguments = rollout.applied_to(RestartArguments(component, hosts=hosts))
    run(perform(config, "restart", arguments, timeout, output, dry_run=dry_run))


@click.command()
@click.argument("hosts", nargs=-1, metavar="[HOST]...")
@selector_option
@click.option("--all", "all_hosts", is_flag=True, help="Reboot every host of the cluster.")
@click.option("--if-required", is_flag=True, help="Reboot only the hosts that require it, as shown by `kfctl nodes`.")
@click.option("--update", is_flag=True, help="First update each drained host's packages with apt, dnf or zypper.")
@duration_option(
    "--reboot-timeout",
    REBOOT_TIMEOUT_S,
    "Pause the rollout if a host takes longer than this to return, or to become healthy after that.",
)
@rollout_options
@drain_options
@operation_options("12h", yes=SKIP_PROMPT)
@click.pass_obj
def reboot(
    config: Path,
    *,
    hosts: tuple[str, ...],
    selector: str | None,
    all_hosts: bool,
    if_required: bool,
    update: bool,
    reboot_timeout: float,
    rollout: RolloutOptions,
    drain: DrainSettings,
    timeout: float,
    dry_run: bool,
    yes: bool,
    output: Output,
) -> None:
    """Drain and reboot hosts, and optionally update their packages.

    Control-plane hosts go first, one at a time, followed by the workers. Each host is uncordoned when it is healthy
    with a new boot ID, and the cluster must pass health checks before the next one starts. The rollout pauses if a
    host does not return or an update fails.

    With --update and --if-required, every host is drained and updated, and is then rebooted only if it requires it.

    The coordinator does the work, and continues if you close kfctl or its own host reboots. To follow it again, run
    `kfctl operation watch`.

    \b
    Examples:
      # Reboot w1
      kfctl node reboot w1
      # Reboot the hosts with the label disk=ssd
      kfctl node reboot -l disk=ssd
      # Patch all hosts, two workers at a time
      kfctl node reboot --all --update --if-required --max-unavailable 2
    """
    selects_hosts = bool(hosts) or selector is not None
    if selects_hosts == all_hosts:
        raise click.UsageError("pass either host names or --all, or select hosts with --selector")
    hosts = run(select_hosts(config, hosts, selector))
    arguments = rollout.applied_to(
        RebootArguments(
            all=all_hosts, if_required=if_required, update=update, timeout_s=reboot_timeout, drain=drain, hosts=hosts
        )
    )
    run(reboot_hosts(config, arguments, timeout, output, dry_run=dry_run, yes=yes))
