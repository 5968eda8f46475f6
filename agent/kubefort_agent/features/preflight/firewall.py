"""Check for firewalls that block traffic between hosts or pods."""

import asyncio
import re

from kubefort.firewall import firewalls
from kubefort.kubeadm.ports import reachable
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.system.process import output_or_empty

from kubefort_agent.system import Host

PLUGIN_PORTS = "flannel 8472/udp; Calico 179/tcp, 4789/udp, 5473/tcp and IP protocol 4; Cilium 8472/udp and 4240/tcp"
"""The default ports of the common network plugins, from each project's system requirements."""

_DEFAULT_DENY = re.compile(r"^(-P INPUT DROP|-A INPUT -j (DROP|REJECT).*)$", re.MULTILINE)
_DROP_POLICY = re.compile(r"hook input .*policy drop")


async def services(host: Host, spec: NodeSpec) -> list[Check]:
    """Warn that the agent does not open a network plugin's ports in firewalld or ufw (kubeadm: Firewalld)."""
    active = " and ".join(firewalls.active(host.root))
    if not active or spec.cluster.pod_network == "routed":
        return []
    message = f"{active} is active; Kubefort opens the cluster's ports, but not those of your network plugin"
    return [Check("Firewalld", "warning", message, f"allow its ports between the hosts: {PLUGIN_PORTS}")]


async def other_firewall(host: Host, spec: NodeSpec) -> list[Check]:
    """List the traffic to allow in a firewall that the agent does not configure (Firewall)."""
    if firewalls.active(host.root):
        return []
    nftables, iptables = await asyncio.gather(
        output_or_empty("nft", "list", "chains"), output_or_empty("iptables", "-w", "-S", "INPUT")
    )
    if not _DROP_POLICY.search(nftables) and not _DEFAULT_DENY.search(iptables):
        return []
    message = "a firewall that Kubefort does not configure drops incoming traffic by default"
    pods = ", ".join(spec.cluster.pod_subnets)
    hint = f"allow {', '.join(map(str, reachable(spec)))}, all traffic from {pods}, and forwarding from and to {pods}"
    return [Check("Firewall", "warning", message, hint)]


def has_ipv6(spec: NodeSpec) -> bool:
    return any(":" in subnet for subnet in spec.cluster.pod_subnets)


async def forward_policy(host: Host, spec: NodeSpec) -> list[Check]:
    """Warn if the FORWARD policy is DROP (ForwardDrop). Kubefort adds ACCEPT rules for routed pods and in ufw."""
    if spec.cluster.pod_network == "routed" or "ufw" in firewalls.active(host.root):
        return []
    checks = []
    binaries = ["iptables", "ip6tables"] if has_ipv6(spec) else ["iptables"]
    for binary in binaries:
        if "-P FORWARD DROP" in await output_or_empty(binary, "-w", "-S", "FORWARD"):
            message = f"the {binary} FORWARD policy is DROP (Docker sets this); pods may not reach other hosts"
            checks.append(Check("ForwardDrop", "warning", message, f"{binary} -P FORWARD ACCEPT"))
    return checks


CHECKS = {"Firewalld": services, "Firewall": other_firewall, "ForwardDrop": forward_policy}
