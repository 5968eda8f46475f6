"""Check for the binaries that kubelet, kube-proxy, the pod network and the agent run."""

from __future__ import annotations

import shutil

from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.model.versions import parse

from kubefort_agent.system import Host
from kubefort_agent.system.packages import install_command

REQUIRED = ("iptables", "ip", "mount", "umount", "modprobe", "systemctl")
"""What the kubelet, the CNI plugins and Kubefort run in every Kubernetes version. A missing one is an error."""

REQUIRED_BEFORE_1_32 = ("conntrack", "nsenter")
"""kubeadm's FileExisting check required these until 1.32 (preflight/checks.go). It also asked for socat, ethtool and
tc, which neither the kubelet nor containerd runs."""

PACKAGES = {
    "conntrack": {"el": "conntrack-tools", "suse": "conntrack-tools", "arch": "conntrack-tools"},
    "iptables": {"el": "iptables-nft"},
    "nft": {"package": "nftables"},
    "ip": {"package": "iproute2", "el": "iproute"},
    "nsenter": {"package": "util-linux"},
    "mount": {"package": "util-linux", "debian": "mount"},
    "umount": {"package": "util-linux", "debian": "mount"},
    "modprobe": {"package": "kmod"},
}
"""Binary → its usual package, if that has another name, and the exceptions by distribution family."""


async def existing(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the binaries exist (kubeadm: FileExisting-NAME)."""
    required = (*REQUIRED, *REQUIRED_BEFORE_1_32) if parse(spec.cluster.kubernetes_version).minor < 32 else REQUIRED
    # Without nft, connections break when the virtual IP or a Service address moves.
    moves = spec.vips or spec.cluster.service_load_balancer
    optional = ("nft",) if moves else ()
    return [
        Check(
            f"FileExisting-{name}",
            "error" if name in required else "warning",
            f"{name} not found in PATH",
            install_command(host, **{"package": name, **PACKAGES.get(name, {})}),
        )
        for name in dict.fromkeys((*required, *optional))
        if shutil.which(name) is None
    ]


CHECKS = {"FileExisting": existing}
