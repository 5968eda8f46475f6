"""Check `kubelet`, `kubeProxy` and the hosts' own kubelet settings, so that no change keeps a component from starting.

The rules are those of pkg/kubelet/apis/config/validation and pkg/proxy/apis/config/validation.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from kubefort.config import config_fields
from kubefort.config.config_fields import FieldProblem
from kubefort.kubeadm import kubelet
from kubefort.kubeadm.addresses import parse_address, pod_addresses
from kubefort.kubeadm.documents import merged, seconds
from kubefort.kubeadm.flags import items
from kubefort.kubeadm.names import PORTS, PROXY
from kubefort.kubeadm.proxy import MODES, proxy_mode, proxy_ports
from kubefort.model.settings.cluster import WORKER, Cluster, FlagValue, HostEntry, HostKubelet, arguments, flag_values
from kubefort.model.settings.removed_flags import REMOVED_VALUES, in_version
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
_RANGES = {
    **dict.fromkeys(("imageGCHighThresholdPercent", "imageGCLowThresholdPercent"), (0, 100)),
    **dict.fromkeys(("iptablesDropBit", "iptablesMasqueradeBit"), (0, 31)),
    **dict.fromkeys(("healthzPort", "readOnlyPort"), (0, 65535)),
    **dict.fromkeys(
        (
            *("eventBurst", "eventRecordQPS", "kubeAPIBurst", "kubeAPIQPS", "maxPods", "nodeLeaseDurationSeconds"),
            *("podsPerCore", "registryBurst", "registryPullQPS"),
        ),
        (0, 2**31 - 1),
    ),
    "containerLogMaxFiles": (2, 2**31 - 1),
    "maxParallelImagePulls": (1, 2**31 - 1),
    "oomScoreAdj": (-1000, 1000),
}
_QUANTITY = re.compile(r"(\d+\.?\d*|\.\d+)([KMGTPE]i|[numkMGTPE]|[eE][-+]?\d+)?")
_PERCENTAGE = re.compile(r"(100(\.0*)?|\d{1,2}(\.\d*)?)%")
_SIGNALS = re.compile(r"(memory|allocatableMemory|pid)\.available|(node|image|container)fs\.(available|inodesFree)")
_DEFAULT_EVICTION = {
    "memory.available": "100Mi",
    "nodefs.available": "10%",
    "nodefs.inodesFree": "5%",
    "imagefs.available": "15%",
}
MERGES_EVICTION = 33
_RESOURCES = ("cpu", "memory", "ephemeral-storage", "pid")
_NODE_NAME = "cannot be changed: the kubelet's certificate is for the name with which the host joined"
_FIXED = {
    "root-dir": f"registry logins, repairs and reset use {KUBELET}; to use another disk, mount the disk at {KUBELET}",
    "cert-dir": f"Kubefort renews and rotates the certificates in {KUBELET}/pki",
    "config": "the kubelet would lose Kubefort's configuration; set its fields in kubelet",
    "kubeconfig": "Kubefort keeps the address of the API and the credentials in kubelet.conf up to date",
}
_PROXY_FLAGS = {
    **dict.fromkeys(("config", "kubeconfig", "master", "hostname-override"), "Kubefort provides it"),
    **{
        flag: f"kube-proxy takes it from its configuration file; set kubeProxy.{field}"
        for field, flags in {
            "healthzBindAddress": ("healthz-bind-address", "healthz-port"),
            "metricsBindAddress": ("metrics-bind-address", "metrics-port"),
            "mode": ("proxy-mode",),
            "clusterCIDR": ("cluster-cidr",),
        }.items()
        for flag in flags
    },
}
NFTABLES_BETA = 31
IPVS_DEPRECATED = 35
UNLIMITED_SWAP_REMOVED = 30


def findings(cluster: Cluster, hosts: Sequence[HostEntry]) -> Iterator[FieldProblem]:
    """Yield the errors and warnings. The version and subnets of `cluster` must be valid."""
    for name, instead in (("kubelet", "kubelet"), (PROXY, "kubeProxy")):
        if cluster.component(name).patch:
            yield FieldProblem(f"components.{name}.patch", f"move these fields to the top-level setting {instead}")
    common = list(_kubelet(cluster, on_worker=False))
    yield from (each.below("kubelet") for each in common)
    flags = cluster.component("kubelet").extra_args
    yield from (flag.below("components.kubelet.extraArgs") for flag in _kubelet_flags(flags))
    if flag_values(flags.get("hostname-override")):
        yield FieldProblem("components.kubelet.extraArgs.hostname-override", _NODE_NAME)
    yield from _addon_flags(cluster, hosts)
    for number, host in enumerate(hosts):
        path = f"hosts[{number}].kubeletExtraArgs"
        yield from (flag.below(path) for flag in _kubelet_flags(host.kubelet_extra_args))
        if flag_values(host.kubelet_extra_args.get("hostname-override")) not in ((), (host.name,)):
            yield FieldProblem(f"{path}.hostname-override", _NODE_NAME)
        if host.own_kubelet != HostKubelet():
            found = _kubelet(kubelet.for_host(cluster, host.own_kubelet), on_worker=host.role == WORKER)
            yield from (each.below(f"hosts[{number}].kubelet") for each in found if each not in common)
    yield from (each.below("kubeProxy") for each in _proxy(cluster))
    modes = {cluster.component(PROXY).run_mode, *(host.run_modes.get(PROXY) for host in hosts)}
    if proxy_mode(cluster) == "ipvs" and "docker" in modes:
        message = "kube-proxy in ipvs mode cannot set kernel parameters from Docker; use systemd or static-pod"
        yield FieldProblem(f"components.{PROXY}.runMode", message)


def host_errors(cluster: Cluster, role: str, own: HostKubelet) -> list[str]:
    """Return the errors in the kubelet settings of a host: the cluster's, with its own laid over them."""
    settings = in_version(kubelet.for_host(cluster, own))
    found = (*_kubelet(settings, on_worker=role == WORKER), *_kubelet_flags(own.flags))
    return [f"kubelet.{each.path}: {each.message}" for each in found if each.severity == "error"]


