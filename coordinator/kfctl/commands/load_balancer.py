"""kfctl load-balancer: configure the load balancer for the API servers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import get_args

import click
from kubefort.kubeadm.names import BALANCERS, RUN_MODES
from kubefort.model.cluster import DEFAULT_RUN_MODE, Cluster, LoadBalancer, RunMode
from kubefort.model.operation import LoadBalancerArguments, OperationState, RolloutOptions

from kfctl.cli.options import Output, config_of, mutating, output_option, run, timeout_option
from kfctl.cli.rollout_options import rollout_options


def already(requested: LoadBalancerArguments, cluster: Cluster, operations: Sequence[OperationState]) -> bool:
    """Return whether the cluster has the requested load balancer and the last change to it succeeded."""
    component = "haproxy" if requested.to == "local" else requested.to
    changes = [each for each in operations if each.kind == "load-balancer"]
    return (
        requested.to == cluster.load_balancer
        and requested.endpoint in ("", cluster.endpoint)
        and (component not in BALANCERS or cluster.component(component).run_mode == requested.run_mode)
        and all(each.status == "succeeded" for each in changes[-1:])
    )


@click.group()
def command() -> None:
    """Configure the load balancer for the API servers."""


@command.command("set")
@click.argument("kind", type=click.Choice(get_args(LoadBalancer)))
@click.option(
    "--endpoint",
    default="",
    metavar="HOST:PORT",
    help="Address at which clients reach the API. Defaults to the current address.",
)
@click.option(
    "--run-mode",
    type=click.Choice(RUN_MODES),
    default=DEFAULT_RUN_MODE,
    show_default=True,
    help="How to run HAProxy or NGINX.",
)
@rollout_options
@timeout_option("30m")
@mutating()
@output_option
@click.pass_context
def set_kind(
    context: click.Context,
    kind: LoadBalancer,
    endpoint: str,
    run_mode: RunMode,
    rollout: RolloutOptions,
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Change the load balancer of the running cluster.

    \b
    none      Clients reach the API server that holds the virtual IP.
    haproxy   HAProxy runs on every control-plane host, on port 8443.
    nginx     NGINX runs on every control-plane host, on port 8443.
    local     HAProxy runs on every worker, on 127.0.0.1:6443.
    external  You run the load balancer. Give its address with --endpoint.

    The new load balancers start in a rollout. Then all nodes switch to the new endpoint together. Kubeconfig files that
    you have distributed keep the old address and port; replace them with `kfctl kubeconfig`.

    In the systemd run mode, install the haproxy or nginx package on the hosts first. In the other run modes, the bundle
    must include the image; see `kfctl bundle create --help`.

    \b
    Examples:
      # Preview a switch to HAProxy
      kfctl load-balancer set haproxy --dry-run
      # Use your own load balancer
      kfctl load-balancer set external --endpoint lb.example.com:443
    """
    from kubefort.errors import Refused
    from kubefort.model.fleet import NO_HOSTS

    from kfctl.actions.operation import perform
    from kfctl.api.client import call
    from kfctl.output.progress import reporter

    config = config_of(context)
    overview = call(config, lambda client: client.overview(NO_HOSTS))
    if overview.cluster is None:
        raise Refused("the cluster has not been created yet", "run `kfctl init`")
    arguments = rollout.applied_to(LoadBalancerArguments(kind, overview.cluster.load_balancer, endpoint, run_mode))
    if already(arguments, overview.cluster, overview.operations):
        reporter(output).result(f"No changes: the load balancer is already {kind}.", status="unchanged")
        return
    run(perform(config, "load-balancer", arguments, timeout, dry_run, output))
