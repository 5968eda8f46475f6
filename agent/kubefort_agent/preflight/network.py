"""Check the host's address, the cluster's subnets and IP forwarding."""

from __future__ import annotations

import ipaddress
import os

from kubefort.model.spec import NodeSpec
from kubefort.model.status import Check

from kubefort_agent.host import Host, facts, kernel
from kubefort_agent.host.interfaces import behind_gateway, on_subnet_of
from kubefort_agent.host.netlink import advertised_defaults, host_networks
from kubefort_agent.preflight.firewall import has_ipv6


async def subnets(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the pod and service subnets do not overlap the host's routes (SubnetOverlap)."""
    found = []
    own = {cidr for node in (spec.node, *spec.peers) for cidr in node.pod_cidrs} | host.route_file.routes.keys()
    foreign = sorted(host_networks(host.root) - own)
    for kind, wanted in (("pod", spec.cluster.pod_subnets), ("service", spec.cluster.service_subnets)):
        for subnet in map(ipaddress.ip_network, wanted):
            for text in foreign:
                route = ipaddress.ip_network(text)
                if route.version == subnet.version and route.overlaps(subnet):
                    message = f"the {kind} subnet {subnet} overlaps the host's route to {route}"
                    hint = f"choose another {kind} subnet in cluster.yaml; `ip -{route.version} route` lists the routes"
                    found.append(Check("SubnetOverlap", "error", message, hint))
    return found


async def own_address(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the advertise address is assigned to this host (Address)."""
    address = spec.node.address
    if address in facts.addresses(host.root):
        return []
    assigned = ", ".join(facts.addresses(host.root)) or "none"
    message = f"advertise address {address} is not assigned to this host (found {assigned})"
    return [Check("Address", "error", message, "join again with the correct --advertise-address")]


async def pod_routes(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the other hosts can be next hops, which the routed pod network requires (PodRoutes)."""
    if spec.cluster.pod_network != "routed":
        return []
    hint = (
        "create the cluster with an overlay network: set `podNetwork: manifest` with flannel, Calico or Cilium in "
        "podNetworkManifests, or `podNetwork: external`; or use --advertise-address on a network that all hosts share"
    )
    others = (*spec.peers, *spec.candidates)
    names = {address: node.name for node in others for address in (node.address, node.second_address) if address}
    workers = (via for cidr, via in host.route_file.routes.items() if cidr not in spec.node.pod_cidrs)
    if remote := behind_gateway(dict.fromkeys((*names, *workers)), host.root):
        found = ", ".join(f"{names[address]} ({address})" if address in names else address for address in remote[:5])
        message = f"`podNetwork: routed` requires all hosts on one subnet, but this host has no direct route to {found}"
        return [Check("PodRoutes", "error", message, hint)]
    if not others and not on_subnet_of(spec.node.address, host.root):
        message = f"address {spec.node.address} has no subnet, so no other host can join with `podNetwork: routed`"
        return [Check("PodRoutes", "warning", message, hint)]
    return []


async def ip_forwarding(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that IP forwarding can be enabled. The next stage enables it (kubeadm: FileContent)."""
    wanted = ["net.ipv4.ip_forward"]
    if has_ipv6(spec):
        wanted.append("net.ipv6.conf.all.forwarding")
    found = []
    for name in wanted:
        path = kernel.sysctl_path(name, host.root)
        check = "FileContent--proc-sys-" + name.replace(".", "-")
        if not path.exists():
            message = f"kernel parameter {name} does not exist, but pod networking requires it"
            hint = (
                "remove ipv6.disable=1 from the kernel command line (/etc/default/grub), run `update-grub`, and reboot"
            )
            found.append(Check(check, "error", message, hint))
        elif kernel.read_sysctl(name, host.root) != "1" and not os.access(path, os.W_OK):
            message = f"cannot set {name} to 1: /proc/sys is read-only"
            found.append(Check(check, "error", message, "mount -o remount,rw /proc/sys"))
    return found


async def router_advertisements(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that accept_ra is 2. Otherwise, enabling forwarding drops advertised routes (RouterAdvertisement)."""
    if not has_ipv6(spec):
        return []
    found = []
    for device in sorted(advertised_defaults(host.root)):
        name = f"net/ipv6/conf/{device}/accept_ra"
        if kernel.read_sysctl(name, host.root) != "2":
            message = f"the IPv6 default route of {device} will be lost when IP forwarding is enabled"
            hint = f"echo '{name} = 2' > /etc/sysctl.d/90-accept-ra-{device}.conf; sysctl --system"
            found.append(Check("RouterAdvertisement", "error", message, hint))
    return found


CHECKS = {
    "SubnetOverlap": subnets,
    "Address": own_address,
    "FileContent": ip_forwarding,
    "RouterAdvertisement": router_advertisements,
    "PodRoutes": pod_routes,
}
