"""Start, resume and follow operations, for commands that do nothing else."""

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from functools import partial
from pathlib import Path

import click
from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.model.document import Document
from kubefort.model.operations.operation import Loss, OperationState, Plan, with_confirmation
from kubefort.model.reports.fleet import NO_HOSTS

from kfctl.api.client import Client, connect
from kfctl.cli.options import Output, confirm
from kfctl.output import losses
from kfctl.output.formatting import echo_json
from kfctl.output.progress import Reporter, follow, raise_unless_succeeded, reporter

_CANDIDATE_STATUSES = {
    "pause": [{"running"}],
    "abort": [{"running"}, {"failed", "paused"}],
    "resume": [{"failed", "paused"}, {"aborted"}],
}
"""Verb -> the statuses of the operations that a command without an ID can mean, the most likely set first."""


def only_candidate(operations: Sequence[OperationState], verb: str) -> str:
    """Return the ID of the operation to pause, abort or resume. Raises Refused if there is none, or several."""
    unfinished = [
        operation
        for operation in operations
        if operation.status == "running" or (operation.resumable and not operation.superseded_by)
    ]
    # The sets of statuses are in order of preference. The first one that has any operation decides.
    for statuses in _CANDIDATE_STATUSES[verb]:
        candidates = [operation for operation in unfinished if operation.status in statuses]
        if len(candidates) == 1:
            return candidates[0].id
        if candidates:
            raise Refused(
                f"found {len(candidates)} operations to {verb}, expected one",
                "\n".join(f"kfctl operation {verb} {operation.id}    # {operation.title}" for operation in candidates),
            )
    raise Refused(f"found no operation to {verb}", "run `kfctl operation list` to see all operations")


async def watch_operation(config: Path, id: str | None, timeout: float, output: Output) -> None:
    """Follow an operation (default: the oldest running one). Raises KubefortError unless it succeeds."""
    async with connect(config) as client:
        if id is None:
            active = (await client.overview(NO_HOSTS)).running
            if not active:
                raise Refused("no operation is running", "run `kfctl operation list` to see past operations")
            id = active[0].id
        await follow_queue(client, id, timeout, output)


async def resume_operation(
    config: Path, id: str, timeout: float, output: Output, *, ignored: tuple[str, ...], workloads: tuple[str, ...]
) -> None:
    """Resume a stopped operation, ignoring these preflight checks and workloads, and follow it."""
    async with connect(config) as client:
        operation = await client.resume(id, ignored, workloads)
        # An operation without phases is still queued, so its warnings have never been printed.
        await follow_queue(client, operation.id, timeout, output, warn_first=not operation.phases)


async def perform(
    config: Path,
    kind: str,
    arguments: Document,
    timeout: float,
    output: Output,
    *,
    dry_run: bool = False,
    ask: Callable[[str], None] | None = None,
    printed_warnings: Collection[str] = (),
) -> None:
    """Start an operation and follow it. With `dry_run`, only print its phases.

    `ask` prompts for confirmation after the warnings are printed, and raises if the operator declines. The answer
    also confirms the drains of a reboot. `printed_warnings` are not printed again.
    """
    async with connect(config) as client:
        # If there is a question, the first request only plans the operation.
        operation = await client.start(kind, arguments, dry_run=dry_run or ask is not None)
        if not operation.id:
            reporter(output).result(f"{operation.title}: nothing to change.", status="unchanged")
            return
        if dry_run:
            print_dry_run(operation, output)
            return
        if ask is not None or output == "text":
            _print_warnings(operation.warnings, skip=printed_warnings)
        if ask is not None:
            operation = await _confirm_and_start(client, kind, arguments, operation, ask)
        await follow_queue(client, operation.id, timeout, output)


async def _confirm_and_start(
    client: Client, kind: str, arguments: Document, planned: OperationState, ask: Callable[[str], None]
) -> OperationState:
    """Ask about the result of a dry run, and then start the operation."""
    drains = kind == "reboot"  # the other commands that drain use `ask_once`
    ask(losses.question(f"{planned.title}?", planned.losses, drains=drains))
    if drains:
        arguments = with_confirmation(arguments, planned.losses, answered=True)
    operation = await client.start(kind, arguments)
    # There can be new warnings, for example if a host failed during the prompt.
    _print_warnings(operation.warnings, skip=planned.warnings)
    return operation


