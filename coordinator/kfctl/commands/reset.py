"""kfctl reset: a host leaves."""

from __future__ import annotations

import click

from kfctl.cli.options import (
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

LOST = "Its containers and pod data are deleted; its etcd data is renamed to /var/lib/etcd/member.reset-*"


@click.command(epilog=example("kfctl reset w1 --yes"))
@click.argument("host", required=False)
@click.option("--local", is_flag=True, help="Clean this host without asking a coordinator, for one that is gone.")
@click.option(
    "--force", is_flag=True, help="Also where the host does not answer, or where etcd could then lose no other member."
)
@timeout_option("20m")
@mutating(yes=SKIP_PROMPT)
@output_option
@click.pass_context
def command(
    context: click.Context,
    host: str | None,
    local: bool,
    yes: bool,
    force: bool,
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Remove HOST from the cluster and everything of ours from HOST; it can join again afterwards."""
    if (host is None) is not local:
        raise click.UsageError("name a HOST, or give --local for this one")
    if local:
        _local(yes, dry_run, timeout, output)
        return
    from kubefort.model.operation import ResetArguments

    from kfctl.actions.operation import perform

    if not yes and not dry_run:
        confirm(f"Remove {host} from the cluster? {LOST}.")
    arguments = ResetArguments(host=str(host), force=force)
    run(perform(config_of(context), "reset", arguments, timeout, dry_run, output))


def _local(yes: bool, dry_run: bool, timeout: float, output: Output) -> None:
    from kfctl.actions.reset_local import clean
    from kfctl.output.formatting import conclude

    if dry_run:
        text = "would: stop everything of Kubefort on this host, and remove what its agent made"
        conclude(output, text, "dry-run")
        return
    if not yes:
        confirm(f"Clean this host? {LOST}. Its cluster is not told.")
    run(clean(timeout))
    conclude(output, "this host is clean and may join a cluster", "clean")
