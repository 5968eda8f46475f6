"""The content of Service advertisements. This module does no I/O.

A node tells each peer its claims on the addresses that the two share. They travel in the address list of a signed
unicast VRRPv3 advertisement, which is cut into pages that fit the smallest IPv6 MTU:

    header:   version (4)  acknowledged version (4)  receiver (4)  page (1)  pages (1)  reserved (2)
    claims:   second address (16), then for each address: identifier (7)  HOLDS | rank (1)

The version is a hash of the claims. Once the peer has acknowledged it, only the header is sent (pages is 0), so the
steady state costs the same for any number of addresses. The receiver is a hash of its address, because the signature
does not cover the destination.
"""

import hmac
import struct

from kubefort_agent.vip.codec import IPV4_SIZE, IPV6_SIZE, CodecError
from kubefort_agent.vip.realtime import IMMEDIATELY

# A claim is one byte: this flag if the node holds the address, and the node's rank for the address.
HOLDS = 0x80
RANK = 0x7F
_HEADER = struct.Struct("!4s4s4sBBxx")
_HASH_SIZE = 4
_PAGE_SIZE = 960
_MAX_PAGES = 72
_IDENTIFIER_SIZE = 7
_CLAIM_SIZE = _IDENTIFIER_SIZE + 1
_NO_VERSION = bytes(_HASH_SIZE)
_NO_ADDRESS = bytes(IPV6_SIZE)
_IPV4_MAPPED_PREFIX = bytes(10) + b"\xff\xff"


def identifier(data: bytes, size: int = _IDENTIFIER_SIZE) -> bytes:
    """Return a short name for a packed address, or for any other data."""
    return hmac.digest(b"", data, "sha256")[:size]


