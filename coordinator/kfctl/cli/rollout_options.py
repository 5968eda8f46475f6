"""The flags of commands that roll a change out across hosts, or drain nodes.

A command passes the options on with `rollout.applied_to(SomeArguments(...))`.
"""

import contextlib
import functools
import os
import shlex
from collections.abc import Callable
from pathlib import Path
from typing import Any, get_args

import click
from kubefort.errors import InvalidInput
from kubefort.model.settings import rollout_defaults as defaults
from kubefort.system import file_status, user_files
lazy from kubefort.model.operations.operation import DrainSettings, GateSettings, RolloutOptions
lazy from kubefort.model.reports import selector
lazy from msgspec.structs import replace

from kfctl.cli.options import DURATION, Duration, Names

Command = Callable[..., Any]


class Workers(Names):
    """A comma-separated list of names or patterns, or one label selector, whose commas join its requirements."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[str, ...]:
        if isinstance(value, str) and selector.is_selector(value):
            selector.parse(value)  # only to raise for a bad selector
            return (value,)
        return super().convert(value, param, ctx)


def _in_largest_unit(seconds: float) -> str:
    """Format a whole number of seconds in the largest unit that divides it, such as 2h, 90m or 45s."""
    if seconds % 3600 == 0:
        return f"{seconds / 3600:.0f}h"
    if seconds % 60 == 0:
        return f"{seconds / 60:.0f}m"
    return f"{seconds:.0f}s"


def duration_option(
    name: str, default_s: float, help: str, *, allow_zero: bool = False
) -> Callable[[Command], Command]:
    """Return an option for a duration whose default is given in seconds."""
    return click.option(
        name, type=Duration(allow_zero=allow_zero), default=_in_largest_unit(default_s), show_default=True, help=help
    )


ignore_workloads_option = click.option(
    "--ignore-workloads",
    type=Names(),
    default="",
    metavar="NAMESPACE[/NAME],...",
    help="Workloads whose pods the operation does not wait for. This also allows a drain to evict their last ready "
    "pod. Their PodDisruptionBudgets still apply. Accepts patterns such as 'ci-*'.",
)


selector_option = click.option(
    "--selector",
    "-l",
    metavar="SELECTOR",
    help="Change only the hosts with these labels (see `kfctl node label`), such as 'disk=ssd,zone in (a,b)'.",
)


def rollout_options(function: Command) -> Command:
    """Add the flags of a rollout, and pass them to `function` as `rollout`, a RolloutOptions."""

    @click.option(
        "--max-unavailable",
        default="",
        metavar="N|P%",
        help="Number or percentage of workers to change at the same time. By default, batches grow from one worker "
        "to a tenth of them. A batch has workers of only one zone, and leaves at least one worker of that zone "
        "in service.",
    )
    @click.option(
        "--canary",
        type=Workers(),
        default="",
        metavar="HOST,...|SELECTOR",
        help="Workers to change first, before the other workers. Accepts patterns such as 'rack-a-*', or "
        "a label selector such as 'disk=ssd'.",
    )
    @click.option(
        "--soak",
        type=DURATION,
        default=0.0,
        help="How long the cluster must stay healthy after the workers of --canary have changed. Defaults to no "
        "extra wait.",
    )
    @click.option(
        "--group",
        type=Workers(),
        multiple=True,
        metavar="HOST,...|SELECTOR",
        help="Workers to change after those of --canary, in the same format. Repeat the flag to set the order of "
        "further groups.",
    )
    @click.option(
        "--window",
        multiple=True,
        metavar="WINDOW",
        help='Start to change a host only during this maintenance window, such as "Sat,Sun 22:00-04:00", in the '
        "coordinator's time zone. Can be repeated.",
    )
    @duration_option(
        "--min-healthy-time",
        defaults.MIN_HEALTHY_S,
        "How long the cluster must stay healthy before the next host starts.",
    )
    @duration_option(
        "--min-pod-uptime",
        defaults.MIN_POD_UPTIME_S,
        "How long the pods on the first worker must run before the second changes, and those on the last hosts before "
        "the end. 0 turns this off.",
        allow_zero=True,
    )
    @duration_option(
        "--gate-timeout",
        defaults.GATE_TIMEOUT_S,
        "Pause the rollout if the health checks between hosts do not pass within this time.",
    )
    @click.option(
        "--ignore-gates",
        type=Names(),
        default="",
        metavar="NAME,...",
        help="Health checks to skip between hosts: nodes (all Ready), etcd (all members healthy), pods "
        "(workloads ready), errors (API server error rate), connectivity (new pods work as before).",
    )
    @ignore_workloads_option
    @click.option(
        "--gate-command",
        type=shlex.split,
        default="",
        metavar="COMMAND",
        help="Additional health check that must exit with 0 between hosts. It runs on the leading coordinator's "
        "host, without a shell. A script is copied from this machine when you run the command. Any other "
        "binary must be installed on all control-plane hosts.",
    )
    @click.option(
        "--on-unreachable",
        type=click.Choice(["wait", "skip"]),
        default="wait",
        show_default=True,
        help="What to do with unreachable workers: wait for them, or skip them and leave them as they are.",
    )
    @functools.wraps(function)
    def wrapper(*args: Any, **values: Any) -> Any:
        gate_command = tuple(values.pop("gate_command"))
        ignored_gates = values.pop("ignore_gates")
        _require_known_gates(ignored_gates)
        script = _read_script(gate_command[0]) if gate_command else None
        gate = GateSettings(
            settle_s=values.pop("min_healthy_time"),
            soak_s=values.pop("soak"),
            timeout_s=values.pop("gate_timeout"),
            ignored=ignored_gates,
            windows=values.pop("window"),
            command=gate_command,
            script=script or "",
            ignored_workloads=values.pop("ignore_workloads"),
            min_pod_uptime_s=values.pop("min_pod_uptime"),
        )
        groups = (values.pop("canary"), *values.pop("group"))
        rollout = RolloutOptions(
            max_unavailable=values.pop("max_unavailable"),
            groups=tuple(group for group in groups if group),
            gate=gate,
            skip_unreachable=values.pop("on_unreachable") == "skip",
        )
        return function(*args, rollout=rollout, **values)

    return wrapper


def _read_script(path: str) -> str | None:
    """Return the content of a small executable script, or None if `path` is any other command."""
    is_local_executable = "/" in path and os.access(path, os.R_OK | os.X_OK) and file_status.is_file(Path(path))
    if not is_local_executable:
        return None
    with open(path, "rb") as file:
        content = file.read(defaults.MAX_GATE_SCRIPT + 1)
    if len(content) <= defaults.MAX_GATE_SCRIPT:
        with contextlib.suppress(InvalidInput):
            text = user_files.decode(content, path)
            if text.startswith("#!"):
                return text.replace("\r\n", "\n")  # the kernel would look for the interpreter "sh\r"
    click.echo(
        f"Warning: {path} is not a small script, so it is not copied; install it on all control-plane hosts.", err=True
    )
    return None


def _require_known_gates(names: tuple[str, ...]) -> None:
    valid_names = get_args(defaults.GateName)
    unknown_names = [name for name in names if name not in valid_names]
    if unknown_names:
        raise InvalidInput(
            f"unknown health check in --ignore-gates: {', '.join(unknown_names)}",
            f"choose from: {', '.join(valid_names)}",
        )


def drain_options(function: Command) -> Command:
    """Add the flags that control how a node is drained, and pass them to `function` as `drain`, a DrainSettings.

    The drain counts as confirmed if the command was given --yes.
    """

    @duration_option("--drain-timeout", defaults.DRAIN_TIMEOUT_S, "How long to wait for the next pod to leave a node.")
    @click.option(
        "--on-drain-timeout",
        type=click.Choice(["stop", "delete", "ignore"]),
        default=defaults.ON_DRAIN_TIMEOUT,
        show_default=True,
        help="What to do if pods remain after --drain-timeout: stop the operation, delete the pods despite "
        "their PodDisruptionBudgets, or ignore them and continue. This does not cover the last ready pod of a "
        "workload; see --ignore-workloads.",
    )
    @click.option(
        "--delete-emptydir-data",
        is_flag=True,
        help="Delete the emptyDir data of evicted pods without asking, even if a pod has the annotation "
        'cluster-autoscaler.kubernetes.io/safe-to-evict: "false".',
    )
    @click.option(
        "--delete-unmanaged-pods",
        is_flag=True,
        help="Also evict pods that have no controller. These pods are not recreated.",
    )
    @click.option(
        "--ignore-admission-errors",
        is_flag=True,
        help="Also evict pods that a webhook, a policy or a quota prevents from being recreated.",
    )
    @functools.wraps(function)
    def wrapper(*args: Any, **values: Any) -> Any:
        drain = DrainSettings(
            timeout_s=values.pop("drain_timeout"),
            on_timeout=values.pop("on_drain_timeout"),
            delete_emptydir_data=values.pop("delete_emptydir_data"),
            delete_unmanaged_pods=values.pop("delete_unmanaged_pods"),
            ignore_admission_errors=values.pop("ignore_admission_errors"),
            confirmed=values.get("yes", False),
        )
        return function(*args, drain=drain, **values)

    return wrapper


def node_drain_options(function: Command) -> Command:
    """Add `drain_options` and --ignore-workloads to a command that drains one node, outside a rollout."""

    @drain_options
    @ignore_workloads_option
    @functools.wraps(function)
    def wrapper(*args: Any, drain: Any, ignore_workloads: tuple[str, ...], **values: Any) -> Any:
        return function(*args, drain=replace(drain, ignored_workloads=ignore_workloads), **values)

    return wrapper
