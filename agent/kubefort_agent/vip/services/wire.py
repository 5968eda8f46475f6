"""The content of Service advertisements. This module does no I/O.

A node tells each peer its claims on the addresses that the two share. They travel in the address list of a signed
unicast VRRPv3 advertisement, which is cut into pages that fit the smallest IPv6 MTU:

    header:   version (4)  acknowledged version (4)  receiver (4)  page (1)  pages (1)  reserved (2)
    claims:   second address (16), then for each address: identifier (7)  HOLDS | rank (1)

The version is a hash of the claims. Once the peer has acknowledged it, only the header is sent (pages is 0), so the
steady state costs the same for any number of addresses. The receiver is a hash of its address, because the signature
does not cover the destination.
"""

from __future__ import annotations

import hmac
import struct

from kubefort_agent.vip.codec import CodecError

HOLDS = 0x80
RANK = 0x7F
_HEADER = struct.Struct("!4s4s4sBBxx")
_PAGE = 960
_MAX_PAGES = 72
_ID = 7
_CLAIM = 8
_ADDRESS = 16
_NO_VERSION = bytes(4)
_MAPPED = bytes(10) + b"\xff\xff"


def identifier(data: bytes, size: int = _ID) -> bytes:
    """Return a short name for a packed address, or for any other data."""
    return hmac.digest(b"", data, "sha256")[:size]


class Peer:
    """The exchange of claims with one node.

    Attributes:
        claims: The peer's claims by identifier. Empty while the peer is silent.
        second_address: The peer's packed address in the other IP family, or b"".
        expires: When the peer counts as silent, or 0 if it is silent.
        left: Whether the peer's last advertisement said that its process stops.
        successor: Whether the peer is the next in line for an address that this node holds.
        due: When the next advertisement must be sent to the peer.
    """

    def __init__(self, address: bytes, own: bytes) -> None:
        self.address = address
        self.claims: dict[bytes, int] = {}
        self.second_address = b""
        self.expires = self.due = 0.0
        self.left = self.successor = False
        self._name = identifier(address, 4)
        self._own_name = identifier(own, 4)
        self._body = b""
        self._version = self._acknowledged = self._known = self._collecting = _NO_VERSION
        self._pages: dict[int, bytes] = {}

    def tell(self, second_address: bytes, claims: dict[bytes, int], *, successor: bool = False) -> None:
        """Set this node's claims. If anything differs from the last call, an advertisement is due at once."""
        if successor != self.successor:
            self.successor = successor
            self.due = 0.0
        second = _MAPPED + second_address if len(second_address) == 4 else second_address.ljust(_ADDRESS, b"\0")
        body = second + b"".join(name + bytes((claim,)) for name, claim in claims.items())
        if body != self._body:
            self._body = body
            self._version = identifier(body, 4)
            self.due = 0.0

    def outgoing(self) -> list[tuple[bytes, ...]]:
        """Return the address list of each advertisement to send now."""
        parts = [b""]
        if self._acknowledged != self._version and (self.expires or not self.due):
            body = self._body + bytes(-len(self._body) % _ADDRESS)
            parts = [body[at : at + _PAGE] for at in range(0, len(body), _PAGE)]
        pages = len(parts) if parts[0] else 0
        size = len(self.address)
        packets = (
            _HEADER.pack(self._version, self._known, self._name, page, pages) + part for page, part in enumerate(parts)
        )
        return [tuple(data[at : at + size] for at in range(0, len(data), size)) for data in packets]

    def receive(self, addresses: tuple[bytes, ...]) -> bool:
        """Process the address list of an authentic advertisement, and return whether `claims` changed."""
        data = b"".join(addresses)
        if len(data) < _HEADER.size or len(data) % _ADDRESS:
            raise CodecError("length", f"a Service advertisement cannot have {len(data)} bytes")
        version, acknowledged, receiver, page, pages = _HEADER.unpack_from(data)
        if pages > _MAX_PAGES or len(data) > _HEADER.size + _PAGE:
            raise CodecError("length", f"a Service advertisement cannot have {pages} pages of {len(data)} bytes")
        if receiver != self._own_name:
            raise CodecError("wrong-receiver", "the advertisement was made for another node")
        if acknowledged != self._acknowledged and acknowledged != self._version:
            self.due = 0.0
        self._acknowledged = acknowledged
        if version == self._known or page >= pages:
            return False
        if version != self._collecting:
            self._collecting = version
            self._pages = {}
        self._pages[page] = data[_HEADER.size :]
        if any(number not in self._pages for number in range(pages)):
            return False
        body = b"".join(self._pages[number] for number in range(pages))
        second = body[:_ADDRESS]
        self.second_address = second.removeprefix(_MAPPED) if any(second) else b""
        self.claims = {body[at : at + _ID]: body[at + _ID] for at in range(_ADDRESS, len(body), _CLAIM)}
        self._known = version
        self._pages = {}
        self.due = 0.0
        return True

    def forget(self) -> None:
        """Treat the peer as silent."""
        self.claims = {}
        self._pages = {}
        self.expires = 0.0
        self._known = self._acknowledged = _NO_VERSION