class Peer:
    """The exchange of claims with one node.

    Attributes:
        claims: The peer's claims by identifier. Empty while the peer is silent.
        second_address: The peer's packed address in the other IP family, if it has one.
        expires_at: When the peer will count as silent, or None if it is silent.
        left: Whether the peer's last advertisement said that its process stops.
        successor: Whether the peer is the next in line for an address that this node holds.
        send_at: When the next advertisement must be sent to the peer. IMMEDIATELY means that there is news for it.
    """

    def __init__(self, address: bytes, local_address: bytes) -> None:
        self.address = address
        self.claims: dict[bytes, int] = {}
        self.second_address: bytes | None = None
        self.expires_at: float | None = None
        self.send_at = IMMEDIATELY
        self.left = False
        self.successor = False
        self._peer_hash = identifier(address, _HASH_SIZE)
        self._local_hash = identifier(local_address, _HASH_SIZE)

        # This node's encoded claims, their version, and the version that the peer has acknowledged.
        self._local_body = b""
        self._local_version = _NO_VERSION
        self._acknowledged_version = _NO_VERSION
        # The version of `claims`, and the version of which only some pages have arrived.
        self._received_version = _NO_VERSION
        self._incomplete_version = _NO_VERSION
        self._incomplete_pages: dict[int, bytes] = {}

    @property
    def silent(self) -> bool:
        return self.expires_at is None

    def set_local_claims(
        self, second_address: bytes | None, claims: dict[bytes, int], *, successor: bool = False
    ) -> None:
        """Set what this node tells the peer. If anything has changed, an advertisement is due at once."""
        if successor != self.successor:
            self.successor = successor
            self.send_at = IMMEDIATELY
        encoded_claims = b"".join(name + bytes((claim,)) for name, claim in claims.items())
        body = _encode_second_address(second_address) + encoded_claims
        if body != self._local_body:
            self._local_body = body
            self._local_version = identifier(body, _HASH_SIZE)
            self.send_at = IMMEDIATELY

    def outgoing(self) -> list[tuple[bytes, ...]]:
        """Return the address list of each advertisement to send now: one for each page, or one with only the header."""
        pages = self._pages_to_send()
        if not pages:
            return [self._address_list(page_number=0, page_count=0, page=b"")]
        return [self._address_list(number, len(pages), page) for number, page in enumerate(pages)]

    def _pages_to_send(self) -> list[bytes]:
        if self._acknowledged_version == self._local_version:
            return []
        # A silent peer gets new claims once, and not again in every interval.
        if self.silent and self.send_at != IMMEDIATELY:
            return []
        # An address list has whole addresses, so pad the claims to a multiple of the larger address size.
        body = self._local_body + bytes(-len(self._local_body) % IPV6_SIZE)
        return _split(body, _PAGE_SIZE)

    def _address_list(self, page_number: int, page_count: int, page: bytes) -> tuple[bytes, ...]:
        """Put the header before a page, and cut both into pieces that have the size of an IP address."""
        header = _HEADER.pack(self._local_version, self._received_version, self._peer_hash, page_number, page_count)
        return tuple(_split(header + page, len(self.address)))

    def receive(self, addresses: tuple[bytes, ...]) -> bool:
        """Process the address list of an authentic advertisement, and return whether `claims` changed."""
        data = b"".join(addresses)
        if len(data) < _HEADER.size or len(data) % IPV6_SIZE != 0:
            raise CodecError("length", f"a Service advertisement cannot have {len(data)} bytes")
        version, acknowledged_version, receiver_hash, page_number, page_count = _HEADER.unpack_from(data)
        if page_count > _MAX_PAGES or len(data) > _HEADER.size + _PAGE_SIZE:
            raise CodecError("length", f"a Service advertisement cannot have {page_count} pages of {len(data)} bytes")
        if receiver_hash != self._local_hash:
            raise CodecError("wrong-receiver", "the advertisement was made for another node")

        acknowledgement_changed = acknowledged_version != self._acknowledged_version
        if acknowledgement_changed and acknowledged_version != self._local_version:
            # The peer now has an outdated version of this node's claims, or none, as after a restart.
            self.send_at = IMMEDIATELY
        self._acknowledged_version = acknowledged_version

        # The peer sends only the header, with a page count of 0, once this node has acknowledged its version.
        has_page = page_number < page_count
        if version == self._received_version or not has_page:
            return False
        return self._add_page(version, page_number, page_count, data[_HEADER.size :])

    def _add_page(self, version: bytes, page_number: int, page_count: int, page: bytes) -> bool:
        """Store a page. If it completes its version, replace the peer's claims and return True."""
        if version != self._incomplete_version:
            self._incomplete_version = version
            self._incomplete_pages = {}
        self._incomplete_pages[page_number] = page
        if any(number not in self._incomplete_pages for number in range(page_count)):
            return False

        body = b"".join(self._incomplete_pages[number] for number in range(page_count))
        self.second_address = _decode_second_address(body[:IPV6_SIZE])
        # After the second address, each claim is the identifier of an address followed by one byte.
        self.claims = {
            body[offset : offset + _IDENTIFIER_SIZE]: body[offset + _IDENTIFIER_SIZE]
            for offset in range(IPV6_SIZE, len(body), _CLAIM_SIZE)
        }
        self._received_version = version
        self._incomplete_pages = {}
        # Acknowledge the version.
        self.send_at = IMMEDIATELY
        return True

    def forget(self) -> None:
        """Treat the peer as silent."""
        self.claims = {}
        self._incomplete_pages = {}
        self.expires_at = None
        self._received_version = _NO_VERSION
        self._acknowledged_version = _NO_VERSION


def _split(data: bytes, size: int) -> list[bytes]:
    return [data[offset : offset + size] for offset in range(0, len(data), size)]


def _encode_second_address(address: bytes | None) -> bytes:
    if address is None:
        return _NO_ADDRESS
    return _IPV4_MAPPED_PREFIX + address if len(address) == IPV4_SIZE else address


def _decode_second_address(field: bytes) -> bytes | None:
    return field.removeprefix(_IPV4_MAPPED_PREFIX) if any(field) else None
