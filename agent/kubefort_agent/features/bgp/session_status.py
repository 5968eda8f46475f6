"""Poll BIRD, name the cause of each session that is down, and include the result in the NodeStatus."""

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
"""The errors that a BGP notification names."""
_PEER_GONE = (BgpFailure.TIMED_OUT, BgpFailure.UNREACHABLE)
"""The errors that explain a silent peer, for MEMORY_S."""
_EVIDENCE = {
    BgpFailure.UNREACHABLE: "no answer to ARP or neighbor discovery, or a firewall rejects the connection",
    BgpFailure.REJECTED: "the peer closes or rejects each connection",
}


class Cause(NamedTuple):
    failure: BgpFailure
    evidence: str


class _Session:
    """What is known about one session with one configuration. Times are monotonic, except `_changed_at_unix`."""

    def __init__(self, peer: BgpPeer, advertise_address: str | None) -> None:
        self._peer = peer
        self._advertise_address = advertise_address
        self._source: str | None = None
        self._phase: bird_socket.Phase | None = None
        # When the phase or the source address last changed.
        self._phase_began_at = 0.0
        # When the session last came up or went down.
        self._changed_at = 0.0
        self._changed_at_unix = 0.0
        # When BFD was last up, or else `_changed_at`.
        self._bfd_wait_began_at = 0.0
        self._cause: Cause | None = None
        self._cause_seen_at = 0.0

    def observe(self, seen: bird_socket.Session, now: float, *, bfd_up: bool) -> BgpSession:
        """Record what BIRD shows now, and return the session's status."""
        self._record(seen, now, bfd_up=bfd_up)
        is_up = seen.phase == "established"
        cause = None if is_up else self._cause_to_report(now)

        state: Literal["established", "connecting", "down"]
        if is_up:
            state = "established"
        elif cause is None:
            state = "connecting"
        else:
            state = "down"
        bfd: Literal["starting", "up", "down"]
        if bfd_up:
            bfd = "up"
        elif state != "down" and now - self._bfd_wait_began_at < START_S:
            bfd = "starting"
        else:
            bfd = "down"
        return BgpSession(
            seen.peer,
            state,
            seen.local_as,
            seen.peer_as,
            failure=cause.failure if cause else None,
            evidence=cause.evidence if cause else "",
            bfd=bfd if self._peer.bfd else "",
            since=self._changed_at_unix,
            exported=seen.exported,
            source=self._source or "",
        )

    def _record(self, seen: bird_socket.Session, now: float, *, bfd_up: bool) -> None:
        """Update the phase, the source address, the cause of a failure, and the times at which they changed."""
        is_up = seen.phase == "established"
        was_up = self._phase == "established"
        is_first_observation = self._phase is None
        if is_first_observation or is_up != was_up:
            self._changed_at = now
            self._changed_at_unix = time.time()
            self._bfd_wait_began_at = now
            self._cause = None
        if is_up:
            source = seen.source
        else:
            source = source_address.source(self._peer, self._advertise_address) or self._source
        if seen.phase != self._phase or source != self._source:
            self._phase = seen.phase
            self._source = source
            self._phase_began_at = now
        if not is_up:
            cause = self._find_cause(seen, now)
            if cause is not None and not self._is_outweighed(cause, now):
                self._cause = cause
                self._cause_seen_at = now
        if bfd_up:
            self._bfd_wait_began_at = now

    def _cause_to_report(self, now: float) -> Cause | None:
        """Return why the session is down, or None while it may still be coming up."""
        down_s = now - self._changed_at
        if self._cause is not None and down_s >= SETTLE_S:
            return self._cause
        if down_s >= START_S:
            return Cause(BgpFailure.OTHER, "the session does not come up, and BIRD reports no error")
        return None

    def _find_cause(self, seen: bird_socket.Session, now: float) -> Cause | None:
        """Return why the current attempt to connect fails, or None if it does not show that yet."""
        seconds_in_phase = now - self._phase_began_at
        if seen.phase == "connecting":
            # BIRD keeps its last error while the next attempt hangs. If that error says that the peer has gone, it
            # stays the cause for MEMORY_S. Any other error is out of date: no cause is known until SILENT_S has passed.
            error_says_peer_gone = seen.failure in _PEER_GONE
            report_no_answer_after_s = MEMORY_S if error_says_peer_gone else SILENT_S
            if seconds_in_phase >= report_no_answer_after_s:
                # A router drops a segment with a wrong or missing MD5 signature as silently as a firewall does.
                password = "a password" if self._peer.password_file else "no password"
                return Cause(BgpFailure.NO_ANSWER, f"connections time out, and the host has {password}")
            if not error_says_peer_gone:
                return None
        if seen.failure is not None:
            return Cause(seen.failure, _EVIDENCE.get(seen.failure, f'BIRD reports "{seen.error}"'))
        if seen.phase == "idle" and seconds_in_phase >= SETTLE_S and not self._peer.multihop:
            return Cause(BgpFailure.NOT_ADJACENT, "no interface that is up has a subnet with the peer's address")
        return None

    def _is_outweighed(self, new_cause: Cause, now: float) -> bool:
        """Return whether a recent notification should stay the reported cause despite `new_cause`."""
        if self._cause is None or now - self._cause_seen_at >= MEMORY_S:
            return False
        if self._cause.failure not in _NOTIFIED or new_cause.failure == self._cause.failure:
            return False
        # A router may close connections after a notification. If both AS numbers are wrong, either side notifies first.
        return new_cause.failure == BgpFailure.REJECTED or new_cause.failure in _NOTIFIED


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
        self._sessions: dict[str, _Session] = {}
        self._routes: dict[str, Preference] = {}
        self._routes_version: object = None
        self._answered_at = 0.0

    def is_needed(self, spec: NodeSpec) -> bool:
        return bool(_peers(spec))

    async def check(self) -> None:
        spec = self._spec()
        peers = _peers(spec)
        if spec is None or not peers:
            self._sessions = {}
            self._publish(None)
            return
        await self.poll(spec.node, peers, spec.cluster.vip.address if spec.cluster.vip else None)

    def forget(self) -> None:
        self._report.publish(bgp=BgpStatus(unknown=True) if _peers(self._spec()) else None)

    async def poll(self, node: Node, peers: Sequence[BgpPeer], vip: str | None = None) -> None:
        """Read BIRD's state once, and publish it. A BIRD that is slow keeps its last status for BUSY_GRACE_S."""
        previous = self._status
        if previous is None:
            previous = BgpStatus(unknown=True)
            self._answered_at = self._clock()
            self._publish(previous)
        try:
            status = await within(TIMEOUT_S, self._read_status(node, peers, host_route(vip) if vip else None))
            self._answered_at = self._clock()
        except bird_socket.Unreadable as error:
            # A session that ends between two commands causes one such reply.
            is_lasting = self._clock() - self._answered_at >= SETTLE_S
            status = BgpStatus(unknown=True, unreadable=error.message) if is_lasting else previous
        except OSError as error:
            if isinstance(error, TimeoutError) and self._clock() - self._answered_at < BUSY_GRACE_S:
                status = replace(previous, unknown=True)
            else:
                status = BgpStatus()  # without sessions: BIRD does not respond
                self._sessions = {}
        self._publish(status)

    def _publish(self, status: BgpStatus | None) -> None:
        if self._status is not None and status is not None:
            self._report_session_changes(self._status, status)
        self._status = status
        self._report.publish(bgp=status)

    def _report_session_changes(self, previous: BgpStatus, current: BgpStatus) -> None:
        was_established = {session.peer: session.established for session in previous.sessions}
        for session in current.sessions:
            if session.peer not in was_established or session.established == was_established[session.peer]:
                continue
            if session.established:
                self._report.event("BgpSessionEstablished", f"the BGP session with {session.peer} is established")
            else:
                self._report.event("BgpSessionLost", f"the BGP session with {session.peer} has ended", kind="Warning")

    async def _read_status(self, node: Node, peers: Sequence[BgpPeer], vip_route: str | None) -> BgpStatus:
        seen_sessions = bird_socket.sessions(await bird_socket.ask(self._socket, "show protocols all"))
        with_bfd_up: set[str] = set()
        if any(peer.bfd for peer in peers):
            with_bfd_up = bird_socket.bfd_up(await bird_socket.ask(self._socket, "show bfd sessions"))
        await self._read_routes([seen for seen in seen_sessions if seen.phase == "established"])
        sessions = self._observe_sessions(node, peers, seen_sessions, with_bfd_up)

        prefixes: dict[Preference, list[str]] = {preference: [] for preference in Preference}
        # The virtual IP comes first, because a status that is too large loses the ends of its lists.
        vip_first = sorted(self._routes, key=lambda prefix: prefix != vip_route)
        for prefix in vip_first:
            prefixes[self._routes[prefix]].append(prefix)
        return BgpStatus(
            sessions,
            tuple(prefixes[Preference.NORMAL]),
            tuple(prefixes[Preference.REDUCED]),
            tuple(prefixes[Preference.LEAVING]),
        )

    def _observe_sessions(
        self, node: Node, peers: Sequence[BgpPeer], seen_sessions: Sequence[bird_socket.Session], with_bfd_up: set[str]
    ) -> tuple[BgpSession, ...]:
        """Return the status of each session that BIRD shows, and forget all others."""
        peer_by_protocol = {peer.protocol: peer for peer in peers}
        current: dict[str, _Session] = {}
        statuses = []
        for seen in seen_sessions:
            # BIRD may still have the previous settings.
            peer = peer_by_protocol.get(seen.name) or BgpPeer(seen.peer, seen.peer_as)
            # A session whose configuration has changed starts without a history.
            configuration = repr((peer, node.address_towards(seen.peer), seen.local_as, seen.peer_as))
            session = self._sessions.get(configuration) or _Session(peer, node.address_towards(peer.address))
            current[configuration] = session
            statuses.append(session.observe(seen, self._clock(), bfd_up=seen.peer in with_bfd_up))
        self._sessions = current
        return tuple(statuses)

    async def _read_routes(self, established: Sequence[bird_socket.Session]) -> None:
        """Read the announced routes again if the sessions or their counters have changed, and once in each MEMORY_S."""
        version = (established, self._clock() // MEMORY_S)
        if version == self._routes_version:
            return
        # All sessions have the same filter, so one of each IP family is enough.
        session_by_family: dict[int, bird_socket.Session] = {}
        for session in established:
            if session.exported:  # a peer may not have enabled the family
                session_by_family[6 if ":" in session.peer else 4] = session
        routes: dict[str, Preference] = {}
        for session in session_by_family.values():
            routes |= bird_socket.routes(await bird_socket.ask(self._socket, f"show route export {session.name} all"))
        self._routes = dict(sorted(routes.items()))
        self._routes_version = version
