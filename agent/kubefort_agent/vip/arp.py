"""Announce the VIP to neighbours, and detect whether another host already uses it.

IPv4 uses gratuitous ARP (RFC 5227). IPv6 uses unsolicited neighbour advertisements (RFC 4861 section 7.2.6).
"""

from __future__ import annotations

import contextlib
import socket
import struct
from collections.abc import Sequence

from kubefort_agent.vip import bpf_filter
from kubefort_agent.vip.codec import checksum, text

_ETH_ARP = 0x0806
_ETH_IPV6 = 0x86DD
_FIRST_REPEAT_S = 0.02
_BROADCAST = b"\xff" * 6
_ALL_NODES = bytes.fromhex("ff020000000000000000000000000001")
_ALL_NODES_MAC = bytes.fromhex("333300000001")
_ICMPV6 = 58
_NEIGHBOUR_SOLICITATION = 135
_NEIGHBOUR_ADVERTISEMENT = 136
_OVERRIDE = 0x20000000
_SOLICITED = 0x40000000
_SOLICITED_NODE = bytes.fromhex("ff0200000000000000000001ff")


def gratuitous(mac: bytes, address: bytes) -> list[bytes]:
    """Build the Ethernet frames that map the packed `address` to `mac`.

    Returns an ARP request and an ARP reply for IPv4, or one neighbour advertisement for IPv6.
    """
    if len(address) == 16:
        return [_advertisement(mac, address)]
    return [arp(1, mac, address, bytes(6), address), arp(2, mac, address, _BROADCAST, address)]


def arp(operation: int, mac: bytes, sender: bytes, target_mac: bytes, target: bytes) -> bytes:
    """Build a broadcast ARP frame. `operation` is 1 for a request and 2 for a reply."""
    body = struct.pack("!HHBBH", 1, 0x0800, 6, 4, operation) + mac + sender + target_mac + target
    return _BROADCAST + mac + _ETH_ARP.to_bytes(2, "big") + body


def probe(mac: bytes, address: bytes) -> bytes:
    """Build the frame that asks whether any host uses the packed address, without changing a neighbour's cache."""
    return arp(1, mac, bytes(4), bytes(6), address) if len(address) == 4 else solicitation(mac, address)


def parse_question(frame: bytes) -> bytes:
    """Return the packed address that an ARP request or a neighbour solicitation asks for, or b"" for other frames."""
    if frame[12:14] == b"\x86\xdd":
        valid = len(frame) >= 78 and (frame[20], frame[21], frame[54]) == (_ICMPV6, 255, _NEIGHBOUR_SOLICITATION)
        return frame[62:78] if valid else b""
    return frame[38:42] if len(frame) >= 42 and frame[12:22] == b"\x08\x06\x00\x01\x08\x00\x06\x04\x00\x01" else b""


def answer(mac: bytes, question: bytes) -> bytes:
    """Build the reply to a frame that `parse_question` accepts."""
    address = parse_question(question)
    if len(address) == 4:
        return question[22:28] + arp(2, mac, address, question[22:28], question[28:32])[6:]
    asker = question[22:38]
    return _advertisement(mac, address, question[6:12], asker) if any(asker) else _advertisement(mac, address)


def _advertisement(mac: bytes, address: bytes, to_mac: bytes = _ALL_NODES_MAC, to: bytes = _ALL_NODES) -> bytes:
    flags = _OVERRIDE if to == _ALL_NODES else _OVERRIDE | _SOLICITED
    body = struct.pack("!BBHI", _NEIGHBOUR_ADVERTISEMENT, 0, 0, flags) + address + b"\x02\x01" + mac
    return _icmpv6(mac, address, to_mac, to, body)


def solicited_node(address: bytes) -> bytes:
    """Return the multicast group to which solicitations for the packed address are sent."""
    return _SOLICITED_NODE + address[13:]


def solicitation(mac: bytes, address: bytes) -> bytes:
    """Build the neighbour solicitation that duplicate address detection sends for a packed address (RFC 4862 5.4.2)."""
    body = struct.pack("!BBHI", _NEIGHBOUR_SOLICITATION, 0, 0, 0) + address
    return _icmpv6(mac, bytes(16), b"\x33\x33\xff" + address[13:], solicited_node(address), body)


