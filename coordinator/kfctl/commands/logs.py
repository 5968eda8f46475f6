"""kfctl logs: what a component says, whatever runs it."""

from __future__ import annotations

import click

from kfctl.cli.options import DURATION, Output, config_of, example, output_option, run


@click.command(epilog=example("kfctl logs etcd --host cp1 --since 10m"))
@click.argument("component")
@click.option("--host", "hosts", multiple=True, help="Only this host's; may be repeated. Without: all that run it.")
@click.option("-f", "--follow", is_flag=True, help="Go on with what is said from now on, also after a restart.")
@click.option("--tail", type=click.IntRange(-1), default=-1, show_default=True, help="The last so many lines; -1: all.")
@click.option("--since", type=DURATION, help="Only what was said since so long ago, like 10m.")
@click.option("-p", "--previous", is_flag=True, help="Only what was said before the newest start.")
@click.option("--timestamps", is_flag=True, help="Put its time before each line.")
@output_option
@click.pass_context
def command(
    context: click.Context,
    component: str,
    hosts: tuple[str, ...],
    follow: bool,
    tail: int,
    since: float | None,
    previous: bool,
    timestamps: bool,
    output: Output,
) -> None:
    """What COMPONENT says, the same in every run mode; several hosts' lines in the order of their times.

    COMPONENT: etcd, kube-apiserver, kube-controller-manager, kube-scheduler, haproxy, nginx, kubelet, containerd,
    kubefort-agent or kubefort-vip.
    """
    if follow and previous:
        raise click.UsageError("what was said before cannot be followed: give --follow or --previous")
    from kubefort.model.log import LogQuery

    from kfctl.actions.logs import show_logs
    from kfctl.cli.exit_codes import FAILED

    query = LogQuery(component, follow, tail, previous=previous)
    chosen = tuple(dict.fromkeys(hosts))
    if not run(show_logs(config_of(context), query, chosen, ago=since, timestamps=timestamps, output=output)):
        context.exit(FAILED)
