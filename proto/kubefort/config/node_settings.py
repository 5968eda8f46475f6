"""Check `kubelet`, `kubeProxy` and the hosts' own kubelet settings, so that no change keeps a component from starting.

The rules are those of pkg/kubelet/apis/config/validation and pkg/proxy/apis/config/validation.
"""

import posixpath
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from kubefort.config import config_fields
from kubefort.config.problem import ConfigProblem, below, has_errors
from kubefort.kubeadm import kubelet
from kubefort.kubeadm.addresses import MAX_PORT, parse_address, pod_addresses
from kubefort.kubeadm.documents import merged, seconds
from kubefort.kubeadm.flags import items
from kubefort.kubeadm.names import PORTS, PROXY
from kubefort.kubeadm.node_pools import with_pool
from kubefort.kubeadm.proxy import MODES, proxy_mode, proxy_ports
from kubefort.model.settings.cluster import (
    WORKER,
    Cluster,
    FlagValue,
    HostEntry,
    HostKubelet,
    NodePool,
    arguments,
    flag_values,
)
from kubefort.model.settings.removed_flags import REMOVED_VALUES, in_version, is_removed
from kubefort.model.text import is_number
from kubefort.model.versions import parse
from kubefort.system.paths import KUBELET, MANIFESTS

_CHOICES: dict[str, tuple[str, ...]] = {
    "authorization.mode": ("Webhook", "AlwaysAllow"),
    "cgroupDriver": ("systemd", "cgroupfs"),
    "configMapAndSecretChangeDetectionStrategy": ("Get", "Cache", "Watch"),
    "cpuManagerPolicy": ("none", "static"),
    "hairpinMode": ("promiscuous-bridge", "hairpin-veth", "none"),
    "logging.format": ("text", "json"),
    "memoryManagerPolicy": ("None", "Static"),
    "memorySwap.swapBehavior": ("NoSwap", "LimitedSwap", "UnlimitedSwap"),
    "tlsMinVersion": ("VersionTLS10", "VersionTLS11", "VersionTLS12", "VersionTLS13"),
    "topologyManagerPolicy": ("none", "best-effort", "restricted", "single-numa-node"),
    "topologyManagerScope": ("container", "pod"),
}
_MAX_INT32 = 2**31 - 1
_KUBELET_RANGES = {
    # field → its lowest and highest value
    "imageGCHighThresholdPercent": (0, 100),
    "imageGCLowThresholdPercent": (0, 100),
    "iptablesDropBit": (0, 31),
    "iptablesMasqueradeBit": (0, 31),
    "healthzPort": (0, MAX_PORT),
    "readOnlyPort": (0, MAX_PORT),
    "eventBurst": (0, _MAX_INT32),
    "eventRecordQPS": (0, _MAX_INT32),
    "kubeAPIBurst": (0, _MAX_INT32),
    "kubeAPIQPS": (0, _MAX_INT32),
    "maxPods": (0, _MAX_INT32),
    "nodeLeaseDurationSeconds": (0, _MAX_INT32),
    "podsPerCore": (0, _MAX_INT32),
    "registryBurst": (0, _MAX_INT32),
    "registryPullQPS": (0, _MAX_INT32),
    "containerLogMaxFiles": (2, _MAX_INT32),
    "maxParallelImagePulls": (1, _MAX_INT32),
    "oomScoreAdj": (-1000, 1000),
}
_PROXY_RANGES = {
    "conntrack.maxPerCore": (0, _MAX_INT32),
    "conntrack.min": (0, _MAX_INT32),
    "clientConnection.burst": (0, _MAX_INT32),
    "iptables.masqueradeBit": (0, 31),
    "nftables.masqueradeBit": (0, 31),
    "oomScoreAdj": (-1000, 1000),
}
_DEFAULT_IMAGE_GC_LOW_PERCENT = 80
_DEFAULT_IMAGE_GC_HIGH_PERCENT = 85
_DEFAULT_SYNC_PERIOD_S = 30
_QUANTITY = re.compile(r"(\d+\.?\d*|\.\d+)([KMGTPE]i|[numkMGTPE]|[eE][-+]?\d+)?")
_PERCENTAGE = re.compile(r"(100(\.0*)?|\d{1,2}(\.\d*)?)%")
_SIGNALS = re.compile(r"(memory|allocatableMemory|pid)\.available|(node|image|container)fs\.(available|inodesFree)")
_DEFAULT_EVICTION = {
    "memory.available": "100Mi",
    "nodefs.available": "10%",
    "nodefs.inodesFree": "5%",
    "imagefs.available": "15%",
}

