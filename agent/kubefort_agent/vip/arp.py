"""Announce the VIP to neighbours, and detect whether another host already uses it.

IPv4 uses gratuitous ARP (RFC 5227). IPv6 uses unsolicited neighbour advertisements (RFC 4861 section 7.2.6).
"""

import contextlib
import math
import socket
import struct
from collections.abc import Sequence
from typing import NamedTuple

from kubefort_agent.vip import bpf_filter
from kubefort_agent.vip.codec import IPV4_SIZE, IPV6_SIZE, checksum, format_address

ETHERTYPE_ARP = 0x0806
ETHERTYPE_IPV6 = 0x86DD
MAC_SIZE = 6
_FIRST_REPEAT_S = 0.02
_READ_BATCH = 64

# The fields of an Ethernet frame.
SOURCE_MAC = slice(6, 12)
_ETHERTYPE = slice(12, 14)
_ARP_TYPE_BYTES = ETHERTYPE_ARP.to_bytes(2, "big")
_IPV6_TYPE_BYTES = ETHERTYPE_IPV6.to_bytes(2, "big")
_BROADCAST_MAC = b"\xff" * MAC_SIZE
_UNKNOWN_MAC = bytes(MAC_SIZE)

# The fields of an ARP frame.
_ARP_FORMAT = slice(14, 20)
_ARP_OPERATION = slice(20, 22)
_ARP_SENDER_MAC = slice(22, 28)
_ARP_SENDER_ADDRESS = slice(28, 32)
_ARP_TARGET_ADDRESS = slice(38, 42)
_ARP_FRAME_SIZE = 42
# Hardware type Ethernet, protocol type IPv4, and the sizes of their addresses.
_ETHERNET_AND_IPV4 = struct.pack("!HHBB", 1, 0x0800, MAC_SIZE, IPV4_SIZE)
_ARP_REQUEST = 1
_ARP_REPLY = 2
_UNSPECIFIED_IPV4 = bytes(IPV4_SIZE)

# The fields of a neighbour discovery frame.
_IPV6_NEXT_HEADER = 20
_IPV6_HOP_LIMIT = 21
_IPV6_SOURCE = slice(22, 38)
_ICMPV6_TYPE = 54
_NEIGHBOUR_TARGET_ADDRESS = slice(62, 78)
_NEIGHBOUR_FRAME_SIZE = 78
_NEIGHBOUR_HOP_LIMIT = 255
_NEIGHBOUR_SOLICITATION = 135
_NEIGHBOUR_ADVERTISEMENT = 136
_OVERRIDE_FLAG = 0x20000000
_SOLICITED_FLAG = 0x40000000
# The type and the length of the option "target link-layer address".
_TARGET_MAC_OPTION = b"\x02\x01"
_UNSPECIFIED_IPV6 = bytes(IPV6_SIZE)
_ALL_NODES = bytes.fromhex("ff020000000000000000000000000001")
_ALL_NODES_MAC = bytes.fromhex("333300000001")
# The last three bytes of an address complete these.
_SOLICITED_NODE_PREFIX = bytes.fromhex("ff0200000000000000000001ff")
_SOLICITED_NODE_MAC_PREFIX = bytes.fromhex("3333ff")


class AddressClaim(NamedTuple):
    """A frame's statement that the machine with this MAC address uses this packed IP address."""

    mac: bytes
    address: bytes


def gratuitous(mac: bytes, address: bytes) -> list[bytes]:
    """Build the Ethernet frames that map the packed `address` to `mac`.

    Returns an ARP request and an ARP reply for IPv4, or one neighbour advertisement for IPv6.
    """
    if len(address) == IPV6_SIZE:
        return [_neighbour_advertisement(mac, address)]
    return [
        arp(_ARP_REQUEST, mac, sender=address, target_mac=_UNKNOWN_MAC, target=address),
        arp(_ARP_REPLY, mac, sender=address, target_mac=_BROADCAST_MAC, target=address),
    ]


def arp(operation: int, mac: bytes, sender: bytes, target_mac: bytes, target: bytes) -> bytes:
    """Build a broadcast ARP frame. `operation` is 1 for a request and 2 for a reply."""
    body = _ETHERNET_AND_IPV4 + operation.to_bytes(2, "big") + mac + sender + target_mac + target
    return _BROADCAST_MAC + mac + _ARP_TYPE_BYTES + body


