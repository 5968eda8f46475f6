"""kfctl logs: print the logs of a cluster component."""

import click
lazy from kubefort.model.hosts.log import LogQuery

from kfctl.cli.options import DURATION, Output, output_option, run
lazy from kfctl.actions.diagnostics.logs import show_logs
lazy from kfctl.cli.exit_codes import FAILED


@click.command()
@click.argument("component")
@click.option(
    "--host",
    "hosts",
    multiple=True,
    metavar="HOST",
    help="Show only the logs from this host. Can be repeated. Defaults to all hosts that run the component.",
)
@click.option("-f", "--follow", is_flag=True, help="Keep streaming new lines, even if the component restarts.")
@click.option(
    "--tail",
    type=click.IntRange(-1),
    default=-1,
    show_default=True,
    metavar="LINES",
    help="Number of recent lines to show, or -1 for all.",
)
@click.option("--since", type=DURATION, help="Show only logs newer than this duration, such as 10m.")
@click.option("-p", "--previous", is_flag=True, help="Show the logs from before the component's last start.")
@click.option("--timestamps", is_flag=True, help="Prefix each line with its timestamp.")
@output_option
@click.pass_context
def command(
    context: click.Context,
    *,
    component: str,
    hosts: tuple[str, ...],
    follow: bool,
    tail: int,
    since: float | None,
    previous: bool,
    timestamps: bool,
    output: Output,
) -> None:
    """Print the logs of a cluster component.

    The agents read the logs, so the command works in every run mode and does not need SSH or the Kubernetes API. Logs
    from several hosts are merged by timestamp.

    COMPONENT is one of etcd, kube-apiserver, kube-controller-manager, kube-scheduler, haproxy, nginx, kubelet,
    containerd, bird, kubefort-agent or kubefort-vip.

    \b
    Examples:
      # Show the last 10 minutes of etcd logs on cp1
      kfctl logs etcd --host cp1 --since 10m
      # Find out why the API server on cp1 restarted
      kfctl logs kube-apiserver --host cp1 --previous
    """
    if follow and previous:
        raise click.UsageError("--follow and --previous cannot be used together")
    query = LogQuery(component, follow=follow, tail=tail, previous=previous)
    selected = tuple(dict.fromkeys(hosts))
    succeeded = run(show_logs(context.obj, query, selected, ago=since, timestamps=timestamps, output=output))
    if not succeeded:
        context.exit(FAILED)
