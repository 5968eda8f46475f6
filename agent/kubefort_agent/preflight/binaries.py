"""Check for the binaries that kubelet, kube-proxy, the pod network and the agent run."""

from __future__ import annotations

import shutil

from kubefort.model.spec import NodeSpec
from kubefort.model.status import Check
from kubefort.model.versions import parse

from kubefort_agent.host import Host, facts
from kubefort_agent.preflight.packages import install

REQUIRED = ("iptables", "ip", "mount", "nsenter", "umount", "modprobe", "sysctl", "systemctl")
"""Those of kubeadm's FileExisting check (preflight/checks.go) and the agent's own. A missing one is an error."""

OPTIONAL = ("conntrack", "ethtool", "socat", "tc", "touch")
"""Only individual features need these. A missing one is a warning, as in kubeadm."""

PACKAGES = {
    "conntrack": {"el": "conntrack-tools"},
    "nft": {"debian": "nftables", "el": "nftables"},
    "ip": {"debian": "iproute2", "el": "iproute"},
    "tc": {"debian": "iproute2", "el": "iproute-tc"},
    "nsenter": {"debian": "util-linux", "el": "util-linux"},
    "mount": {"debian": "mount", "el": "util-linux"},
    "umount": {"debian": "mount", "el": "util-linux"},
    "modprobe": {"debian": "kmod", "el": "kmod"},
    "sysctl": {"debian": "procps", "el": "procps-ng"},
}

CNI_PLUGINS = ("bridge", "host-local", "loopback", "portmap")


async def existing(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the binaries exist (kubeadm: FileExisting-NAME). kube-proxy requires conntrack only before 1.32."""
    required = (*REQUIRED, "conntrack") if parse(spec.cluster.kubernetes_version).minor < 32 else REQUIRED
    # Without nft, connections break when the virtual IP moves.
    optional = (*OPTIONAL, "nft") if spec.cluster.vip and spec.is_control_plane else OPTIONAL
    return [
        Check(
            f"FileExisting-{name}",
            "error" if name in required else "warning",
            f"{name} not found in PATH",
            install(host, name, **PACKAGES.get(name, {})),
        )
        for name in dict.fromkeys((*required, *optional))
        if shutil.which(name) is None
    ]


async def network_plugins(host: Host, spec: NodeSpec) -> list[Check]:
    """Check for the CNI plugins that the built-in pod network uses."""
    if spec.cluster.pod_network != "routed":
        return []
    directory = (await facts.gather(host.root)).cni_bin_dir
    missing = [name for name in CNI_PLUGINS if not host.path(f"{directory}/{name}").exists()]
    if not missing:
        return []
    message = f"CNI plugins not found in {directory}: {', '.join(missing)}"
    return [Check("CNI", "error", message, install(host, "containernetworking-plugins"))]


CHECKS = {"FileExisting": existing, "CNI": network_plugins}
