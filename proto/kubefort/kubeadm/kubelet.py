"""The KubeletConfiguration: kubeadm's defaults (componentconfigs/kubelet.go), Kubefort's, and the operator's settings.

In a NodeSpec, `cluster.kubelet` already includes the host's own settings.
"""

import ipaddress
import math
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from msgspec.structs import replace

from kubefort.kubeadm import hardening
from kubefort.kubeadm.addresses import canonical, dns_address, host_port, parse_address, pod_addresses
from kubefort.kubeadm.documents import combined, merged, seconds
from kubefort.model.settings.cluster import Cluster, FlagValue, HostKubelet, NodeCidrMaskSize, flag_values
from kubefort.model.text import is_number
from kubefort.system.paths import KUBELET, KUBERNETES, MANIFESTS, PKI

PORT = 10250
HEALTHZ_PORT = 10248
DEFAULT_MAX_PODS = 110
POD_PIDS = 8192
"""Processes and threads of one pod: a quarter of the kernel's default pid_max, which some distributions keep."""
RUNTIME_ENDPOINT = "unix:///run/containerd/containerd.sock"

SHUTDOWN_S = 30
CRITICAL_SHUTDOWN_S = 10
RESERVATIONS = ("systemReserved", "kubeReserved", "reservedSystemCPUs", "reservedMemory")
"""If the operator sets any of these, Kubefort reserves nothing: the memory manager requires them to add up."""

FILE_FIELDS = ("resolvConf", "tlsCertFile", "tlsPrivateKeyFile")

FIXED_PATHS = {
    "root-dir": str(KUBELET),
    "cert-dir": f"{KUBELET}/pki",
    "config": f"{KUBELET}/config.yaml",
    "kubeconfig": f"{KUBERNETES}/kubelet.conf",
}
"""Flag → the only path at which Kubefort writes, renews, repairs and removes those files."""

KERNEL_DEFAULTS = {
    "vm.overcommit_memory": "1",
    "vm.panic_on_oom": "0",
    "kernel.panic": "10",
    "kernel.panic_on_oops": "1",
    "kernel.keys.root_maxkeys": "1000000",
    "kernel.keys.root_maxbytes": "25000000",
}
"""The kubelet sets these itself. With protectKernelDefaults, it exits instead if one has another value."""


def _parse_boolean(text: str) -> bool:
    return text.lower() in ("1", "t", "true")


def _parse_integer(text: str) -> object:
    """Return the number, or the text as it is if it is none, for the type check to report."""
    return int(text) if is_number(text) else text


def _parse_pairs(text: str) -> dict[str, str]:
    """Parse a value such as cpu=100m,memory=1Gi."""
    pairs = {}
    for item in text.split(","):
        key, _, value = item.partition("=")
        if key:
            pairs[key.strip()] = value.strip()
    return pairs


FLAG_FIELDS: dict[str, tuple[str, Callable[[str], object]]] = {
    "address": ("address", str),
    "cgroup-driver": ("cgroupDriver", str),
    "cluster-dns": ("clusterDNS", lambda text: text.split(",")),
    "cluster-domain": ("clusterDomain", str),
    "container-runtime-endpoint": ("containerRuntimeEndpoint", str),
    "cpu-manager-policy": ("cpuManagerPolicy", str),
    "enable-server": ("enableServer", _parse_boolean),
    "fail-swap-on": ("failSwapOn", _parse_boolean),
    "healthz-bind-address": ("healthzBindAddress", str),
    "healthz-port": ("healthzPort", _parse_integer),
    "kube-reserved": ("kubeReserved", _parse_pairs),
    "max-pods": ("maxPods", _parse_integer),
    "memory-manager-policy": ("memoryManagerPolicy", str),
    "pod-manifest-path": ("staticPodPath", str),
    "pod-max-pids": ("podPidsLimit", _parse_integer),
    "port": ("port", _parse_integer),
    "protect-kernel-defaults": ("protectKernelDefaults", _parse_boolean),
    "register-node": ("registerNode", _parse_boolean),
    "reserved-cpus": ("reservedSystemCPUs", str),
    "resolv-conf": ("resolvConf", str),
    "rotate-server-certificates": ("serverTLSBootstrap", _parse_boolean),
    "system-reserved": ("systemReserved", _parse_pairs),
    "tls-cert-file": ("tlsCertFile", str),
    "tls-private-key-file": ("tlsPrivateKeyFile", str),
}
"""Flag → the field that it overrides, and the conversion of its value. Lists the fields that Kubefort depends on."""


