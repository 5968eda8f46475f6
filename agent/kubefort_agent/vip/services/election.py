"""Decide which Service addresses this node holds, from the claims of its peers. This module does no I/O.

Every node states its own rank for an address, and the lowest (rank, node address) wins. All nodes therefore agree on
the order even while their specs differ. The winner takes a held address first and the holder lets go when it hears of
that, so the address is never without a holder. Before a node takes an address that no peer holds, it asks the network
whether anyone answers for it. That also prevents two holders if only the advertisements are lost.
"""

from collections.abc import Mapping

import msgspec
from kubefort.model.network.vip_services import ServicesFile, SharedAddress

from kubefort_agent.vip.codec import pack_address
from kubefort_agent.vip.realtime import IMMEDIATELY, NEVER
from kubefort_agent.vip.services.wire import HOLDS, RANK, Peer, identifier

# A lower rank is better. The candidates have the ranks 0 to 2.
UNSURE = 3
"""A candidate that does not know whether it still has a local endpoint. None of these is better than another."""
FORMER = 4
"""A node that is no longer a candidate. It holds the address only while no candidate can."""
UNABLE = 5
"""A node that cannot forward new connections. A holder keeps the address for its open ones while no other can."""

# The seconds to wait for an answer after each probe: if a peer has held the address before, and otherwise.
_FAILOVER_PROBE_WAITS_S = (0.03,)
_FIRST_PROBE_WAITS_S = (0.1, 0.1, 0.1)
_CONFLICT_RETRY_S = 1.0
# A peer with an older spec answers for an address without advertising to this node. That is not yet a conflict.
_CONFLICT_AFTER_S = 3.0
_CONFLICT_KEPT_S = 60.0


class AddressElection:
    """One address on this node.

    Attributes:
        name: The identifier of the address in advertisements.
        peers: The other nodes that share the address.
        present: False if the node must let go even if no other can take the address.
        contested: Whether a peer also held the address at the last decision.
        had_holder: Whether a peer has ever held the address.
        handed_over: Whether this node has released the address since it last took it.
        former_holder: The node to which unknown connections are forwarded, or None.
        preempt_at: From when this node takes the address from a holder that is sure, but less preferred.
        drain_until: The end of the drain time after the last move from or to this node.
        probes_sent: The number of unanswered probes in the current attempt to take the address.
        foreign_mac: The MAC address of another machine that answers for the address, or None.
    """

    def __init__(self, config: SharedAddress) -> None:
        self.config = config
        self.address = pack_address(config.address)
        self.name = identifier(self.address)
        self.peers: tuple[Peer, ...] = ()
        self.rank = UNABLE
        self.present = False
        self.held = False
        self.contested = False
        self.had_holder = False
        self.handed_over = False
        self.former_holder: bytes | None = None
        self.preempt_at = IMMEDIATELY
        self.drain_until = 0.0
        self.probe_at = IMMEDIATELY
        self.probes_sent = 0
        self.foreign_mac: bytes | None = None
        self._foreign_first_seen_at = 0.0
        self._foreign_last_seen_at = 0.0

    @property
    def claim(self) -> int | None:
        """Return what this node advertises, or None if it neither holds the address nor can take it."""
        if self.held:
            return HOLDS | self.rank
        if self.rank == UNABLE or self.foreign_mac is not None:
            return None
        return self.rank

    def record_foreign_user(self, now: float, mac: bytes) -> None:
        """Record that another machine uses the address, and postpone the next attempt to take it."""
        if self.foreign_mac is None or now > self._foreign_last_seen_at + _CONFLICT_KEPT_S:
            self._foreign_first_seen_at = now
        self.foreign_mac = mac
        self._foreign_last_seen_at = now
        self.probes_sent = 0
        self.probe_at = now + _CONFLICT_RETRY_S

    def reset_probing(self) -> None:
        """Forget the probes that were sent, and any machine that has answered them."""
        self.foreign_mac = None
        self.probes_sent = 0

    def conflicting_mac(self, now: float) -> bytes | None:
        """Return the MAC address of another machine that has used the address lately and for some time, or None."""
        is_recent = now < self._foreign_last_seen_at + _CONFLICT_KEPT_S
        has_lasted = self._foreign_last_seen_at >= self._foreign_first_seen_at + _CONFLICT_AFTER_S
        return self.foreign_mac if is_recent and has_lasted else None

    def peer_holds(self) -> bool:
        return any(peer.claims.get(self.name, 0) & HOLDS for peer in self.peers)


class _Contender(msgspec.Struct, frozen=True, order=True, gc=False):
    """A node that claims an address. The lowest one wins."""

    rank: int
    node: bytes


