"""The kernel modules and parameters that every node needs."""

from __future__ import annotations

from collections.abc import Iterator

from kubefort.model.spec import NodeSpec

from kubefort_agent.core.resources.sysctl import Sysctl

MODULES = ("overlay", "br_netfilter")


def sysctls(spec: NodeSpec) -> Iterator[Sysctl]:
    """Yield the kernel parameters that every node needs."""
    yield Sysctl("net.ipv4.ip_forward", "1")
    yield Sysctl("net.bridge.bridge-nf-call-iptables", "1")
    yield Sysctl("net.bridge.bridge-nf-call-ip6tables", "1")
    if any(":" in subnet for subnet in spec.cluster.pod_subnets):
        yield Sysctl("net.ipv6.conf.all.forwarding", "1")
        # The pod bridge cannot get an IPv6 address if the host disables IPv6 on new devices.
        yield Sysctl("net.ipv6.conf.default.disable_ipv6", "0")
