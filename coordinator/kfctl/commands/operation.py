"""kfctl operation: what is done, was done, and can be taken up again."""

from __future__ import annotations

import click

from kfctl.cli.options import (
    Output,
    config_of,
    example,
    ignore_option,
    mutating,
    output_option,
    run,
    timeout_option,
)


@click.group()
def command() -> None:
    """Operations: list, watch, pause, abort, resume."""


@command.command("list", epilog=example("kfctl operation list"))
@output_option
@click.pass_context
def list_operations(context: click.Context, output: Output) -> None:
    """All operations, oldest first."""
    from kubefort.model.operation import OperationState

    from kfctl.api.client import ask
    from kfctl.output.formatting import clock, columns, duration, echo_json

    def row(o: OperationState) -> tuple[str, ...]:
        took = duration((o.ended or overview.time) - o.created)
        waiting = next((p.waiting_for for p in o.phases if p.status == "running" and p.waiting_for), "")
        note = o.error.partition("\n")[0] or (f"waiting for {waiting}" if waiting and o.status == "running" else "")
        return o.id, o.title, o.status, o.requested_by, clock(o.created), took, note

    overview = ask(config_of(context), lambda client: client.overview())
    operations = sorted(overview.operations, key=lambda operation: operation.created)
    if output == "json":
        echo_json(operations)
    else:
        heading = ("OPERATION", "WHAT", "STATUS", "REQUESTED BY", "BEGUN", "TOOK", "")
        click.echo(columns([heading, *(row(operation) for operation in operations)]))


@command.command(epilog=example("kfctl operation watch"))
@click.argument("id", required=False)
@timeout_option("60m")
@output_option
@click.pass_context
def watch(context: click.Context, id: str | None, timeout: float, output: Output) -> None:
    """Follow operation ID to its end; without ID the one that runs."""
    from kfctl.actions.operation import watch_operation

    run(watch_operation(config_of(context), id, timeout, output))


@command.command(epilog=example("kfctl operation abort join-4"))
@click.argument("id")
@mutating()
@output_option
@click.pass_context
def abort(context: click.Context, id: str, dry_run: bool, output: Output) -> None:
    """End operation ID where that is safe."""
    from kfctl.api.client import ask
    from kfctl.output.formatting import conclude

    if dry_run:
        _would(context, "abort", id, output)
        return
    operation = ask(config_of(context), lambda client: client.abort(id))
    conclude(output, f"{operation.title}: {operation.status}", operation.status, id=id)


@command.command(epilog=example("kfctl operation pause upgrade-7"))
@click.argument("id")
@mutating()
@output_option
@click.pass_context
def pause(context: click.Context, id: str, dry_run: bool, output: Output) -> None:
    """Stop operation ID when the phase that runs now has ended; `resume` goes on."""
    from kfctl.api.client import ask
    from kfctl.output.formatting import conclude

    if dry_run:
        _would(context, "pause", id, output)
        return
    operation = ask(config_of(context), lambda client: client.pause(id))
    phase = next((phase.title for phase in operation.phases if phase.status == "running"), "")
    text = f"{operation.title}: " + (f"stops after: {phase}" if phase else operation.status)
    conclude(output, text, operation.status, id=id, stopsAfter=phase)


@command.command(epilog=example("kfctl operation resume join-4 --ignore-preflight-errors Mem"))
@click.argument("id")
@ignore_option
@timeout_option("60m")
@mutating()
@output_option
@click.pass_context
def resume(
    context: click.Context, id: str, ignored: tuple[str, ...], timeout: float, dry_run: bool, output: Output
) -> None:
    """Take operation ID up again where it stopped, and follow it to its end."""
    from kfctl.actions.operation import resume_operation

    if dry_run:
        _would(context, "resume", id, output)
        return
    run(resume_operation(config_of(context), id, ignored, timeout, output))


def _would(context: click.Context, verb: str, id: str, output: Output) -> None:
    """Say what would become of operation `id`, and which of its phases are left."""
    from kubefort.errors import Refused

    from kfctl.api.client import ask
    from kfctl.output.formatting import conclude

    overview = ask(config_of(context), lambda client: client.overview())
    operation = next((each for each in overview.operations if each.id == id), None)
    if operation is None:
        raise Refused(f"there is no operation {id}", "see `kfctl operation list`")
    left = [phase.title for phase in operation.phases if phase.status != "done"]
    text = "\n  ".join([f"would {verb} {operation.title} ({operation.status}); still to be done:", *left])
    conclude(output, text, "dry-run", id=id, left=left)
