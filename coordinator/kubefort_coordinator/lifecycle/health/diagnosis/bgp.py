"""Examine the BGP sessions of a host, and explain each cause of a failure."""

from collections.abc import Iterator

from kubefort import findings
from kubefort.model.hosts.status import BgpFailure, BgpSession, NodeStatus
from kubefort.model.network import bgp
from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import Fixes
from kubefort.model.reports.health import Finding

_PING = fixes.inspect("ping", "-c", "3", "{peer}", host="{host}")
_APPLY = "in cluster.yaml, and run `kfctl apply`"
_ALLOW = fixes.by_hand(f"allow TCP port {bgp.BGP_PORT} from {{address}} to {{peer}}, on the router and on the host")
_CAUSES: dict[BgpFailure, tuple[str, Fixes]] = {
    # failure: the message, and the fixes with the fields that _fill_in replaces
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
_BFD_FIXES = (
    fixes.by_hand("on the router {peer}: enable BFD for {address}"),
    fixes.by_hand(f"allow UDP port {bgp.BFD_PORT}, or {bgp.MULTIHOP_BFD_PORT} with multihop, in both directions"),
)


def examine(host: str, status: NodeStatus) -> Iterator[Finding]:
    """Yield the findings about BIRD and its sessions on a connected host."""
    bird = status.bgp
    if bird is None:
        return
    condition = status.condition(bgp.COMPONENT)
    if condition is not None and not condition.ok:
        return  # BIRD is reported as an unhealthy component
    if bird.unreadable:
        yield findings.BGP_UNREADABLE.report(detail=bird.unreadable, hosts=(host,))
        return
    if bird.unknown:
        message = "the state of BGP is unknown"
        detail = "BIRD did not answer in time"
        yield findings.HEALTH_UNKNOWN.report(message, detail, hosts=(host,), subject=bgp.COMPONENT)
        return
    if not bird.sessions and status.converged:
        yield findings.BGP_NOT_RESPONDING.report(hosts=(host,))
    are_all_down = all(session.state == "down" for session in bird.sessions)
    for session in bird.sessions:
        if session.is_faulty:
            yield _of_session(session, host, are_all_down=are_all_down)


def _of_session(session: BgpSession, host: str, *, are_all_down: bool = False) -> Finding:
    """Return the finding for a session that is down, or whose BFD is down.

    A session that is down is an error if all sessions of the host are, and otherwise a warning.
    """
    source = session.source or "none"
    endpoints = f"peer {session.peer} (AS {session.peer_as}), local address {source}, local AS {session.local_as}"
    if session.established:
        detail = f"{endpoints}: BGP is established; BFD is off on the router, or is blocked"
        todo = _fill_in(_BFD_FIXES, session, host)
        return findings.BFD_SESSION_DOWN.report(detail=detail, fixes=todo, hosts=(host,))

    message, templates = _CAUSES[session.failure or BgpFailure.OTHER]
    return findings.BGP_SESSION_DOWN.report(
        message,
        f"{endpoints}: {session.evidence}",
        fixes=_fill_in(templates, session, host),
        hosts=(host,),
        severity="error" if are_all_down else "warning",
        # Hosts are grouped by subject. It is the cause and not the peer, because a large fleet has hundreds of peers.
        subject=session.failure or "",
    )


def _fill_in(templates: Fixes, session: BgpSession, host: str) -> Fixes:
    address = session.source or f"the address of {host}"
    return fixes.filled(templates, host=host, address=address, peer=session.peer, local_as=session.local_as)
