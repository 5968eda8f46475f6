"""The kernel modules and parameters that every node needs."""

from collections.abc import Iterator

from kubefort.model.hosts.spec import NodeSpec

from kubefort_agent.core.resources.sysctl import KernelLimit, Sysctl

MODULES = ("overlay", "br_netfilter")

_NEIGHBORS = ("net.ipv4.neigh.default", "net.ipv6.neigh.default")
LIMITS = (
    # All pods that run as root share 128 instances with the kubelet, containerd and systemd.
    KernelLimit("fs.inotify.max_user_instances", 8192),
    KernelLimit("fs.inotify.max_user_watches", 524288),
    # Databases and search engines. A pod cannot set these, because they belong to no namespace.
    KernelLimit("fs.aio-max-nr", 1048576),
    KernelLimit("vm.max_map_count", 262144),
    # The host and all of its pods share 1024 ARP or NDP entries.
    *(KernelLimit(f"{neighbor}.gc_thresh3", 16384) for neighbor in _NEIGHBORS),
    *(KernelLimit(f"{neighbor}.gc_thresh2", 8192, below=f"{neighbor}.gc_thresh3") for neighbor in _NEIGHBORS),
)
"""The limits whose defaults ordinary workloads exhaust."""


def sysctls(spec: NodeSpec) -> Iterator[Sysctl]:
    """Yield the kernel parameters that every node needs."""
    yield Sysctl("net.ipv4.ip_forward", "1")
    yield Sysctl("net.bridge.bridge-nf-call-iptables", "1")
    yield Sysctl("net.bridge.bridge-nf-call-ip6tables", "1")
    if any(":" in subnet for subnet in spec.cluster.pod_subnets):
        yield Sysctl("net.ipv6.conf.all.forwarding", "1")
        # The pod bridge cannot get an IPv6 address if the host disables IPv6 on new devices.
        yield Sysctl("net.ipv6.conf.default.disable_ipv6", "0")
