"""The traffic that a host's firewall must allow, independent of the firewall. No I/O."""

from __future__ import annotations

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
    vips = sorted({vip.address.partition("/")[0] for vip in spec.vips})
    addresses = tuple(each for each in (spec.node.address, spec.node.second_address, *vips) if each)
    routers = tuple(node.address for node in spec.control_planes() if vips and node.name != spec.node.name)
    sharing = {node for address in spec.service_addresses for node in (*address.candidates, *address.draining)}
    routers += tuple(sorted(sharing - {spec.node.address, *routers}))
    return RuleSet(HOST, addresses, ports.reachable(spec), spec.cluster.pod_subnets, routers)


def for_coordinator(address: str) -> RuleSet:
    """Return the rules for a coordinator whose host is not, or not yet, a control-plane host."""
    return RuleSet(COORDINATOR, (address,), ports.COORDINATOR_PORTS)