def fields_of(flags: Mapping[str, FlagValue]) -> dict[str, object]:
    """Return the fields of FLAG_FIELDS that these flags override."""
    fields = {}
    for flag, (field, convert) in FLAG_FIELDS.items():
        if values := flag_values(flags.get(flag)):
            fields[field] = convert(values[-1])
    return fields


def for_host(cluster: Cluster, host_kubelet: HostKubelet) -> Cluster:
    """Return the cluster with a host's own kubelet settings laid over it."""
    if host_kubelet.flags:
        settings = cluster.component("kubelet")
        settings = replace(settings, extra_args={**settings.extra_args, **host_kubelet.flags})
        cluster = replace(cluster, components={**cluster.components, "kubelet": settings})
    if host_kubelet.fields:
        cluster = replace(cluster, kubelet=combined(cluster.kubelet, host_kubelet.fields))
    return cluster


def chosen(cluster: Cluster) -> dict[str, Any]:
    """Return the fields that the operator has set. As in the kubelet, a flag overrides the configuration file."""
    return {**cluster.kubelet, **fields_of(cluster.component("kubelet").extra_args)}


def kubeadm_defaults(cluster: Cluster) -> dict[str, Any]:
    """Return what kubeadm sets for every host, without the zero values that its marshaller writes."""
    return {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": {
            "anonymous": {"enabled": False},
            "webhook": {"enabled": True},
            "x509": {"clientCAFile": f"{PKI}/ca.crt"},
        },
        "authorization": {"mode": "Webhook"},
        "clusterDNS": [dns_address(cluster)],
        "clusterDomain": cluster.domain,
        "healthzBindAddress": "127.0.0.1",
        "healthzPort": HEALTHZ_PORT,
        "rotateCertificates": True,
        "staticPodPath": str(MANIFESTS),
    }


def configuration(cluster: Cluster, host_defaults: Mapping[str, object]) -> dict[str, Any]:
    """Return the KubeletConfiguration: the cluster's defaults, then `host_defaults`, then the operator's fields."""
    defaults = kubeadm_defaults(cluster)
    defaults.update(_shutdown_defaults(cluster))
    defaults.update(hardening.kubelet_fields(cluster))
    defaults.update(host_defaults)
    defaults["podPidsLimit"] = POD_PIDS
    if cluster.node_cidr_mask_size != NodeCidrMaskSize() and pod_addresses(cluster) < DEFAULT_MAX_PODS:
        # Otherwise the scheduler assigns pods that never get an address.
        defaults["maxPods"] = pod_addresses(cluster)
    return merged(defaults, cluster.kubelet)


