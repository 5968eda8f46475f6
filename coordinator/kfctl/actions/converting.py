"""What `kfctl convert` asks for: which hosts, and whether it is so already."""

from __future__ import annotations

from typing import cast

from kubefort.errors import Refused
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS, PROXY, components_of
from kubefort.kubeadm.run_modes import control_plane_of
from kubefort.model.cluster import CONTROL_PLANE, RunMode
from kubefort.model.operation import ConvertArguments
from kubefort.model.overview import HostOverview, Overview


def arguments(overview: Overview, components: tuple[str, ...], to: str, hosts: tuple[str, ...]) -> ConvertArguments:
    """`all` stands for the control plane; no hosts for every one that runs any of it. Raises Refused without any."""
    if not any(host.role == CONTROL_PLANE for host in overview.hosts):
        raise Refused("the cluster has no control plane yet", "wait for `kfctl init` to end")
    plane = control_plane_of(overview.cluster) if overview.cluster else CONTROL_PLANE_COMPONENTS
    named = (*(plane if "all" in components else ()), *components)
    chosen = tuple(dict.fromkeys(name for name in named if name != "all"))
    able = (host for host in overview.hosts if host.role == CONTROL_PLANE or host.stage == "node")
    everybody = tuple(host.name for host in able if not {*chosen}.isdisjoint(components_of(host.role)))
    return ConvertArguments(chosen, cast(RunMode, to), tuple(dict.fromkeys(hosts)) or everybody, whole=not hosts)


def already(arguments: ConvertArguments, overview: Overview) -> bool:
    """Whether every component runs on every host as it shall."""
    hosts = {host.name: host for host in overview.hosts}
    return all(
        name in hosts and run_mode(hosts[name], component) == arguments.to
        for name in arguments.hosts
        for component in arguments.components
        if name not in hosts or component in components_of(hosts[name].role)
    )


def run_mode(host: HostOverview, component: str) -> RunMode | None:
    """How a host runs a component; static-pod is kube-proxy where the cluster's DaemonSet has it there."""
    return host.run_modes.get(component, "static-pod" if component == PROXY else None)
