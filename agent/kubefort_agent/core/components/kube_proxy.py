"""kube-proxy run by the host instead of as kubeadm's DaemonSet (cmd/kubeadm/app/phases/addons/proxy)."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from kubefort.kubeadm.documents import seconds
from kubefort.kubeadm.names import PROXY
from kubefort.kubeadm.proxy import proxy_address, proxy_configuration, proxy_mode, proxy_ports
from kubefort.model.settings.cluster import arguments
from kubefort.system.paths import KUBERNETES

from kubefort_agent.core.components.component import Component, Context, HttpCheck, Mount
from kubefort_agent.core.components.kubelet import document
from kubefort_agent.core.resources.file import File
from kubefort_agent.core.resources.module import Module
from kubefort_agent.core.resources.sysctl import Sysctl

KUBECONFIG: Path = KUBERNETES / f"{PROXY}.conf"
CONFIG: Path = KUBERNETES / PROXY / "config.yaml"
_CONNTRACK_UNCHANGED = {"maxPerCore": 0, "min": 0, "tcpCloseWaitTimeout": "0s", "tcpEstablishedTimeout": "0s"}


def component(context: Context) -> Component:
    """Build the host's kube-proxy. Its sysctls are set beforehand, because a container cannot write to /proc/sys."""
    cluster = context.spec.cluster
    directory = str(CONFIG.parent)
    config = proxy_configuration(cluster, str(KUBECONFIG))
    health_address, health_port = proxy_address(cluster, "healthzBindAddress")
    sysctls: dict[str, str] = {}
    if proxy_mode(cluster) != "nftables":
        sysctls["net.ipv4.conf.all.route_localnet"] = "1"
    if cluster.component(PROXY).run_mode == "docker":
        # The agent sets these instead, and kube-proxy is told to leave them alone.
        sysctls |= _conntrack_sysctls(config.get("conntrack", {}), context.facts.cpus)
        config["conntrack"] = _CONNTRACK_UNCHANGED
    return Component(
        name=PROXY,
        title="Kubernetes network proxy",
        image=context.image(PROXY),
        args=arguments({"config": str(CONFIG), "hostname-override": context.spec.node.name}),
        port=health_port,
        liveness=HttpCheck("/healthz", health_address, scheme="HTTP"),
        mounts=(
            Mount("config", directory, directory),
            Mount("kubeconfig", str(KUBECONFIG), str(KUBECONFIG), kind="FileOrCreate"),
            Mount("run", "/run", "/run", read_only=False),
            Mount("lib-modules", "/lib/modules", "/lib/modules"),
        ),
        other_ports=proxy_ports(cluster)[1:],  # the first is the health port
        read_at_start=(CONFIG, KUBECONFIG),
        settings=(
            File(CONFIG, document(config)),
            Module("nf_conntrack"),
            *(Sysctl(name, value) for name, value in sysctls.items()),
        ),
        filters_packets=True,
    )


def _conntrack_sysctls(settings: Mapping[str, Any], cpus: int) -> dict[str, str]:
    """Return the sysctls that kube-proxy would set for its `conntrack` settings. Zero leaves a sysctl unchanged."""
    # The defaults are kube-proxy's.
    per_core = settings.get("maxPerCore", 32768)
    max_connections = max(per_core * cpus, settings.get("min", 131072)) if per_core else 0
    values = {
        "max": max_connections,
        "tcp_timeout_established": seconds(settings.get("tcpEstablishedTimeout", "24h")),
        "tcp_timeout_close_wait": seconds(settings.get("tcpCloseWaitTimeout", "1h")),
        "tcp_be_liberal": settings.get("tcpBeLiberal"),
        "udp_timeout": seconds(settings.get("udpTimeout")),
        "udp_timeout_stream": seconds(settings.get("udpStreamTimeout")),
    }
    return {f"net.netfilter.nf_conntrack_{name}": str(int(value)) for name, value in values.items() if value}
