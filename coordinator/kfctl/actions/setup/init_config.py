"""Merge cluster.yaml and flags into the cluster that `kfctl init` requests."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import msgspec
from kubefort.config.loader import ClusterFile
from kubefort.config.validation import validate
from kubefort.errors import InvalidInput
from kubefort.kubeadm.upgrades import newest_patch, sort_key
from kubefort.model.network.service_addresses import ServiceLoadBalancer
from kubefort.model.releases import outdated
from kubefort.model.settings.cluster import Cluster, LoadBalancer, VirtualIP
from kubefort.model.versions import DEFAULT, parse


@dataclass(frozen=True)
class InitOptions:
    """The flags of `kfctl init`. An empty value falls back to cluster.yaml, then to the default."""

    operator_config: Path
    cluster_file: Path | None
    address: str
    vip: str
    kubernetes_version: str
    bundles: tuple[Path, ...]
    pod_subnets: tuple[str, ...]
    service_subnets: tuple[str, ...]
    ignored: tuple[str, ...]
    load_balancer: LoadBalancer | Literal[""] = ""
    service_addresses: tuple[str, ...] = ()
    control_plane_workloads: bool = False
    node_cidr_mask_size_ipv4: int = 0
    node_cidr_mask_size_ipv6: int = 0
    yes: bool = False
    basic_addons: bool = False

    @property
    def names_cluster(self) -> bool:
        """Whether any flag configures the cluster itself."""
        return bool(
            self.cluster_file
            or self.vip
            or self.load_balancer
            or self.kubernetes_version
            or self.pod_subnets
            or self.service_subnets
            or self.service_addresses
            or self.control_plane_workloads
            or self.basic_addons
            or self.node_cidr_mask_size_ipv4
            or self.node_cidr_mask_size_ipv6
        )


def version_to_download(options: InitOptions, file: ClusterFile, stored: list[str]) -> str:
    """Return the full or minor version to download, or "" if bundles were given or one of `stored` will do.

    A stored patch of a minor version will do, so that a second run continues with the version of the first.
    """
    named = options.kubernetes_version or file.kubernetes_version
    is_stored = newest_patch(named, stored) if named else stored
    return "" if options.bundles or is_stored else f"v{named.removeprefix('v')}" if named else DEFAULT


def requested_cluster(options: InitOptions, file: ClusterFile, bundles: list[str]) -> tuple[Cluster, list[str]]:
    """Return the cluster and its warnings. Flags override the file, and the file overrides the defaults.

    `bundles` lists the available versions; the newest is the default. Raises InvalidInput if the result is invalid.
    """
    bundles = sorted(set(bundles), key=lambda version: sort_key(parse(version)))
    version = options.kubernetes_version or file.kubernetes_version or (bundles[-1] if bundles else "")
    if version and not version.startswith("v"):
        version = f"v{version}"
    version = version and (newest_patch(version, bundles) or version)
    if version not in bundles:
        available = ", ".join(bundles) or "none"
        message = (
            f"no bundle for Kubernetes {version} (available: {available})"
            if version
            else "no Kubernetes bundle was given"
        )
        raise InvalidInput(
            message, f"pass --bundle DIR; to create a bundle, run `kfctl bundle create {version or DEFAULT}`"
        )
    cluster = file.cluster()
    vip = cluster.vip
    if options.vip:
        vip = msgspec.structs.replace(vip, address=options.vip) if vip else VirtualIP(address=options.vip)
    pool = cluster.service_load_balancer
    if options.service_addresses:
        pool = (pool or ServiceLoadBalancer()).with_layer2(options.service_addresses)
    sizes = cluster.node_cidr_mask_size
    if options.node_cidr_mask_size_ipv4:
        sizes = msgspec.structs.replace(sizes, ipv4=options.node_cidr_mask_size_ipv4)
    if options.node_cidr_mask_size_ipv6:
        sizes = msgspec.structs.replace(sizes, ipv6=options.node_cidr_mask_size_ipv6)
    cluster = msgspec.structs.replace(
        cluster,
        kubernetes_version=version,
        vip=vip,
        service_load_balancer=pool,
        load_balancer=options.load_balancer or cluster.load_balancer,
        pod_subnets=options.pod_subnets or cluster.pod_subnets,
        service_subnets=options.service_subnets or cluster.service_subnets,
        control_plane_workloads=options.control_plane_workloads or cluster.control_plane_workloads,
        node_cidr_mask_size=sizes,
        addons=cluster.with_basic_addons if options.basic_addons else cluster.addons,
    )
    found = validate(cluster, file.hosts, new=True)
    errors = [str(problem) for problem in found if problem.severity == "error"]
    if errors:
        raise InvalidInput("\n".join(errors), "run `kfctl config print-defaults` to see these cluster.yaml fields")
    warnings = [str(problem) for problem in found if problem.severity == "warning"]
    if options.cluster_file and (added := [addon.name for addon in cluster.addons if addon not in file.addons]):
        warnings.append(
            f"add {' and '.join(added)} to `addons` in {options.cluster_file}: a list without them removes them"
        )
    return cluster, list(filter(None, (*warnings, outdated.warning("Kubernetes", version))))


def differences(one: Cluster, other: Cluster) -> list[str]:
    """Return the cluster.yaml fields in which two clusters differ. An empty endpoint is unknown and is ignored."""
    left = msgspec.to_builtins(one)
    right = msgspec.to_builtins(other)
    names = sorted(name for name in {*left, *right} if left.get(name) != right.get(name))
    return [name for name in names if name != "endpoint" or (one.endpoint and other.endpoint)]