_RESOURCES = ("cpu", "memory", "ephemeral-storage", "pid")
_NODE_NAME_MESSAGE = "cannot be changed: the kubelet's certificate is for the name with which the host joined"
_FIXED_PATH_REASONS = {
    "root-dir": f"registry logins, repairs and reset use {KUBELET}; to use another disk, mount the disk at {KUBELET}",
    "cert-dir": f"Kubefort renews and rotates the certificates in {KUBELET}/pki",
    "config": "the kubelet would lose Kubefort's configuration; set its fields in kubelet",
    "kubeconfig": "Kubefort keeps the address of the API and the credentials in kubelet.conf up to date",
}
_FIXED_FIELDS = (
    # A field of the kubelet, the only value that it may have, and why.
    ("port", kubelet.PORT, "firewall rules and health checks use this port"),
    ("podLogsDir", "/var/log/pods", "Kubefort reads the logs of the control plane there"),
    ("enableServer", True, "`kubectl logs`, `kubectl exec` and the checks of a host need the kubelet's server"),
    ("registerNode", True, "nothing else creates the Node"),
    ("containerRuntimeEndpoint", kubelet.RUNTIME_ENDPOINT, "Kubefort finds the socket in containerd's settings"),
)
_PROXY_FLAGS_OF_KUBEFORT = ("config", "kubeconfig", "master", "hostname-override")
_PROXY_FLAG_FIELDS = {
    # A flag that kube-proxy ignores, because it has a configuration file → the field to set instead
    "healthz-bind-address": "healthzBindAddress",
    "healthz-port": "healthzBindAddress",
    "metrics-bind-address": "metricsBindAddress",
    "metrics-port": "metricsBindAddress",
    "proxy-mode": "mode",
    "cluster-cidr": "clusterCIDR",
}

# The minor versions of Kubernetes in which something changed.
UNLIMITED_SWAP_REMOVED = 30
NFTABLES_BETA = 31
MERGES_EVICTION = 33
IPVS_DEPRECATED = 35

Config = Mapping[str, Any]
"""A KubeletConfiguration or KubeProxyConfiguration whose fields have valid types."""


def problems(cluster: Cluster, hosts: Sequence[HostEntry]) -> Iterator[ConfigProblem]:
    """Yield the errors and warnings. The version and subnets of `cluster` must be valid."""
    for name, setting in (("kubelet", "kubelet"), (PROXY, "kubeProxy")):
        if cluster.component(name).patch:
            yield ConfigProblem(f"components.{name}.patch", f"move these fields to the top-level setting {setting}")

    common_problems = _kubelet_problems(cluster, on_worker=False)
    yield from below("kubelet", common_problems)
    flags = cluster.component("kubelet").extra_args
    yield from below("components.kubelet.extraArgs", _kubelet_flag_problems(flags))
    if flag_values(flags.get("hostname-override")):
        yield ConfigProblem("components.kubelet.extraArgs.hostname-override", _NODE_NAME_MESSAGE)

    proxy_run_modes = {host.run_modes.get(PROXY) for host in hosts}
    proxy_run_modes.add(cluster.component(PROXY).run_mode)
    # For kube-proxy, the run mode static-pod means the DaemonSet.
    yield from _proxy_flag_problems(cluster, uses_daemon_set="static-pod" in proxy_run_modes)
    if cluster.component("coredns").extra_args:
        yield ConfigProblem("components.coredns.extraArgs", "has no effect on CoreDNS", "warning")

    inherited_problems = list(common_problems)
    for index, pool in enumerate(cluster.node_pools):
        pool_problems = _kubelet_problems(with_pool(cluster, pool), on_worker=True)
        own_problems = [problem for problem in pool_problems if problem not in common_problems]
        yield from below(f"nodePools[{index}].kubelet", own_problems)
        yield from below(f"nodePools[{index}]", _pool_flag_problems(pool))
        inherited_problems += own_problems

    for index, host in enumerate(hosts):
        host_problems = _host_problems(
            with_pool(cluster, cluster.node_pool(host.pool)), host, inherited_problems if host.pool else common_problems
        )
        yield from below(f"hosts[{index}]", host_problems)

    yield from below("kubeProxy", _proxy_problems(cluster))
    if proxy_mode(cluster) == "ipvs" and "docker" in proxy_run_modes:
        message = "kube-proxy in ipvs mode cannot set kernel parameters from Docker; use systemd or static-pod"
        yield ConfigProblem(f"components.{PROXY}.runMode", message)


