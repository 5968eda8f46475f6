"""Encode and decode VRRP advertisements: version 2 (RFC 3768) and version 3 (RFC 9568), over IPv4 and IPv6.

    v3:  version|type  vrid  priority  count | reserved|max advertise interval (cs)  checksum | addresses
    v2:  version|type  vrid  priority  count | auth type  interval (s)               checksum | addresses | 8 bytes

Both versions may be followed by the 28-byte trailer from auth.py. This module does no I/O and raises only CodecError.
"""

from __future__ import annotations

import socket
import struct

import msgspec

PROTOCOL = 112
ADVERTISEMENT = 1
TRAILER_SIZE = 28
_HEAD = struct.Struct("!BBBBHH")
_V2_AUTH_SIZE = 8


class CodecError(Exception):
    """A packet is not a valid advertisement. `cause` labels the counter: length, type, version, checksum."""

    def __init__(self, cause: str, message: str) -> None:
        super().__init__(message)
        self.cause = cause


class Advertisement(msgspec.Struct, frozen=True):
    """One VRRP advertisement.

    `addresses` are packed (4 or 16 bytes each) and in wire order. `interval_ms` is the master's advertisement interval.
    `auth_type` and `auth_data` exist only in version 2. RFC 3768 made them obsolete but kept them in the packet.
    """

    version: int
    vrid: int
    priority: int
    interval_ms: int
    addresses: tuple[bytes, ...]
    auth_type: int = 0
    auth_data: bytes = bytes(_V2_AUTH_SIZE)


class Decoded(msgspec.Struct, frozen=True):
    """A decoded packet. `trailer` is 28 bytes or empty. `pseudo_header` is true if the checksum included one."""

    advertisement: Advertisement
    trailer: bytes
    pseudo_header: bool


def checksum(data: bytes) -> int:
    """Compute the Internet checksum (RFC 1071)."""
    if len(data) % 2:
        data += b"\0"
    # 2**16 is 1 modulo 65535, so the remainder of the data as one integer equals its one's complement sum.
    total = int.from_bytes(data, "big")
    folded = total % 0xFFFF
    if folded == 0 and total:
        folded = 0xFFFF
    return ~folded & 0xFFFF


def message(advertisement: Advertisement) -> bytes:
    """Encode the advertisement with a zero checksum and no trailer. The HMAC covers these bytes."""
    if advertisement.version == 2:
        middle = (advertisement.auth_type << 8) | (advertisement.interval_ms // 1000)
        tail = advertisement.auth_data
    else:
        middle = advertisement.interval_ms // 10
        tail = b""
    first = (advertisement.version << 4) | ADVERTISEMENT
    head = _HEAD.pack(first, advertisement.vrid, advertisement.priority, len(advertisement.addresses), middle, 0)
    return head + b"".join(advertisement.addresses) + tail


def encode(
    advertisement: Advertisement, source: bytes, destination: bytes, trailer: bytes = b"", pseudo_header: bool = True
) -> bytes:
    """Encode the IP payload of an advertisement. `source` and `destination` are packed addresses.

    The checksum covers the trailer over IPv6, but not over IPv4. Version 2 never includes a pseudo-header in the
    checksum. Set `pseudo_header` to False to omit it from version 3 over IPv4 too.
    """
    body = message(advertisement)
    value = _sum(advertisement.version, body, trailer, source, destination, pseudo_header)
    return body[:6] + value.to_bytes(2, "big") + body[8:] + trailer


def decode(data: bytes, source: bytes, destination: bytes, verify: bool = True) -> Decoded:
    """Parse and validate an IP payload. Set `verify` to False if the kernel has verified the checksum (IPv6)."""
    if len(data) < _HEAD.size:
        raise CodecError("length", f"packet is too short: {len(data)} bytes, expected at least {_HEAD.size}")
    first, vrid, priority, count, middle, _ = _HEAD.unpack_from(data)
    version = first >> 4
    if version not in (2, 3):
        raise CodecError("version", f"unknown VRRP version {version}")
    if first & 15 != ADVERTISEMENT:
        raise CodecError("type", f"unknown VRRP packet type {first & 15}")
    if version == 2 and len(source) != 4:
        raise CodecError("version", "VRRP version 2 does not support IPv6")
    size = len(source)
    end = _HEAD.size + count * size + (_V2_AUTH_SIZE if version == 2 else 0)
    if len(data) not in (end, end + TRAILER_SIZE):
        raise CodecError(
            "length", f"got {len(data)} bytes, expected {end} or {end + TRAILER_SIZE} for {count} addresses"
        )
    addresses = tuple(data[at : at + size] for at in range(_HEAD.size, _HEAD.size + count * size, size))
    if version == 2:
        auth_data = data[end - _V2_AUTH_SIZE : end]
        advertisement = Advertisement(2, vrid, priority, (middle & 0xFF) * 1000, addresses, middle >> 8, auth_data)
    else:
        advertisement = Advertisement(3, vrid, priority, (middle & 0x0FFF) * 10, addresses)
    trailer = data[end:]
    pseudo_header = version == 3
    if verify:
        pseudo_header = _verify(version, data[:end], trailer, source, destination)
    return Decoded(advertisement, trailer, pseudo_header)


def _verify(version: int, data: bytes, trailer: bytes, source: bytes, destination: bytes) -> bool:
    """Return whether the checksum includes the pseudo-header. Raises CodecError if it is invalid in both forms."""
    given = int.from_bytes(data[6:8], "big")
    body = data[:6] + b"\0\0" + data[8:]
    for pseudo_header in (True, False) if version == 3 else (False,):
        # In one's complement, 0xFFFF equals 0. _sum never returns 0xFFFF, because an advertisement is never all zeros.
        if given % 0xFFFF == _sum(version, body, trailer, source, destination, pseudo_header):
            return pseudo_header
    raise CodecError("checksum", f"invalid checksum {given:#06x}")


def _sum(version: int, body: bytes, trailer: bytes, source: bytes, destination: bytes, pseudo_header: bool) -> int:
    if len(source) == 16:
        covered = body + trailer
        head = source + destination + struct.pack("!IHBB", len(covered), 0, 0, PROTOCOL)
        return checksum(head + covered)
    if version == 3 and pseudo_header:
        return checksum(source + destination + struct.pack("!BBH", 0, PROTOCOL, len(body)) + body)
    return checksum(body)


def pack(address: str) -> bytes:
    """Convert an IP address to 4 or 16 bytes, ignoring any prefix length."""
    host = address.partition("/")[0]
    return socket.inet_pton(socket.AF_INET6 if ":" in host else socket.AF_INET, host)


def text(address: bytes) -> str:
    """Format a packed IP address (4 or 16 bytes) as text."""
    return socket.inet_ntop(socket.AF_INET if len(address) == 4 else socket.AF_INET6, address)
