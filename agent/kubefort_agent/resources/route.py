"""A route to another host's pods."""

from __future__ import annotations

import ipaddress
from dataclasses import dataclass

from kubefort.model.bounds import require_address

from kubefort_agent.host import Host
from kubefort_agent.resources.base import Resource
from kubefort_agent.resources.undo import RemoveRoute, Undo


@dataclass(frozen=True)
class Route(Resource):
    """A route to the subnet `destination` through the gateway `via`."""

    destination: str
    via: str

    @property
    def key(self) -> str:
        return f"route {self.destination}"

    async def diff(self, host: Host) -> tuple[str, ...]:
        require_address(self.via, "the gateway")
        wanted = (str(ipaddress.ip_network(self.destination)), str(ipaddress.ip_address(self.via)))
        routes = host.routes.known(host.root)
        if wanted in routes:
            return ()
        others = ", ".join(via for destination, via in routes if destination == wanted[0])
        return (
            f"route {self.destination}: {f'goes via {others}' if others else 'is missing'}, expected via {self.via}",
        )

    async def apply(self, host: Host) -> None:
        await host.routes.replace(self.destination, self.via)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (RemoveRoute(self.destination),)