def probe(mac: bytes, address: bytes) -> bytes:
    """Build the frame that asks whether any host uses the packed address, without changing a neighbour's cache."""
    if len(address) == IPV4_SIZE:
        return arp(_ARP_REQUEST, mac, sender=_UNSPECIFIED_IPV4, target_mac=_UNKNOWN_MAC, target=address)
    return solicitation(mac, address)


def parse_question(frame: bytes) -> bytes | None:
    """Return the packed address that an ARP request or a neighbour solicitation asks for, or None for other frames."""
    if _is_neighbour_discovery(frame, _NEIGHBOUR_SOLICITATION) and frame[_IPV6_HOP_LIMIT] == _NEIGHBOUR_HOP_LIMIT:
        return frame[_NEIGHBOUR_TARGET_ADDRESS]
    if _is_arp(frame) and int.from_bytes(frame[_ARP_OPERATION], "big") == _ARP_REQUEST:
        return frame[_ARP_TARGET_ADDRESS]
    return None


def parse_claim(frame: bytes) -> AddressClaim | None:
    """Return the mapping in an ARP frame or a neighbour advertisement, or None for an ARP probe and other frames."""
    if _is_neighbour_discovery(frame, _NEIGHBOUR_ADVERTISEMENT):
        return AddressClaim(frame[SOURCE_MAC], frame[_NEIGHBOUR_TARGET_ADDRESS])
    if _is_arp(frame) and frame[_ARP_SENDER_ADDRESS] != _UNSPECIFIED_IPV4:
        return AddressClaim(frame[_ARP_SENDER_MAC], frame[_ARP_SENDER_ADDRESS])
    return None


def _is_arp(frame: bytes) -> bool:
    return (
        len(frame) >= _ARP_FRAME_SIZE
        and frame[_ETHERTYPE] == _ARP_TYPE_BYTES
        and frame[_ARP_FORMAT] == _ETHERNET_AND_IPV4
    )


def _is_neighbour_discovery(frame: bytes, icmp_type: int) -> bool:
    return (
        len(frame) >= _NEIGHBOUR_FRAME_SIZE
        and frame[_ETHERTYPE] == _IPV6_TYPE_BYTES
        and frame[_IPV6_NEXT_HEADER] == socket.IPPROTO_ICMPV6
        and frame[_ICMPV6_TYPE] == icmp_type
    )


def answer(mac: bytes, question: bytes) -> bytes:
    """Build the reply to a frame that `parse_question` accepts."""
    if _is_arp(question):
        asker_mac = question[_ARP_SENDER_MAC]
        broadcast_reply = arp(
            _ARP_REPLY,
            mac,
            sender=question[_ARP_TARGET_ADDRESS],
            target_mac=asker_mac,
            target=question[_ARP_SENDER_ADDRESS],
        )
        # Replace the destination, which is the first field of the frame.
        return asker_mac + broadcast_reply[MAC_SIZE:]

    address = question[_NEIGHBOUR_TARGET_ADDRESS]
    asker = question[_IPV6_SOURCE]
    if asker == _UNSPECIFIED_IPV6:
        # Duplicate address detection has no source address, so the reply goes to all nodes.
        return _neighbour_advertisement(mac, address)
    return _neighbour_advertisement(mac, address, to_mac=question[SOURCE_MAC], to=asker)


def _neighbour_advertisement(
    mac: bytes, address: bytes, to_mac: bytes = _ALL_NODES_MAC, to: bytes = _ALL_NODES
) -> bytes:
    flags = _OVERRIDE_FLAG
    if to != _ALL_NODES:
        flags |= _SOLICITED_FLAG
    body = struct.pack("!BBHI", _NEIGHBOUR_ADVERTISEMENT, 0, 0, flags) + address + _TARGET_MAC_OPTION + mac
    return _icmpv6_frame(body, source_mac=mac, source=address, destination_mac=to_mac, destination=to)


def solicited_node(address: bytes) -> bytes:
    """Return the multicast group to which solicitations for the packed address are sent."""
    return _SOLICITED_NODE_PREFIX + address[-3:]


def solicitation(mac: bytes, address: bytes) -> bytes:
    """Build the neighbour solicitation that duplicate address detection sends for a packed address (RFC 4862 5.4.2)."""
    body = struct.pack("!BBHI", _NEIGHBOUR_SOLICITATION, 0, 0, 0) + address
    return _icmpv6_frame(
        body,
        source_mac=mac,
        source=_UNSPECIFIED_IPV6,
        destination_mac=_SOLICITED_NODE_MAC_PREFIX + address[-3:],
        destination=solicited_node(address),
    )


