"""kfctl node: whether a host takes pods and which, whether it is still who it was, and how it leaves."""

from __future__ import annotations

import click
from kubefort.model.document import Document
from kubefort.model.operation import DrainSettings, MarkArguments, NodeArguments, NodeChange, ResetArguments

from kfctl.cli.options import (
    DURATION,
    SKIP_PROMPT,
    Output,
    config_of,
    confirm,
    example,
    mutating,
    output_option,
    run,
    timeout_option,
)
from kfctl.commands.upgrade import drain_options


@click.group()
def command() -> None:
    """A host's node: drain, label, taint, pause, remove, replace and more."""


@command.command(epilog=example("kfctl node cordon w1"))
@click.argument("host")
@timeout_option("2m")
@mutating()
@output_option
@click.pass_context
def cordon(context: click.Context, host: str, timeout: float, dry_run: bool, output: Output) -> None:
    """Keep new pods from HOST; those that run there stay."""
    _do(context, "cordon", NodeArguments(host), timeout, dry_run, output)


@command.command(epilog=example("kfctl node uncordon w1"))
@click.argument("host")
@timeout_option("2m")
@mutating()
@output_option
@click.pass_context
def uncordon(context: click.Context, host: str, timeout: float, dry_run: bool, output: Output) -> None:
    """Let pods onto HOST again."""
    _do(context, "uncordon", NodeArguments(host), timeout, dry_run, output)