def _print_warnings(warnings: Sequence[str], skip: Collection[str] = ()) -> None:
    for warning in warnings:
        if warning not in skip:
            click.echo(f"Warning: {warning}.", err=True)


async def try_dry_run(dry_run: Awaitable[Plan], *, yes: bool) -> Plan | None:
    """Return the plan of a dry run, or None if it is refused. With `yes`, also return None if it fails.

    The caller sends the real request in any case. Without a plan, that request consents to no downtime.
    """
    try:
        return await dry_run
    except Refused:
        # The real request is refused too and says why, unless it follows or resumes an existing operation.
        return None
    except KubefortError as error:
        if not yes:
            raise
        if not isinstance(error, InvalidInput):  # the real request reports invalid input
            click.echo(f"Warning: cannot list what the operation will lose: {error.message}.", err=True)
        return None


async def preview(client: Client, kind: str, arguments: Document, *, yes: bool) -> Plan:
    """Return the result of a dry run, and print its warnings. The plan is empty if `try_dry_run` has none."""

    async def dry_run() -> Plan:
        operation = await client.start(kind, arguments, dry_run=True)
        return Plan((operation,), warnings=operation.warnings)

    plan = await try_dry_run(dry_run(), yes=yes) or Plan()
    _print_warnings(plan.warnings)
    return plan


def ask_once[D: Document](arguments: D, question: str, lost: Sequence[Loss]) -> D:
    """List the losses and ask. Return the request with its drains confirmed. Raises Refused if the answer is no."""
    drains = getattr(arguments, "drain", None) is not None
    confirm(losses.question(question, lost, drains=drains))
    return with_confirmation(arguments, lost, answered=True)


def assume_yes[D: Document](arguments: D, lost: Sequence[Loss]) -> D:
    """List the losses without asking. Return the request with its drains confirmed as far as --yes covers them."""
    for section in losses.sections(lost):
        click.echo(section, err=True)
    if warning := losses.not_covered_by_yes(lost):
        click.echo(warning, err=True)
    return with_confirmation(arguments, lost, answered=False)


def print_dry_run(operation: OperationState, output: Output) -> None:
    """Print the phases and warnings of an operation that has not started."""
    if output == "json":
        echo_json(operation)
        return
    click.echo("\n  ".join(["Dry run. These steps would run:", *(phase.title for phase in operation.phases)]))
    for warning in operation.warnings:
        click.echo(f"Warning: {warning}.")
    for section in losses.sections(operation.losses):
        click.echo(section)


def _done_message(operation: OperationState) -> str:
    return f"{operation.title}: done."


async def follow_queue(
    client: Client,
    id: str,
    timeout: float,
    output: Output,
    result: Callable[[OperationState], str] = _done_message,
    *,
    warn_first: bool = False,
) -> None:
    """Follow an operation and those queued after it, each for up to `timeout` seconds. Raises if one fails.

    `result` returns the sentence to print for the last one. The warnings of the first one are printed only with
    `warn_first`, because most callers have printed them already.
    """
    already_warned: set[str] = set() if warn_first else {id}

    async def states(operation_id: str, report: Reporter) -> AsyncIterator[OperationState]:
        async for state in client.states(operation_id):
            # A queued operation gets its phases and its warnings when it starts.
            if state.phases and state.id not in already_warned:
                already_warned.add(state.id)
                for warning in state.warnings:
                    report.note(f"warning: {warning}")
            yield state

    next_id = id
    while next_id:
        report = reporter(output)
        try:
            operation = await follow(partial(states, next_id, report), report, timeout)
            raise_unless_succeeded(operation)
            is_last = not operation.next
            text = result(operation) if is_last else _done_message(operation)
            report.result(text, id=operation.id, status=operation.status)
        finally:
            report.close()
        next_id = operation.next
