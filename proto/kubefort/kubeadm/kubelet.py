"""The KubeletConfiguration: kubeadm's defaults (componentconfigs/kubelet.go), Kubefort's, and the operator's settings.

In a NodeSpec, `cluster.kubelet` already includes the host's own settings.
"""

from __future__ import annotations

import ipaddress
import math
from collections.abc import Callable, Mapping
from typing import Any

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


def _boolean(text: str) -> bool:
    return text.lower() in ("1", "t", "true")


def _integer(text: str) -> object:
    return int(text) if is_number(text) else text


def _pairs(text: str) -> dict[str, str]:
    return {key.strip(): value.strip() for key, _, value in (each.partition("=") for each in text.split(",")) if key}


FLAG_FIELDS: dict[str, tuple[str, Callable[[str], object]]] = {
    "address": ("address", str),
    "cgroup-driver": ("cgroupDriver", str),
    "cluster-dns": ("clusterDNS", lambda text: text.split(",")),
    "cluster-domain": ("clusterDomain", str),
    "container-runtime-endpoint": ("containerRuntimeEndpoint", str),
    "cpu-manager-policy": ("cpuManagerPolicy", str),
    "enable-server": ("enableServer", _boolean),
    "fail-swap-on": ("failSwapOn", _boolean),
    "healthz-bind-address": ("healthzBindAddress", str),
    "healthz-port": ("healthzPort", _integer),
    "kube-reserved": ("kubeReserved", _pairs),
    "max-pods": ("maxPods", _integer),
    "memory-manager-policy": ("memoryManagerPolicy", str),
    "pod-manifest-path": ("staticPodPath", str),
    "pod-max-pids": ("podPidsLimit", _integer),
    "port": ("port", _integer),
    "protect-kernel-defaults": ("protectKernelDefaults", _boolean),
    "register-node": ("registerNode", _boolean),
    "reserved-cpus": ("reservedSystemCPUs", str),
    "resolv-conf": ("resolvConf", str),
    "rotate-server-certificates": ("serverTLSBootstrap", _boolean),
    "system-reserved": ("systemReserved", _pairs),
    "tls-cert-file": ("tlsCertFile", str),
    "tls-private-key-file": ("tlsPrivateKeyFile", str),
}
"""Flag → the field that it overrides, and the conversion of its value. Lists the fields that Kubefort depends on."""


def fields_of(flags: Mapping[str, FlagValue]) -> dict[str, object]:
    """Return the fields of FLAG_FIELDS that these flags override."""
    return {
        field: convert(values[-1])
        for flag, (field, convert) in FLAG_FIELDS.items()
        if (values := flag_values(flags.get(flag)))
    }


def for_host(cluster: Cluster, own: HostKubelet) -> Cluster:
    """Return the cluster with a host's own kubelet settings laid over it."""
    if own.flags:
        settings = cluster.component("kubelet")
        settings = replace(settings, extra_args={**settings.extra_args, **own.flags})
        cluster = replace(cluster, components={**cluster.components, "kubelet": settings})
    return replace(cluster, kubelet=combined(cluster.kubelet, own.fields)) if own.fields else cluster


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


def configuration(cluster: Cluster, own: Mapping[str, object]) -> dict[str, Any]:
    """Return the defaults, then `own` (the defaults that depend on the host), then the operator's fields, merged."""
    defaults = {**kubeadm_defaults(cluster), **_shutdown(cluster), **hardening.kubelet_fields(cluster), **own}
    defaults["podPidsLimit"] = POD_PIDS
    if cluster.node_cidr_mask_size != NodeCidrMaskSize() and pod_addresses(cluster) < DEFAULT_MAX_PODS:
        defaults["maxPods"] = pod_addresses(cluster)  # or the scheduler assigns pods that never get an address
    return merged(defaults, cluster.kubelet)


def _shutdown(cluster: Cluster) -> dict[str, str]:
    """Return the default grace periods, unless the kubelet would reject them next to the operator's settings."""
    given = cluster.kubelet
    gates = cluster.kubelet.get("featureGates")
    flag = _pairs(",".join(flag_values(cluster.component("kubelet").extra_args.get("feature-gates"))))
    disabled = isinstance(gates, Mapping) and gates.get("GracefulNodeShutdown") is False
    if disabled or not _boolean(flag.get("GracefulNodeShutdown", "true")):
        return {}
    total = seconds(given.get("shutdownGracePeriod", f"{SHUTDOWN_S}s"))
    if not total or given.get("shutdownGracePeriodByPodPriority"):
        return {}
    critical = min(CRITICAL_SHUTDOWN_S, int(total // 3))
    return {"shutdownGracePeriod": f"{SHUTDOWN_S}s", "shutdownGracePeriodCriticalPods": f"{critical}s"}


def shutdown_seconds(cluster: Cluster) -> int:
    """Return how long the kubelet delays a shutdown at most, or 0 if graceful node shutdown is off."""
    found = configuration(cluster, {})
    steps = found.get("shutdownGracePeriodByPodPriority") or ()
    by_priority = sum(int(step.get("shutdownGracePeriodSeconds", 0)) for step in steps)
    return by_priority or math.ceil(seconds(found.get("shutdownGracePeriod")) or 0)


def reserved(cluster: Cluster, cpus: int, memory: int) -> dict[str, object]:
    """Return the default reservation for the OS, the kubelet and containerd on a host with `memory` bytes.

    The size is rounded to whole GiB, because the total that the kernel reports varies slightly between boots.
    """
    if chosen(cluster).keys() & RESERVATIONS:
        return {}
    mebibytes = min(256 + 32 * round(memory / 2**30), 4096)
    return {"systemReserved": {"cpu": f"{min(80 + 10 * cpus, 500)}m", "memory": f"{mebibytes}Mi"}}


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


def dns_servers(cluster: Cluster) -> tuple[str, str]:
    """Return the address of the DNS Service, and that of the node-local cache that pods use instead ("" if none).

    The first address in `clusterDNS` is a Service if it is in a service subnet, and otherwise a cache.
    """
    given = chosen(cluster).get("clusterDNS")
    address = parse_address(str(given[0]).strip() if isinstance(given, list) and given else "")
    if address is None:
        return dns_address(cluster), ""
    if any(address in ipaddress.ip_network(subnet) for subnet in cluster.service_subnets):
        return str(address), ""
    return dns_address(cluster), str(address)


def gets_serving_certificate(cluster: Cluster) -> bool:
    """Return whether Kubefort issues the kubelet's serving certificate. The operator's own source has priority."""
    given = chosen(cluster)
    own = given.get("serverTLSBootstrap") or given.get("tlsCertFile")
    return cluster.kubelet_serving_certificates != "unmanaged" and not own


def unverifiable_address(cluster: Cluster, address: str) -> str:
    """Return the operator's --node-ip if the API server would reject the certificate for `address` there, else ""."""
    given = flag_values(cluster.component("kubelet").extra_args.get("node-ip"))
    first = given[-1].partition(",")[0].strip() if given else ""
    verified = cluster.kubelet_serving_certificates == "verified" and gets_serving_certificate(cluster)
    return first if verified and canonical(first) not in (canonical(address), "0.0.0.0", "::") else ""  # noqa: S104
