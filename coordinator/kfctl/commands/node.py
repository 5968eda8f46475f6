"""kfctl node: drain, label, pause, reboot, power, fence or remove a node."""

from pathlib import Path

import click
from kubefort.errors import Refused
from kubefort.model.document import Document
from kubefort.model.operations.operation import (
    DrainSettings,
    LabelArguments,
    NodeArguments,
    NodeChange,
    ResetArguments,
)
from kubefort.model.operations.power_record import FenceArguments, PowerArguments
lazy from kubefort.model.reports.fleet import HostQuery

from kfctl.cli.options import (
    DURATION,
    SKIP_PROMPT,
    Output,
    confirm,
    mutating,
    operation_options,
    output_option,
    run,
)
from kfctl.cli.rollout_options import node_drain_options
from kfctl.commands.restart import reboot
lazy from kfctl.actions.hosts import membership
lazy from kfctl.actions.hosts.power import power_on, show
lazy from kfctl.actions.operation import perform
lazy from kfctl.actions.setup.labels import labels_of, taints_of
lazy from kfctl.api.client import call
lazy from kfctl.output.formatting import duration, print_result


@click.group()
def command() -> None:
    """Drain, label, pause, reboot, fence or remove a node."""


command.add_command(reboot)


@command.command()
@click.argument("host")
@operation_options("2m")
@click.pass_obj
def cordon(config: Path, *, host: str, timeout: float, dry_run: bool, output: Output) -> None:
    """Mark a node as unschedulable.

    Pods that already run on HOST keep running.

    \b
    Examples:
      # Stop scheduling new pods on w1
      kfctl node cordon w1
    """
    _perform(config, "cordon", NodeArguments(host), timeout, output, dry_run=dry_run)


@command.command()
@click.argument("host")
@operation_options("2m")
@click.pass_obj
def uncordon(config: Path, *, host: str, timeout: float, dry_run: bool, output: Output) -> None:
    """Mark a node as schedulable.

    \b
    Examples:
      # Allow new pods on w1 after maintenance
      kfctl node uncordon w1
    """
    _perform(config, "uncordon", NodeArguments(host), timeout, output, dry_run=dry_run)