def _icmpv6(mac: bytes, source: bytes, target_mac: bytes, target: bytes, body: bytes) -> bytes:
    pseudo = source + target + struct.pack("!II", len(body), _ICMPV6)
    body = body[:2] + checksum(pseudo + body).to_bytes(2, "big") + body[4:]
    header = struct.pack("!IHBB", 6 << 28, len(body), _ICMPV6, 255) + source + target
    return target_mac + mac + _ETH_IPV6.to_bytes(2, "big") + header + body


class ArpAnnouncer:
    """Announces addresses on one interface.

    Sends one announcement immediately, then `repeat` more at `interval` seconds, then one every `refresh` seconds.
    """

    def __init__(self, interface: str, mac: bytes, repeat: int, interval: float, refresh: float) -> None:
        self._mac = mac
        self._repeat = repeat
        self._interval = interval
        self._refresh = refresh
        self._repeats_left = 0
        self.deadline: float | None = None
        self._frames: list[bytes] = []
        self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_CLOEXEC, 0)
        self._socket.setblocking(False)
        self._socket.bind((interface, 0))

    def close(self) -> None:
        self._socket.close()

    def start(self, now: float, addresses: list[bytes]) -> bool:
        """Send the first announcement and schedule the repeats. Return False if a frame could not be sent."""
        self._frames = [frame for address in addresses for frame in gratuitous(self._mac, address)]
        self._repeats_left = self._repeat
        return self._send(now)

    def stop(self) -> None:
        self.deadline = None

    def timer(self, now: float) -> None:
        if self.deadline is not None and now >= self.deadline:
            self._send(now)

    def _send(self, now: float) -> bool:
        sent = True
        for frame in self._frames if len(self._mac) == 6 else []:
            try:
                self._socket.send(frame)
            except OSError:
                sent = False
        self._repeats_left -= 1
        delay = self._interval if self._repeats_left >= 0 else self._refresh
        if self._repeats_left == self._repeat - 1:
            # Send the first repeat early: the previous master may have answered for the address at the same moment.
            delay = min(delay, _FIRST_REPEAT_S)
        self.deadline = now + delay if delay else None
        return sent


class ConflictDetector:
    """Detects whether another host uses one of the addresses (all IPv4: RFC 5227, or all IPv6: RFC 4862).

    Call `read` when `fileno` is readable. `conflict` then describes the conflict, or is empty if there is none.
    """

    def __init__(self, interface: str, mac: bytes, addresses: Sequence[bytes]) -> None:
        self._mac = mac
        self._addresses = addresses
        kind = _ETH_IPV6 if addresses and len(addresses[0]) == 16 else _ETH_ARP
        self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_CLOEXEC, 0)
        self._socket.setblocking(False)
        if kind == _ETH_IPV6:
            bpf_filter.attach(self._socket, bpf_filter.icmpv6(_NEIGHBOUR_ADVERTISEMENT))
        self._socket.bind((interface, kind))
        self.conflict = ""

    def fileno(self) -> int:
        return self._socket.fileno()

    def close(self) -> None:
        self._socket.close()

    def probe(self) -> None:
        """Clear `conflict` and send a probe for each address."""
        self.conflict = ""
        for address in self._addresses:
            with contextlib.suppress(OSError):
                self._socket.send(probe(self._mac, address))

    def read(self) -> None:
        """Process the received frames. Read at most 64, so that a flood cannot stall the event loop."""
        for _ in range(64):
            try:
                claimed = parse_claim(self._socket.recv(256))
            except OSError:
                return
            if claimed and claimed[0] != self._mac and claimed[1] in self._addresses:
                self.conflict = f"{text(claimed[1])} is in use by {claimed[0].hex(':')}"


def parse_claim(frame: bytes) -> tuple[bytes, bytes] | None:
    """Return the (MAC, IP address) mapping in an ARP or neighbour advertisement frame, or None for other frames."""
    if frame[12:14] == b"\x86\xdd" and len(frame) >= 78 and (frame[20], frame[54]) == (58, _NEIGHBOUR_ADVERTISEMENT):
        return frame[6:12], frame[62:78]
    if len(frame) < 42 or frame[12:20] != b"\x08\x06\x00\x01\x08\x00\x06\x04":
        return None
    mac = frame[22:28]
    address = frame[28:32]
    return (mac, address) if address != bytes(4) else None
