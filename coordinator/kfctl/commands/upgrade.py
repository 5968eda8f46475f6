"""kfctl upgrade: to another version of Kubernetes, and back."""

from __future__ import annotations

import functools
import shlex
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, get_args

import click

from kfctl.cli.options import (
    DURATION,
    Names,
    Output,
    config_of,
    example,
    ignore_option,
    mutating,
    output_option,
    run,
    timeout_option,
)

if TYPE_CHECKING:
    from kubefort.model.operation import Upgradable

    from kfctl.actions.upgrade import Wish

F = TypeVar("F", bound=Callable[..., Any])


def drain_options(function: F) -> F:
    """How pods leave a node."""
    late = click.Choice(["stop", "delete", "ignore"])
    options = (
        click.option("--drain-timeout", type=DURATION, default="10m", show_default=True, help="How long pods have."),
        click.option(
            "--on-drain-timeout",
            "late",
            type=late,
            default="stop",
            show_default=True,
            help="After that: stop the operation, delete pods whatever their budget, or go on with them on the host.",
        ),
        click.option(
            "--delete-emptydir-data",
            "local_data",
            is_flag=True,
            help="Pods with an emptyDir may go, and lose what is in it.",
        ),
        click.option(
            "--delete-unmanaged-pods", "unmanaged_pods", is_flag=True, help="Pods that nobody will start again may go."
        ),
    )
    for option in reversed(options):
        function = option(function)
    return function


def gate_options(function: F) -> F:
    """What the cluster must be like before the next host's turn."""
    ignored = "Do not wait for these between hosts: nodes (Ready), etcd, pods (ready again), errors (of the API)."
    options = (
        click.option(
            "--min-healthy-time",
            "settle",
            type=DURATION,
            default="2s",
            show_default=True,
            help="How long all must stay well.",
        ),
        click.option(
            "--gate-timeout",
            type=DURATION,
            default="10m",
            show_default=True,
            help="Pause when the cluster is not well after that.",
        ),
        click.option("--ignore-gates", type=Names(), default="", metavar="NAME,...", help=ignored),
        click.option(
            "--gate-command",
            type=shlex.split,
            default="",
            metavar="COMMAND",
            help="Must succeed between hosts, too; run on the coordinator's host, without a shell.",
        ),
    )
    for option in reversed(options):
        function = option(function)
    return function


def order_options(function: F) -> F:
    """Which workers go first, and when."""
    options = (
        click.option(
            "--canary", type=Names(), default="", metavar="HOST,...", help="Workers that go first; 'w-1*' works."
        ),
        click.option("--soak", type=DURATION, default=0.0, help="How long all must stay well after the canaries."),
        click.option("--group", "groups", type=Names(), multiple=True, metavar="HOST,...", help="Who comes next."),
        click.option("--window", "windows", multiple=True, help='When turns may begin: "Sat,Sun 22:00-04:00".'),
    )
    for option in reversed(options):
        function = option(function)
    return function


def turn_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """How hosts have their turns; `function` gets it as `wish`, with any `order_options` and `ignore_option`."""

    @click.option("--max-unavailable", default="1", show_default=True, metavar="N|P%", help="Workers at once.")
    @click.option(
        "--on-unreachable",
        "unreachable",
        type=click.Choice(["wait", "skip"]),
        default="wait",
        show_default=True,
        help="Workers whose agent does not answer: wait for them at the beginning, or leave them as they are.",
    )
    @click.option(
        "--bandwidth", type=click.IntRange(0), default=0, metavar="MB/S", help="How fast each host fetches, at most."
    )
    @gate_options
    @drain_options
    @functools.wraps(function)
    def with_wish(*args: Any, **given: Any) -> Any:
        from kubefort.model.operation import DrainSettings, GateSettings

        from kfctl.actions.upgrade import Wish

        take = given.pop
        drain = DrainSettings(take("drain_timeout"), take("late"), take("local_data"), take("unmanaged_pods"))
        gate = GateSettings(
            settle_s=take("settle"),
            soak_s=take("soak", 0.0),
            timeout_s=take("gate_timeout"),
            ignored=_gates(take("ignore_gates")),
            windows=take("windows", ()),
            command=tuple(take("gate_command")),
        )
        groups = tuple(group for group in (take("canary", ()), *take("groups", ())) if group)
        skip = take("unreachable") == "skip"
        bandwidth = take("bandwidth") * 1_000_000
        wish = Wish(take("max_unavailable"), drain, gate, groups, skip, bandwidth, take("ignored", ()))
        return function(*args, wish=wish, **given)

    return with_wish


def _gates(names: tuple[str, ...]) -> Any:
    from kubefort.errors import InvalidInput
    from kubefort.model.operation import GateName

    wrong = [name for name in names if name not in get_args(GateName)]
    if wrong:
        raise InvalidInput(f"there is no gate {', '.join(wrong)}", f"there are {', '.join(get_args(GateName))}")
    return names


def bundle_option(function: F) -> F:
    """--bundle FOLDER"""
    text = "A version's bundle, a folder on the coordinator's host; it is added first."
    folder = click.Path(path_type=Path)
    return click.option("--bundle", "folders", type=folder, multiple=True, help=text)(function)


