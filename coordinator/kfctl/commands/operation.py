"""kfctl operation: list, watch, pause, resume or abort operations."""

from pathlib import Path

import click
from kubefort.errors import Refused
lazy from kubefort.model.operations.operation import OperationState
lazy from kubefort.model.reports.fleet import NO_HOSTS

from kfctl.cli.options import (
    Output,
    ignore_option,
    mutating,
    operation_options,
    output_option,
    run,
    timeout_option,
)
from kfctl.cli.rollout_options import ignore_workloads_option
lazy from kfctl.actions.operation import only_candidate, resume_operation, watch_operation
lazy from kfctl.api.client import call
lazy from kfctl.output.formatting import clock, columns, duration, echo_json, print_result


@click.group()
def command() -> None:
    """List, watch, pause, resume or abort operations.

    An operation is a change that the coordinator carries out in phases, such as a join or an upgrade. It continues if
    kfctl exits, and it resumes if the coordinator restarts.

    `kfctl apply` and `kfctl upgrade apply --multi-minor` can create a queue of operations. Each has the status "queued"
    until the one before it succeeds.

    You can omit the ID if there is only one operation to pause, resume or abort.
    """


@command.command("list")
@output_option
@click.pass_obj
def list_operations(config: Path, output: Output) -> None:
    """List operations, oldest first.

    The output shows each operation's status, who requested it, and why it failed or what it is waiting for.

    \b
    Examples:
      # Find the ID of a failed operation
      kfctl operation list
    """
    overview = call(config, lambda client: client.overview(NO_HOSTS))
    operations = sorted(overview.operations, key=lambda operation: operation.created)
    if output == "json":
        echo_json(operations)
    else:
        heading = ("OPERATION", "DESCRIPTION", "STATUS", "REQUESTED BY", "STARTED", "DURATION", "MESSAGE")
        rows = [_row(operation, overview.time) for operation in operations]
        click.echo(columns([heading, *rows]))


def _row(operation: OperationState, now: float) -> tuple[str, ...]:
    started = ""
    elapsed = ""
    if operation.status != "queued":
        started = clock(operation.created)
        elapsed = duration((operation.ended or now) - operation.created)
    return (
        operation.id,
        operation.title,
        operation.status,
        operation.requested_by,
        started,
        elapsed,
        _message(operation),
    )


def _message(operation: OperationState) -> str:
    """Return the MESSAGE cell: why an operation failed, or what it is waiting for."""
    if operation.status == "queued":
        return f"waiting for {operation.after} to succeed"
    if first_error_line := operation.error.partition("\n")[0]:
        return first_error_line
    if operation.status == "running":
        for phase in operation.phases:
            if phase.status == "running" and phase.waiting_for:
                return f"waiting for {phase.waiting_for}"
    return ""


@command.command()
@click.argument("id", required=False)
@timeout_option("60m")
@output_option
@click.pass_obj
def watch(config: Path, id: str | None, timeout: float, output: Output) -> None:
    """Show the progress of an operation until it ends.

    Without ID, the command watches the oldest running operation. Pressing Ctrl-C does not stop the operation.

    \b
    Examples:
      # Watch the running operation
      kfctl operation watch
    """
    run(watch_operation(config, id, timeout, output))


@command.command()
@click.argument("id", required=False)
@mutating()
@output_option
@click.pass_obj
def abort(config: Path, *, id: str | None, dry_run: bool, output: Output) -> None:
    """Abort an operation at the next safe point.

    Completed phases are not undone. To continue the operation later, run `kfctl operation resume`. After you
    abort an operation that has failed, `kfctl status` and `kfctl doctor` no longer report it.

    Operations that are queued after it stay queued. To cancel them, abort each one.

    \b
    Examples:
      # Abort a join
      kfctl operation abort join-4
    """
    id = id or _only_candidate_id(config, "abort")
    if dry_run:
        _print_dry_run(config, "abort", id, output)
        return
    operation = call(config, lambda client: client.abort(id))
    print_result(output, f"{operation.title}: {operation.status}", operation.status, id=id)


@command.command()
@click.argument("id", required=False)
@mutating()
@output_option
@click.pass_obj
def pause(config: Path, *, id: str | None, dry_run: bool, output: Output) -> None:
    """Pause an operation after its current phase.

    To continue the operation, run `kfctl operation resume`.

    \b
    Examples:
      # Pause the running operation
      kfctl operation pause
      # Pause an upgrade
      kfctl operation pause upgrade-7
    """
    id = id or _only_candidate_id(config, "pause")
    if dry_run:
        _print_dry_run(config, "pause", id, output)
        return
    operation = call(config, lambda client: client.pause(id))
    running_titles = [phase.title for phase in operation.phases if phase.status == "running"]
    stops_after = running_titles[0] if running_titles else ""
    outcome = f"will pause after: {stops_after}" if stops_after else operation.status
    print_result(output, f"{operation.title}: {outcome}", operation.status, id=id, stopsAfter=stops_after)


@command.command()
@click.argument("id", required=False)
@ignore_option
@ignore_workloads_option
@operation_options("4h")
@click.pass_obj
def resume(
    config: Path,
    *,
    id: str | None,
    ignored: tuple[str, ...],
    ignore_workloads: tuple[str, ...],
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Resume a failed, paused or aborted operation.

    The operation continues where it stopped, followed by any operations that are queued after it. The command shows the
    progress until they end.

    \b
    Examples:
      # Resume a join after you have fixed the cause of its failure
      kfctl operation resume join-4
      # Resume a join and ignore the failed memory check
      kfctl operation resume join-4 --ignore-preflight-errors Mem
      # Resume an upgrade, and no longer wait for the pods of one workload
      kfctl operation resume upgrade-7 --ignore-workloads shop/web
    """
    id = id or _only_candidate_id(config, "resume")
    if dry_run:
        _print_dry_run(config, "resume", id, output)
        return
    run(resume_operation(config, id, timeout, output, ignored=ignored, workloads=ignore_workloads))


def _only_candidate_id(config: Path, verb: str) -> str:
    """Return the ID of the one operation to which `verb` applies, for a command without an ID."""
    return only_candidate(call(config, lambda client: client.overview(NO_HOSTS)).operations, verb)


def _print_dry_run(config: Path, verb: str, id: str, output: Output) -> None:
    """Print the dry-run result of `verb` for operation `id`, with its remaining phases."""
    overview = call(config, lambda client: client.overview(NO_HOSTS))
    operation = next((listed for listed in overview.operations if listed.id == id), None)
    if operation is None:
        raise Refused(f"operation {id} not found", "run `kfctl operation list` to list the operations")
    if operation.later_phases:  # the overview has only some phases of a long operation
        operation = call(config, lambda client: client.operation(id))
    remaining = [phase.title for phase in operation.phases if phase.status != "done"]
    text = "\n  ".join([f"would {verb} {operation.title} ({operation.status}); remaining phases:", *remaining])
    print_result(output, text, "dry-run", id=id, left=remaining)
