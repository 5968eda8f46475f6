"""The routes and kubefort-vip. They depend on no other resource, so no other failure holds them back."""

from collections.abc import Iterator

from kubefort.model.hosts.spec import NodeSpec

from kubefort_agent.core.components.component import Context
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.route import PodRoutes
from kubefort_agent.core.resources.unit import Unit

VIP_UNIT = "kubefort-vip.service"


def pod_routes(spec: NodeSpec) -> PodRoutes | None:
    """Return the routes to the pods of the other hosts, or None if the host needs none."""
    if not spec.reaches("node") or spec.cluster.pod_network != "routed":
        return None
    peer_routes: list[tuple[str, str]] = []
    for peer in spec.peers:
        for cidr in peer.pod_cidrs:
            gateway = peer.address_towards(cidr)
            if gateway:
                peer_routes.append((cidr, gateway))
    addresses = tuple(address for address in (spec.node.address, spec.node.second_address) if address)
    # If the routers learn the pod ranges by BGP, the coordinator decides whether the tunnel is still used.
    tunnel_use = spec.tunnel if spec.cluster.announces_pods else "send"
    always_tunnel = spec.cluster.pod_tunnel == "always"
    return PodRoutes(
        spec.cluster.pod_subnets, spec.node.pod_cidrs, tuple(peer_routes), addresses, tunnel_use, always_tunnel
    )


def routes(context: Context) -> Iterator[Resource]:
    """Yield `pod_routes`, if the host needs them."""
    if resource := pod_routes(context.spec):
        yield resource


def vip_unit(context: Context) -> Unit:
    """Return the unit that holds the virtual IP and the Service addresses."""
    return Unit(VIP_UNIT, "", restart_on=context.restarted("kubefort-vip"))
