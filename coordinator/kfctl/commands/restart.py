"""kfctl restart: a component is started anew, whatever runs it."""

from __future__ import annotations

import click

from kfctl.cli.options import Output, config_of, example, mutating, output_option, run, timeout_option


@click.command(epilog=example("kfctl restart kube-apiserver --host cp2"))
@click.argument("component")
@click.option("--host", "hosts", multiple=True, help="Only on this host; may be repeated. Without: on all that run it.")
@timeout_option("30m")
@mutating()
@output_option
@click.pass_context
def command(
    context: click.Context, component: str, hosts: tuple[str, ...], timeout: float, dry_run: bool, output: Output
) -> None:
    """Start COMPONENT anew, on one host after the other, each when the one before is well.

    The virtual IP leaves a host first where its users would notice. COMPONENT: etcd, kube-apiserver,
    kube-controller-manager, kube-scheduler, haproxy, nginx, kubelet, containerd or kubefort-vip.
    """
    from kubefort.model.operation import RestartArguments

    from kfctl.actions.operation import perform

    run(perform(config_of(context), "restart", RestartArguments(component, hosts), timeout, dry_run, output))
