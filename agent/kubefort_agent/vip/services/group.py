"""Send and receive the signed advertisements for Service addresses."""

import time
from collections.abc import Mapping
from pathlib import Path

from kubefort.model.network.vip_services import ServicesFile

from kubefort_agent.vip import auth, codec
from kubefort_agent.vip.codec import Advertisement, CodecError
from kubefort_agent.vip.realtime import IMMEDIATELY, NEVER
from kubefort_agent.vip.sequence_store import SequenceStore
from kubefort_agent.vip.services.wire import Peer
from kubefort_agent.vip.sockets import Packet, VrrpSockets

_PRIORITY = 100
_LEAVING_PRIORITY = 0
_BATCH = 2048
# The most CPU time for one batch. A flood must not delay the advertisements for the API's virtual IP.
_BATCH_S = 0.02
# A peer is silent after three intervals, with a margin for the jitter of its timer.
_SILENT_AFTER_INTERVALS = 3.1
# Only a successor must notice quickly that this node has failed. Other peers hear it every fifth interval.
_STANDBY_FACTOR = 5
# `send` runs once in each interval. An advertisement is due this much earlier, so that it does not miss its run.
_EARLY_INTERVALS = 0.9


class ServiceGroup:
    """Holds the keys, the sequence numbers and the counters. Raises OSError if the directories are not usable.

    Call `receive` once per interval and at `deadline`, when the first peer would become silent.
    """

    def __init__(self, run_dir: Path, state_dir: Path) -> None:
        self._sequence = auth.Sequence()
        self._verifier = auth.Verifier("enforce", {})
        self._store = SequenceStore(run_dir / "services", state_dir / "services")
        self._store.restore(self._sequence, self._verifier)
        self.sent = 0
        self.received = 0
        self.deadline = NEVER
        self.rejected: dict[str, int] = {}

    def configure(self, config: ServicesFile, peers: Mapping[bytes, Peer]) -> None:
        self._config = config
        self._peers = peers
        self._source = codec.pack_address(config.source)
        self._verifier.keys = {key.id: bytes.fromhex(key.secret) for key in config.auth.keys}
        # Forget the sequence numbers of former peers. A host that is reset and joins again starts from its clock.
        self._verifier.seen = {
            (source, key_id): number for (source, key_id), number in self._verifier.seen.items() if source in peers
        }

    def persist(self, now: float) -> None:
        """Save the sequence numbers on disk, if that is due."""
        self._store.reap()
        if now >= self._store.deadline:
            # Without a first number, the one on disk would not be ahead of those that are sent next.
            self._sequence.next(time.time())
            self._store.save(now, self._sequence, self._verifier)

    def send(self, sockets: VrrpSockets, now: float, *, leaving: bool = False) -> None:
        """Advertise to each peer for which that is due. With `leaving`, tell all peers that this process stops."""
        base_interval_ms = self._config.interval_ms
        priority = _LEAVING_PRIORITY if leaving else _PRIORITY
        for peer in self._peers.values():
            if now < peer.send_at and not leaving:
                continue
            # Packets for a dead peer wait for its MAC address, and many of them would fill the socket's buffer.
            if peer.successor and not peer.silent:
                interval_ms = base_interval_ms
            else:
                interval_ms = base_interval_ms * _STANDBY_FACTOR
            for addresses in peer.outgoing():
                advertisement = Advertisement(
                    version=3, vrid=self._config.vrid, priority=priority, interval_ms=interval_ms, addresses=addresses
                )
                self._sign_and_send(sockets, advertisement, peer.address)
            # `send` runs only once in each base interval, so make the next one due early, or it would miss its run.
            peer.send_at = now + (interval_ms - _EARLY_INTERVALS * base_interval_ms) / 1000

    def _sign_and_send(self, sockets: VrrpSockets, advertisement: Advertisement, receiver: bytes) -> None:
        key_id = self._config.auth.send_key_id
        assert key_id is not None, "ServicesFile requires the mode enforce"
        sequence_number = self._store.next(self._sequence)
        trailer = auth.trailer(key_id, self._verifier.keys[key_id], sequence_number, advertisement, self._source)
        try:
            sockets.send(codec.encode(advertisement, self._source, receiver, trailer), receiver)
            self.sent += 1
        except OSError:
            self._count_rejected("send-failed")

    def receive(self, sockets: VrrpSockets, now: float) -> bool:
        """Read the advertisements, then expire the silent peers. Return whether any peer's claims changed."""
        changed = False
        cpu_deadline = time.thread_time() + _BATCH_S
        for packet in sockets.receive(_BATCH):
            # IPv6 has no socket filter, so the packets of other groups also arrive.
            if codec.peek_vrid(packet.payload) == self._config.vrid:
                try:
                    changed |= self._accept(packet, now)
                except (CodecError, auth.AuthError) as error:
                    self._count_rejected(error.cause)
            if time.thread_time() >= cpu_deadline:
                break
        changed |= self._expire_peers(now)
        return changed

    def _expire_peers(self, now: float) -> bool:
        """Forget the peers that have become silent, and set `deadline`. Return whether there were any."""
        any_expired = False
        self.deadline = NEVER
        for peer in self._peers.values():
            if peer.expires_at is None:
                continue
            if now >= peer.expires_at:
                peer.forget()
                any_expired = True
            else:
                self.deadline = min(self.deadline, peer.expires_at)
        return any_expired

    def _accept(self, packet: Packet, now: float) -> bool:
        """Verify and apply an advertisement. Return whether its sender has new claims or was silent before.

        Raises CodecError or AuthError if it must be rejected.
        """
        peer = self._peers.get(packet.source)
        if peer is None:
            raise CodecError("wrong-source", "the sender shares no address with this node")
        decoded = codec.decode(packet.payload, packet.source, packet.destination, verify=not packet.checksum_verified)
        self._verifier.check(decoded, packet.source, time.time())
        advertisement = decoded.advertisement
        claims_changed = peer.receive(advertisement.addresses)
        self.received += 1

        was_silent = peer.silent
        if was_silent:
            peer.send_at = IMMEDIATELY
        peer.left = advertisement.priority == _LEAVING_PRIORITY
        if peer.left:
            peer.expires_at = now
        else:
            peer.expires_at = now + _SILENT_AFTER_INTERVALS * advertisement.interval_ms / 1000
        return claims_changed or was_silent

    def _count_rejected(self, cause: str) -> None:
        self.rejected[cause] = self.rejected.get(cause, 0) + 1
