"""Validate the advertisements of one VRRP group, track its routers, and build this router's advertisements."""

import time
from collections.abc import Iterable

import msgspec
from kubefort.model.network.vip import ForeignRouter, PeerStatus, VipFile

from kubefort_agent.vip import auth, codec
from kubefort_agent.vip.codec import IPV6_SIZE, TTL, Advertisement, CodecError
from kubefort_agent.vip.sockets import Packet

_MAX_ROUTERS = 64
# A longer gap between two advertisements is not packet loss: another router was the master in the meantime.
_MAX_LOST_IN_A_ROW = 49
# The causes of a rejection that point to a router outside this group.
_FOREIGN_ROUTER_CAUSES = ("vrid", "addresses", "auth-forged", "wrong-source")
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
        self.received = 0
        self.lost = 0
        # The VRID of the Service addresses, whose advertisements are dropped without being counted.
        self.ignored_vrid: int | None = None
        # Whether the checksum of the last VRRPv3 advertisement over IPv4 included a pseudo-header.
        self.pseudo_header: bool | None = None
        self.configure(config)

    def configure(self, config: VipFile) -> None:
        """Apply new settings and keep the known routers and counters."""
        self.config = config
        self.source = codec.pack_address(config.source)
        self.peers = frozenset(codec.pack_address(peer) for peer in config.peers)
        self.addresses = tuple(codec.pack_address(address) for address in config.addresses)
        self.keys = {key.id: bytes.fromhex(key.secret) for key in config.auth.keys}
        self.verifier.mode = config.auth.mode
        self.verifier.keys = self.keys

    def next_advertisement(self, priority: int, *, offer: bool = False) -> tuple[Advertisement, bytes]:
        """Build the next advertisement and its trailer. The trailer is empty if the mode sends no authentication."""
        config = self.config
        interval_ms = config.interval_ms
        if offer:
            interval_ms += OFFER_MARKER_MS
        advertisement = Advertisement(config.version, config.vrid, priority, interval_ms, self.addresses)
        key_id = config.auth.signing_key_id
        if key_id is None:
            return advertisement, b""
        sequence_number = self.sequence.next(time.time())
        return advertisement, auth.trailer(key_id, self.keys[key_id], sequence_number, advertisement, self.source)

    def receive(self, packet: Packet, now: float) -> ReceivedAdvertisement | None:
        """Validate one packet. If it is rejected, count it by cause and return None."""
        vrid = codec.peek_vrid(packet.payload)
        # Skip the advertisements for Service addresses, which are not those of a foreign router.
        if vrid is not None and vrid == self.ignored_vrid and vrid != self.config.vrid:
            return None
        try:
            self._validate_headers(packet, vrid)
            decoded = codec.decode(
                packet.payload, packet.source, packet.destination, verify=not packet.checksum_verified
            )
            self._validate_advertisement(decoded.advertisement)
            clock_offset = self.verifier.check(decoded, packet.source, time.time())
        except (CodecError, auth.AuthError) as error:
            self._record_rejection(packet.source, error)
            return None

        advertisement = decoded.advertisement
        self.received += 1
        if advertisement.version == 3 and not packet.checksum_verified:
            # For the status: over IPv4, implementations differ in what the checksum covers.
            self.pseudo_header = decoded.pseudo_header
        router = self._update_router(packet.source, advertisement, clock_offset, now)
        # A master offers a handover with priority 0 and a marked interval. `router` still has its usual interval.
        is_offer = (
            advertisement.version == 3
            and advertisement.priority == 0
            and advertisement.interval_ms == router.interval_ms + OFFER_MARKER_MS
        )
        return ReceivedAdvertisement(packet.source, advertisement.priority, router.interval_ms / 1000, is_offer)

    def count_rejected(self, packets: Iterable[Packet], unread: int, now: float) -> None:
        """Count the packets that the BPF socket filter rejected, and the `unread` ones lost to a full buffer."""
        for packet in packets:
            self.receive(packet, now)
        if unread:
            self.rejected["overflow"] = self.rejected.get("overflow", 0) + unread

    def _validate_headers(self, packet: Packet, vrid: int | None) -> None:
        """Raise CodecError if the VRID, the TTL or the sender shows that the packet is not for this router."""
        if vrid is not None and vrid not in self.config.vrids:
            raise CodecError("vrid", f"advertisement for another group (VRID {vrid})")
        # keepalived sends IPv6 unicast with the host's default hop limit.
        is_ipv6_unicast = bool(self.peers) and len(packet.source) == IPV6_SIZE
        if packet.ttl != TTL and not is_ipv6_unicast:
            raise CodecError("ttl", f"TTL is {packet.ttl}, expected 255: the packet was routed from another network")
        if packet.source == self.source:
            raise CodecError("own-source", "the source address is this host's own address")
        if self.peers and packet.source not in self.peers:
            raise CodecError("wrong-source", "the sender is not a configured peer")

    def _validate_advertisement(self, advertisement: Advertisement) -> None:
        """Raise CodecError if the version, the interval or the addresses do not match this group."""
        if advertisement.version != self.config.version:
            raise CodecError("version", f"VRRP version is {advertisement.version}, expected {self.config.version}")
        # Version 2 requires the same interval on all routers. In version 3, the backups adopt that of the master.
        intervals_conflict = advertisement.version == 2 and advertisement.interval_ms != self.config.interval_ms
        if advertisement.interval_ms == 0 or intervals_conflict:
            raise CodecError(
                "interval",
                f"advertisement interval is {advertisement.interval_ms} ms, expected {self.config.interval_ms} ms",
            )
        # One shared address is enough, because the routers' lists differ briefly while an address is being added.
        if set(self.addresses).isdisjoint(advertisement.addresses):
            addresses = ", ".join(codec.format_address(address) for address in advertisement.addresses)
            raise CodecError("addresses", f"same VRID {advertisement.vrid} but different addresses: {addresses}")

    def _record_rejection(self, source: bytes, error: CodecError | auth.AuthError) -> None:
        self.rejected[error.cause] = self.rejected.get(error.cause, 0) + 1
        if error.cause in _FOREIGN_ROUTER_CAUSES and len(self.foreign_routers) < _MAX_ROUTERS:
            self.foreign_routers[source] = ForeignRouter(
                address=codec.format_address(source), cause=error.cause, message=str(error)
            )

    def _update_router(
        self, source: bytes, advertisement: Advertisement, clock_offset: float | None, now: float
    ) -> Router:
        """Record a valid advertisement in the state of its sender, and return that state."""
        router = self.routers.get(source)
        if router is None:
            if len(self.routers) >= _MAX_ROUTERS:
                longest_silent = min(self.routers, key=lambda address: self.routers[address].last_seen)
                del self.routers[longest_silent]
            router = Router(now, advertisement.priority, advertisement.interval_ms)
            self.routers[source] = router
        elif router.priority != 0 and advertisement.priority != 0:
            # The sender was the master and still is, so it has advertised once in each interval.
            missed = round((now - router.last_seen) * 1000 / router.interval_ms) - 1
            if 0 < missed <= _MAX_LOST_IN_A_ROW:
                self.lost += missed

        # At priority 0, the interval may include OFFER_MARKER_MS.
        if advertisement.priority != 0:
            router.interval_ms = advertisement.interval_ms
        router.last_seen = now
        router.priority = advertisement.priority
        router.clock_offset = clock_offset
        router.adverts += 1
        return router

    def peer_statuses(self, now: float) -> tuple[PeerStatus, ...]:
        return tuple(
            PeerStatus(
                address=codec.format_address(address),
                priority=router.priority,
                interval_ms=router.interval_ms,
                ago_s=round(now - router.last_seen, 3),
                adverts=router.adverts,
                clock_offset_s=None if router.clock_offset is None else round(router.clock_offset, 3),
            )
            for address, router in self.routers.items()
        )
