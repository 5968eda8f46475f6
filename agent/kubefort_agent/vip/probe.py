"""Check before the first use of a VIP whether another host uses it, and which VRRP routers are on the network."""

from __future__ import annotations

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


def probe(config: VipFile, seconds: float) -> VipProbe:
    """Listen for VRRP routers and probe the addresses. Blocks for `seconds`. Raises Unavailable or InvalidInput."""
    link = _link(config.interface)
    vrrp = _link(config.vrrp_interface or config.interface)
    addresses = [codec.pack(address) for address in config.addresses]
    speakers: dict[tuple[bytes, int], ObservedRouter] = {}
    try:
        sockets = VrrpSockets(vrrp.name, vrrp.index, codec.pack(config.source))
        detector = ConflictDetector(link.name, link.mac, addresses)
    except OSError as error:
        raise Unavailable(f"cannot listen on {config.interface}: {error.strerror}") from error
    in_use = ""
    end = time.monotonic() + seconds
    try:
        while (left := end - time.monotonic()) > 0:
            if not in_use:
                detector.probe()
            pause = min(left, _PROBE_INTERVAL_S)
            until = time.monotonic() + pause
            while (rest := until - time.monotonic()) > 0:
                select.select([sockets.fileno(), detector.fileno()], [], [], rest)
                detector.read()
                in_use = in_use or detector.conflict
                for packet in sockets.receive(64):
                    speaker = _speaker(packet)
                    if speaker is not None and len(speakers) < 64:
                        speakers[packet.source, speaker.vrid] = speaker
    finally:
        sockets.close()
        detector.close()
    return VipProbe(speakers=tuple(speakers.values()), in_use=in_use)


def _link(name: str) -> NetworkLink:
    kernel = Kernel()
    try:
        link = kernel.link(name)
    finally:
        kernel.close()
    if link is None:
        raise InvalidInput(f"interface {name} does not exist", "Run `ip -br link` to list the interfaces.")
    return link


def _speaker(packet: Packet) -> ObservedRouter | None:
    try:
        decoded = codec.decode(packet.payload, packet.source, packet.destination, verify=not packet.checksum_verified)
    except CodecError:
        return None
    advertisement = decoded.advertisement
    return ObservedRouter(
        address=codec.text(packet.source),
        vrid=advertisement.vrid,
        version=advertisement.version,
        priority=advertisement.priority,
        interval_ms=advertisement.interval_ms,
        addresses=tuple(codec.text(address) for address in advertisement.addresses),
        authenticated=bool(decoded.trailer),
    )
