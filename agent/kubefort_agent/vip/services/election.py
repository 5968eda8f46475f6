"""Decide which Service addresses this node holds, from the claims of its peers. This module does no I/O.

Every node states its own rank for an address, and the lowest (rank, node address) wins. All nodes therefore agree on
the order even while their specs differ. The winner takes a held address first and the holder lets go when it hears of
that, so the address is never without a holder. Before a node takes an address that no peer holds, it asks the network
whether anyone answers for it. That also prevents two holders if only the advertisements are lost.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
from kubefort.model.network.vip_services import ServicesFile, SharedAddress

from kubefort_agent.vip.codec import pack
from kubefort_agent.vip.services.wire import HOLDS, RANK, Peer, identifier

# The candidates have the ranks 0 to 2.
UNSURE = 3
"""A candidate that does not know whether it still has a local endpoint. None of these is better than another."""
FORMER = 4
"""A node that is no longer a candidate. It holds the address only while no candidate can."""
UNABLE = 5
"""A node that cannot forward new connections. A holder keeps the address for its open ones while no other can."""

_FAILOVER_PROBES = (0.03,)
_FIRST_PROBES = (0.1, 0.1, 0.1)
"""The seconds to wait for an answer after each probe."""
_CONFLICT_RETRY_S = 1.0
# A peer with an older spec answers for an address without advertising to this node. That is not yet a conflict.
_CONFLICT_AFTER_S = 3.0
_CONFLICT_KEPT_S = 60.0


class AddressElection:
    """One address on this node.

    Attributes:
        peers: The other nodes that share the address.
        previous: The former holder to which unknown connections are forwarded, or b"".
        present: False if the node must let go even if no other can take the address.
        preempt_at: From when this node takes the address from a holder that is sure, but less preferred.
        drain_until: The end of the drain time after the last move from or to this node.
        foreign: The MAC address of another machine that answers for the address, or b"".
    """

    def __init__(self, config: SharedAddress) -> None:
        self.config = config
        self.address = pack(config.address)
        self.name = identifier(self.address)
        self.peers: tuple[Peer, ...] = ()
        self.rank = UNABLE
        self.present = self.held = self.contested = self.had_holder = self.handed_over = False
        self.previous = self.foreign = b""
        self.preempt_at = self.drain_until = self.probe_at = self.foreign_since = self.foreign_last = 0.0
        self.probes = 0

    @property
    def claim(self) -> int | None:
        """What this node advertises, or None if it neither holds the address nor can take it."""
        if self.held:
            return HOLDS | self.rank
        return None if self.rank == UNABLE or self.foreign else self.rank

    def answered(self, now: float, mac: bytes) -> None:
        """Record that another machine uses the address."""
        if not self.foreign or now > self.foreign_last + _CONFLICT_KEPT_S:
            self.foreign_since = now
        self.foreign = mac
        self.foreign_last = now
        self.probes = 0
        self.probe_at = now + _CONFLICT_RETRY_S

    def in_conflict(self, now: float) -> bool:
        recent = now < self.foreign_last + _CONFLICT_KEPT_S
        return bool(self.foreign) and recent and self.foreign_last >= self.foreign_since + _CONFLICT_AFTER_S

    def peer_holds(self) -> bool:
        return any(peer.claims.get(self.name, 0) & HOLDS for peer in self.peers)


class Decision(msgspec.Struct):
    """What to send, and when to decide again if nothing else happens. `taken` are also in `announce`."""

    probe: list[AddressElection] = []
    announce: list[AddressElection] = []
    taken: list[AddressElection] = []
    released: list[AddressElection] = []
    again: float = float("inf")


class Election:
    """The addresses and peers of this node. Both keep their state when the configuration changes."""

    def __init__(self, config: ServicesFile) -> None:
        self.entries: dict[bytes, AddressElection] = {}
        self.peers: dict[bytes, Peer] = {}
        self.listen_until = 0.0
        self.configure(config)

    def configure(self, config: ServicesFile) -> None:
        self.config = config
        self.source = pack(config.source)
        entries: dict[bytes, AddressElection] = {}
        peers: dict[bytes, Peer] = {}
        for each in config.addresses:
            entry = entries[pack(each.address)] = self.entries.get(pack(each.address)) or AddressElection(each)
            if each.revision != entry.config.revision:
                entry.preempt_at = 0.0  # The coordinator waits for this move.
            if each.interface != entry.config.interface:
                entry.held = False
            entry.config = each
            nodes = dict.fromkeys(pack(node) for node in (*each.candidates, *each.draining) if node != config.source)
            for node in nodes.keys() - peers.keys():
                peers[node] = self.peers.get(node) or Peer(node, self.source)
            entry.peers = tuple(peers[node] for node in nodes)
        self.entries = entries
        self.peers = peers

    def set_ability(
        self, now: float, entry: AddressElection, *, able: bool, sure: bool = True, present: bool = True
    ) -> None:
        """Set whether this node can forward the address, and whether it can answer for the address at all."""
        candidates = entry.config.candidates
        source = self.config.source
        entry.present = present and bool(candidates)
        if not able or not entry.present:
            entry.rank = UNABLE
            return
        if entry.rank == UNABLE:
            entry.preempt_at = now + self.config.preempt_delay_s
        elif entry.rank == UNSURE and not entry.held:
            # A node that was too busy to answer is no better than a holder that answers, and may be busy again.
            entry.preempt_at = float("inf")
        if source not in candidates:
            entry.rank = FORMER
        else:
            entry.rank = min(candidates.index(source), UNSURE - 1) if sure else UNSURE

    def decide(self, now: float, forwarded: Mapping[bytes, bytes], *, stalled: bool = False) -> Decision:
        """Take and release addresses, and update the claims for each peer.

        `forwarded` is the `previous` of each address for which the forwarding rules are in place. `stalled` means that
        this process did not run for so long that its peers had reason to take over.
        """
        decision = Decision()
        claims: dict[bytes, dict[bytes, int]] = {address: {} for address in self.peers}
        successors: set[bytes] = set()
        for entry in self.entries.values():
            holders: list[tuple[int, bytes]] = []
            ready: list[tuple[int, bytes]] = []
            for peer in entry.peers:
                if (claim := peer.claims.get(entry.name)) is not None:
                    (holders if claim & HOLDS else ready).append((claim & RANK, peer.address))
            if holders:
                entry.had_holder = True
                entry.foreign = b""
                entry.probes = 0
                entry.probe_at = 0.0
            mine = (entry.rank, self.source)
            if entry.held:
                beaten = bool(holders) and (stalled or not entry.present or min(holders) < mine)
                if holders and not entry.previous:  # A split has healed, and both sides have connections.
                    entry.previous = min(holders)[1]
                    entry.drain_until = now + self.config.drain_s
                self._keep(now, entry, decision, beaten or not (entry.present or ready), bool(holders))
            elif entry.rank == UNABLE or (ready and min(ready) < mine):
                entry.previous = b""
                entry.foreign = b""
                entry.probes = 0
            elif holders:
                self._preempt(now, entry, decision, min(holders), forwarded)
            else:
                self._probe(now, entry, decision)
            if entry.held and (holders or ready):
                successors.add(min(holders + ready)[1])
            if (own := entry.claim) is not None:
                for peer in entry.peers:
                    claims[peer.address][entry.name] = own
        second = pack(self.config.second_address) if self.config.second_address else b""
        for address, peer in self.peers.items():
            peer.tell(second, claims[address], successor=address in successors)
        return decision

    def _keep(self, now: float, entry: AddressElection, decision: Decision, release: bool, contested: bool) -> None:
        if release:
            entry.held = entry.contested = False
            entry.previous = b""
            entry.handed_over = True
            entry.drain_until = now + self.config.drain_s
            decision.released.append(entry)
            return
        if entry.contested and not contested:
            # Neighbours may have learned the other holder's MAC address last.
            decision.announce.append(entry)
        entry.contested = contested
        peer = self.peers.get(entry.previous)
        if not entry.previous or (peer is not None and peer.expires and peer in entry.peers):
            return
        # The kernel of a node whose process has stopped in an orderly way still serves its connections.
        if now >= entry.drain_until or (peer is not None and not peer.expires and not peer.left):
            entry.previous = b""
        else:
            decision.again = min(decision.again, entry.drain_until)

    def _preempt(
        self,
        now: float,
        entry: AddressElection,
        decision: Decision,
        holder: tuple[int, bytes],
        forwarded: Mapping[bytes, bytes],
    ) -> None:
        rank, node = holder
        if entry.rank >= rank:
            entry.previous = b""
        elif rank < UNSURE and now < entry.preempt_at:
            decision.again = min(decision.again, entry.preempt_at)
        else:
            entry.previous = node
            if forwarded.get(entry.address) == node:
                entry.contested = True
                self._take(now, entry, decision)

    def _probe(self, now: float, entry: AddressElection, decision: Decision) -> None:
        entry.previous = b""
        waits = _FAILOVER_PROBES if entry.had_holder and not entry.foreign else _FIRST_PROBES
        entry.probe_at = max(entry.probe_at, self.listen_until)
        if now >= entry.probe_at:
            if entry.probes >= len(waits):
                self._take(now, entry, decision)
                return
            entry.probe_at = now + waits[entry.probes]
            entry.probes += 1
            decision.probe.append(entry)
        decision.again = min(decision.again, entry.probe_at)

    def _take(self, now: float, entry: AddressElection, decision: Decision) -> None:
        entry.held = True
        entry.handed_over = False
        entry.foreign = b""
        entry.probes = 0
        entry.drain_until = now + self.config.drain_s
        decision.taken.append(entry)
        decision.announce.append(entry)