def through_option(function: F) -> F:
    """--multi-minor"""
    text = "Also where VERSION is several minors away: one after the other."
    return click.option("--multi-minor", "through", is_flag=True, help=text)(function)


@click.group()
def command() -> None:
    """Upgrades of Kubernetes: plan, apply, status, pause, resume, abort, rollback, component."""


@command.command(epilog=example("kfctl upgrade plan v1.36.2"))
@click.argument("version", required=False)
@through_option
@ignore_option
@order_options
@turn_options
@output_option
@click.pass_context
def plan(context: click.Context, version: str | None, through: bool, wish: Wish, output: Output) -> None:
    """What an upgrade to VERSION would do, in which order; without VERSION: where the cluster could go.

    Nothing is changed. Exit code 3: there is something to do; 0: nothing; 1: it is not possible.
    """
    from kfctl.actions.upgrade import show_plan
    from kfctl.cli.exit_codes import CHANGES

    if run(show_plan(config_of(context), version or "", wish, output, through=through)):
        context.exit(CHANGES)


@command.command(epilog=example("kfctl upgrade apply v1.36.2 --bundle /root/bundle --max-unavailable 2"))
@click.argument("version")
@through_option
@ignore_option
@order_options
@turn_options
@bundle_option
@timeout_option("4h")
@mutating()
@output_option
@click.pass_context
def apply(
    context: click.Context,
    version: str,
    through: bool,
    wish: Wish,
    folders: tuple[Path, ...],
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Bring the cluster to VERSION, one host after the other, while it is used. Typed again, it goes on."""
    from kfctl.actions.upgrade import apply, show_plan

    config = config_of(context)
    if dry_run:
        run(show_plan(config, version, wish, output, through=through))
        return
    run(apply(config, version, wish, folders, timeout, output, through=through))


@command.command(epilog=example("kfctl upgrade component etcd v1.36.2 --bundle /root/bundle"))
@click.argument("name", type=click.Choice(["etcd", "kubelet", "containerd"]))
@click.argument("version")
@order_options
@turn_options
@bundle_option
@timeout_option("4h")
@mutating()
@output_option
@click.pass_context
def component(
    context: click.Context,
    name: Upgradable,
    version: str,
    wish: Wish,
    folders: tuple[Path, ...],
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Upgrade one component alone, one host after the other.

    etcd and kubelet become those of the bundle VERSION: etcd one minor at a time, kubelet within the cluster's minor.
    containerd becomes the package VERSION, which each host installs from its own sources.
    """
    from kfctl.actions.operation import perform
    from kfctl.actions.upgrade import of_component

    config = config_of(context)
    arguments = run(of_component(config, name, version, wish, () if dry_run else folders))
    run(perform(config, "upgrade-component", arguments, timeout, dry_run, output))


@command.command(epilog=example("kfctl upgrade rollback --dry-run"))
@turn_options
@timeout_option("4h")
@mutating()
@output_option
@click.pass_context
def rollback(context: click.Context, wish: Wish, timeout: float, dry_run: bool, output: Output) -> None:
    """Return to the version that the last upgrade came from, from wherever that was paused, aborted, or has ended.

    Refused where etcd's data do not allow it.
    """
    from kfctl.actions.upgrade import rollback

    run(rollback(config_of(context), wish, timeout, dry_run, output))


@command.command(epilog=example("kfctl upgrade pause"))
@mutating()
@output_option
@click.pass_context
def pause(context: click.Context, dry_run: bool, output: Output) -> None:
    """Stop the upgrade when the step that runs now has ended."""
    _on_newest(context, "pause", dry_run=dry_run, output=output)


@command.command(epilog=example("kfctl upgrade abort"))
@mutating()
@output_option
@click.pass_context
def abort(context: click.Context, dry_run: bool, output: Output) -> None:
    """Stop the upgrade now. The cluster works on with hosts of both versions."""
    _on_newest(context, "abort", dry_run=dry_run, output=output)


@command.command(epilog=example("kfctl upgrade resume"))
@timeout_option("4h")
@mutating()
@output_option
@click.pass_context
def resume(context: click.Context, timeout: float, dry_run: bool, output: Output) -> None:
    """Take the upgrade up where it stopped, and follow it to its end."""
    _on_newest(context, "resume", timeout=timeout, ignored=(), dry_run=dry_run, output=output)


def _on_newest(context: click.Context, verb: str, **values: Any) -> None:
    """What `kfctl operation` does, to the newest upgrade."""
    from kfctl.actions.upgrade import newest
    from kfctl.api.client import ask
    from kfctl.commands import operation

    id = newest(ask(config_of(context), lambda client: client.overview())).id
    context.invoke(getattr(operation, verb), id=id, **values)


@command.command(epilog=example("kfctl upgrade status --watch"))
@click.option("--watch", "-w", is_flag=True, help="Follow it to its end; exit code 1 unless it succeeds.")
@timeout_option("4h")
@output_option
@click.pass_context
def status(context: click.Context, watch: bool, timeout: float, output: Output) -> None:
    """The newest upgrade: what was done, what it waits for and since when, what is next; the hosts' versions."""
    from kfctl.actions.upgrade import show_status

    if watch:
        _on_newest(context, "watch", timeout=timeout, output=output)
    else:
        run(show_status(config_of(context), output))
