"""kfctl reset: clean up this host."""

import click

from kfctl.cli.options import (
    SKIP_PROMPT,
    Output,
    confirm,
    operation_options,
    run,
)
lazy from kfctl.actions.hosts.reset_local import clean
lazy from kfctl.output.formatting import print_result


@click.command()
@operation_options("20m", yes=SKIP_PROMPT)
def command(*, yes: bool, timeout: float, dry_run: bool, output: Output) -> None:
    """Clean up this host without contacting its cluster.

    Run this command as root on a host that was removed while it was offline, or whose cluster no longer exists. It
    removes the components and files that Kubefort set up. The host can join a cluster afterwards.

    The host is not removed from etcd or Kubernetes. For a member of a running cluster, use `kfctl node remove`, which
    also cleans it up.

    Warning: all containers and pod data on the host are deleted. Its etcd data is kept in /var/lib/etcd/member.reset-*.

    \b
    Examples:
      # Clean up this host after its cluster is gone
      kfctl reset
    """
    if dry_run:
        text = "would stop all cluster components on this host and remove the files that the agent created"
        print_result(output, text, "dry-run")
        return
    if not yes:
        confirm(
            "Reset this host without notifying its cluster? Its containers and pod data will be deleted. "
            "Any etcd data will be moved to /var/lib/etcd/member.reset-*."
        )
    run(clean(timeout))
    print_result(output, "this host has been reset and can join a cluster", "clean")
