"""Check before the first use of a VIP whether another host uses it, and which VRRP routers are on the network."""

import select
import time

from kubefort.errors import InvalidInput, Unavailable
from kubefort.model.network.vip import ObservedRouter, VipFile, VipProbe

from kubefort_agent.vip import codec
from kubefort_agent.vip.arp import ConflictDetector
from kubefort_agent.vip.codec import CodecError
from kubefort_agent.vip.netlink import Kernel, NetworkLink
from kubefort_agent.vip.sockets import Packet, VrrpSockets

# Long enough for three advertisements at the common interval of one second.
PROBE_DURATION_S = 3.2
_PROBE_INTERVAL_S = 0.5
_PACKET_BATCH = 64
_MAX_ROUTERS = 64


def probe(config: VipFile, seconds: float) -> VipProbe:
    """Listen for VRRP routers and probe the addresses. Blocks for `seconds`. Raises Unavailable or InvalidInput."""
    vip_link = _require_link(config.interface)
    vrrp_link = _require_link(config.vrrp_interface or config.interface)
    addresses = [codec.pack_address(address) for address in config.addresses]
    try:
        sockets = VrrpSockets(vrrp_link.name, vrrp_link.index, codec.pack_address(config.source))
        detector = ConflictDetector(vip_link.name, vip_link.mac, addresses)
    except OSError as error:
        raise Unavailable(f"cannot listen on {config.interface}: {error.strerror}") from error
    try:
        return _listen(sockets, detector, seconds)
    finally:
        sockets.close()
        detector.close()


def _listen(sockets: VrrpSockets, detector: ConflictDetector, seconds: float) -> VipProbe:
    """Collect advertisements for `seconds`. Meanwhile, probe the addresses again and again until a host answers."""
    # By source address and VRID.
    routers: dict[tuple[bytes, int], ObservedRouter] = {}
    first_conflict: str | None = None
    end_at = time.monotonic() + seconds
    probe_at = time.monotonic()
    while (now := time.monotonic()) < end_at:
        if now >= probe_at:
            probe_at = now + _PROBE_INTERVAL_S
            if first_conflict is None:
                detector.probe()
        select.select([sockets.fileno(), detector.fileno()], [], [], min(probe_at, end_at) - now)

        detector.read()
        if first_conflict is None:
            first_conflict = detector.conflict
        for packet in sockets.receive(_PACKET_BATCH):
            router = _parse_router(packet)
            if router is not None and len(routers) < _MAX_ROUTERS:
                routers[packet.source, router.vrid] = router
    return VipProbe(speakers=tuple(routers.values()), in_use=first_conflict or "")


def _require_link(name: str) -> NetworkLink:
    kernel = Kernel()
    try:
        link = kernel.link(name)
    finally:
        kernel.close()
    if link is None:
        raise InvalidInput(f"interface {name} does not exist", "Run `ip -br link` to list the interfaces.")
    return link


def _parse_router(packet: Packet) -> ObservedRouter | None:
    """Describe the sender of a packet, or return None if the packet is not a valid advertisement."""
    try:
        decoded = codec.decode(packet.payload, packet.source, packet.destination, verify=not packet.checksum_verified)
    except CodecError:
        return None
    advertisement = decoded.advertisement
    return ObservedRouter(
        address=codec.format_address(packet.source),
        vrid=advertisement.vrid,
        version=advertisement.version,
        priority=advertisement.priority,
        interval_ms=advertisement.interval_ms,
        addresses=tuple(codec.format_address(address) for address in advertisement.addresses),
        authenticated=bool(decoded.trailer),
    )
