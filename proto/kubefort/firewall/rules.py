"""The traffic that a host's firewall must allow, independent of the firewall. No I/O."""

from dataclasses import dataclass

from kubefort.kubeadm import ports
from kubefort.model.hosts.spec import NodeSpec

HOST = "kubefort"
COORDINATOR = "kubefort-coord"
"""The names of the rule sets. firewalld allows 18 characters in a policy's name."""


@dataclass(frozen=True)
class RuleSet:
    """A named set of rules. Applying an empty set removes the rules of that name.

    Attributes:
        addresses: The host's addresses at which `ports` are open. Its other addresses stay closed.
        pods: The pod subnets. Pods can reach the host, and the host forwards traffic from and to them.
        routers: The other VRRP routers, for a firewall that cannot match the protocol.
    """

    name: str
    addresses: tuple[str, ...] = ()
    ports: tuple[ports.Port, ...] = ()
    pods: tuple[str, ...] = ()
    routers: tuple[str, ...] = ()

    @property
    def vrrp(self) -> bool:
        return any(port.protocol == "vrrp" for port in self.ports)


def for_host(spec: NodeSpec) -> RuleSet:
    """Return the rules of a cluster member."""
    node = spec.node
    vips = sorted({vip.address.partition("/")[0] for vip in spec.vips})
    addresses = tuple(address for address in (node.address, node.second_address, *vips) if address)
    return RuleSet(
        HOST,
        addresses=addresses,
        ports=ports.reachable(spec),
        pods=spec.cluster.pod_subnets,
        routers=_other_vrrp_routers(spec),
    )


def _other_vrrp_routers(spec: NodeSpec) -> tuple[str, ...]:
    """Return the addresses of the hosts that share a virtual IP or a Service address with this host."""
    control_planes: list[str] = []
    if spec.vips:
        control_planes = [node.address for node in spec.control_planes() if node.name != spec.node.name]
    service_routers: set[str] = set()
    for service_address in spec.service_addresses:
        service_routers.update(service_address.candidates, service_address.draining)
    service_routers -= {spec.node.address, *control_planes}
    return (*control_planes, *sorted(service_routers))


def for_coordinator(address: str) -> RuleSet:
    """Return the rules for a coordinator whose host is not, or not yet, a control-plane host."""
    return RuleSet(COORDINATOR, (address,), ports.COORDINATOR_PORTS)