def _pool_flag_problems(pool: NodePool) -> Iterator[ConfigProblem]:
    """Yield the kubelet flags that a pool cannot have."""
    yield from below("kubeletExtraArgs", _kubelet_flag_problems(pool.kubelet_extra_args))
    if flag_values(pool.kubelet_extra_args.get("hostname-override")):
        yield ConfigProblem("kubeletExtraArgs.hostname-override", _NODE_NAME_MESSAGE)


def _host_problems(
    cluster: Cluster, host: HostEntry, common_problems: Sequence[ConfigProblem]
) -> Iterator[ConfigProblem]:
    """Yield the problems of a host's own kubelet settings, without `common_problems`, which every host has."""
    yield from below("kubeletExtraArgs", _kubelet_flag_problems(host.kubelet_extra_args))
    node_names = flag_values(host.kubelet_extra_args.get("hostname-override"))
    if node_names and node_names != (host.name,):
        yield ConfigProblem("kubeletExtraArgs.hostname-override", _NODE_NAME_MESSAGE)
    has_own_kubelet_settings = host.own_kubelet != HostKubelet()
    if has_own_kubelet_settings:
        on_host = _kubelet_problems(kubelet.for_host(cluster, host.own_kubelet), on_worker=host.role == WORKER)
        yield from below("kubelet", [problem for problem in on_host if problem not in common_problems])


def host_errors(cluster: Cluster, role: str, host_kubelet: HostKubelet) -> list[str]:
    """Return the errors in the kubelet settings of a host: the cluster's, with its own laid over them."""
    settings = in_version(kubelet.for_host(cluster, host_kubelet))
    reported = _kubelet_problems(settings, on_worker=role == WORKER)
    reported += _kubelet_flag_problems(host_kubelet.flags)
    return [f"kubelet.{problem.path}: {problem.message}" for problem in reported if problem.severity == "error"]


def change_errors(old: Cluster, new: Cluster, address: str) -> Iterator[str]:
    """Yield why the running host at `address` cannot go from the settings `old` to `new`."""
    if kubelet.chosen(old).get("cgroupDriver") != kubelet.chosen(new).get("cgroupDriver"):
        yield "kubelet.cgroupDriver cannot change, because running pods do not survive it"
    if etcd_prefix(old) != etcd_prefix(new):
        yield "the API server's etcd-prefix cannot change, because all objects are stored below it"
    if old.kubelet_serving_certificates == "unmanaged" and new.kubelet_serving_certificates == "verified":
        yield "kubeletServingCertificates: apply signed first, so that every kubelet has a certificate to verify"
    node_ip = kubelet.unverifiable_address(new, address)
    if node_ip and not kubelet.unverifiable_address(old, address):
        yield (
            f"the kubelet's --node-ip is {node_ip}, but its certificate is for {address}, "
            "so `kubectl logs` would fail; remove the flag, or set kubeletServingCertificates: signed"
        )


def etcd_prefix(cluster: Cluster) -> str:
    """Return the prefix of the API server's keys in etcd, without slashes around it, such as "registry"."""
    return cluster.component("kube-apiserver").flag("etcd-prefix", default="/registry").strip("/")


def _kubelet_flag_problems(flags: Mapping[str, FlagValue]) -> Iterator[ConfigProblem]:
    """Yield the kubelet's flags that its environment file cannot hold, or that move a path which Kubefort manages."""
    for flag, value in arguments(flags):
        name = flag.replace("_", "-")
        if not value.isprintable():
            yield ConfigProblem(flag, "must not contain a line break, a tab or another control character")
        elif name in kubelet.FIXED_PATHS and posixpath.normpath(value) != kubelet.FIXED_PATHS[name]:
            yield ConfigProblem(flag, f"cannot be changed: {_FIXED_PATH_REASONS[name]}")


