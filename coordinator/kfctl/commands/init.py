"""kfctl init: create a cluster."""

from pathlib import Path
from typing import get_args

import click
from kubefort.model.network.policies import PolicyMode
from kubefort.model.settings.cluster import LoadBalancer
from kubefort.model.versions import DEFAULT

from kfctl.cli.options import (
    ClusterFileOption,
    Output,
    ignore_option,
    operation_options,
    run,
)
from kfctl.cli.source_options import Sources, source_options
lazy from kfctl.actions.setup.init import dry_init, init, with_bundle, with_proxy
lazy from kfctl.actions.setup.init_config import InitOptions
lazy from kfctl.actions.setup.init_policies import require_policy_support


@click.command()
@click.option(
    "--config",
    cls=ClusterFileOption,
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Path to a cluster.yaml. Flags override the values in the file.",
)
@click.option(
    "--advertise-address",
    metavar="ADDRESS",
    help="IP address at which the other hosts reach this host. By default, the one in the subnet of the virtual IP, or "
    "else that of the default route.",
)
@click.option(
    "--vip",
    metavar="ADDRESS",
    help="Virtual IP for the Kubernetes API. One healthy control-plane host holds it at a time.",
)
@click.option(
    "--load-balancer",
    type=click.Choice(get_args(LoadBalancer)),
    help="Load balancer for the API servers; see loadBalancer in `kfctl config print-defaults`. Defaults to none.",
)
@click.option(
    "--kubernetes-version",
    metavar="vX.Y[.Z]",
    help="Kubernetes version to install. A minor version means its newest patch. Defaults to the version of the "
    f"newest bundle, or else {DEFAULT}.",
)
@click.option(
    "--bundle",
    type=click.Path(path_type=Path),
    multiple=True,
    metavar="DIR",
    help="Directory with a bundle of Kubernetes binaries and images, instead of a download. Can be repeated.",
)
@click.option("--pod-network-cidr", metavar="CIDR[,CIDR]", help="IP range for pods. For dual-stack, give two ranges.")
@click.option(
    "--node-cidr-mask-size-ipv4",
    type=click.IntRange(min=1),
    metavar="BITS",
    help="Prefix length of each host's IPv4 pod range. Defaults to 24, and cannot be changed later.",
)
@click.option(
    "--node-cidr-mask-size-ipv6",
    type=click.IntRange(min=1),
    metavar="BITS",
    help="Prefix length of each host's IPv6 pod range. Defaults to 64, and cannot be changed later.",
)
@click.option("--service-cidr", metavar="CIDR[,CIDR]", help="IP range for Services. For dual-stack, give two ranges.")
@click.option(
    "--service-addresses",
    metavar="RANGE[,RANGE]",
    help="Unused addresses for Services of type LoadBalancer, such as 10.0.0.200-10.0.0.220. Also accepts CIDRs.",
)
@click.option(
    "--control-plane-workloads",
    is_flag=True,
    help="Run ordinary pods on the control-plane hosts too. A cluster without workers needs this.",
)
@click.option(
    "--basic-addons",
    is_flag=True,
    help="Install metrics-server, and local-path as the default StorageClass. If they cannot be downloaded, the "
    "cluster is still created.",
)
@click.option(
    "--network-policies",
    type=click.Choice(get_args(PolicyMode)),
    help="Whether NetworkPolicy is enforced by Kubefort (the default), ignored, or left to an enforcer of your own.",
)
@source_options
@ignore_option
@operation_options(
    "30m",
    yes="Skip the confirmation prompt. It appears only if you run the command again with a --config whose "
    "changes would delete something, such as an add-on's data.",
)
@click.pass_context
def command(
    context: click.Context,
    *,
    config: Path | None,
    advertise_address: str | None,
    vip: str | None,
    load_balancer: LoadBalancer | None,
    kubernetes_version: str | None,
    bundle: tuple[Path, ...],
    pod_network_cidr: str | None,
    node_cidr_mask_size_ipv4: int | None,
    node_cidr_mask_size_ipv6: int | None,
    service_cidr: str | None,
    service_addresses: str | None,
    control_plane_workloads: bool,
    basic_addons: bool,
    network_policies: PolicyMode | None,
    sources: Sources,
    ignored: tuple[str, ...],
    timeout: float,
    dry_run: bool,
    yes: bool,
    output: Output,
) -> None:
    """Create a cluster on the first control-plane host.

    Run this command as root on the host. It downloads Kubernetes, sets up the coordinator, runs the preflight checks,
    starts the control plane and adds the cluster to your ~/.kube/config. To add hosts afterwards, see
    `kfctl token create`.

    The download uses the proxy in https_proxy. The cluster keeps that proxy for charts and images, or the command says
    what to add to cluster.yaml. Without internet access, pass --bundle; see `kfctl bundle create`.

    If the command fails, fix the cause and run it again to resume. Running it on a finished cluster does not change the
    cluster.

    \b
    Examples:
      # Create a cluster that runs pods on this host
      kfctl init --control-plane-workloads
      # Also install storage, and the metrics for `kubectl top`
      kfctl init --control-plane-workloads --basic-addons
      # Create a cluster with a virtual IP for the API
      kfctl init --vip 10.0.0.100
      # Create a cluster from a configuration file, without internet access
      kfctl init --bundle /root/bundle --config cluster.yaml
    """
    options = InitOptions(
        operator_config=context.obj,
        cluster_file=config,
        address=advertise_address,
        vip=vip,
        load_balancer=load_balancer,
        kubernetes_version=kubernetes_version,
        bundles=tuple(directory.absolute() for directory in bundle),
        pod_subnets=_split_at_commas(pod_network_cidr),
        service_subnets=_split_at_commas(service_cidr),
        service_addresses=tuple(item.strip() for item in _split_at_commas(service_addresses)),
        control_plane_workloads=control_plane_workloads,
        node_cidr_mask_size_ipv4=node_cidr_mask_size_ipv4,
        node_cidr_mask_size_ipv6=node_cidr_mask_size_ipv6,
        ignored=ignored,
        yes=yes,
        basic_addons=basic_addons,
        network_policies=network_policies,
    )
    options = with_proxy(options, output)
    run(require_policy_support(options, dry_run=dry_run))
    if dry_run:
        run(dry_init(options, output, sources))
        return
    options = with_bundle(options, sources, output)  # downloads Kubernetes, unless there is a bundle
    run(init(options, timeout, output))


def _split_at_commas(value: str | None) -> tuple[str, ...]:
    return tuple(value.split(",")) if value else ()
