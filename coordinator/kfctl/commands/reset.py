"""kfctl reset: remove a host from the cluster and clean it up."""

from __future__ import annotations

import click

from kfctl.cli.options import (
    SKIP_PROMPT,
    Output,
    config_of,
    confirm,
    mutating,
    output_option,
    run,
    timeout_option,
)

DATA_LOSS_WARNING = (
    "Its containers and pod data will be deleted. Any etcd data will be moved to /var/lib/etcd/member.reset-*"
)


@click.command()
@click.argument("host", required=False)
@click.option(
    "--local",
    is_flag=True,
    help="Clean up this host without contacting the coordinator. Requires root. The host is not removed "
    "from etcd or Kubernetes.",
)
@click.option("--force", is_flag=True, help="Skip the safety checks that are listed above.")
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
    """Remove a host without draining it, and clean it up.

    The command removes the etcd member of HOST, deletes its Node object, and removes the components and files that
    Kubefort set up on it. The host can join again afterwards. To evict the pods first, use `kfctl node remove` instead.

    Warning: all containers and pod data on the host are deleted. Its etcd data is kept in /var/lib/etcd/member.reset-*.
    Resetting the last control-plane host destroys the cluster.

    With --force, the command revokes the host's key without waiting for the host, which cleans up in the background. It
    also removes a host in these cases:

    \b
    - The host is unreachable. It is not cleaned up; run
      `kfctl reset --local` on it before you use it again.
    - etcd could not tolerate another failure without the host.
    - The other hosts use the host's address as the API endpoint. They lose
      access to the API.
    - The host is still managed by kubeadm, because `kfctl adopt` has not
      finished.
    - The host has the only copy of an etcd snapshot, which is deleted.

    Even with --force, the command does not remove an etcd member if the remaining members would lose quorum.

    \b
    Examples:
      # Remove w1 and clean it up
      kfctl reset w1
      # Remove a host that is permanently down
      kfctl reset cp3 --force
      # Clean up this host after its cluster is gone
      kfctl reset --local
    """
    if (host is None) is not local:
        raise click.UsageError("specify either HOST or --local, but not both")
    if local:
        _reset_local(yes, dry_run, timeout, output)
        return
    from kubefort.model.operation import ResetArguments

    from kfctl.actions.operation import perform

    if not yes and not dry_run:
        confirm(f"Remove {host} from the cluster? {DATA_LOSS_WARNING}.")
    arguments = ResetArguments(host=str(host), force=force)
    run(perform(config_of(context), "reset", arguments, timeout, dry_run, output))
    if force and not dry_run:
        from kfctl.local import enrolment, this_host

        if host == this_host.hostname():
            run(enrolment.wait_for_cleanup(lambda text: click.echo(text, err=True), timeout))


def _reset_local(yes: bool, dry_run: bool, timeout: float, output: Output) -> None:
    from kfctl.actions.reset_local import clean
    from kfctl.output.formatting import print_result

    if dry_run:
        text = "would stop all cluster components on this host and remove the files that the agent created"
        print_result(output, text, "dry-run")
        return
    if not yes:
        confirm(f"Reset this host without notifying its cluster? {DATA_LOSS_WARNING}.")
    run(clean(timeout))
    print_result(output, "this host has been reset and can join a cluster", "clean")
