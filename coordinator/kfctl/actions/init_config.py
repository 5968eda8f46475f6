"""From cluster.yaml and flags to the cluster that `kfctl init` asks for."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import msgspec
from kubefort.config.loader import ClusterFile
from kubefort.config.validation import validate
from kubefort.errors import InvalidInput
from kubefort.kubeadm.upgrades import sort_key
from kubefort.model.cluster import Cluster, LoadBalancer, VirtualIP
from kubefort.model.versions import parse


@dataclass(frozen=True)
class InitOptions:
    """What the operator typed; empty: take cluster.yaml's, or the default."""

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

    @property
    def names_cluster(self) -> bool:
        """Whether anything was said about the cluster itself."""
        return bool(
            self.cluster_file
            or self.vip
            or self.load_balancer
            or self.kubernetes_version
            or self.pod_subnets
            or self.service_subnets
        )


def requested_cluster(options: InitOptions, file: ClusterFile, bundles: list[str]) -> tuple[Cluster, list[str]]:
    """The cluster with the wish over file over defaults, and warnings; raises InvalidInput where that makes no sense.

    `bundles`: versions at hand. The newest one is taken where none is asked for.
    """
    bundles = sorted({*bundles}, key=lambda version: sort_key(parse(version)))
    version = options.kubernetes_version or file.kubernetes_version or (bundles[-1] if bundles else "")
    if version and not version.startswith("v"):
        version = f"v{version}"
    if version not in bundles:
        at_hand = f"at hand are {', '.join(bundles)}" if bundles else "there is none yet"
        wanted = (
            f"there is no bundle of Kubernetes {version}; {at_hand}" if version else "no bundle of Kubernetes is given"
        )
        raise InvalidInput(
            wanted, f"give its folder: --bundle FOLDER (made by `kfctl bundle create {version or 'v1.36.2'}`)"
        )
    cluster = file.cluster()
    vip = cluster.vip
    if options.vip:
        vip = msgspec.structs.replace(vip, address=options.vip) if vip else VirtualIP(address=options.vip)
    cluster = msgspec.structs.replace(
        cluster,
        kubernetes_version=version,
        vip=vip,
        load_balancer=options.load_balancer or cluster.load_balancer,
        pod_subnets=options.pod_subnets or cluster.pod_subnets,
        service_subnets=options.service_subnets or cluster.service_subnets,
    )
    found = validate(cluster, file.hosts)
    errors = [str(problem) for problem in found if problem.severity == "error"]
    if errors:
        raise InvalidInput("\n".join(errors), "the names are those of cluster.yaml, see `kfctl config print-defaults`")
    return cluster, [str(problem) for problem in found if problem.severity == "warning"]


def differences(one: Cluster, other: Cluster) -> list[str]:
    """Names (as in cluster.yaml) of the settings in which two clusters differ; an endpoint that is "" is not known."""
    left, right = msgspec.to_builtins(one), msgspec.to_builtins(other)
    names = sorted(name for name in {*left, *right} if left.get(name) != right.get(name))
    return [name for name in names if name != "endpoint" or (one.endpoint and other.endpoint)]
