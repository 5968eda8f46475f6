"""The route table of the routed pod network, which is the same for all hosts, and the updates that keep it current."""

import hashlib
import socket
import zlib

from kubefort.errors import InvalidInput
from kubefort.model.document import Document, decode, encode
from kubefort.model.text import printable

MAX_BYTES = 8 << 20
"""The largest update after decompression. A dual-stack table of 5,000 hosts has 0.4 MB."""


class RouteTable(Document, frozen=True):
    """The routes to the pods of all hosts.

    Attributes:
        version: Increases with each change. After a restore, it shows whether a host's table is newer than the backup.
        digest: Identifies the content of `routes`, whichever coordinator sent it.
        routes: Pod CIDR → the address of its host.
    """

    version: int
    digest: str
    routes: dict[str, str] = {}


class RouteUpdate(Document, frozen=True):
    """The difference from the table with the digest `base`, or the whole table if `base` is "".

    Attributes:
        version, digest: Those of the resulting table.
        routes: Pod CIDR → the address of its host, or "" to remove the route.
    """

    version: int
    digest: str
    base: str = ""
    routes: dict[str, str] = {}


def digest_of(routes: dict[str, str]) -> str:
    """Return the digest of a table's routes: 128 bits of their SHA-256, in hexadecimal."""
    return hashlib.sha256(encode(routes)).hexdigest()[:32]


def difference(old: dict[str, str], new: dict[str, str]) -> dict[str, str]:
    """Return the `RouteUpdate.routes` that turn `old` into `new`."""
    removed = dict.fromkeys(old.keys() - new.keys(), "")
    added_or_changed = {cidr: via for cidr, via in new.items() if old.get(cidr) != via}
    return removed | added_or_changed


def encode_update(update: RouteUpdate) -> bytes:
    """Return an update as it is sent: JSON, compressed with zlib."""
    return zlib.compress(encode(update))


def decode_update(data: bytes) -> RouteUpdate:
    """Decode and validate an update. Raises InvalidInput."""
    reader = zlib.decompressobj()
    try:
        text = reader.decompress(data, MAX_BYTES)
    except zlib.error as error:
        raise InvalidInput(f"cannot decompress the pod routes: {error}") from error
    if not reader.eof:
        raise InvalidInput(f"the pod routes are truncated or have more than {MAX_BYTES} bytes")
    update = decode(text, RouteUpdate, "the pod routes")
    for cidr, via in update.routes.items():
        # Pack each entry only to validate it. A route that is removed has no gateway.
        if via:
            pack_route(cidr, via)
        else:
            pack_network(cidr)
    return update


def updated(table: RouteTable | None, update: RouteUpdate) -> RouteTable:
    """Return the table after an update. Raises InvalidInput if the result is not the table that the sender has."""
    # An update without a base is a whole table.
    base_routes = table.routes if table is not None and update.base else {}
    merged = base_routes | update.routes
    routes = {cidr: via for cidr, via in merged.items() if via}
    digest = digest_of(routes)
    if digest != update.digest:
        raise InvalidInput(f"the updated pod routes have the digest {digest}, expected {printable(update.digest, 64)}")
    return RouteTable(update.version, digest, routes)


def pack_network(cidr: str) -> bytes:
    """Return a subnet's address followed by its prefix length. Raises InvalidInput, also for a default route.

    The module ipaddress takes ten times as long, which matters for thousands of routes.
    """
    address_text, _, length_text = cidr.partition("/")
    address = _pack_address(address_text)
    prefix_length = _parse_prefix_length(length_text)
    if address is None or prefix_length is None or not _is_subnet(address, prefix_length):
        raise InvalidInput(f'the destination of a pod route is "{printable(cidr, 80)}", expected a subnet')
    return address + bytes((prefix_length,))


def pack_route(cidr: str, via: str) -> tuple[bytes, bytes]:
    """Return a route's destination (see `pack_network`) and gateway. Raises InvalidInput."""
    destination = pack_network(cidr)
    gateway = _pack_address(via)
    # The destination has one more byte, for its prefix length.
    if gateway is None or len(gateway) != len(destination) - 1:
        raise InvalidInput(f'the gateway for {cidr} is "{printable(via, 80)}", expected an address of the same family')
    return destination, gateway


def _pack_address(address: str) -> bytes | None:
    """Convert an IP address to 4 or 16 bytes, or return None if it is invalid."""
    try:
        return socket.inet_pton(socket.AF_INET6 if ":" in address else socket.AF_INET, address)
    except OSError, ValueError:
        return None


def _parse_prefix_length(text: str) -> int | None:
    if text.isascii() and text.isdigit() and len(text) <= 3:
        return int(text)
    return None


def _is_subnet(address: bytes, prefix_length: int) -> bool:
    """Return whether the prefix length is valid and not 0, and all bits of the address after the prefix are 0."""
    address_bits = 8 * len(address)
    if not 0 < prefix_length <= address_bits:
        return False
    host_mask = (1 << (address_bits - prefix_length)) - 1
    return (int.from_bytes(address, "big") & host_mask) == 0