def change_errors(old: Cluster, new: Cluster, address: str) -> Iterator[str]:
    """Yield why the running host at `address` cannot go from the settings `old` to `new`."""
    before = kubelet.chosen(old)
    after = kubelet.chosen(new)
    if before.get("cgroupDriver") != after.get("cgroupDriver"):
        yield "kubelet.cgroupDriver cannot change, because running pods do not survive it"
    if len({each.component("kube-apiserver").flag("etcd-prefix", "/registry").strip("/") for each in (old, new)}) > 1:
        yield "the API server's etcd-prefix cannot change, because all objects are stored below it"
    if (old.kubelet_serving_certificates, new.kubelet_serving_certificates) == ("unmanaged", "verified"):
        yield "kubeletServingCertificates: apply signed first, so that every kubelet has a certificate to verify"
    if (other := kubelet.unverifiable_address(new, address)) and not kubelet.unverifiable_address(old, address):
        yield (
            f"the kubelet's --node-ip is {other}, but its certificate is for {address}, so `kubectl logs` would fail; "
            "remove the flag, or set kubeletServingCertificates: signed"
        )


def _kubelet_flags(flags: Mapping[str, FlagValue]) -> Iterator[FieldProblem]:
    for flag, value in arguments(flags):
        name = flag.replace("_", "-")
        if name in kubelet.FIXED_PATHS and posixpath.normpath(value) != kubelet.FIXED_PATHS[name]:
            yield FieldProblem(flag, f"cannot be changed: {_FIXED[name]}")


def _addon_flags(cluster: Cluster, hosts: Sequence[HostEntry]) -> Iterator[FieldProblem]:
    """Yield the flags that kube-proxy or CoreDNS would not get or would ignore."""
    modes = {cluster.component(PROXY).run_mode, *(host.run_modes.get(PROXY) for host in hosts)}
    for flag in cluster.component(PROXY).extra_args:
        path = f"components.{PROXY}.extraArgs.{flag}"
        if flag in _PROXY_FLAGS:
            yield FieldProblem(path, f"cannot be set: {_PROXY_FLAGS[flag]}")
        elif "static-pod" in modes:
            yield FieldProblem(path, "has no effect on the DaemonSet; set the field in kubeProxy", "warning")
    if cluster.component("coredns").extra_args:
        yield FieldProblem("components.coredns.extraArgs", "has no effect on CoreDNS", "warning")


