"""Programs that kubelet, kube-proxy, the pod network and we call."""

from __future__ import annotations

import shutil

from kubefort.model.spec import NodeSpec
from kubefort.model.status import Check
from kubefort.model.versions import parse

from kubefort_agent.host import Host, facts
from kubefort_agent.preflight.packages import install

NEEDED = ("iptables", "ip", "mount", "nsenter", "umount", "modprobe", "sysctl", "systemctl")
"""kubeadm's FileExisting (preflight/checks.go), and our own: error without."""

USEFUL = ("conntrack", "ethtool", "socat", "tc", "touch")
"""Without these single features are missing: kubeadm warns."""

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
    """kubeadm's FileExisting-NAME. conntrack is needed by kube-proxy before 1.32 only, so a warning from there on."""
    needed = (*NEEDED, "conntrack") if parse(spec.cluster.kubernetes_version).minor < 32 else NEEDED
    # Without it, connections end when the virtual IP moves.
    useful = (*USEFUL, "nft") if spec.cluster.vip and spec.is_control_plane else USEFUL
    return [
        Check(
            f"FileExisting-{name}",
            "error" if name in needed else "warning",
            f"{name} is not found in PATH",
            install(host, name, **PACKAGES.get(name, {})),
        )
        for name in dict.fromkeys((*needed, *useful))
        if shutil.which(name) is None
    ]


async def network_plugins(host: Host, spec: NodeSpec) -> list[Check]:
    """The plugins that the pod network of our own calls."""
    if spec.cluster.pod_network != "routed":
        return []
    directory = (await facts.gather(host.root)).cni_bin_dir
    missing = [name for name in CNI_PLUGINS if not host.path(f"{directory}/{name}").exists()]
    if not missing:
        return []
    message = f"the CNI plugins {', '.join(missing)} are not in {directory}"
    return [Check("CNI", "error", message, install(host, "containernetworking-plugins"))]


CHECKS = {"FileExisting": existing, "CNI": network_plugins}