def _proxy_flag_problems(cluster: Cluster, *, uses_daemon_set: bool) -> Iterator[ConfigProblem]:
    """Yield the flags that kube-proxy would not get or would ignore."""
    for flag in cluster.component(PROXY).extra_args:
        path = f"components.{PROXY}.extraArgs.{flag}"
        if flag in _PROXY_FLAGS_OF_KUBEFORT:
            yield ConfigProblem(path, "cannot be set: Kubefort provides it")
        elif flag in _PROXY_FLAG_FIELDS:
            reason = f"kube-proxy takes it from its configuration file; set kubeProxy.{_PROXY_FLAG_FIELDS[flag]}"
            yield ConfigProblem(path, f"cannot be set: {reason}")
        elif uses_daemon_set:
            yield ConfigProblem(path, "has no effect on the DaemonSet; set the field in kubeProxy", "warning")


def _kubelet_problems(cluster: Cluster, *, on_worker: bool) -> list[ConfigProblem]:
    """Return the problems of the configuration that a kubelet gets, with paths relative to that configuration."""
    minor = parse(cluster.kubernetes_version).minor
    reported = list(config_fields.check(kubelet.chosen(cluster), config_fields.KUBELET, minor))
    if has_errors(reported):
        # The other checks rely on valid types.
        return reported
    flags = cluster.component("kubelet").extra_args
    config = kubelet.configuration(cluster, {}) | kubelet.fields_of(flags)

    # What the kubelet itself rejects or ignores.
    reported += _choice_problems(config, minor)
    reported += _range_problems(config, _KUBELET_RANGES)
    reported += _removed_gate_problems(config, minor)
    reported += _quantity_problems(config)
    reported += _address_and_file_problems(config)
    reported += _shutdown_problems(config)
    reported += _dependent_field_problems(config)
    reported += _resource_management_problems(config)
    # What replaces a whole default, and leaves out a part of it.
    reported += _dropped_threshold_warnings(config, flags, minor)
    reported += _dropped_enforcement_warnings(config, flags)
    # What the kubelet accepts, but the rest of the cluster cannot follow.
    reported += _fixed_field_problems(cluster, config, on_worker=on_worker)
    reported += _cluster_conflict_problems(cluster, config)
    return reported


def _get(config: Config, path: str) -> Any:
    """Return the field at a path such as `a.b`, or None if it is not set."""
    *parents, key = path.split(".")
    for parent in parents:
        config = config.get(parent) or {}
    return config.get(key)


def _choice_problems(config: Config, minor: int) -> Iterator[ConfigProblem]:
    for path, choices in _CHOICES.items():
        value = _get(config, path)
        if value and value not in choices:
            yield ConfigProblem(path, f'expected one of {", ".join(choices)}, found "{value}"')
    if _get(config, "memorySwap.swapBehavior") == "UnlimitedSwap" and minor >= UNLIMITED_SWAP_REMOVED:
        yield ConfigProblem("memorySwap.swapBehavior", "UnlimitedSwap was removed in Kubernetes 1.30; use LimitedSwap")


def _quantity_problems(config: Config) -> Iterator[ConfigProblem]:
    """Check the reservations, the eviction thresholds and the size of container logs."""
    for field in ("systemReserved", "kubeReserved"):
        for resource, value in config.get(field, {}).items():
            if resource not in _RESOURCES or not _QUANTITY.fullmatch(value):
                message = f"{resource}: {value} must be a quantity such as 500Mi of {', '.join(_RESOURCES)}"
                yield ConfigProblem(field, message)
    for field in ("evictionHard", "evictionSoft", "evictionMinimumReclaim"):
        for signal, value in config.get(field, {}).items():
            if not _SIGNALS.fullmatch(signal):
                yield ConfigProblem(field, f"{signal} is not an eviction signal, such as memory.available")
            elif not (_QUANTITY.fullmatch(value) or _PERCENTAGE.fullmatch(value)):
                yield ConfigProblem(field, f"{signal}: {value} must be a quantity such as 500Mi, or a percentage")
    log_size = config.get("containerLogMaxSize")
    if log_size and not _QUANTITY.fullmatch(log_size):
        yield ConfigProblem("containerLogMaxSize", f'"{log_size}" must be a quantity such as 10Mi')