def _kubelet(cluster: Cluster, *, on_worker: bool) -> Iterator[FieldProblem]:
    minor = parse(cluster.kubernetes_version).minor
    shape = list(config_fields.check(kubelet.chosen(cluster), config_fields.KUBELET, minor))
    yield from shape
    if not any(each.severity == "error" for each in shape):
        flags = kubelet.fields_of(cluster.component("kubelet").extra_args)
        found = {**kubelet.configuration(cluster, {}), **flags}
        yield from _values(found, minor)
        yield from _combinations(found)
        yield from _dropped(cluster, found, minor)
        yield from _required(cluster, found, on_worker=on_worker)


def _get(document: Mapping[str, Any], path: str) -> Any:
    key, _, rest = path.partition(".")
    return _get(document.get(key) or {}, rest) if rest else document.get(key)


def _values(found: Mapping[str, Any], minor: int) -> Iterator[FieldProblem]:
    for path, choices in _CHOICES.items():
        if (value := _get(found, path)) and value not in choices:
            yield FieldProblem(path, f'expected one of {", ".join(choices)}, found "{value}"')
    if _get(found, "memorySwap.swapBehavior") == "UnlimitedSwap" and minor >= UNLIMITED_SWAP_REMOVED:
        yield FieldProblem("memorySwap.swapBehavior", "UnlimitedSwap was removed in Kubernetes 1.30; use LimitedSwap")
    yield from _ranges(found, _RANGES)
    yield from _gates(found, minor)
    for field in ("systemReserved", "kubeReserved"):
        for name, value in found.get(field, {}).items():
            if name not in _RESOURCES or not _QUANTITY.fullmatch(value):
                yield FieldProblem(
                    field, f"{name}: {value} must be a quantity such as 500Mi of {', '.join(_RESOURCES)}"
                )
    for field in ("evictionHard", "evictionSoft", "evictionMinimumReclaim"):
        for signal, value in found.get(field, {}).items():
            if not _SIGNALS.fullmatch(signal):
                yield FieldProblem(field, f"{signal} is not an eviction signal, such as memory.available")
            elif not (_QUANTITY.fullmatch(value) or _PERCENTAGE.fullmatch(value)):
                yield FieldProblem(field, f"{signal}: {value} must be a quantity such as 500Mi, or a percentage")
    if (size := found.get("containerLogMaxSize")) and not _QUANTITY.fullmatch(size):
        yield FieldProblem("containerLogMaxSize", f'"{size}" must be a quantity such as 10Mi')
    for field in ("address", "healthzBindAddress", "clusterDNS"):
        given = found.get(field) or []
        for text in [given] if isinstance(given, str) else given:
            if not parse_address(text):
                yield FieldProblem(field, f'"{text}" is not an IP address')
    for field in kubelet.FILE_FIELDS:
        if (file := found.get(field)) and not file.startswith("/"):
            yield FieldProblem(field, f'"{file}" must be an absolute path')


def _ranges(found: Mapping[str, Any], ranges: Mapping[str, tuple[int, int]]) -> Iterator[FieldProblem]:
    for path, (lowest, highest) in ranges.items():
        if (value := _get(found, path)) is not None and not lowest <= value <= highest:
            yield FieldProblem(path, f"{value} must be between {lowest} and {highest}")


def _gates(found: Mapping[str, Any], minor: int) -> Iterator[FieldProblem]:
    for gate in found.get("featureGates", ()):
        if REMOVED_VALUES["feature-gates"].get(gate, minor + 1) <= minor:
            yield FieldProblem(f"featureGates.{gate}", f"Kubernetes 1.{minor} no longer has this feature gate")


