"""Merge cluster.yaml and flags into the cluster that `kfctl init` requests."""

from dataclasses import dataclass
from pathlib import Path

import msgspec
from kubefort.config.loader import ClusterFile
from kubefort.config.validation import validate
from kubefort.errors import InvalidInput
from kubefort.kubeadm.upgrades import newest_patch, sort_key
from kubefort.model.network.policies import PolicyMode
from kubefort.model.network.service_addresses import ServiceLoadBalancer
from kubefort.model.releases import outdated
from kubefort.model.settings.cluster import Cluster, LoadBalancer, Proxy, VirtualIP
from kubefort.model.settings.patches import PatchSettings
from kubefort.model.versions import DEFAULT, parse

from kfctl.cli.source_options import Sources


@dataclass(frozen=True)
class InitOptions:
    """The flags of `kfctl init`. None or an empty tuple falls back to cluster.yaml, then to the default."""

    operator_config: Path
    cluster_file: Path | None
    address: str | None
    vip: str | None
    kubernetes_version: str | None
    bundles: tuple[Path, ...]
    pod_subnets: tuple[str, ...]
    service_subnets: tuple[str, ...]
    ignored: tuple[str, ...]
    load_balancer: LoadBalancer | None = None
    service_addresses: tuple[str, ...] = ()
    control_plane_workloads: bool = False
    node_cidr_mask_size_ipv4: int | None = None
    node_cidr_mask_size_ipv6: int | None = None
    yes: bool = False
    basic_addons: bool = False
    network_policies: PolicyMode | None = None
    proxy: Proxy | None = None
    """The proxy from the environment. It is no flag, so it does not make a second run discard the first one's flags."""
    downloaded_from: Sources | None = None
    """The sites from which this run has downloaded Kubernetes, if it has."""

    @property
    def configures_cluster(self) -> bool:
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
            or self.network_policies
            or self.node_cidr_mask_size_ipv4
            or self.node_cidr_mask_size_ipv6
        )


def version_to_download(options: InitOptions, file: ClusterFile, available_versions: list[str]) -> str | None:
    """Return the full or minor version to download, or None if bundles were given or an available one will do.

    Any patch of a minor version will do, so that a second run continues with the version of the first.
    """
    requested = options.kubernetes_version or file.kubernetes_version
    is_available = bool(newest_patch(requested, available_versions) if requested else available_versions)
    if options.bundles or is_available:
        return None
    return _with_v_prefix(requested) if requested else DEFAULT


def _with_v_prefix(version: str) -> str:
    return version if version.startswith("v") else f"v{version}"


def requested_cluster(options: InitOptions, file: ClusterFile, bundles: list[str]) -> tuple[Cluster, list[str]]:
    """Return the cluster and its warnings. Flags override the file, and the file overrides the defaults.

    `bundles` lists the available versions; the newest is the default. Raises InvalidInput if the result is invalid.
    """
    version = choose_version(options.kubernetes_version or file.kubernetes_version, bundles)
    cluster = _with_flags(file.cluster(), options, version)
    problems = validate(cluster, file.hosts, new=True)
    errors = [str(problem) for problem in problems if problem.severity == "error"]
    if errors:
        raise InvalidInput("\n".join(errors), "run `kfctl config print-defaults` to see these cluster.yaml fields")
    warnings = [str(problem) for problem in problems if problem.severity == "warning"]
    addons_from_flag = " and ".join(addon.name for addon in cluster.addons if addon not in file.addons)
    if options.cluster_file and addons_from_flag:
        warnings.append(
            f"add {addons_from_flag} to `addons` in {options.cluster_file}: a list without them removes them"
        )
    if outdated_warning := outdated.warning("Kubernetes", version):
        warnings.append(outdated_warning)
    return cluster, warnings


def choose_version(requested: str, bundles: list[str]) -> str:
    """Return the newest of `bundles` that matches `requested`: a full or minor version, or empty for any.

    Raises InvalidInput if there is none.
    """
    oldest_first = sorted(set(bundles), key=lambda version: sort_key(parse(version)))
    if not requested and not oldest_first:
        raise InvalidInput("no Kubernetes bundle was given", _bundle_hint(DEFAULT))
    wanted = _with_v_prefix(requested or oldest_first[-1])
    version = newest_patch(wanted, oldest_first) or wanted
    if version not in oldest_first:
        available = ", ".join(oldest_first) or "none"
        raise InvalidInput(f"no bundle for Kubernetes {version} (available: {available})", _bundle_hint(version))
    return version


def _bundle_hint(version: str) -> str:
    return f"pass --bundle DIR; to create a bundle, run `kfctl bundle create {version}`"


def _with_download_sites(settings: PatchSettings, sources: Sources | None) -> PatchSettings:
    """Look for patches at the sites that Kubernetes was downloaded from, unless cluster.yaml says otherwise."""
    if sources is None:
        return settings
    from_download = {
        "check": True,
        "binaries_url": sources.binaries,
        "registry": sources.registry,
        "github_url": sources.github,
    }
    default = PatchSettings()
    unset = {name: value for name, value in from_download.items() if getattr(settings, name) == getattr(default, name)}
    return msgspec.structs.replace(settings, **unset)


def _with_flags(cluster: Cluster, options: InitOptions, version: str) -> Cluster:
    """Return `cluster` with `version`, and with the value of each flag that was given."""
    vip = cluster.vip
    if options.vip:
        vip = msgspec.structs.replace(vip, address=options.vip) if vip else VirtualIP(address=options.vip)
    service_load_balancer = cluster.service_load_balancer
    if options.service_addresses:
        service_load_balancer = (service_load_balancer or ServiceLoadBalancer()).with_layer2(options.service_addresses)
    mask_sizes = cluster.node_cidr_mask_size
    if options.node_cidr_mask_size_ipv4:
        mask_sizes = msgspec.structs.replace(mask_sizes, ipv4=options.node_cidr_mask_size_ipv4)
    if options.node_cidr_mask_size_ipv6:
        mask_sizes = msgspec.structs.replace(mask_sizes, ipv6=options.node_cidr_mask_size_ipv6)
    return msgspec.structs.replace(
        cluster,
        kubernetes_version=version,
        vip=vip,
        service_load_balancer=service_load_balancer,
        load_balancer=options.load_balancer or cluster.load_balancer,
        pod_subnets=options.pod_subnets or cluster.pod_subnets,
        service_subnets=options.service_subnets or cluster.service_subnets,
        control_plane_workloads=options.control_plane_workloads or cluster.control_plane_workloads,
        node_cidr_mask_size=mask_sizes,
        network_policies=options.network_policies or cluster.network_policies,
        proxy=cluster.proxy or options.proxy,
        patches=_with_download_sites(cluster.patches, options.downloaded_from),
        addons=cluster.with_basic_addons if options.basic_addons else cluster.addons,
    )


def differences(old: Cluster, new: Cluster) -> list[str]:
    """Return the cluster.yaml fields in which two clusters differ. An empty endpoint is unknown and is ignored."""
    old_fields = msgspec.to_builtins(old)
    new_fields = msgspec.to_builtins(new)
    names = old_fields.keys() | new_fields.keys()
    if not old.endpoint or not new.endpoint:
        names.discard("endpoint")
    return sorted(name for name in names if old_fields.get(name) != new_fields.get(name))
