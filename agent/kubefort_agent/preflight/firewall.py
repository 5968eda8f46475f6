"""Firewalls that keep hosts or pods from each other."""

from __future__ import annotations

import re

from kubefort.model.spec import NodeSpec
from kubefort.model.status import Check
from kubefort.system.process import CommandFailed, run

from kubefort_agent.host import Host


async def services(host: Host, spec: NodeSpec) -> list[Check]:
    """kubeadm's Firewalld, and ufw: they close what is not opened by name."""
    active = {}
    if (await host.systemd.show("firewalld.service")).running:
        active["firewalld"] = "systemctl disable --now firewalld"
    settings = host.path("/etc/ufw/ufw.conf")
    if settings.exists() and re.search("^ENABLED=yes", settings.read_text(errors="replace"), re.MULTILINE):
        active["ufw"] = "ufw disable"
    ports = "TCP 6443, 2379, 2380 and 10250" if spec.is_control_plane else "TCP 10250"
    if spec.is_control_plane and spec.cluster.vip:
        ports += ", IP protocol 112 (VRRP)"
    message = f"is active; the other hosts must reach {ports} here, and pods each other"
    return [Check("Firewalld", "warning", f"{name} {message}", hint) for name, hint in active.items()]


def has_ipv6(spec: NodeSpec) -> bool:
    return any(":" in subnet for subnet in spec.cluster.pod_subnets)


async def forward_policy(host: Host, spec: NodeSpec) -> list[Check]:
    """ForwardDrop: not where the pod network is ours, for then a chain of ours accepts pods' packets."""
    if spec.cluster.pod_network == "routed":
        return []
    found = []
    for program in ("iptables", *(("ip6tables",) if has_ipv6(spec) else ())):
        try:
            policy = (await run(program, "-w", "-S", "FORWARD", timeout=10)).stdout
        except CommandFailed:
            continue
        if "-P FORWARD DROP" in policy:
            message = f"the policy of {program}' chain FORWARD is DROP (Docker sets it): pods may not reach other hosts"
            found.append(Check("ForwardDrop", "warning", message, f"{program} -P FORWARD ACCEPT"))
    return found


CHECKS = {"Firewalld": services, "ForwardDrop": forward_policy}