def _combinations(found: Mapping[str, Any]) -> Iterator[FieldProblem]:
    total, critical = (seconds(found.get(f"shutdownGracePeriod{each}")) or 0 for each in ("", "CriticalPods"))
    if not 0 <= critical <= total or 0 < total < 1 or 0 < critical < 1:
        message = f"must be 0s or at least 1s, and at least shutdownGracePeriodCriticalPods ({critical:g}s)"
        yield FieldProblem("shutdownGracePeriod", message)
    if found.get("shutdownGracePeriodByPodPriority") and total:
        yield FieldProblem("shutdownGracePeriod", "cannot be set together with shutdownGracePeriodByPodPriority")
    low = found.get("imageGCLowThresholdPercent", 80)
    high = found.get("imageGCHighThresholdPercent", 85)
    if low >= high:
        yield FieldProblem(
            "imageGCLowThresholdPercent", f"{low} must be less than imageGCHighThresholdPercent ({high})"
        )
    if found.get("serializeImagePulls") and found.get("maxParallelImagePulls", 1) > 1:
        yield FieldProblem("maxParallelImagePulls", "requires serializeImagePulls: false")
    if bool(found.get("tlsCertFile")) != bool(found.get("tlsPrivateKeyFile")):
        yield FieldProblem("tlsCertFile", "tlsCertFile and tlsPrivateKeyFile must be set together")
    for signal in found.get("evictionSoft", ()):
        if seconds(found.get("evictionSoftGracePeriod", {}).get(signal)) is None:
            yield FieldProblem("evictionSoft", f"{signal} requires a duration in evictionSoftGracePeriod")
    for value in found.get("enforceNodeAllocatable", ()):
        if value not in ("pods", "none") and not re.fullmatch(r"(system|kube)-reserved(-compressible)?", value):
            yield FieldProblem(
                "enforceNodeAllocatable", f'expected pods, system-reserved or kube-reserved, found "{value}"'
            )
        elif "-" in value and not found.get(cgroup := f"{value.partition('-')[0]}ReservedCgroup"):
            yield FieldProblem("enforceNodeAllocatable", f"{value} requires {cgroup}")
    if found.get("memoryManagerPolicy") == "Static" and not found.get("reservedMemory"):
        yield FieldProblem("memoryManagerPolicy", "Static requires reservedMemory")
    if _get(found, "memorySwap.swapBehavior") not in (None, "", "NoSwap") and found.get("failSwapOn") is not False:
        yield FieldProblem("memorySwap", "has no effect, because swap is turned off; set failSwapOn: false", "warning")


def _dropped(cluster: Cluster, found: Mapping[str, Any], minor: int) -> Iterator[FieldProblem]:
    """Yield a warning if a setting replaces a whole default of the kubelet, and leaves out a part of it."""
    flags = cluster.component("kubelet").extra_args
    signals = [each.partition("<")[0].strip() for each in items(flags.get("eviction-hard"))]
    if not signals and not (minor >= MERGES_EVICTION and found.get("mergeDefaultEvictionSettings")):
        signals = list(found.get("evictionHard", ()))
    if any(map(_SIGNALS.fullmatch, signals)) and (
        lost := [f"{name}: {value}" for name, value in _DEFAULT_EVICTION.items() if name not in signals]
    ):
        message = f"replaces all of the kubelet's default thresholds; add {', '.join(lost)} (0% turns one off)"
        yield FieldProblem("evictionHard", message, "warning")
    enforced = items(flags.get("enforce-node-allocatable")) or found.get("enforceNodeAllocatable")
    if enforced and not {"pods", "none"} & set(enforced):
        message = "replaces the default, so pods can use the reserved resources; add pods to the list"
        yield FieldProblem("enforceNodeAllocatable", message, "warning")


def _required(cluster: Cluster, found: Mapping[str, Any], *, on_worker: bool) -> Iterator[FieldProblem]:
    """Yield the values that the kubelet accepts, but that the rest of the cluster cannot follow."""
    defaults = kubelet.kubeadm_defaults(cluster)
    for field, value, reason in (
        ("port", kubelet.PORT, "firewall rules and health checks use this port"),
        ("podLogsDir", "/var/log/pods", "Kubefort reads the logs of the control plane there"),
        ("enableServer", True, "`kubectl logs`, `kubectl exec` and the checks of a host need the kubelet's server"),
        ("registerNode", True, "nothing else creates the Node"),
        ("containerRuntimeEndpoint", kubelet.RUNTIME_ENDPOINT, "Kubefort finds the socket in containerd's settings"),
    ):
        if found.get(field, value) not in (value, f"{value}/"):
            yield FieldProblem(field, f"cannot be set: {reason}")
    if (bound := parse_address(found.get("address") or "")) and bound.is_loopback:
        yield FieldProblem("address", "the API servers could not connect; use 0.0.0.0, :: or the host's address")
    if _get(found, path := "authentication.x509.clientCAFile") != _get(defaults, path):
        message = f"Kubefort rotates only {_get(defaults, path)}; this file must always have the cluster CA"
        yield FieldProblem(path, message, "warning")
    for field in ("apiVersion", "kind", "clusterDomain"):
        if found.get(field) != defaults[field]:
            yield FieldProblem(field, f"must be {defaults[field]}")
    if not on_worker and found.get("staticPodPath", "").rstrip("/") != str(MANIFESTS):
        yield FieldProblem(
            "staticPodPath", f"must be {MANIFESTS} for the control plane; set it only in a worker's entry"
        )
    taken = {0, kubelet.PORT, *proxy_ports(cluster), *(port for ports in PORTS.values() for port in ports)}
    if (port := found.get("healthzPort")) in taken:
        yield FieldProblem("healthzPort", f"{port} must be an unused port: Kubefort checks the kubelet's health there")
    if (pods := found.get("maxPods", 0)) > pod_addresses(cluster):
        yield FieldProblem("maxPods", f"{pods} is more than the {pod_addresses(cluster)} pod addresses of a host")
    reserves = any(_get(found, path) for path in ("systemReserved.cpu", "kubeReserved.cpu", "reservedSystemCPUs"))
    if found.get("cpuManagerPolicy") == "static" and not (reserves or kubelet.reserved(cluster, 1, 0)):
        yield FieldProblem("cpuManagerPolicy", "static requires a CPU reservation, such as systemReserved.cpu")
    if found.get("tlsCertFile") and cluster.kubelet_serving_certificates == "verified":
        yield FieldProblem("tlsCertFile", "the API server accepts it only if the cluster CA has signed it", "warning")


