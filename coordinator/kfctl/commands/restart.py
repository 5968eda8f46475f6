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

    from kfctl.actions.components import hosts_of
    from kfctl.actions.operation import perform
    from kfctl.api.client import ask
    from kfctl.output.vip import holders

    config = config_of(context)
    overview = ask(config, lambda client: client.overview())
    chosen = tuple(dict.fromkeys(hosts)) or hosts_of(overview, component)
    held = holders(overview)  # last, so that the virtual IP moves only once
    arguments = RestartArguments(component, tuple(sorted(chosen, key=lambda name: name in held)))
    run(perform(config, "restart", arguments, timeout, dry_run, output))