def _address_and_file_problems(config: Config) -> Iterator[ConfigProblem]:
    for field in ("address", "healthzBindAddress"):
        address = config.get(field)
        if address and not parse_address(address):
            yield ConfigProblem(field, f'"{address}" is not an IP address')
    for address in config.get("clusterDNS") or ():
        if not parse_address(address):
            yield ConfigProblem("clusterDNS", f'"{address}" is not an IP address')
    for field in kubelet.FILE_FIELDS:
        file = config.get(field)
        if file and not file.startswith("/"):
            yield ConfigProblem(field, f'"{file}" must be an absolute path')


def _range_problems(config: Config, ranges: Mapping[str, tuple[int, int]]) -> Iterator[ConfigProblem]:
    for path, (lowest, highest) in ranges.items():
        value = _get(config, path)
        if value is not None and not lowest <= value <= highest:
            yield ConfigProblem(path, f"{value} must be between {lowest} and {highest}")


def _removed_gate_problems(config: Config, minor: int) -> Iterator[ConfigProblem]:
    for gate in config.get("featureGates", ()):
        if is_removed(gate, REMOVED_VALUES["feature-gates"], minor):
            yield ConfigProblem(f"featureGates.{gate}", f"Kubernetes 1.{minor} no longer has this feature gate")


def _shutdown_problems(config: Config) -> Iterator[ConfigProblem]:
    """Check the grace periods of graceful node shutdown. The one for critical pods is a part of the total."""
    total_s = seconds(config.get("shutdownGracePeriod")) or 0
    critical_s = seconds(config.get("shutdownGracePeriodCriticalPods")) or 0
    are_valid_periods = all(period == 0 or period >= 1 for period in (total_s, critical_s))
    if not are_valid_periods or critical_s > total_s:
        message = f"must be 0s or at least 1s, and at least shutdownGracePeriodCriticalPods ({critical_s:g}s)"
        yield ConfigProblem("shutdownGracePeriod", message)
    if config.get("shutdownGracePeriodByPodPriority") and total_s:
        yield ConfigProblem("shutdownGracePeriod", "cannot be set together with shutdownGracePeriodByPodPriority")


def _dependent_field_problems(config: Config) -> Iterator[ConfigProblem]:
    """Yield the fields that are valid on their own, but not with the value of a related field."""
    low = config.get("imageGCLowThresholdPercent", _DEFAULT_IMAGE_GC_LOW_PERCENT)
    high = config.get("imageGCHighThresholdPercent", _DEFAULT_IMAGE_GC_HIGH_PERCENT)
    if low >= high:
        yield ConfigProblem(
            "imageGCLowThresholdPercent", f"{low} must be less than imageGCHighThresholdPercent ({high})"
        )
    if config.get("serializeImagePulls") and config.get("maxParallelImagePulls", 1) > 1:
        yield ConfigProblem("maxParallelImagePulls", "requires serializeImagePulls: false")
    if bool(config.get("tlsCertFile")) != bool(config.get("tlsPrivateKeyFile")):
        yield ConfigProblem("tlsCertFile", "tlsCertFile and tlsPrivateKeyFile must be set together")
    grace_periods = config.get("evictionSoftGracePeriod", {})
    for signal in config.get("evictionSoft", ()):
        if seconds(grace_periods.get(signal)) is None:
            yield ConfigProblem("evictionSoft", f"{signal} requires a duration in evictionSoftGracePeriod")


def _resource_management_problems(config: Config) -> Iterator[ConfigProblem]:
    """Check that enforced reservations, the memory manager and swap have the fields that they need."""
    for value in config.get("enforceNodeAllocatable", ()):
        if reservation := re.fullmatch(r"(?P<owner>system|kube)-reserved(-compressible)?", value):
            cgroup_field = f"{reservation['owner']}ReservedCgroup"
            if not config.get(cgroup_field):
                yield ConfigProblem("enforceNodeAllocatable", f"{value} requires {cgroup_field}")
        elif value not in ("pods", "none"):
            message = f'expected pods, system-reserved or kube-reserved, found "{value}"'
            yield ConfigProblem("enforceNodeAllocatable", message)
    if config.get("memoryManagerPolicy") == "Static" and not config.get("reservedMemory"):
        yield ConfigProblem("memoryManagerPolicy", "Static requires reservedMemory")
    pods_use_swap = _get(config, "memorySwap.swapBehavior") not in (None, "", "NoSwap")
    host_keeps_swap = config.get("failSwapOn") is False
    if pods_use_swap and not host_keeps_swap:
        yield ConfigProblem("memorySwap", "has no effect, because swap is turned off; set failSwapOn: false", "warning")


