"""Send and receive the signed advertisements for Service addresses."""

from __future__ import annotations

import time
from collections.abc import Mapping
from pathlib import Path

from kubefort.model.network.vip_services import ServicesFile

from kubefort_agent.vip import auth, codec
from kubefort_agent.vip.codec import Advertisement, CodecError
from kubefort_agent.vip.sequence_store import SequenceStore
from kubefort_agent.vip.services.wire import Peer
from kubefort_agent.vip.sockets import Packet, VrrpSockets

_PRIORITY = 100
_BATCH = 2048
# The most CPU time for one batch. A flood must not delay the advertisements for the API's virtual IP.
_BATCH_S = 0.02
# A peer is silent after three intervals, with a margin for the jitter of its timer.
_MISSED = 3.1
# Only a successor must notice quickly that this node has failed. Other peers hear it every fifth interval.
_STANDBY_FACTOR = 5


class ServiceGroup:
    """Holds the keys, the sequence numbers and the counters. Raises OSError if the directories are not usable.

    Call `receive` once per interval and at `deadline`, when the first peer would become silent.
    """

    def __init__(self, run_dir: Path, state_dir: Path) -> None:
        self._sequence = auth.Sequence()
        self._verifier = auth.Verifier("enforce", {})
        self._store = SequenceStore(run_dir / "services", state_dir / "services")
        self._store.restore(self._sequence, self._verifier)
        self.sent = self.received = 0
        self.deadline = float("inf")
        self.rejected: dict[str, int] = {}

    def configure(self, config: ServicesFile, peers: Mapping[bytes, Peer]) -> None:
        self._config = config
        self._peers = peers
        self._source = codec.pack(config.source)
        self._verifier.keys = {key.id: bytes.fromhex(key.secret) for key in config.auth.keys}
        # A host that is reset and joins again starts its sequence from its clock.
        self._verifier.seen = {key: number for key, number in self._verifier.seen.items() if key[0] in peers}

    def persist(self, now: float) -> None:
        self._store.reap()
        if now >= self._store.deadline:
            # Without a first number, the one on disk would not be ahead of those that are sent next.
            self._sequence.next(time.time())
            self._store.save(now, self._sequence, self._verifier)

    def send(self, sockets: VrrpSockets, now: float, *, leaving: bool = False) -> None:
        """Advertise to each peer for which that is due. With `leaving`, tell all peers that this process stops."""
        config = self._config
        key_id = self._config.auth.send_key_id or 0
        for peer in self._peers.values():
            if now < peer.due and not leaving:
                continue
            # Packets for a dead peer wait for its MAC address, and many of them would fill the socket's buffer.
            interval = config.interval_ms * (1 if peer.successor and peer.expires else _STANDBY_FACTOR)
            for addresses in peer.outgoing():
                advertisement = Advertisement(3, config.vrid, 0 if leaving else _PRIORITY, interval, addresses)
                number = self._sequence.next(time.time())
                self._store.record(self._sequence)
                trailer = auth.trailer(key_id, self._verifier.keys[key_id], number, advertisement, self._source)
                try:
                    sockets.send(codec.encode(advertisement, self._source, peer.address, trailer), peer.address)
                    self.sent += 1
                except OSError:
                    self._count("send-failed")
            peer.due = now + (interval - 0.9 * config.interval_ms) / 1000

    def receive(self, sockets: VrrpSockets, now: float) -> bool:
        """Read the advertisements, then expire the silent peers. Return whether any peer's claims changed."""
        changed = False
        end = time.thread_time() + _BATCH_S
        for packet in sockets.receive(_BATCH):
            if packet.payload[1:2] == bytes((self._config.vrid,)):  # IPv6 has no socket filter.
                try:
                    changed |= self._accept(packet, now)
                except (CodecError, auth.AuthError) as error:
                    self._count(error.cause)
            if time.thread_time() >= end:
                break
        self.deadline = float("inf")
        for peer in self._peers.values():
            if 0 < peer.expires <= now:
                peer.forget()
                changed = True
            elif 0 < peer.expires < self.deadline:
                self.deadline = peer.expires
        return changed

    def _accept(self, packet: Packet, now: float) -> bool:
        peer = self._peers.get(packet.source)
        if peer is None:
            raise CodecError("wrong-source", "the sender shares no address with this node")
        decoded = codec.decode(packet.payload, packet.source, packet.destination, verify=not packet.checksum_verified)
        self._verifier.check(decoded, packet.source, time.time())
        advertisement = decoded.advertisement
        changed = peer.receive(advertisement.addresses)
        self.received += 1
        peer.left = not advertisement.priority
        if not peer.expires:
            peer.due = 0.0
            changed = True
        peer.expires = now + (0.0 if peer.left else _MISSED * advertisement.interval_ms / 1000)
        return changed

    def _count(self, cause: str) -> None:
        self.rejected[cause] = self.rejected.get(cause, 0) + 1
