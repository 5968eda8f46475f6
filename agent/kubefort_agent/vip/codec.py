"""Encode and decode VRRP advertisements: version 2 (RFC 3768) and version 3 (RFC 9568), over IPv4 and IPv6.

    v3:  version|type  vrid  priority  count | reserved|max advertise interval (cs)  checksum | addresses
    v2:  version|type  vrid  priority  count | auth type  interval (s)               checksum | addresses | 8 bytes

Both versions may be followed by the 28-byte trailer from auth.py. This module does no I/O and raises only CodecError.
"""

import socket
import struct
from typing import Any

import msgspec

PROTOCOL = 112
ADVERTISEMENT = 1
# A receiver that sees this TTL knows that the packet has passed no router.
TTL = 255
TRAILER_SIZE = 28
# The sizes of packed addresses.
IPV4_SIZE = 4
IPV6_SIZE = 16
_HEADER = struct.Struct("!BBBBHH")
_CHECKSUM_START = 6
_CHECKSUM_END = 8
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
    # The 16 bits before the checksum have the interval: in seconds for version 2, and in centiseconds for version 3.
    if advertisement.version == 2:
        interval_field = (advertisement.auth_type << 8) | (advertisement.interval_ms // 1000)
        auth_data = advertisement.auth_data
    else:
        interval_field = advertisement.interval_ms // 10
        auth_data = b""
    version_and_type = (advertisement.version << 4) | ADVERTISEMENT
    count = len(advertisement.addresses)
    header = _HEADER.pack(version_and_type, advertisement.vrid, advertisement.priority, count, interval_field, 0)
    return header + b"".join(advertisement.addresses) + auth_data


def encode(
    advertisement: Advertisement, source: bytes, destination: bytes, trailer: bytes = b"", *, pseudo_header: bool = True
) -> bytes:
    """Encode the IP payload of an advertisement. `source` and `destination` are packed addresses.

    The checksum covers the trailer over IPv6, but not over IPv4. Version 2 never includes a pseudo-header in the
    checksum. Set `pseudo_header` to False to omit it from version 3 over IPv4 too.
    """
    body = message(advertisement)
    pseudo_header = pseudo_header and advertisement.version == 3
    value = _packet_checksum(body, trailer, source, destination, ipv4_pseudo_header=pseudo_header)
    return body[:_CHECKSUM_START] + value.to_bytes(2, "big") + body[_CHECKSUM_END:] + trailer


def peek_vrid(data: bytes) -> int | None:
    """Return the VRID in an IP payload without validating it, or None if the payload is too short."""
    return data[1] if len(data) > 1 else None


def decode(data: bytes, source: bytes, destination: bytes, *, verify: bool = True) -> Decoded:
    """Parse and validate an IP payload. Set `verify` to False if the kernel has verified the checksum (IPv6)."""
    if len(data) < _HEADER.size:
        raise CodecError("length", f"packet is too short: {len(data)} bytes, expected at least {_HEADER.size}")
    version_and_type, vrid, priority, count, interval_field, _checksum = _HEADER.unpack_from(data)
    version = version_and_type >> 4
    packet_type = version_and_type & 0x0F
    address_size = len(source)
    if version not in (2, 3):
        raise CodecError("version", f"unknown VRRP version {version}")
    if packet_type != ADVERTISEMENT:
        raise CodecError("type", f"unknown VRRP packet type {packet_type}")
    if version == 2 and address_size != IPV4_SIZE:
        raise CodecError("version", "VRRP version 2 does not support IPv6")

    addresses_end = _HEADER.size + count * address_size
    body_end = addresses_end + _V2_AUTH_SIZE if version == 2 else addresses_end
    if len(data) not in (body_end, body_end + TRAILER_SIZE):
        raise CodecError(
            "length", f"got {len(data)} bytes, expected {body_end} or {body_end + TRAILER_SIZE} for {count} addresses"
        )
    offsets = range(_HEADER.size, addresses_end, address_size)
    addresses = tuple(data[offset : offset + address_size] for offset in offsets)

    if version == 2:
        auth_type, interval_s = divmod(interval_field, 256)
        auth_data = data[addresses_end:body_end]
        advertisement = Advertisement(version, vrid, priority, interval_s * 1000, addresses, auth_type, auth_data)
    else:
        interval_cs = interval_field & 0x0FFF  # centiseconds, below 4 reserved bits
        advertisement = Advertisement(version, vrid, priority, interval_cs * 10, addresses)

    trailer = data[body_end:]
    if verify:
        pseudo_header = _verify_checksum(version, data[:body_end], trailer, source, destination)
    else:
        # The kernel verifies only IPv6, whose checksum always includes the pseudo-header.
        pseudo_header = version == 3
    return Decoded(advertisement, trailer, pseudo_header)


def _verify_checksum(version: int, body: bytes, trailer: bytes, source: bytes, destination: bytes) -> bool:
    """Raise CodecError if the checksum is invalid. Otherwise, return whether it includes a pseudo-header.

    For version 3 over IPv4, implementations differ in whether they include one, so both forms are accepted.
    """
    received = int.from_bytes(body[_CHECKSUM_START:_CHECKSUM_END], "big")
    # In one's complement, 0xFFFF equals 0. The computed checksum is never 0xFFFF, because a body is never all zeros.
    normalized = 0 if received == 0xFFFF else received
    zeroed_body = body[:_CHECKSUM_START] + b"\0\0" + body[_CHECKSUM_END:]
    if version == 3:
        if normalized == _packet_checksum(zeroed_body, trailer, source, destination, ipv4_pseudo_header=True):
            return True
    if normalized == _packet_checksum(zeroed_body, trailer, source, destination, ipv4_pseudo_header=False):
        return False
    raise CodecError("checksum", f"invalid checksum {received:#06x}")


def _packet_checksum(
    body: bytes, trailer: bytes, source: bytes, destination: bytes, *, ipv4_pseudo_header: bool
) -> int:
    """Compute the checksum of a body whose checksum field is zero. IPv6 always covers a pseudo-header and trailer."""
    if len(source) == IPV6_SIZE:
        payload = body + trailer
        pseudo_header = source + destination + struct.pack("!IHBB", len(payload), 0, 0, PROTOCOL)
        return checksum(pseudo_header + payload)
    if ipv4_pseudo_header:
        pseudo_header = source + destination + struct.pack("!BBH", 0, PROTOCOL, len(body))
        return checksum(pseudo_header + body)
    return checksum(body)


def pack_address(address: str) -> bytes:
    """Convert an IP address to 4 or 16 bytes, ignoring any prefix length."""
    host = address.partition("/")[0]
    return socket.inet_pton(socket.AF_INET6 if ":" in host else socket.AF_INET, host)


def pack_sender(socket_address: tuple[Any, ...]) -> bytes:
    """Convert the sender that `recvfrom` or `recvmsg` returns to 4 or 16 bytes, ignoring any zone such as "%eth0"."""
    host, _, _zone = socket_address[0].partition("%")
    return pack_address(host)


def format_address(address: bytes) -> str:
    """Format a packed IP address (4 or 16 bytes) as text."""
    return socket.inet_ntop(socket.AF_INET if len(address) == IPV4_SIZE else socket.AF_INET6, address)
