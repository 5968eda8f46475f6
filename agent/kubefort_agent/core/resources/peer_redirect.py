"""Make the old peer URLs of etcd members lead to their new addresses."""

from dataclasses import dataclass

from kubefort.kubeadm.flags import PEER_PORT

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.undo import RemovePeerRedirect, Undo
from kubefort_agent.system import Host
from kubefort_agent.system.network import redirect
from kubefort_agent.system.network.interfaces import device_with, interface_of


@dataclass(frozen=True)
class PeerRedirect(Resource):
    """Lets etcd regain quorum after its members have moved: a peer URL can be changed only with quorum.

    The members then elect a leader as after any power loss, so no write is lost and no data is touched.
    """

    source: str
    moves: redirect.Moves
    key = "etcd-peer-redirect"

    async def diff(self, host: Host) -> tuple[str, ...]:
        if await redirect.is_applied(self.source, self.moves):
            return ()
        return tuple(f"etcd peer {old}: is not redirected to {new}" for old, new in self.moves)

    async def apply(self, host: Host) -> None:
        device = device_with(self.source) or interface_of(self.source, host.root)
        await redirect.apply(self.source, self.moves, PEER_PORT, device)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (RemovePeerRedirect(),)
