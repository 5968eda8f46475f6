"""Put the failures of BGP sessions into words."""

from __future__ import annotations

from kubefort.model.hosts.status import BgpFailure, BgpSession
from kubefort.model.network import bgp
from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import Fixes

_PING = fixes.inspect("ping", "-c", "3", "{peer}", host="{host}")
_APPLY = "in cluster.yaml, and run `kfctl apply`"
_ALLOW = fixes.by_hand(f"allow TCP port {bgp.BGP_PORT} from {{address}} to {{peer}}, on the router and on the host")
_CAUSES: dict[BgpFailure, tuple[str, Fixes]] = {
    # failure: what is wrong, and what to do
    BgpFailure.LOCAL_AS: (
        "the BGP peer expects another AS number of the host",
        (
            fixes.by_hand(
                f"set the remote AS of {{address}} to {{local_as}} on the router, or correct localAS {_APPLY}"
            ),
        ),
    ),
    BgpFailure.PEER_AS: (
        "the BGP peer has another AS number than cluster.yaml says",
        (
            fixes.shell(f"journalctl -u {bgp.UNIT} -n 50", "shows the router's AS number"),
            fixes.by_hand(f"correct `as` of the peer {{peer}} {_APPLY}"),
        ),
    ),
    BgpFailure.NO_ANSWER: (
        f"the BGP peer does not answer on TCP port {bgp.BGP_PORT}: a wrong or missing password, or a firewall",
        (
            _PING,
            fixes.by_hand("check that the router {peer} has the neighbor {address}, with the password in passwordFile"),
            _ALLOW,
        ),
    ),
    BgpFailure.UNREACHABLE: (
        "the BGP peer is unreachable",
        (_PING, fixes.by_hand(f"check the router and the link, or correct the peer's address or multihop {_APPLY}")),
    ),
    BgpFailure.NOT_ADJACENT: (
        "the BGP peer is not in a subnet of the host",
        (
            fixes.shell("ip address", "shows whether the link to the peer is up and has its address"),
            fixes.by_hand(f"if the peer {{peer}} is behind a router, set its multihop {_APPLY}"),
            fixes.by_hand(f"correct the address, hostSelector or hosts of the peer {{peer}} {_APPLY}"),
        ),
    ),
    BgpFailure.REFUSED: (
        "the BGP peer refuses connections: it does not run BGP, or its address is wrong",
        (fixes.by_hand(f"enable BGP on {{peer}}, or correct the peer's address {_APPLY}"),),
    ),
    BgpFailure.REJECTED: (
        "the BGP peer rejects the host: the neighbor is not configured, or is shut down",
        (fixes.by_hand("on the router {peer}: add or enable the neighbor {address} with AS {local_as}"),),
    ),
    BgpFailure.SHUT_DOWN: (
        "the BGP peer has shut the session down",
        (fixes.by_hand("on the router {peer}: enable the neighbor {address}"),),
    ),
    BgpFailure.TIMED_OUT: (
        "the BGP peer has stopped answering",
        (_PING, fixes.by_hand("check the router and the link; if both work, raise bgp.bfd.multiplier")),
    ),
    BgpFailure.OTHER: ("a BGP session is down", (fixes.journal(bgp.UNIT, "{host}"),)),
}
_BFD = (
    "BFD does not come up, so the router notices a failure of the host only after the BGP hold time",
    (
        fixes.by_hand("on the router {peer}: enable BFD for {address}"),
        fixes.by_hand(f"allow UDP port {bgp.BFD_PORT}, or {bgp.MULTIHOP_BFD_PORT} with multihop, in both directions"),
    ),
)


def words(session: BgpSession, host: str) -> tuple[str, str, Fixes]:
    """Return the message, detail and fixes for a faulty session. The message fits every host with the same fault."""
    what, todo = _BFD if session.established else _CAUSES[session.failure or BgpFailure.OTHER]
    seen = "BGP is established; BFD is off on the router, or is blocked" if session.established else session.evidence
    local = f"local address {session.source or 'none'}, local AS {session.local_as}"
    why = f"peer {session.peer} (AS {session.peer_as}), {local}: {seen}"
    address = session.source or f"the address of {host}"
    return what, why, fixes.filled(todo, host=host, address=address, peer=session.peer, local_as=session.local_as)
