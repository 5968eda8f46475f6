"""Check the host's address, the cluster's subnets and IP forwarding."""

import ipaddress
import os
import shutil
from collections.abc import Sequence
from pathlib import Path

from kubefort.kubeadm import kubelet
from kubefort.kubeadm.addresses import canonical, parse_address
from kubefort.kubeadm.flags import HOST_ADDRESS, fixed_addresses
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.system import file_status

from kubefort_agent.core.resources import resolv_conf
from kubefort_agent.core.resources.route_choice import Reach, pack
from kubefort_agent.features.bgp.source_address import by_route
from kubefort_agent.features.preflight.firewall import has_ipv6
from kubefort_agent.system import Host, facts, kernel
from kubefort_agent.system.network.interfaces import advertised_defaults, assigned, device_with, host_networks
from kubefort_agent.system.packages import install_command

_Network = ipaddress.IPv4Network | ipaddress.IPv6Network


async def subnets(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the pod and service subnets do not overlap the host's routes or name servers (SubnetOverlap)."""
    pod_cidrs = set(host.route_file.routes)
    for node in (spec.node, *spec.peers):
        pod_cidrs.update(node.pod_cidrs)
    host_routes = [
        (ipaddress.ip_network(cidr), is_direct)
        for cidr, is_direct in sorted(host_networks(host.root).items())
        if cidr not in pod_cidrs
    ]
    checks = []
    for kind, cluster_subnets in (("pod", spec.cluster.pod_subnets), ("service", spec.cluster.service_subnets)):
        for subnet in map(ipaddress.ip_network, cluster_subnets):
            for route, is_direct in host_routes:
                if route.version == subnet.version and route.overlaps(subnet):
                    checks.append(_report_overlap(spec, kind, subnet, route, is_direct=is_direct))
            checks += _check_name_servers(host, spec, kind, subnet)
    return checks


def _check_name_servers(host: Host, spec: NodeSpec, kind: str, subnet: _Network) -> list[Check]:
    """Report the host's name servers in a pod or service subnet. Behind the default route, no route shows them."""
    sources: dict[str, Path] = {}  # name server → the first file that lists it
    for path in resolv_conf.SOURCES:
        for server in resolv_conf.parse(host.path(path)).servers:
            sources.setdefault(server, path)
    is_member = spec.adopted or spec.reaches("prepared")
    cluster_exists = is_member or bool(spec.peers)
    checks = []
    for server, path in sources.items():
        address = parse_address(server)
        if address is None or address not in subnet:
            continue
        # Some owners list the cluster DNS on purpose, so that the host can resolve the names of Services.
        if cluster_exists and str(address) in kubelet.dns_servers(spec.cluster):
            continue
        message = f"the {kind} subnet {subnet} contains the host's name server {server}, which {path} lists"
        if cluster_exists:
            hint = "unless that name server runs in the cluster, give this host one outside the cluster's subnets"
        else:
            hint = f"choose another {kind} subnet in cluster.yaml, or the host will no longer reach that name server"
        checks.append(Check("SubnetOverlap", "warning" if is_member else "error", message, hint))
    return checks


def _report_overlap(spec: NodeSpec, kind: str, subnet: _Network, route: _Network, *, is_direct: bool) -> Check:
    """Return the error or the warning for a pod or service subnet that overlaps one of the host's routes."""
    message = f"the {kind} subnet {subnet} overlaps the host's route to {route}"
    # A subnet that is cut out of a wider route through a gateway leaves the host's own network reachable.
    is_cut_out = not is_direct and route.prefixlen < subnet.prefixlen
    members = [ipaddress.ip_address(node.address) for node in spec.peers]
    # If another host has an address in either network, the overlap is not new to the cluster.
    includes_other_host = any(member in route or member in subnet for member in members)
    if is_cut_out or includes_other_host:
        hint = f"make sure that no {kind} gets the address of a machine that this host must reach"
        return Check("SubnetOverlap", "warning", message, hint)
    hint = f"choose another {kind} subnet in cluster.yaml; `ip -{route.version} route` lists the routes"
    return Check("SubnetOverlap", "error", message, hint)


async def own_address(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that this host has its advertise address, and the addresses that its components listen on (Address).

    kube-apiserver exits if its advertise address and the first service subnet are of different IP families.
    """
    node_address = spec.node.address
    service_subnet = spec.cluster.service_subnets[0]
    if spec.is_control_plane and (":" in node_address) != (":" in service_subnet):
        family = "IPv6" if ":" in node_address else "IPv4"
        message = f"advertise address {node_address} is {family}, but the first service subnet {service_subnet} is not"
        hint = f"use another --advertise-address, or create the cluster with {family} podSubnets and serviceSubnets"
        return [Check("Address", "error", message, hint)]
    host_addresses = facts.addresses()
    problem = f"is not assigned to this host (found {', '.join(host_addresses) or 'none'})"
    checks = []
    if node_address not in host_addresses:
        hint = "join again with the correct --advertise-address"
        checks.append(Check("Address", "error", f"advertise address {node_address} {problem}", hint))
    if spec.is_control_plane:
        for component, flag, address in fixed_addresses(spec.cluster):
            if address not in host_addresses:
                hint = f"write {HOST_ADDRESS} instead in cluster.yaml"
                checks.append(Check("Address", "error", f"{component}'s --{flag} {address} {problem}", hint))
    return checks


async def address_source(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that etcd's connections leave from an advertise address on lo (AddressSource).

    A member rejects a connection whose source is not in the certificate, and cannot choose the source of its own.
    """
    address = spec.node.address
    if not spec.is_control_plane or spec.cluster.external_etcd or device_with(address) != "lo":
        return []
    in_certificate = {
        canonical(name) for name in (address, *spec.node.previous_addresses, *spec.cluster.etcd_cert_sans)
    }
    for node in (*spec.peers, *spec.candidates):
        if node.role != CONTROL_PLANE or node.address == address:
            continue
        source = by_route(node.address)
        if source is not None and source not in in_certificate:
            message = f"connections to {node.name} come from {source}, but its etcd member expects {address}"
            hint = (
                f"add `src {address}` to the route that `ip route get {node.address}` shows; do the same on {node.name}"
            )
            return [Check("AddressSource", "warning" if spec.reaches("prepared") else "error", message, hint)]
    return []


async def pod_routes(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the host has a route to every other host, and what the tunnel needs (PodRoutes)."""
    if spec.cluster.pod_network != "routed":
        return []
    local_addresses = [pack(address) for address in _addresses_of(spec.node)]
    peer_addresses = [address for address in _all_host_addresses(host, spec) if pack(address) not in local_addresses]
    # The check Address reports an advertise address that the host lacks.
    if not peer_addresses or pack(spec.node.address) not in assigned():
        return []
    reach = Reach.find(host.routes, local_addresses, {pack(address) for address in peer_addresses})

    # Without an address of its own in an IP family, the host has no pod routes in it.
    local_families = {_family(address) for address in _addresses_of(spec.node)}
    routable = [address for address in peer_addresses if _family(address) in local_families]
    if spec.cluster.pod_tunnel == "always":
        tunneled = routable
    else:
        tunneled = [address for address in routable if pack(address) not in reach.direct]
    # A node whose advertise address is of a family that this host lacks is reported by `_check_tunnel`.
    is_every_node_routable = all(node.address in routable for node in _other_nodes(spec))
    if not tunneled and is_every_node_routable:
        return []
    return _check_tunnel(host, spec, tunneled, reach)


def _check_tunnel(host: Host, spec: NodeSpec, tunneled: Sequence[str], reach: Reach) -> list[Check]:
    """Check what the tunnel to the `tunneled` addresses needs: one IP family, a route to each, and nft."""
    # The tunnel carries both IP families between the advertise addresses.
    family = _family(spec.node.address)
    for node in _other_nodes(spec):
        if _family(node.address) != family:
            message = (
                f"the advertise addresses {spec.node.address} and {node.address} ({node.name}) are of different "
                "IP families, but the tunnel between subnets requires the same"
            )
            hint = "use an --advertise-address of the same IP family on all hosts"
            return [Check("PodRoutes", "error", message, hint)]

    in_tunnel_family = [address for address in tunneled if _family(address) == family]
    endpoints = in_tunnel_family or tunneled
    if unrouted := [address for address in endpoints if pack(address) not in reach.matches]:
        listed = ", ".join(_describe_address(spec, address) for address in unrouted[:5])
        hint = f"add a route, and check it with `ip route get {unrouted[0]}`; or use another --advertise-address"
        return [Check("PodRoutes", "error", f"this host has no route to {listed}", hint)]
    if shutil.which("nft") is None:
        message = "nft not found in PATH, but the tunnel to hosts that are not neighbors requires it"
        return [Check("PodRoutes", "error", message, install_command(host, package="nftables"))]
    return []


def _other_nodes(spec: NodeSpec) -> tuple[Node, ...]:
    return (*spec.peers, *spec.candidates)


def _addresses_of(node: Node) -> list[str]:
    return [node.address, node.second_address] if node.second_address else [node.address]


def _all_host_addresses(host: Host, spec: NodeSpec) -> list[str]:
    """Return the addresses of the nodes in the spec, and of the workers, which only the table of pod routes has."""
    addresses = []
    for node in _other_nodes(spec):
        addresses += _addresses_of(node)
    addresses += [gateway for cidr, gateway in host.route_file.routes.items() if cidr not in spec.node.pod_cidrs]
    return list(dict.fromkeys(addresses))


def _describe_address(spec: NodeSpec, address: str) -> str:
    """Return "name (address)", or only the address if no node in the spec has it."""
    for node in reversed(_other_nodes(spec)):
        if address in _addresses_of(node):
            return f"{node.name} ({address})"
    return address


def _family(address: str) -> int:
    return 6 if ":" in address else 4


async def ip_forwarding(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that IP forwarding can be enabled. The next stage enables it (kubeadm: FileContent)."""
    parameters = ["net.ipv4.ip_forward"]
    if has_ipv6(spec):
        parameters.append("net.ipv6.conf.all.forwarding")
    checks = []
    for name in parameters:
        path = kernel.sysctl_path(name, host.root)
        check_name = "FileContent--proc-sys-" + name.replace(".", "-")
        if not file_status.exists(path):
            message = f"kernel parameter {name} does not exist, but pod networking requires it"
            hint = (
                "remove ipv6.disable=1 from the kernel command line (/etc/default/grub), run `update-grub`, and reboot"
            )
            checks.append(Check(check_name, "error", message, hint))
        elif kernel.read_sysctl(name, host.root) != "1" and not os.access(path, os.W_OK):
            message = f"cannot set {name} to 1: /proc/sys is read-only"
            checks.append(Check(check_name, "error", message, "mount -o remount,rw /proc/sys"))
    return checks


async def router_advertisements(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that accept_ra is 2. Otherwise, enabling forwarding drops advertised routes (RouterAdvertisement)."""
    if not has_ipv6(spec):
        return []
    checks = []
    for device in sorted(advertised_defaults(host.root)):
        name = f"net/ipv6/conf/{device}/accept_ra"
        if kernel.read_sysctl(name, host.root) != "2":
            message = f"the IPv6 default route of {device} will be lost when IP forwarding is enabled"
            hint = f"echo '{name} = 2' > /etc/sysctl.d/90-accept-ra-{device}.conf; sysctl --system"
            checks.append(Check("RouterAdvertisement", "error", message, hint))
    return checks


CHECKS = {
    "SubnetOverlap": subnets,
    "Address": own_address,
    "AddressSource": address_source,
    "FileContent": ip_forwarding,
    "RouterAdvertisement": router_advertisements,
    "PodRoutes": pod_routes,
}
