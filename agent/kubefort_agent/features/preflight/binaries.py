"""Check for the binaries that kubelet, kube-proxy, the pod network and the agent run."""

import shutil

from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check, Severity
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
    required = list(REQUIRED)
    if parse(spec.cluster.kubernetes_version).minor < 32:
        required += REQUIRED_BEFORE_1_32
    recommended = []
    if spec.vips or spec.cluster.service_load_balancer:
        # Without nft, connections break when the virtual IP or a Service address moves.
        recommended.append("nft")

    checks = []
    for name in (*required, *recommended):
        if shutil.which(name) is None:
            packages = {"package": name} | PACKAGES.get(name, {})
            hint = install_command(host, **packages)
            severity: Severity = "error" if name in required else "warning"
            checks.append(Check(f"FileExisting-{name}", severity, f"{name} not found in PATH", hint))
    return checks


CHECKS = {"FileExisting": existing}
