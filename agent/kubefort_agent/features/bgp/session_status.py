"""Poll BIRD, name the cause of each session that is down, and include the result in the NodeStatus."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Literal, NamedTuple

from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.hosts.status import BgpFailure, BgpSession, BgpStatus, host_route
from kubefort.model.network import bgp
from kubefort.model.network.bgp import BgpPeer, Preference
from kubefort.model.reports.health import BUSY_GRACE_S
from kubefort.system.retry import within
from msgspec.structs import replace

from kubefort_agent.core.watchers.watcher import HostWatcher, Scope
from kubefort_agent.features.bgp import bird_socket, source_address

TIMEOUT_S = 3.0
SETTLE_S = 3.0
"""BIRD repairs a session that was reset within this time, and an attempt to connect ends within it."""
SILENT_S = 6.0
"""How long a peer may take to answer a TCP SYN. The kernel gives up on ARP after 3 seconds."""
START_S = 15.0
"""How long BGP or BFD may take to come up before that is a fault, even without a known cause."""
MEMORY_S = 60.0
"""How long a notification outweighs a closed connection, and the longest that announcements are not read again."""

_NOTIFIED = (BgpFailure.LOCAL_AS, BgpFailure.PEER_AS, BgpFailure.SHUT_DOWN)
_GONE = (BgpFailure.TIMED_OUT, BgpFailure.UNREACHABLE)
"""The errors that explain a silent peer, for MEMORY_S."""
_EVIDENCE = {
    BgpFailure.UNREACHABLE: "no answer to ARP or neighbor discovery, or a firewall rejects the connection",
    BgpFailure.REJECTED: "the peer closes or rejects each connection",
}


class Cause(NamedTuple):
    failure: BgpFailure
    evidence: str


class _Session:
    """What is known about one session with one configuration. Times are monotonic, except `since`."""

    def __init__(self, peer: BgpPeer, own: str) -> None:
        self._peer = peer
        self._own = own
        self._source = ""
        self._phase: bird_socket.Phase | None = None
        self._phase_at = self._changed_at = self._cause_at = self._bfd_at = self._since = 0.0
        self._cause: Cause | None = None

    def observe(self, seen: bird_socket.Session, now: float, *, bfd_up: bool) -> BgpSession:
        up = seen.phase == "established"
        if self._phase is None or up != (self._phase == "established"):
            self._changed_at = now
            self._bfd_at = now
            self._since = time.time()
            self._cause = None
        source = seen.source if up else source_address.source(self._peer, self._own) or self._source
        if (seen.phase, source) != (self._phase, self._source):
            self._phase = seen.phase
            self._source = source
            self._phase_at = now
        if not up and (found := self._find_cause(seen, now)) and not self._is_outweighed(found, now):
            self._cause = found
            self._cause_at = now
        if bfd_up:
            self._bfd_at = now
        cause = self._cause if now - self._changed_at >= SETTLE_S else None
        if not up and cause is None and now - self._changed_at >= START_S:
            cause = Cause(BgpFailure.OTHER, "the session does not come up, and BIRD reports no error")
        starting = (up or cause is None) and now - self._bfd_at < START_S
        bfd: Literal["starting", "up", "down"] = "up" if bfd_up else "starting" if starting else "down"
        return BgpSession(
            seen.peer,
            "established" if up else "down" if cause else "connecting",
            seen.local_as,
            seen.peer_as,
            failure=cause.failure if cause else None,
            evidence=cause.evidence if cause else "",
            bfd=bfd if self._peer.bfd else "",
            since=self._since,
            exported=seen.exported,
            source=source,
        )

    def _find_cause(self, seen: bird_socket.Session, now: float) -> Cause | None:
        """Return what the current attempt shows. BIRD keeps its last error while the next attempt hangs."""
        lasted = now - self._phase_at
        if seen.phase == "connecting":
            if lasted >= (MEMORY_S if seen.failure in _GONE else SILENT_S):
                # A router drops a segment with a wrong or missing MD5 signature as silently as a firewall does.
                password = "a password" if self._peer.password_file else "no password"
                return Cause(BgpFailure.NO_ANSWER, f"connections time out, and the host has {password}")
            if seen.failure not in _GONE:
                return None
        elif seen.phase == "idle" and lasted >= SETTLE_S and seen.failure is None and not self._peer.multihop:
            return Cause(BgpFailure.NOT_ADJACENT, "no interface that is up has a subnet with the peer's address")
        if seen.failure is None:
            return None
        return Cause(seen.failure, _EVIDENCE.get(seen.failure, f'BIRD reports "{seen.error}"'))

    def _is_outweighed(self, found: Cause, now: float) -> bool:
        """A router may close connections after a notification. If both AS numbers are wrong, either side is first."""
        known = self._cause.failure if self._cause and now - self._cause_at < MEMORY_S else None
        return known in _NOTIFIED and found.failure != known and found.failure in (*_NOTIFIED, BgpFailure.REJECTED)


def _peers(spec: NodeSpec | None) -> Sequence[BgpPeer]:
    return bgp.peers_of(spec.cluster.bgp, spec.node) if spec and spec.reaches("prepared") else ()


class BgpWatcher(HostWatcher):
    name = "bgp"
    interval_s = 1.0
    deadline_s = 30.0

    def __init__(self, scope: Scope) -> None:
        super().__init__(scope)
        self._socket = self._host.path(bgp.CONTROL_SOCKET)
        self._status: BgpStatus | None = None
        self._sessions: dict[object, _Session] = {}
        self._routes: dict[str, Preference] = {}
        self._routes_of: object = None
        self._answered_at = 0.0

    async def check(self) -> None:
        spec = self._spec()
        if spec is not None and (peers := _peers(spec)):
            await self.poll(spec.node, peers, spec.cluster.vip.address if spec.cluster.vip else "")
        else:
            self._sessions = {}
            self._publish(None)

    def forget(self) -> None:
        self._report.publish(bgp=BgpStatus(unknown=True) if _peers(self._spec()) else None)

    async def poll(self, node: Node, peers: Sequence[BgpPeer], vip: str = "") -> None:
        """Poll once. A BIRD that is slow keeps its last status for BUSY_GRACE_S.

        The route to `vip` is listed first, because a status that is too large loses the ends of its lists.
        """
        if (last := self._status) is None:
            self._answered_at = self._clock()
            self._publish(last := BgpStatus(unknown=True))
        try:
            status = await within(TIMEOUT_S, self._read(node, peers, vip and host_route(vip)))
            self._answered_at = self._clock()
        except bird_socket.Unreadable as error:
            # A session that ends between two commands causes one such reply.
            lasts = self._clock() - self._answered_at >= SETTLE_S
            status = BgpStatus(unknown=True, unreadable=error.message) if lasts else last
        except OSError as error:
            if isinstance(error, TimeoutError) and self._clock() - self._answered_at < BUSY_GRACE_S:
                status = replace(last, unknown=True)
            else:
                status = BgpStatus()
                self._sessions = {}
        self._publish(status)

    def _publish(self, status: BgpStatus | None) -> None:
        before = {session.peer: session for session in self._status.sessions} if self._status else {}
        for each in status.sessions if status else ():
            old = before.get(each.peer, each)
            if old.established and not each.established:
                self._report.event("BgpSessionLost", f"the BGP session with {each.peer} has ended", kind="Warning")
            elif each.established and not old.established:
                self._report.event("BgpSessionEstablished", f"the BGP session with {each.peer} is established")
        self._status = status
        self._report.publish(bgp=status)

    async def _read(self, node: Node, peers: Sequence[BgpPeer], first: str) -> BgpStatus:
        found = bird_socket.sessions(await bird_socket.ask(self._socket, "show protocols all"))
        uses_bfd = any(each.bfd for each in peers)
        bfd_up = bird_socket.bfd_up(await bird_socket.ask(self._socket, "show bfd sessions")) if uses_bfd else set()
        await self._read_routes([each for each in found if each.phase == "established"])
        configured = {each.protocol: each for each in peers}
        kept = dict[object, _Session]()
        sessions = []
        for seen in found:
            peer = configured.get(seen.name) or BgpPeer(seen.peer, seen.peer_as)  # BIRD may have the previous settings
            key = repr((peer, node.address_towards(seen.peer), seen.local_as, seen.peer_as))
            kept[key] = self._sessions.get(key) or _Session(peer, node.address_towards(peer.address))
            sessions.append(kept[key].observe(seen, self._clock(), bfd_up=seen.peer in bfd_up))
        self._sessions = kept
        prefixes = sorted(self._routes, key=first.__ne__)
        normal, reduced, leaving = (tuple(p for p in prefixes if self._routes[p] == each) for each in Preference)
        return BgpStatus(tuple(sessions), normal, reduced, leaving)

    async def _read_routes(self, established: Sequence[bird_socket.Session]) -> None:
        """Read the routes only after a change, and from one session of each IP family: all have the same filter."""
        version = established, self._clock() // MEMORY_S
        if version != self._routes_of:
            routes: dict[str, Preference] = {}
            exporting = (each for each in established if each.exported)  # a peer may not have enabled the family
            for each in {":" in each.peer: each for each in exporting}.values():
                routes |= bird_socket.routes(await bird_socket.ask(self._socket, f"show route export {each.name} all"))
            self._routes = dict(sorted(routes.items()))
            self._routes_of = version