def _proxy(cluster: Cluster) -> Iterator[FieldProblem]:
    minor = parse(cluster.kubernetes_version).minor
    mode = proxy_mode(cluster)
    shape = list(config_fields.check(cluster.kube_proxy, config_fields.KUBE_PROXY, minor))
    yield from shape
    if any(each.severity == "error" for each in shape):
        return
    found = merged({}, cluster.kube_proxy)
    gated = _get(found, "featureGates.NFTablesProxyMode")
    if mode not in MODES:
        yield FieldProblem("mode", f'expected one of {", ".join(MODES)}, found "{mode}"')
    elif mode == "nftables" and minor < NFTABLES_BETA and not gated:
        yield FieldProblem("mode", "nftables requires Kubernetes 1.31 or newer")
    elif mode == "ipvs" and minor >= IPVS_DEPRECATED:
        yield FieldProblem("mode", "ipvs is deprecated since Kubernetes 1.35; use nftables", "warning")
    elif mode == "none" and cluster.pod_network == "routed":
        yield FieldProblem("mode", "Services and DNS will not work until you install a replacement", "warning")
    for path in ("apiVersion", "kind", "clientConnection.kubeconfig", "hostnameOverride"):
        if _get(found, path):
            yield FieldProblem(path, "is set by Kubefort; remove it")
    counts = dict.fromkeys(("conntrack.maxPerCore", "conntrack.min", "clientConnection.burst"), (0, 2**31 - 1))
    bits = dict.fromkeys(("iptables.masqueradeBit", "nftables.masqueradeBit"), (0, 31))
    yield from _ranges(found, {**counts, **bits, "oomScoreAdj": (-1000, 1000)})
    yield from _gates(found, minor)
    for field in ("bindAddress", "healthzBindAddress", "metricsBindAddress"):
        text = found.get(field) or "::"
        address, _, port = text.rpartition(":")
        with_port = field != "bindAddress" and is_number(port) and 0 < int(port) < 65536
        if not (parse_address(text) or (with_port and parse_address(address.strip("[]")))):
            yield FieldProblem(
                field, f'"{text}" is not an IP address' + ("" if field == "bindAddress" else " and port")
            )
    subnets = {"clusterCIDR": found.get("clusterCIDR", "").split(","), "ipvs": _get(found, "ipvs.excludeCIDRs")}
    subnets["nodePortAddresses"] = [each for each in found.get("nodePortAddresses", ()) if each != "primary"]
    for field, texts in subnets.items():
        for address, _, prefix in (each.partition("/") for each in texts or () if each):
            if not (parse_address(address) and is_number(prefix)):
                yield FieldProblem(field, f'"{address}" must be a subnet in CIDR notation')
    for section in ("iptables", "ipvs", "nftables"):
        shortest, period = (seconds(_get(found, f"{section}.{each}")) for each in ("minSyncPeriod", "syncPeriod"))
        if (shortest or 0) > (period or 30):
            yield FieldProblem(f"{section}.minSyncPeriod", "must not be longer than syncPeriod")
