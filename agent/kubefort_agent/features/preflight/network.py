"""Check the host's address, the cluster's subnets and IP forwarding."""

from __future__ import annotations

import ipaddress
import os
import shutil

from kubefort.kubeadm.addresses import canonical
from kubefort.kubeadm.flags import HOST_ADDRESS, fixed_addresses
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.model.settings.cluster import CONTROL_PLANE

from kubefort_agent.core.resources.route_choice import Reach, pack
from kubefort_agent.features.bgp.source_address import by_route
from kubefort_agent.features.preflight.firewall import has_ipv6
from kubefort_agent.system import Host, facts, kernel
from kubefort_agent.system.network.interfaces import advertised_defaults, assigned, device_with, host_networks
from kubefort_agent.system.packages import install_command


async def subnets(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the pod and service subnets do not overlap the host's routes (SubnetOverlap).

    An overlap is only a warning if the running cluster has it already, or if the subnet is cut out of a wider route
    through a gateway: the host's own network stays reachable then.
    """
    found = []
    members = [ipaddress.ip_address(node.address) for node in spec.peers]
    own = {cidr for node in (spec.node, *spec.peers) for cidr in node.pod_cidrs} | host.route_file.routes.keys()
    foreign = sorted((text, direct) for text, direct in host_networks(host.root).items() if text not in own)
    for kind, wanted in (("pod", spec.cluster.pod_subnets), ("service", spec.cluster.service_subnets)):
        for subnet in map(ipaddress.ip_network, wanted):
            for text, direct in foreign:
                route = ipaddress.ip_network(text)
                if route.version == subnet.version and route.overlaps(subnet):
                    message = f"the {kind} subnet {subnet} overlaps the host's route to {route}"
                    hint = f"choose another {kind} subnet in cluster.yaml; `ip -{route.version} route` lists the routes"
                    wider = not direct and route.prefixlen < subnet.prefixlen
                    if wider or any(member in route or member in subnet for member in members):
                        hint = f"make sure that no {kind} gets the address of a machine that this host must reach"
                        found.append(Check("SubnetOverlap", "warning", message, hint))
                    else:
                        found.append(Check("SubnetOverlap", "error", message, hint))
    return found


async def own_address(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that this host has its advertise address, and the addresses that its components listen on (Address).

    kube-apiserver exits if its advertise address and the first service subnet are of different IP families.
    """
    own = spec.node.address
    services = spec.cluster.service_subnets[0]
    if spec.is_control_plane and (":" in own) != (":" in services):
        family = "IPv6" if ":" in own else "IPv4"
        message = f"advertise address {own} is {family}, but the first service subnet {services} is not"
        hint = f"use another --advertise-address, or create the cluster with {family} podSubnets and serviceSubnets"
        return [Check("Address", "error", message, hint)]
    assigned = facts.addresses()
    needed = [("advertise address", spec.node.address, "join again with the correct --advertise-address")]
    for name, flag, address in fixed_addresses(spec.cluster) if spec.is_control_plane else ():
        needed.append((f"{name}'s --{flag}", address, f"write {HOST_ADDRESS} instead in cluster.yaml"))
    found = ", ".join(assigned) or "none"
    return [
        Check("Address", "error", f"{what} {address} is not assigned to this host (found {found})", hint)
        for what, address, hint in needed
        if address not in assigned
    ]


async def address_source(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that etcd's connections leave from an advertise address on lo (AddressSource).

    A member rejects a connection whose source is not in the certificate, and cannot choose the source of its own.
    """
    own = spec.node.address
    if not spec.is_control_plane or spec.cluster.external_etcd or device_with(own) != "lo":
        return []
    accepted = {"", *map(canonical, (own, *spec.node.previous_addresses, *spec.cluster.etcd_cert_sans))}
    for node in (*spec.peers, *spec.candidates):
        if node.role == CONTROL_PLANE and node.address != own and (found := by_route(node.address)) not in accepted:
            message = f"connections to {node.name} come from {found}, but its etcd member expects {own}"
            hint = f"add `src {own}` to the route that `ip route get {node.address}` shows; do the same on {node.name}"
            return [Check("AddressSource", "warning" if spec.reaches("prepared") else "error", message, hint)]
    return []


async def pod_routes(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the host has a route to every other host, and what the tunnel needs (PodRoutes)."""
    if spec.cluster.pod_network != "routed":
        return []
    others = (*spec.peers, *spec.candidates)
    names = {address: node.name for node in others for address in (node.address, node.second_address) if address}
    workers = (via for cidr, via in host.route_file.routes.items() if cidr not in spec.node.pod_cidrs)
    own = [pack(each) for each in (spec.node.address, spec.node.second_address) if each]
    packed = {each: pack(each) for each in (*names, *workers) if pack(each) not in own}
    if not packed or own[0] not in assigned():  # the check Address reports that
        return []
    reach = Reach.find(host.routes, own, set(packed.values()))
    always = spec.cluster.pod_tunnel == "always"
    # Without an address of its own in an IP family, the host has no pod routes in it.
    usable = {each for each in packed if len(packed[each]) in map(len, own)}
    remote = [each for each in packed if each in usable and (always or packed[each] not in reach.direct)]
    if not remote and all(node.address in usable for node in others):
        return []
    # The tunnel carries both IP families between the advertise addresses.
    if mixed := [node for node in others if (":" in node.address) != (":" in spec.node.address)]:
        message = (
            f"the advertise addresses {spec.node.address} and {mixed[0].address} ({mixed[0].name}) are of different "
            "IP families, but the tunnel between subnets requires the same"
        )
        return [Check("PodRoutes", "error", message, "use an --advertise-address of the same IP family on all hosts")]
    needed = [each for each in remote if (":" in each) == (":" in spec.node.address)] or remote
    if missing := [each for each in needed if packed[each] not in reach.matches]:
        found = ", ".join(f"{names[each]} ({each})" if each in names else each for each in missing[:5])
        hint = f"add a route, and check it with `ip route get {missing[0]}`; or use another --advertise-address"
        return [Check("PodRoutes", "error", f"this host has no route to {found}", hint)]
    if shutil.which("nft") is None:
        message = "nft not found in PATH, but the tunnel to hosts that are not neighbors requires it"
        return [Check("PodRoutes", "error", message, install_command(host, package="nftables"))]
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
    "AddressSource": address_source,
    "FileContent": ip_forwarding,
    "RouterAdvertisement": router_advertisements,
    "PodRoutes": pod_routes,
}
