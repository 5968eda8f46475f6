"""Check for firewalls that block traffic between hosts or pods."""

from __future__ import annotations

import re

from kubefort.model.spec import NodeSpec
from kubefort.model.status import Check
from kubefort.system.process import CommandFailed, run

from kubefort_agent.host import Host


async def services(host: Host, spec: NodeSpec) -> list[Check]:
    """Warn if firewalld or ufw is active, because they block ports by default (kubeadm: Firewalld)."""
    active = {}
    if (await host.systemd.show("firewalld.service")).running:
        active["firewalld"] = "systemctl disable --now firewalld"
    settings = host.path("/etc/ufw/ufw.conf")
    if settings.exists() and re.search("^ENABLED=yes", settings.read_text(errors="replace"), re.MULTILINE):
        active["ufw"] = "ufw disable"
    ports = "TCP 6443, 2379, 2380 and 10250" if spec.is_control_plane else "TCP 10250"
    if spec.is_control_plane and spec.cluster.vip:
        ports += ", IP protocol 112 (VRRP)"
    message = f"is active; make sure that it allows pod-to-pod traffic, and {ports} from the other hosts"
    return [Check("Firewalld", "warning", f"{name} {message}", hint) for name, hint in active.items()]


def has_ipv6(spec: NodeSpec) -> bool:
    return any(":" in subnet for subnet in spec.cluster.pod_subnets)


async def forward_policy(host: Host, spec: NodeSpec) -> list[Check]:
    """Warn if the FORWARD policy is DROP (ForwardDrop). The built-in pod network adds its own ACCEPT rules."""
    if spec.cluster.pod_network == "routed":
        return []
    found = []
    for binary in ("iptables", *(("ip6tables",) if has_ipv6(spec) else ())):
        try:
            policy = (await run(binary, "-w", "-S", "FORWARD", timeout=10)).stdout
        except CommandFailed:
            continue
        if "-P FORWARD DROP" in policy:
            message = f"the {binary} FORWARD policy is DROP (Docker sets this); pods may not reach other hosts"
            found.append(Check("ForwardDrop", "warning", message, f"{binary} -P FORWARD ACCEPT"))
    return found


CHECKS = {"Firewalld": services, "ForwardDrop": forward_policy}