def _icmpv6_frame(
    body: bytes, *, source_mac: bytes, source: bytes, destination_mac: bytes, destination: bytes
) -> bytes:
    """Fill in the checksum of an ICMPv6 message (bytes 2 and 3), and add the IPv6 and Ethernet headers."""
    pseudo_header = source + destination + struct.pack("!II", len(body), socket.IPPROTO_ICMPV6)
    body = body[:2] + checksum(pseudo_header + body).to_bytes(2, "big") + body[4:]
    version_field = 6 << 28
    ip_header = struct.pack("!IHBB", version_field, len(body), socket.IPPROTO_ICMPV6, _NEIGHBOUR_HOP_LIMIT)
    return destination_mac + source_mac + _IPV6_TYPE_BYTES + ip_header + source + destination + body


class ArpAnnouncer:
    """Announces addresses on one interface.

    Sends one announcement immediately, then `repeats` more at `interval_s`, then one every `refresh_s` (0: never).
    """

    def __init__(self, interface: str, mac: bytes, *, repeats: int, interval_s: float, refresh_s: float) -> None:
        self._mac = mac
        self._repeats = repeats
        self._interval_s = interval_s
        self._refresh_s = refresh_s
        self._repeats_left = 0
        self.deadline: float | None = None
        self._frames: list[bytes] = []
        self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_CLOEXEC, 0)
        self._socket.setblocking(False)  # noqa: FBT003
        self._socket.bind((interface, 0))

    def close(self) -> None:
        self._socket.close()

    def start(self, now: float, addresses: list[bytes]) -> None:
        """Send the first announcement for the packed addresses, and schedule the repeats."""
        self._frames = []
        # Only an Ethernet interface has neighbours to tell.
        if len(self._mac) == MAC_SIZE:
            for address in addresses:
                self._frames += gratuitous(self._mac, address)
        self._repeats_left = self._repeats
        # Send the first repeat early: the previous master may have answered for the address at the same moment.
        self._announce(now, max_delay_s=_FIRST_REPEAT_S)

    def stop(self) -> None:
        self.deadline = None

    def timer(self, now: float) -> None:
        if self.deadline is not None and now >= self.deadline:
            self._announce(now)

    def _announce(self, now: float, max_delay_s: float = math.inf) -> None:
        """Send the frames, and schedule the next announcement, if there is one, within `max_delay_s`."""
        for frame in self._frames:
            with contextlib.suppress(OSError):
                self._socket.send(frame)
        if self._repeats_left > 0:
            self._repeats_left -= 1
            self.deadline = now + min(self._interval_s, max_delay_s)
        elif self._refresh_s:
            self.deadline = now + min(self._refresh_s, max_delay_s)
        else:
            self.deadline = None


class ConflictDetector:
    """Detects whether another host uses one of the addresses (all IPv4: RFC 5227, or all IPv6: RFC 4862).

    Call `read` when `fileno` is readable. `conflict` then describes the conflict, or is None if there is none.
    """

    def __init__(self, interface: str, mac: bytes, addresses: Sequence[bytes]) -> None:
        self._mac = mac
        self._addresses = addresses
        self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_CLOEXEC, 0)
        self._socket.setblocking(False)  # noqa: FBT003
        if addresses and len(addresses[0]) == IPV6_SIZE:
            bpf_filter.attach(self._socket, bpf_filter.icmpv6(_NEIGHBOUR_ADVERTISEMENT))
            self._socket.bind((interface, ETHERTYPE_IPV6))
        else:
            self._socket.bind((interface, ETHERTYPE_ARP))
        self.conflict: str | None = None

    def fileno(self) -> int:
        return self._socket.fileno()

    def close(self) -> None:
        self._socket.close()

    def probe(self) -> None:
        """Clear `conflict` and send a probe for each address."""
        self.conflict = None
        for address in self._addresses:
            with contextlib.suppress(OSError):
                self._socket.send(probe(self._mac, address))

    def read(self) -> None:
        """Process the received frames. Their number is limited, so that a flood cannot stall the event loop."""
        for _ in range(_READ_BATCH):
            try:
                claim = parse_claim(self._socket.recv(256))
            except OSError:
                return
            if claim is not None and claim.mac != self._mac and claim.address in self._addresses:
                self.conflict = f"{format_address(claim.address)} is in use by {claim.mac.hex(':')}"
