"""The kernel modules and parameters that every node needs, and those from `kernelModules` and `sysctls`."""

from collections.abc import Iterator

from kubefort.kubeadm.kubelet import KERNEL_DEFAULTS
from kubefort.kubeadm.proxy import proxy_modules
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.settings.kernel import chosen_modules, merged_sysctls

from kubefort_agent.core.resources.module import ChosenModule, Module
from kubefort_agent.core.resources.sysctl import ChosenSysctl, KernelLimit, Sysctl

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


def modules(spec: NodeSpec) -> list[Module]:
    """Return the modules that the node needs, and then the other ones from `kernelModules`."""
    needed = (*MODULES, *proxy_modules(spec.cluster), *spec.modules)
    chosen = [ChosenModule(name) for name in chosen_modules(spec.cluster) if name not in needed]
    return [*map(Module, needed), *chosen]


def chosen_sysctls(spec: NodeSpec) -> Iterator[Sysctl]:
    """Yield the parameters from `sysctls`, in the order of their names, as systemd sets them at a boot."""
    needed = {sysctl.name for sysctl in sysctls(spec)} | KERNEL_DEFAULTS.keys()
    for name, value in sorted(merged_sysctls(spec.cluster.sysctls).items()):
        # A needed parameter can only have the needed value. It shares Kubefort's resource, so that it outlasts either.
        yield Sysctl(name, value) if name in needed else ChosenSysctl(name, value)


def limits(spec: NodeSpec) -> tuple[KernelLimit, ...]:
    """Return the LIMITS that `sysctls` leaves to Kubefort."""
    chosen = merged_sysctls(spec.cluster.sysctls)
    return tuple(limit for limit in LIMITS if limit.name not in chosen and limit.below not in chosen)