class Decision(msgspec.Struct):
    """What to send, and when to decide again if nothing else happens. `taken` are also in `announce`."""

    probe: list[AddressElection] = []
    announce: list[AddressElection] = []
    taken: list[AddressElection] = []
    released: list[AddressElection] = []
    decide_again_at: float = NEVER


class Election:
    """The addresses and peers of this node. Both keep their state when the configuration changes."""

    def __init__(self, config: ServicesFile) -> None:
        self.entries: dict[bytes, AddressElection] = {}
        self.peers: dict[bytes, Peer] = {}
        # No address is probed before this time, so that the peers' claims can arrive first.
        self.listen_until = 0.0
        self.configure(config)

    def configure(self, config: ServicesFile) -> None:
        """Replace the addresses and peers with those of `config`."""
        self.config = config
        self.source = pack_address(config.source)
        entries: dict[bytes, AddressElection] = {}
        peers: dict[bytes, Peer] = {}
        for shared in config.addresses:
            address = pack_address(shared.address)
            entry = self.entries.get(address) or AddressElection(shared)
            entries[address] = entry
            if shared.revision != entry.config.revision:
                # The coordinator has changed the candidates, and waits for this move.
                entry.preempt_at = IMMEDIATELY
            if shared.interface != entry.config.interface:
                entry.held = False
            entry.config = shared

            # A node may be both a candidate and draining.
            unique_nodes = dict.fromkeys((*shared.candidates, *shared.draining))
            other_nodes = [pack_address(node) for node in unique_nodes if node != config.source]
            for node in other_nodes:
                if node not in peers:
                    peers[node] = self.peers.get(node) or Peer(node, self.source)
            entry.peers = tuple(peers[node] for node in other_nodes)
        self.entries = entries
        self.peers = peers

    def set_ability(
        self, now: float, entry: AddressElection, *, able: bool, sure: bool = True, present: bool = True
    ) -> None:
        """Set this node's rank for an address.

        `able` means that the node can forward the address, and `sure` that this knowledge is up to date.
        `present` means that the node can answer for the address at all.
        """
        candidates = entry.config.candidates
        source = self.config.source
        entry.present = present and bool(candidates)
        if not able or not entry.present:
            entry.rank = UNABLE
            return
        # `entry.rank` is still the previous rank.
        if entry.rank == UNABLE:
            entry.preempt_at = now + self.config.preempt_delay_s
        elif entry.rank == UNSURE and not entry.held:
            # A node that was too busy to answer is no better than a holder that answers, and may be busy again.
            # So it does not take the address from a holder that is sure.
            entry.preempt_at = NEVER

        if source not in candidates:
            entry.rank = FORMER
        elif not sure:
            entry.rank = UNSURE
        else:
            # The third and all later candidates share the last rank that is better than UNSURE.
            entry.rank = min(candidates.index(source), UNSURE - 1)

    def decide(self, now: float, forwarded: Mapping[bytes, bytes], *, stalled: bool = False) -> Decision:
        """Take and release addresses, and update the claims for each peer.

        `forwarded` maps an address to its former holder, if the forwarding rules for that are in place. `stalled` means
        that this process did not run for so long that its peers had reason to take over.
        """
        decision = Decision()
        successors: set[bytes] = set()
        for entry in self.entries.values():
            holder, standby = _best_peers(entry)
            if holder is not None:
                # Any machine that has answered a probe was probably this peer.
                entry.had_holder = True
                entry.reset_probing()
                entry.probe_at = IMMEDIATELY

            if entry.held:
                self._decide_as_holder(now, entry, decision, holder=holder, standby=standby, stalled=stalled)
            elif entry.rank == UNABLE or self._is_outranked(entry, standby):
                entry.former_holder = None
                entry.reset_probing()
            elif holder is not None:
                self._preempt_if_better(now, entry, decision, holder, forwarded)
            else:
                self._probe_or_take(now, entry, decision)

            # The steps above may have taken or released the address. A successor is the peer that is next in line.
            if entry.held:
                successor = _better(holder, standby)
                if successor is not None:
                    successors.add(successor.node)
        self._update_claims(successors)
        return decision

    def _is_outranked(self, entry: AddressElection, contender: _Contender | None) -> bool:
        return contender is not None and contender < _Contender(entry.rank, self.source)

    def _update_claims(self, successors: set[bytes]) -> None:
        """Give each peer this node's claims on the addresses that the two share."""
        claims_by_peer: dict[bytes, dict[bytes, int]] = {node: {} for node in self.peers}
        for entry in self.entries.values():
            claim = entry.claim
            if claim is not None:
                for peer in entry.peers:
                    claims_by_peer[peer.address][entry.name] = claim
        second_address = pack_address(self.config.second_address) if self.config.second_address else None
        for node, peer in self.peers.items():
            peer.set_local_claims(second_address, claims_by_peer[node], successor=node in successors)

    def _decide_as_holder(
        self,
        now: float,
        entry: AddressElection,
        decision: Decision,
        *,
        holder: _Contender | None,
        standby: _Contender | None,
        stalled: bool,
    ) -> None:
        """Keep or release an address. `holder` is the best peer that also holds it, `standby` the best that could."""
        contested = holder is not None
        must_let_go = not entry.present
        loses_to_peer = contested and (stalled or must_let_go or self._is_outranked(entry, holder))
        # A node that must let go waits for a standby to take the address first, if there is one.
        leaves_without_successor = must_let_go and standby is None
        if loses_to_peer or leaves_without_successor:
            self._release(now, entry, decision)
            return

        if holder is not None and entry.former_holder is None:
            # A network split has healed, and both sides have connections. This node wins, and forwards the peer's.
            entry.former_holder = holder.node
            entry.drain_until = now + self.config.drain_s
        was_contested = entry.contested
        other_holder_has_let_go = was_contested and not contested
        if other_holder_has_let_go:
            # Neighbours may have learned the other holder's MAC address last.
            decision.announce.append(entry)
        entry.contested = contested
        self._end_forwarding_if_useless(now, entry, decision)

    def _end_forwarding_if_useless(self, now: float, entry: AddressElection, decision: Decision) -> None:
        """Forward to the former holder while it is a live peer, and then for the drain time unless it has failed."""
        if entry.former_holder is None:
            return
        peer = self.peers.get(entry.former_holder)
        if peer is not None and not peer.silent and peer in entry.peers:
            return
        # The kernel of a node whose process has stopped in an orderly way still serves its connections.
        has_failed = peer is not None and peer.silent and not peer.left
        if has_failed or now >= entry.drain_until:
            entry.former_holder = None
        else:
            decision.decide_again_at = min(decision.decide_again_at, entry.drain_until)

    def _release(self, now: float, entry: AddressElection, decision: Decision) -> None:
        entry.held = False
        entry.contested = False
        entry.former_holder = None
        entry.handed_over = True
        entry.drain_until = now + self.config.drain_s
        decision.released.append(entry)

    def _preempt_if_better(
        self,
        now: float,
        entry: AddressElection,
        decision: Decision,
        holder: _Contender,
        forwarded: Mapping[bytes, bytes],
    ) -> None:
        """Take an address from a holder with a worse rank, once the rules that forward its connections are in place."""
        # A lower rank is better.
        if entry.rank >= holder.rank:
            entry.former_holder = None
            return
        holder_is_sure = holder.rank < UNSURE
        if holder_is_sure and now < entry.preempt_at:
            decision.decide_again_at = min(decision.decide_again_at, entry.preempt_at)
            return
        # This makes the caller install the rules, and decide again when they are in `forwarded`.
        entry.former_holder = holder.node
        rules_are_in_place = forwarded.get(entry.address) == holder.node
        if rules_are_in_place:
            # Both nodes hold the address until the peer releases it. This node then announces it again.
            entry.contested = True
            self._take(now, entry, decision)

    def _probe_or_take(self, now: float, entry: AddressElection, decision: Decision) -> None:
        """Probe an address that no peer holds, and take it when all probes have gone unanswered."""
        entry.former_holder = None
        is_failover = entry.had_holder and entry.foreign_mac is None
        waits_s = _FAILOVER_PROBE_WAITS_S if is_failover else _FIRST_PROBE_WAITS_S
        entry.probe_at = max(entry.probe_at, self.listen_until)
        if now >= entry.probe_at:
            if entry.probes_sent >= len(waits_s):
                self._take(now, entry, decision)
                return
            entry.probe_at = now + waits_s[entry.probes_sent]
            entry.probes_sent += 1
            decision.probe.append(entry)
        decision.decide_again_at = min(decision.decide_again_at, entry.probe_at)

    def _take(self, now: float, entry: AddressElection, decision: Decision) -> None:
        entry.held = True
        entry.handed_over = False
        entry.reset_probing()
        entry.drain_until = now + self.config.drain_s
        decision.taken.append(entry)
        decision.announce.append(entry)


def _best_peers(entry: AddressElection) -> tuple[_Contender | None, _Contender | None]:
    """Return the best peer that holds the address, and the best one that stands by to take it. Either may be None."""
    holder = None
    standby = None
    for peer in entry.peers:
        claim = peer.claims.get(entry.name)
        if claim is None:
            continue
        contender = _Contender(claim & RANK, peer.address)
        if claim & HOLDS:
            holder = _better(holder, contender)
        else:
            standby = _better(standby, contender)
    return holder, standby


def _better(first: _Contender | None, second: _Contender | None) -> _Contender | None:
    """Return the contender that wins, or None if there is neither."""
    if first is None:
        return second
    if second is None:
        return first
    return min(first, second)
