"""Validate the advertisements of one VRRP group, track its routers, and build this router's advertisements."""

from __future__ import annotations

import time
from collections.abc import Iterable

import msgspec
from kubefort.model.network.vip import ForeignRouter, PeerStatus, VipFile

from kubefort_agent.vip import auth, codec
from kubefort_agent.vip.codec import Advertisement, CodecError
from kubefort_agent.vip.sockets import Packet

_MAX_ROUTERS = 64
# To change one of these settings, a backup leaves the group and joins it again. For the master, see Loop.reload.
REJOIN_FIELDS = (
    "interface",
    "vrrp_interface",
    "addresses",
    "extra_addresses",
    "routes",
    "vrid",
    "other_vrids",
    "version",
    "source",
    "lifetime_s",
    "announce",
)
# An offer is a priority 0 advertisement whose interval is longer by this much. Other VRRP implementations ignore the
# interval at priority 0.
OFFER_MARKER_MS = 10


class Router(msgspec.Struct):
    """The last known state of a peer. `last_seen` is the time of its last valid advertisement."""

    last_seen: float
    priority: int
    interval_ms: int
    adverts: int = 0
    clock_offset: float | None = None


class ReceivedAdvertisement(msgspec.Struct, frozen=True):
    """A valid advertisement for this group. `interval` is in seconds. See machine.Send for `offer`."""

    source: bytes
    priority: int
    interval: float
    offer: bool


class Group:
    """Holds the settings, counters and known routers. `sequence` and `verifier` survive a configuration reload."""

    def __init__(self, config: VipFile) -> None:
        self.sequence = auth.Sequence()
        self.verifier = auth.Verifier("off", {})
        self.routers: dict[bytes, Router] = {}
        self.rejected: dict[str, int] = {}
        self.foreign_routers: dict[bytes, ForeignRouter] = {}
        self.received = self.lost = 0
        self.ignored_vrid = 0
        self.pseudo_header: bool | None = None
        self.configure(config)

    def configure(self, config: VipFile) -> None:
        """Apply new settings and keep the known routers and counters."""
        self.config = config
        self.source = codec.pack(config.source)
        self.peers = frozenset(codec.pack(peer) for peer in config.peers)
        self.addresses = tuple(codec.pack(address) for address in config.addresses)
        self.keys = {key.id: bytes.fromhex(key.secret) for key in config.auth.keys}
        self.verifier.mode, self.verifier.keys = config.auth.mode, self.keys

    def next_advertisement(self, priority: int, offer: bool = False) -> tuple[Advertisement, bytes]:
        """Build the next advertisement and its trailer. The trailer is empty if the mode sends no authentication."""
        config = self.config
        interval = config.interval_ms + (OFFER_MARKER_MS if offer else 0)
        advertisement = Advertisement(config.version, config.vrid, priority, interval, self.addresses)
        key_id = config.auth.send_key_id
        if config.auth.mode not in ("permissive", "enforce") or key_id is None:
            return advertisement, b""
        return advertisement, auth.trailer(
            key_id, self.keys[key_id], self.sequence.next(time.time()), advertisement, self.source
        )

    def receive(self, packet: Packet, now: float) -> ReceivedAdvertisement | None:
        """Validate one packet. If it is rejected, count it by cause and return None."""
        if self.config.vrid != self.ignored_vrid > 0 and packet.payload[1:2] == bytes((self.ignored_vrid,)):
            return None
        try:
            decoded, offset = self._check(packet)
        except (CodecError, auth.AuthError) as error:
            self.rejected[error.cause] = self.rejected.get(error.cause, 0) + 1
            if (
                error.cause in ("vrid", "addresses", "auth-forged", "wrong-source")
                and len(self.foreign_routers) < _MAX_ROUTERS
            ):
                self.foreign_routers[packet.source] = ForeignRouter(
                    address=codec.text(packet.source), cause=error.cause, message=str(error)
                )
            return None
        advertisement = decoded.advertisement
        self.received += 1
        if advertisement.version == 3 and not packet.checksum_verified:
            self.pseudo_header = decoded.pseudo_header
        router = self._track(packet.source, advertisement, offset, now)
        offer = (
            advertisement.version == 3
            and not advertisement.priority
            and advertisement.interval_ms == router.interval_ms + OFFER_MARKER_MS
        )
        return ReceivedAdvertisement(packet.source, advertisement.priority, router.interval_ms / 1000, offer)

    def count_rejected(self, packets: Iterable[Packet], unread: int, now: float) -> None:
        """Count the packets that the BPF socket filter rejected, and the `unread` ones lost to a full buffer."""
        for packet in packets:
            self.receive(packet, now)
        if unread:
            self.rejected["overflow"] = self.rejected.get("overflow", 0) + unread

    def _check(self, packet: Packet) -> tuple[codec.Decoded, float | None]:
        if len(packet.payload) > 1 and packet.payload[1] not in self.config.vrids:
            raise CodecError("vrid", f"advertisement for another group (VRID {packet.payload[1]})")
        # keepalived sends IPv6 unicast with the host's default hop limit.
        if packet.ttl != 255 and not (self.peers and len(packet.source) == 16):
            raise CodecError("ttl", f"TTL is {packet.ttl}, expected 255: the packet was routed from another network")
        if packet.source == self.source:
            raise CodecError("own-source", "the source address is this host's own address")
        if self.peers and packet.source not in self.peers:
            raise CodecError("wrong-source", "the sender is not a configured peer")
        decoded = codec.decode(packet.payload, packet.source, packet.destination, verify=not packet.checksum_verified)
        advertisement = decoded.advertisement
        if advertisement.version != self.config.version:
            raise CodecError("version", f"VRRP version is {advertisement.version}, expected {self.config.version}")
        if advertisement.interval_ms == 0 or (
            advertisement.version == 2 and advertisement.interval_ms != self.config.interval_ms
        ):
            raise CodecError(
                "interval",
                f"advertisement interval is {advertisement.interval_ms} ms, expected {self.config.interval_ms} ms",
            )
        # One shared address is enough, because the routers' lists differ briefly while an address is being added.
        if not set(self.addresses) & set(advertisement.addresses):
            addresses = ", ".join(codec.text(address) for address in advertisement.addresses)
            raise CodecError("addresses", f"same VRID {advertisement.vrid} but different addresses: {addresses}")
        return decoded, self.verifier.check(decoded, packet.source, time.time())

    def _track(self, source: bytes, advertisement: Advertisement, offset: float | None, now: float) -> Router:
        router = self.routers.get(source)
        if router is None:
            if len(self.routers) >= _MAX_ROUTERS:
                del self.routers[min(self.routers, key=lambda address: self.routers[address].last_seen)]
            router = self.routers[source] = Router(now, advertisement.priority, advertisement.interval_ms)
        elif router.priority and advertisement.priority:
            missed = round((now - router.last_seen) * 1000 / router.interval_ms) - 1
            # A longer gap is not packet loss: another router was the master in the meantime.
            self.lost += missed if 0 < missed < 50 else 0
        if advertisement.priority:
            router.interval_ms = advertisement.interval_ms
        router.last_seen = now
        router.priority = advertisement.priority
        router.clock_offset = offset
        router.adverts += 1
        return router

    def peer_statuses(self, now: float) -> tuple[PeerStatus, ...]:
        return tuple(
            PeerStatus(
                address=codec.text(address),
                priority=router.priority,
                interval_ms=router.interval_ms,
                ago_s=round(now - router.last_seen, 3),
                adverts=router.adverts,
                clock_offset_s=None if router.clock_offset is None else round(router.clock_offset, 3),
            )
            for address, router in self.routers.items()
        )