def _dropped_threshold_warnings(config: Config, flags: Mapping[str, FlagValue], minor: int) -> Iterator[ConfigProblem]:
    """Warn if the operator's hard eviction thresholds replace the defaults, and omit a signal that has a default.

    The flag --eviction-hard takes precedence, and always replaces the defaults. The field evictionHard replaces
    them unless mergeDefaultEvictionSettings is set, and Kubernetes 1.`minor` is new enough for it.
    """
    # An item of the flag has the form memory.available<100Mi.
    signals = [threshold.partition("<")[0].strip() for threshold in items(flags.get("eviction-hard"))]
    merges_defaults = minor >= MERGES_EVICTION and config.get("mergeDefaultEvictionSettings")
    if not signals and not merges_defaults:
        signals = list(config.get("evictionHard", ()))
    # `signals` now holds those that replace the defaults. It is empty if the defaults stay.
    has_valid_signal = any(_SIGNALS.fullmatch(signal) for signal in signals)
    if not has_valid_signal:
        return
    dropped = [f"{signal}: {value}" for signal, value in _DEFAULT_EVICTION.items() if signal not in signals]
    if dropped:
        message = f"replaces all of the kubelet's default thresholds; add {', '.join(dropped)} (0% turns one off)"
        yield ConfigProblem("evictionHard", message, "warning")


def _dropped_enforcement_warnings(config: Config, flags: Mapping[str, FlagValue]) -> Iterator[ConfigProblem]:
    enforced = items(flags.get("enforce-node-allocatable")) or config.get("enforceNodeAllocatable")
    if enforced and "pods" not in enforced and "none" not in enforced:
        message = "replaces the default, so pods can use the reserved resources; add pods to the list"
        yield ConfigProblem("enforceNodeAllocatable", message, "warning")


def _fixed_field_problems(cluster: Cluster, config: Config, *, on_worker: bool) -> Iterator[ConfigProblem]:
    """Yield the fields that differ from the value on which Kubefort or the control plane relies."""
    for field, required, reason in _FIXED_FIELDS:
        # A path may end with a slash.
        if field in config and config[field] not in (required, f"{required}/"):
            yield ConfigProblem(field, f"cannot be set: {reason}")
    bind_address = parse_address(config.get("address") or "")
    if bind_address and bind_address.is_loopback:
        yield ConfigProblem("address", "the API servers could not connect; use 0.0.0.0, :: or the host's address")

    defaults = kubelet.kubeadm_defaults(cluster)
    ca_field = "authentication.x509.clientCAFile"
    managed_ca_file = _get(defaults, ca_field)
    if _get(config, ca_field) != managed_ca_file:
        message = f"Kubefort rotates only {managed_ca_file}; this file must always have the cluster CA"
        yield ConfigProblem(ca_field, message, "warning")
    for field in ("apiVersion", "kind", "clusterDomain"):
        if config.get(field) != defaults[field]:
            yield ConfigProblem(field, f"must be {defaults[field]}")
    if not on_worker and config.get("staticPodPath", "").rstrip("/") != str(MANIFESTS):
        message = f"must be {MANIFESTS} for the control plane; set it only in a worker's entry"
        yield ConfigProblem("staticPodPath", message)


def _cluster_conflict_problems(cluster: Cluster, config: Config) -> Iterator[ConfigProblem]:
    """Yield the fields that conflict with the cluster's ports, pod ranges, reservations or certificates."""
    # Port 0 turns the health endpoint off.
    unusable_ports = {0, kubelet.PORT, *proxy_ports(cluster)}
    for component_ports in PORTS.values():
        unusable_ports.update(component_ports)
    port = config.get("healthzPort")
    if port in unusable_ports:
        yield ConfigProblem("healthzPort", f"{port} must be an unused port: Kubefort checks the kubelet's health there")

    max_pods = config.get("maxPods", 0)
    if max_pods > pod_addresses(cluster):
        yield ConfigProblem("maxPods", f"{max_pods} is more than the {pod_addresses(cluster)} pod addresses of a host")
    if config.get("cpuManagerPolicy") == "static" and not _reserves_cpu(cluster, config):
        yield ConfigProblem("cpuManagerPolicy", "static requires a CPU reservation, such as systemReserved.cpu")
    if config.get("tlsCertFile") and cluster.kubelet_serving_certificates == "verified":
        yield ConfigProblem("tlsCertFile", "the API server accepts it only if the cluster CA has signed it", "warning")