def _shutdown_defaults(cluster: Cluster) -> dict[str, str]:
    """Return the default grace periods, unless the kubelet would reject them next to the operator's settings."""
    if not _has_graceful_shutdown_gate(cluster):
        return {}
    total_s = seconds(cluster.kubelet.get("shutdownGracePeriod", f"{SHUTDOWN_S}s"))
    if not total_s or cluster.kubelet.get("shutdownGracePeriodByPodPriority"):
        return {}
    # The period for critical pods must fit into the operator's total, which replaces SHUTDOWN_S when they are merged.
    critical_s = min(CRITICAL_SHUTDOWN_S, int(total_s // 3))
    return {"shutdownGracePeriod": f"{SHUTDOWN_S}s", "shutdownGracePeriodCriticalPods": f"{critical_s}s"}


def _has_graceful_shutdown_gate(cluster: Cluster) -> bool:
    """Return whether neither the configuration nor a flag turns the feature gate GracefulNodeShutdown off."""
    gates_in_file = cluster.kubelet.get("featureGates")
    if isinstance(gates_in_file, Mapping) and gates_in_file.get("GracefulNodeShutdown") is False:
        return False
    flag = cluster.component("kubelet").extra_args.get("feature-gates")
    gates_in_flag = _parse_pairs(",".join(flag_values(flag)))
    return _parse_boolean(gates_in_flag.get("GracefulNodeShutdown", "true"))


def shutdown_seconds(cluster: Cluster) -> int:
    """Return how long the kubelet delays a shutdown at most, or 0 if graceful node shutdown is off."""
    config = configuration(cluster, {})
    steps = config.get("shutdownGracePeriodByPodPriority") or ()
    by_priority = sum(int(step.get("shutdownGracePeriodSeconds", 0)) for step in steps)
    return by_priority or math.ceil(seconds(config.get("shutdownGracePeriod")) or 0)


def gets_default_reservation(cluster: Cluster) -> bool:
    """Return whether Kubefort reserves CPU and memory for the system, because the operator reserves nothing."""
    return chosen(cluster).keys().isdisjoint(RESERVATIONS)


def reserved(cluster: Cluster, cpus: int, memory: int) -> dict[str, object]:
    """Return the default reservation for the OS, the kubelet and containerd on a host with `memory` bytes.

    The size is rounded to whole GiB, because the total that the kernel reports varies slightly between boots.
    """
    if not gets_default_reservation(cluster):
        return {}
    gibibytes = round(memory / 2**30)
    # A base amount, plus a share for each GiB or CPU, up to a limit.
    mebibytes = min(256 + 32 * gibibytes, 4096)
    millicores = min(80 + 10 * cpus, 500)
    return {"systemReserved": {"cpu": f"{millicores}m", "memory": f"{mebibytes}Mi"}}


def keeps_swap(cluster: Cluster) -> bool:
    """Return whether the kubelet may run with swap, so that the host's swap is left alone."""
    return chosen(cluster).get("failSwapOn") is False


def healthz_port(cluster: Cluster) -> int:
    return int(chosen(cluster).get("healthzPort") or HEALTHZ_PORT)


def healthz_url(cluster: Cluster) -> str:
    address = str(chosen(cluster).get("healthzBindAddress") or "127.0.0.1")
    return f"http://{host_port(local_address(address), healthz_port(cluster))}/healthz"


def local_address(bound: str) -> str:
    """Return the address at which a host reaches its own server that listens on `bound`."""
    return "127.0.0.1" if bound in ("", "0.0.0.0", "::") else bound  # noqa: S104 - Go listens on both families


class DnsServers(NamedTuple):
    """The address of the DNS Service, and that of the node-local cache that pods use instead, if there is one."""

    service: str
    cache: str | None = None


def dns_servers(cluster: Cluster) -> DnsServers:
    """Return the DNS servers. The first address in `clusterDNS` is a cache, unless it is in a Service subnet."""
    servers = chosen(cluster).get("clusterDNS")
    address = None
    if isinstance(servers, list) and servers:
        address = parse_address(str(servers[0]).strip())
    if address is None:
        return DnsServers(service=dns_address(cluster))
    if any(address in ipaddress.ip_network(subnet) for subnet in cluster.service_subnets):
        return DnsServers(service=str(address))
    return DnsServers(service=dns_address(cluster), cache=str(address))


def gets_serving_certificate(cluster: Cluster) -> bool:
    """Return whether Kubefort issues the kubelet's serving certificate. The operator's own source has priority."""
    fields = chosen(cluster)
    has_other_source = fields.get("serverTLSBootstrap") or fields.get("tlsCertFile")
    return cluster.kubelet_serving_certificates != "unmanaged" and not has_other_source


def unverifiable_address(cluster: Cluster, address: str) -> str | None:
    """Return the operator's --node-ip if the API server would reject the kubelet's certificate there, or else None.

    The certificate is for the host's `address`, but the API server connects to the first address in --node-ip.
    """
    flag = cluster.component("kubelet").flag("node-ip")
    node_ip = flag.partition(",")[0].strip()
    is_verified = cluster.kubelet_serving_certificates == "verified" and gets_serving_certificate(cluster)
    if not node_ip or not is_verified:
        return None
    # With an unspecified address, the kubelet chooses one itself.
    if canonical(node_ip) in (canonical(address), "0.0.0.0", "::"):  # noqa: S104
        return None
    return node_ip
