"""Put the failures of BGP sessions into words."""

from __future__ import annotations

from kubefort.model import bgp
from kubefort.model.status import BgpFailure, BgpSession

LOGS = f"journalctl -u {bgp.UNIT} -n 50"
_APPLY = "in cluster.yaml, and run `kfctl apply`"
_ALLOW = f"allow TCP port {bgp.BGP_PORT} from {{address}} to {{peer}}, on the router and on the host"
_CAUSES = {
    # failure: what is wrong, and what to do
    BgpFailure.LOCAL_AS: (
        "the BGP peer expects another AS number of the host",
        f"set the remote AS of {{address}} to {{local_as}} on the router, or correct localAS {_APPLY}",
    ),
    BgpFailure.PEER_AS: (
        "the BGP peer has another AS number than cluster.yaml says",
        f"on {{host}}: {LOGS}    # shows the router's AS number\ncorrect `as` of the peer {{peer}} {_APPLY}",
    ),
    BgpFailure.MD5: (
        "the BGP password is wrong or missing",
        f"set the same password for {{address}} on the router, or correct passwordFile {_APPLY}",
    ),
    BgpFailure.NO_ANSWER: (
        f"the BGP peer does not answer on TCP port {bgp.BGP_PORT}: a wrong or missing password, or a firewall",
        f"compare passwordFile of the peer {{peer}} with the router's password for {{address}}\n{_ALLOW}",
    ),
    BgpFailure.FILTERED: (
        f"a firewall drops connections to TCP port {bgp.BGP_PORT} of the BGP peer",
        _ALLOW,
    ),
    BgpFailure.UNREACHABLE: (
        "the BGP peer is unreachable",
        f"on {{host}}: ping -c 3 {{peer}}\ncheck the router and the link, or correct the peer's address {_APPLY}",
    ),
    BgpFailure.NOT_ADJACENT: (
        "the BGP peer is not in a subnet of the host",
        f"on {{host}}: ip address\ncorrect the address, hostSelector or hosts of the peer {{peer}} {_APPLY}",
    ),
    BgpFailure.REFUSED: (
        "the BGP peer refuses connections: it does not run BGP, or its address is wrong",
        f"enable BGP on {{peer}}, or correct the peer's address {_APPLY}",
    ),
    BgpFailure.REJECTED: (
        "the BGP peer rejects the host: the neighbor is not configured, or is shut down",
        "on the router {peer}: add or enable the neighbor {address} with AS {local_as}",
    ),
    BgpFailure.SHUT_DOWN: (
        "the BGP peer has shut the session down",
        "on the router {peer}: enable the neighbor {address}",
    ),
    BgpFailure.TIMED_OUT: (
        "the BGP peer has stopped answering",
        "on {host}: ping -c 3 {peer}\ncheck the router and the link; if both work, raise bgp.bfd.multiplier",
    ),
    BgpFailure.OTHER: ("a BGP session is down", f"on {{host}}: {LOGS}"),
}
_BFD = (
    "BFD does not come up, so the router notices a failure of the host only after the BGP hold time",
    f"on the router {{peer}}: enable BFD for {{address}}\nallow UDP port {bgp.BFD_PORT} in both directions",
)


def words(session: BgpSession, host: str, address: str) -> tuple[str, str, str]:
    """Return the message, detail and command for a faulty session. The message fits every host with the same fault."""
    what, command = _BFD if session.established else _CAUSES[session.failure or BgpFailure.OTHER]
    seen = "BGP is established; BFD is off on the router, or is blocked" if session.established else session.evidence
    why = f"peer {session.peer} (AS {session.peer_as}), local AS {session.local_as}: {seen}"
    return what, why, command.format(host=host, address=address, peer=session.peer, local_as=session.local_as)
