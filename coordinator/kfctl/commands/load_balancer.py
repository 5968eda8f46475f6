"""kfctl load-balancer: what stands before the API servers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import get_args

import click
from kubefort.kubeadm.names import BALANCERS, RUN_MODES
from kubefort.model.cluster import Cluster, LoadBalancer, RunMode
from kubefort.model.operation import LoadBalancerArguments, OperationState

from kfctl.cli.options import Output, config_of, example, mutating, output_option, run, timeout_option


def already(wished: LoadBalancerArguments, cluster: Cluster, operations: Sequence[OperationState]) -> bool:
    """Whether it is so, and no change of it was left half done."""
    program = "haproxy" if wished.to == "local" else wished.to
    changes = [each for each in operations if each.kind == "load-balancer"]
    return (
        wished.to == cluster.load_balancer
        and wished.endpoint in ("", cluster.endpoint)
        and (program not in BALANCERS or cluster.component(program).run_mode == wished.run_mode)
        and all(each.status == "succeeded" for each in changes[-1:])
    )


@click.group()
def command() -> None:
    """What stands before the API servers."""


@command.command("set", epilog=example("kfctl load-balancer set haproxy --dry-run"))
@click.argument("kind", type=click.Choice(get_args(LoadBalancer)))
@click.option("--endpoint", default="", metavar="HOST:PORT", help="Where clients find the API; default: as now.")
@click.option(
    "--run-mode", type=click.Choice(RUN_MODES), default="static-pod", show_default=True, help="Its program's."
)
@timeout_option("30m")
@mutating()
@output_option
@click.pass_context
def set_kind(
    context: click.Context,
    kind: LoadBalancer,
    endpoint: str,
    run_mode: RunMode,
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Change it to KIND on the living cluster; nodes follow by themselves, kubeconfigs of yours need the new port.

    none: the virtual IP leads to an API server. haproxy, nginx: on every control-plane host. local: on each worker's
    loopback. external: somebody else balances the endpoint.
    """
    from kubefort.errors import Refused

    from kfctl.actions.operation import perform
    from kfctl.api.client import ask
    from kfctl.output.progress import reporter

    config = config_of(context)
    overview = ask(config, lambda client: client.overview())
    if overview.cluster is None:
        raise Refused("there is no cluster yet", "make one: `kfctl init`")
    arguments = LoadBalancerArguments(kind, overview.cluster.load_balancer, endpoint, run_mode)
    if already(arguments, overview.cluster, overview.operations):
        reporter(output).result(f"The load balancer is {kind} already: nothing is to be changed.", status="unchanged")
        return
    run(perform(config, "load-balancer", arguments, timeout, dry_run, output))