@command.command()
@click.argument("host")
@node_drain_options
@operation_options("2h", yes=SKIP_PROMPT)
@click.pass_obj
def drain(
    config: Path,
    *,
    host: str,
    yes: bool,
    drain: DrainSettings,
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Cordon a node and evict its pods.

    Evictions respect PodDisruptionBudgets. DaemonSet pods and static pods are not evicted. HOST stays cordoned until
    you run `kfctl node uncordon`. If pods would lose the data in emptyDir volumes, or a workload that wants several
    pods would have no ready one, the command lists them and asks.

    \b
    Examples:
      # Drain w1 for maintenance
      kfctl node drain w1
      # Delete the pods that could not be evicted within 5 minutes
      kfctl node drain w1 --drain-timeout 5m --on-drain-timeout delete
    """
    if dry_run:
        _perform(config, "drain", NodeArguments(host, drain), timeout, output, dry_run=dry_run)
    else:
        run(membership.drain(config, NodeArguments(host, drain), timeout, output, yes=yes))


@command.command()
@click.argument("host")
@click.argument("labels", nargs=-1, required=True, metavar="KEY=VALUE|KEY- ...")
@operation_options("2m")
@click.pass_obj
def label(config: Path, *, host: str, labels: tuple[str, ...], timeout: float, dry_run: bool, output: Output) -> None:
    """Add, update or remove the labels of a node.

    KEY=VALUE sets a label, and KEY- removes it. Unlike labels set with `kubectl label`, these labels are stored by the
    coordinator and reapplied if HOST is removed and joins again.

    \b
    Examples:
      # Set the label disk and remove the label zone
      kfctl node label w1 disk=ssd zone-
    """
    _perform(config, "label", LabelArguments(host, NodeChange(labels_of(labels))), timeout, output, dry_run=dry_run)


@command.command()
@click.argument("host")
@click.argument("taints", nargs=-1, required=True, metavar="KEY[=VALUE]:EFFECT|KEY[:EFFECT]- ...")
@operation_options("2m")
@click.pass_obj
def taint(config: Path, *, host: str, taints: tuple[str, ...], timeout: float, dry_run: bool, output: Output) -> None:
    """Add, update or remove the taints of a node.

    KEY[=VALUE]:EFFECT sets a taint. KEY- or KEY:EFFECT- removes it. Unlike taints set with `kubectl taint`, these
    taints are stored by the coordinator and reapplied if HOST is removed and joins again.

    \b
    Examples:
      # Reserve w1 for pods that tolerate the taint
      kfctl node taint w1 dedicated=db:NoSchedule
      # Remove the taint
      kfctl node taint w1 dedicated-
    """
    added, removed = taints_of(taints)
    _perform(
        config,
        "label",
        LabelArguments(host, NodeChange(taints=added, untaint=removed)),
        timeout,
        output,
        dry_run=dry_run,
    )


@command.command()
@click.argument("host")
@click.option("--no-drain", is_flag=True, help="Stop the pods on HOST without evicting them first.")
@click.option("--force", is_flag=True, help="Skip the safety checks that are listed above.")
@click.option(
    "--abandon-volumes",
    is_flag=True,
    help="Remove HOST even if it is the only node of a bound PersistentVolume. Neither --yes nor --force covers that.",
)
@click.option(
    "--replace-with",
    "successor",
    default="",
    metavar="NEW_HOST",
    help="Print the join command for a host that gets the role, pool, labels and taints of the failed HOST.",
)
@node_drain_options
@operation_options("2h", yes=SKIP_PROMPT)
@click.pass_obj
def remove(
    config: Path,
    *,
    host: str,
    no_drain: bool,
    force: bool,
    abandon_volumes: bool,
    successor: str,
    yes: bool,
    drain: DrainSettings,
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Drain a node and remove it from the cluster.

    The command evicts the pods on HOST, removes its etcd member, deletes its Node object, and removes the components
    and files that Kubefort set up on it. The host can join again, and gets back the labels and taints set with kfctl.
    Before it asks for confirmation, it lists the pods with emptyDir volumes, the workloads that would have no ready
    pod, and the PersistentVolumes that no other node can use. If one of those is bound to a claim, the command needs
    --abandon-volumes.

    Warning: all containers and pod data on the host are deleted. Its etcd data is kept in /var/lib/etcd/member.reset-*.
    With --no-drain, you can also remove the last control-plane host, which destroys the cluster.

    For a host that is lost or not trusted, pass --force and --no-drain: the host loses its access at once. To replace a
    lost host, power it off and pass --replace-with instead. NEW_HOST is HOST's own name, or one that has not joined.

    With --force, the command does not wait for the host, which cleans up in the background. It never removes an etcd
    member that the quorum needs, but it removes a host in these cases:

    \b
    - The host is unreachable. It is not cleaned up; run `kfctl reset` on it
      before you use it again.
    - etcd could not tolerate another failure without the host.
    - The host is the last worker.
    - The other hosts use the host's address as the API endpoint. They lose
      access to the API.
    - The host is still managed by kubeadm, because `kfctl adopt` has not
      finished.
    - The host has the only copy of an etcd snapshot, which is deleted.

    \b
    Examples:
      # Remove a worker
      kfctl node remove w1
      # Remove a host that is permanently down
      kfctl node remove cp3 --force --no-drain
      # Remove the failed cp2, and print the join command for cp4
      kfctl node remove cp2 --replace-with cp4
      # Replace the failed w2 with a machine of the same name
      kfctl node remove w2 --replace-with w2
    """
    if successor and force:
        raise click.UsageError("--replace-with cannot be used with --force")
    # A host that is being replaced has failed, so its pods cannot be evicted.
    skips_drain = no_drain or bool(successor)
    arguments = ResetArguments(
        host, force=force, drain=None if skips_drain else drain, successor=successor, abandon_volumes=abandon_volumes
    )
    if dry_run:
        _perform(config, "reset", arguments, timeout, output, dry_run=dry_run)
    else:
        run(membership.remove(config, arguments, timeout, output, yes=yes))


@command.command()
@click.argument("host")
@mutating(yes=SKIP_PROMPT)
@output_option
@click.pass_obj
def revoke(config: Path, *, host: str, yes: bool, dry_run: bool, output: Output) -> None:
    """Revoke the client certificate of a host's agent.

    The agent on HOST can no longer connect to the coordinator. Its Kubernetes components keep running, but kfctl cannot
    manage them until you run `kfctl node readmit`.

    This command does not affect the host's Kubernetes certificates, because Kubernetes does not support revocation. If
    the host is compromised, remove it with `kfctl node remove HOST --force --no-drain` and rotate the credentials that
    it could read.

    \b
    Examples:
      # Revoke the agent certificate of w1
      kfctl node revoke w1
    """
    if dry_run:
        _require_host(config, host)
        print_result(output, f"would revoke the agent certificate of {host}", "dry-run", host=host)
        return
    if not yes:
        confirm(f"Revoke the agent certificate of {host}? kfctl cannot manage the host until you readmit it.")
    call(config, lambda client: client.revoke_host(host))
    print_result(output, f"revoked the agent certificate of {host}", "revoked", host=host)


@command.command()
@click.argument("host")
@mutating()
@output_option
@click.pass_obj
def readmit(config: Path, *, host: str, dry_run: bool, output: Output) -> None:
    """Readmit a host with an expired or revoked certificate.

    The command creates a join token and prints a `kfctl join` command. Run that as root on HOST to give its agent a new
    key and client certificate. The host keeps its name, role, labels and etcd membership.

    \b
    Examples:
      # Print the command that readmits w1
      kfctl node readmit w1
    """
    run(membership.readmit(config, host, output, dry_run=dry_run))


@command.command()
@click.argument("host")
@click.option(
    "--duration",
    "seconds",
    type=DURATION,
    default="1h",
    show_default=True,
    help="How long to pause. Reconciliation then resumes automatically.",
)
@mutating()
@output_option
@click.pass_obj
def pause(config: Path, *, host: str, seconds: float, dry_run: bool, output: Output) -> None:
    """Pause reconciliation on a host.

    Use this command before you change HOST by hand. The agent keeps reporting your changes as drift but does not revert
    them, even after a reboot. Components keep running. Operations that need to change HOST fail while it is paused,
    except for drain and reset.

    When the pause expires, the agent reverts your manual changes to everything that it manages.

    \b
    Examples:
      # Pause cp1 for two hours
      kfctl node pause cp1 --duration 2h
    """
    _set_pause(config, host, seconds, output, dry_run=dry_run)


@command.command()
@click.argument("host")
@mutating()
@output_option
@click.pass_obj
def unpause(config: Path, *, host: str, dry_run: bool, output: Output) -> None:
    """Resume reconciliation on a paused host.

    The agent reverts manual changes to everything that it manages on HOST. To see those changes first, run
    `kfctl plan`.

    \b
    Examples:
      # Resume reconciliation on cp1
      kfctl node unpause cp1
    """
    _set_pause(config, host, seconds=0.0, output=output, dry_run=dry_run)


@command.group()
def power() -> None:
    """Show or switch the power of a host through its BMC."""


@power.command()
@click.argument("host")
@output_option
@click.pass_obj
def status(config: Path, host: str, output: Output) -> None:
    """Ask a host's BMC whether the host is on.

    The command fails if the BMC does not respond, or if it belongs to another machine.

    \b
    Examples:
      # Show the power state of w1
      kfctl node power status w1
    """
    run(show(config, host, output))


@power.command()
@click.argument("host")
@click.option("--force", is_flag=True, help="Power on a fenced host even if its old pods have not been deleted yet.")
@operation_options("5m")
@click.pass_obj
def on(config: Path, *, host: str, force: bool, timeout: float, dry_run: bool, output: Output) -> None:
    """Power on a host.

    The command does not wait for HOST to boot. It needs neither the Kubernetes API nor an etcd quorum. If no
    coordinator is the leader, run it as root on a control-plane host.

    \b
    Examples:
      # Power on w1
      kfctl node power on w1
    """
    run(power_on(config, PowerArguments(host, "on", force=force), timeout, output, dry_run=dry_run))


_force_option = click.option("--force", is_flag=True, help="Cut the power even if etcd would lose quorum.")


@power.command()
@click.argument("host")
@_force_option
@operation_options("5m", yes=SKIP_PROMPT)
@click.pass_obj
def off(config: Path, *, host: str, force: bool, yes: bool, timeout: float, dry_run: bool, output: Output) -> None:
    """Cut the power of a host.

    HOST is not drained or shut down, and stays off until you power it on. Its StatefulSet pods do not move: for that,
    use `kfctl node fence`.

    \b
    Examples:
      # Power off w1 after a drain
      kfctl node power off w1
    """
    _cut_power(config, PowerArguments(host, "off", force=force), timeout, output, yes=yes, dry_run=dry_run)


@power.command()
@click.argument("host")
@_force_option
@operation_options("5m", yes=SKIP_PROMPT)
@click.pass_obj
def cycle(config: Path, *, host: str, force: bool, yes: bool, timeout: float, dry_run: bool, output: Output) -> None:
    """Cut the power of a host, and power it on again.

    Use this command for a host that hangs. For a host that works, use `kfctl node reboot`, which drains it first.

    \b
    Examples:
      # Restart w1, which no longer responds
      kfctl node power cycle w1
    """
    _cut_power(config, PowerArguments(host, "cycle", force=force), timeout, output, yes=yes, dry_run=dry_run)


@command.command()
@click.argument("host")
@click.option(
    "--confirm-off",
    is_flag=True,
    help="State that you have switched HOST off yourself. The command then does not use the host's management "
    "controller (BMC).",
)
@_force_option
@operation_options("20m", yes=SKIP_PROMPT)
@click.pass_obj
def fence(
    config: Path,
    *,
    host: str,
    confirm_off: bool,
    force: bool,
    yes: bool,
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Power off a failed host, and move its pods and volumes.

    The command cuts the power of HOST, confirms that it is off, sets the taint node.kubernetes.io/out-of-service, and
    deletes its pods. HOST stays off until you power it on. The taint is removed when HOST is back.

    Warning: if you pass --confirm-off for a host that still runs, two pods can write to one volume.

    \b
    Examples:
      # Fence w1 through its BMC
      kfctl node fence w1
      # Fence w2, which has no BMC, after you have unplugged it
      kfctl node fence w2 --confirm-off
    """
    _cut_power(
        config, FenceArguments(host, confirm_off=confirm_off, force=force), timeout, output, yes=yes, dry_run=dry_run
    )


def _cut_power(
    config: Path,
    arguments: PowerArguments | FenceArguments,
    timeout: float,
    output: Output,
    *,
    yes: bool,
    dry_run: bool,
) -> None:
    kind = "node-power" if isinstance(arguments, PowerArguments) else "node-fence"
    run(perform(config, kind, arguments, timeout, output, dry_run=dry_run, ask=None if yes else confirm))


def _set_pause(config: Path, host: str, seconds: float, output: Output, *, dry_run: bool) -> None:
    """Pause reconciliation on a host for `seconds`. 0 ends a pause."""
    if dry_run:
        _require_host(config, host)
        text = f"would pause {host} for {duration(seconds)}" if seconds else f"would unpause {host}"
        print_result(output, text, "dry-run", host=host)
        return
    call(config, lambda client: client.pause_host(host, seconds))
    if seconds:
        print_result(output, f"{host} is paused for {duration(seconds)}", "paused", host=host)
    else:
        print_result(output, f"{host} is no longer paused", "unpaused", host=host)


def _require_host(config: Path, host: str) -> None:
    """Raise Refused unless the coordinator knows the host."""
    overview = call(config, lambda client: client.overview(HostQuery(names=(host,))))
    if not overview.hosts:
        raise Refused(f"host {host} not found", "run `kfctl nodes` to list the hosts")


def _perform(config: Path, kind: str, arguments: Document, timeout: float, output: Output, *, dry_run: bool) -> None:
    run(perform(config, kind, arguments, timeout, output, dry_run=dry_run))