@command.command(epilog=example("kfctl node drain w1 --drain-timeout 5m --on-drain-timeout ignore"))
@click.argument("host")
@drain_options
@timeout_option("2h")
@mutating()
@output_option
@click.pass_context
def drain(
    context: click.Context,
    host: str,
    drain_timeout: float,
    late: str,
    local_data: bool,
    unmanaged_pods: bool,
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Keep new pods from HOST and move those that run there, as their PodDisruptionBudgets allow.

    Pods of DaemonSets and static pods stay. HOST stays cordoned until `kfctl node uncordon`.
    """
    settings = DrainSettings(drain_timeout, late, local_data, unmanaged_pods)  # type: ignore[arg-type]
    _do(context, "drain", NodeArguments(host, settings), timeout, dry_run, output)


@command.command(epilog=example("kfctl node label w1 disk=ssd zone-"))
@click.argument("host")
@click.argument("labels", nargs=-1, required=True, metavar="KEY=VALUE|KEY- ...")
@timeout_option("2m")
@mutating()
@output_option
@click.pass_context
def label(
    context: click.Context, host: str, labels: tuple[str, ...], timeout: float, dry_run: bool, output: Output
) -> None:
    """Set labels of HOST's node, or take them away (KEY-).

    Unlike those of `kubectl label` they are remembered: HOST has them again when it leaves and joins again.
    """
    from kfctl.actions.labels import labels_of

    _do(context, "mark", MarkArguments(host, NodeChange(labels_of(labels))), timeout, dry_run, output)


@command.command(epilog=example("kfctl node taint w1 dedicated=db:NoSchedule"))
@click.argument("host")
@click.argument("taints", nargs=-1, required=True, metavar="KEY[=VALUE]:EFFECT|KEY[:EFFECT]- ...")
@timeout_option("2m")
@mutating()
@output_option
@click.pass_context
def taint(
    context: click.Context, host: str, taints: tuple[str, ...], timeout: float, dry_run: bool, output: Output
) -> None:
    """Set taints of HOST's node, or take them away (KEY-, KEY:EFFECT-), and remember them like labels."""
    from kfctl.actions.labels import taints_of

    given, gone = taints_of(taints)
    _do(context, "mark", MarkArguments(host, NodeChange({}, given, gone)), timeout, dry_run, output)


@command.command(epilog=example("kfctl node remove w1"))
@click.argument("host")
@click.option(
    "--force",
    is_flag=True,
    help="Also where HOST does not answer, is the last worker, or where etcd could then lose no other member.",
)
@drain_options
@timeout_option("2h")
@mutating(yes=SKIP_PROMPT)
@output_option
@click.pass_context
def remove(
    context: click.Context,
    host: str,
    yes: bool,
    force: bool,
    drain_timeout: float,
    late: str,
    local_data: bool,
    unmanaged_pods: bool,
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Move HOST's pods to other nodes, take HOST out of etcd and the cluster, and remove everything of ours from it.

    When it joins again, its node has its labels and taints again.
    """
    if not yes and not dry_run:
        confirm(f"Remove {host} from the cluster? What pods keep on its disk is lost.")
    settings = DrainSettings(drain_timeout, late, local_data, unmanaged_pods)  # type: ignore[arg-type]
    _do(context, "reset", ResetArguments(host, force, settings), timeout, dry_run, output)


@command.command(epilog=example("kfctl node replace cp2 --with cp4"))
@click.argument("dead")
@click.option("--with", "successor", required=True, metavar="NEW", help="The host name of the one that will join.")
@timeout_option("20m")
@mutating(yes=SKIP_PROMPT)
@output_option
@click.pass_context
def replace(
    context: click.Context, dead: str, successor: str, yes: bool, timeout: float, dry_run: bool, output: Output
) -> None:
    """Forget the host DEAD, which is gone for good, with its etcd member, and let NEW take its place.

    It prints what to type on NEW, which gets the role, labels and taints of DEAD.
    """
    arguments = ResetArguments(dead, successor=successor)
    if dry_run:
        _do(context, "reset", arguments, timeout, dry_run, output)
        return
    from kfctl.actions.replace import replace as begin

    if not yes:
        confirm(f"Forget {dead}? It must never start again: what it has of the cluster is void.")
    run(begin(config_of(context), arguments, timeout, output))


@command.command(epilog=example("kfctl node revoke w1"))
@click.argument("host")
@mutating(yes=SKIP_PROMPT)
@output_option
@click.pass_context
def revoke(context: click.Context, host: str, yes: bool, dry_run: bool, output: Output) -> None:
    """Make the identity worthless that HOST's agent has. Its components run on, and nobody can change them.

    `kfctl node readmit` admits HOST again, with a new key. Certificates of Kubernetes cannot be revoked: where
    these are in strange hands, `kfctl reset HOST` is the better way.
    """
    from kubefort.errors import Refused

    from kfctl.api.client import ask
    from kfctl.output.formatting import conclude

    config = config_of(context)
    if not dry_run:
        if not yes:
            confirm(f"Revoke the identity of {host}? It needs a new token then.")
        ask(config, lambda client: client.revoke_host(host))
        conclude(output, f"the identity of {host} is revoked", "revoked", host=host)
    elif host in {each.name for each in ask(config, lambda client: client.overview()).hosts}:
        conclude(output, f"would revoke the identity of {host}", "dry-run", host=host)
    else:
        raise Refused(f"there is no host {host}", "see `kfctl nodes`")


@command.command(epilog=example("kfctl node readmit w1"))
@click.argument("host")
@mutating()
@output_option
@click.pass_context
def readmit(context: click.Context, host: str, dry_run: bool, output: Output) -> None:
    """Admit HOST again, whose identity has ended or was revoked: prints what to type there.

    It makes a new key, and keeps its name, role, labels and place in etcd.
    """
    from kfctl.actions.replace import readmit

    run(readmit(config_of(context), host, dry_run, output))


@command.command(epilog=example("kfctl node pause cp1 --duration 2h"))
@click.argument("host")
@click.option("--duration", "seconds", type=DURATION, default="1h", show_default=True, help="It ends by itself.")
@mutating()
@output_option
@click.pass_context
def pause(context: click.Context, host: str, seconds: float, dry_run: bool, output: Output) -> None:
    """Hands off HOST: its agent looks and reports, and puts nothing back, also not after a reboot.

    What runs there runs on. Operations that need HOST are refused, or end with a word about it.
    """
    _pause(context, host, seconds, dry_run, output)


@command.command(epilog=example("kfctl node unpause cp1"))
@click.argument("host")
@mutating()
@output_option
@click.pass_context
def unpause(context: click.Context, host: str, dry_run: bool, output: Output) -> None:
    """Let HOST's agent put back what differs; `kfctl plan` shows before what that is."""
    _pause(context, host, 0.0, dry_run, output)


def _pause(context: click.Context, host: str, seconds: float, dry_run: bool, output: Output) -> None:
    from kubefort.errors import Refused

    from kfctl.api.client import ask
    from kfctl.output.formatting import conclude, duration

    config = config_of(context)
    if not dry_run:
        ask(config, lambda client: client.pause_host(host, seconds))
        text = f"{host} is paused for {duration(seconds)}" if seconds else f"{host} is paused no more"
        conclude(output, text, "paused" if seconds else "unpaused", host=host)
    elif host in {each.name for each in ask(config, lambda client: client.overview()).hosts}:
        text = f"would pause {host} for {duration(seconds)}" if seconds else f"would end the pause of {host}"
        conclude(output, text, "dry-run", host=host)
    else:
        raise Refused(f"there is no host {host}", "see `kfctl nodes`")


def _do(context: click.Context, kind: str, arguments: Document, timeout: float, dry_run: bool, output: Output) -> None:
    from kfctl.actions.operation import perform

    run(perform(config_of(context), kind, arguments, timeout, dry_run, output))