def _reserves_cpu(cluster: Cluster, config: Config) -> bool:
    """Return whether the operator reserves CPU, or Kubefort's default reservation applies, which always does."""
    if any(_get(config, path) for path in ("systemReserved.cpu", "kubeReserved.cpu", "reservedSystemCPUs")):
        return True
    return kubelet.gets_default_reservation(cluster)


def _proxy_problems(cluster: Cluster) -> list[ConfigProblem]:
    """Return the problems of `kubeProxy`, with paths relative to it."""
    minor = parse(cluster.kubernetes_version).minor
    reported = list(config_fields.check(cluster.kube_proxy, config_fields.KUBE_PROXY, minor))
    if has_errors(reported):
        # The other checks rely on valid types.
        return reported
    # Merging drops the fields that are null.
    config = merged({}, cluster.kube_proxy)
    reported += _proxy_mode_problems(cluster, config, minor)
    for path in ("apiVersion", "kind", "clientConnection.kubeconfig", "hostnameOverride"):
        if _get(config, path):
            reported.append(ConfigProblem(path, "is set by Kubefort; remove it"))
    reported += _range_problems(config, _PROXY_RANGES)
    reported += _removed_gate_problems(config, minor)
    reported += _proxy_address_problems(config)
    reported += _proxy_subnet_problems(config)
    reported += _sync_period_problems(config)
    return reported


def _proxy_mode_problems(cluster: Cluster, config: Config, minor: int) -> Iterator[ConfigProblem]:
    mode = proxy_mode(cluster)
    has_nftables = minor >= NFTABLES_BETA or _get(config, "featureGates.NFTablesProxyMode")
    if mode not in MODES:
        yield ConfigProblem("mode", f'expected one of {", ".join(MODES)}, found "{mode}"')
    elif mode == "nftables" and not has_nftables:
        yield ConfigProblem("mode", "nftables requires Kubernetes 1.31 or newer")
    elif mode == "ipvs" and minor >= IPVS_DEPRECATED:
        yield ConfigProblem("mode", "ipvs is deprecated since Kubernetes 1.35; use nftables", "warning")
    elif mode == "none" and cluster.pod_network == "routed":
        yield ConfigProblem("mode", "Services and DNS will not work until you install a replacement", "warning")


def _proxy_address_problems(config: Config) -> Iterator[ConfigProblem]:
    bind_address = config.get("bindAddress")
    if bind_address and not parse_address(bind_address):
        yield ConfigProblem("bindAddress", f'"{bind_address}" is not an IP address')
    for field in ("healthzBindAddress", "metricsBindAddress"):
        text = config.get(field)
        if text and not parse_address(text) and not _is_address_and_port(text):
            yield ConfigProblem(field, f'"{text}" is not an IP address and port')


def _is_address_and_port(text: str) -> bool:
    address, _, port = text.rpartition(":")
    is_port = is_number(port) and 1 <= int(port) <= MAX_PORT
    return is_port and parse_address(address.strip("[]")) is not None


def _proxy_subnet_problems(config: Config) -> Iterator[ConfigProblem]:
    subnets_by_field = {
        "clusterCIDR": config.get("clusterCIDR", "").split(","),
        "ipvs": _get(config, "ipvs.excludeCIDRs") or [],
        "nodePortAddresses": [entry for entry in config.get("nodePortAddresses", ()) if entry != "primary"],
    }
    for field, subnets in subnets_by_field.items():
        for subnet in subnets:
            address, _, prefix_length = subnet.partition("/")
            if subnet and not (parse_address(address) and is_number(prefix_length)):
                yield ConfigProblem(field, f'"{subnet}" must be a subnet in CIDR notation')


def _sync_period_problems(config: Config) -> Iterator[ConfigProblem]:
    for mode in ("iptables", "ipvs", "nftables"):
        min_period_s = seconds(_get(config, f"{mode}.minSyncPeriod")) or 0
        period_s = seconds(_get(config, f"{mode}.syncPeriod")) or _DEFAULT_SYNC_PERIOD_S
        if min_period_s > period_s:
            yield ConfigProblem(f"{mode}.minSyncPeriod", "must not be longer than syncPeriod")
