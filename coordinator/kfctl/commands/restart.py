"""kfctl restart: restart a component on one host at a time."""

from __future__ import annotations

import click

from kfctl.cli.options import Output, config_of, mutating, output_option, run, timeout_option


@click.command()
@click.argument("component")
@click.option(
    "--host",
    "hosts",
    multiple=True,
    metavar="HOST",
    help="Restart only on this host. Can be repeated. Defaults to all hosts that run the component.",
)
@timeout_option("30m")
@mutating()
@output_option
@click.pass_context
def command(
    context: click.Context, component: str, hosts: tuple[str, ...], timeout: float, dry_run: bool, output: Output
) -> None:
    """Restart a component on one host at a time.

    The next host starts when the component is healthy on the previous one. If the restart would interrupt API clients,
    the virtual IP moves to another host first. An etcd member is not stopped if etcd would lose quorum.

    COMPONENT is one of etcd, kube-apiserver, kube-controller-manager, kube-scheduler, haproxy, nginx, kubelet,
    containerd or kubefort-vip.

    The coordinator does the work and continues if you close kfctl. To follow it again, run `kfctl operation watch`.

    \b
    Examples:
      # Restart all API servers
      kfctl restart kube-apiserver
      # Restart the kubelet on w1
      kfctl restart kubelet --host w1
    """
    from kubefort.model.operation import RestartArguments

    from kfctl.actions.operation import perform

    run(perform(config_of(context), "restart", RestartArguments(component, hosts), timeout, dry_run, output))
