"""A minimal DNS client: one address query over UDP (RFC 1035 section 4; AAAA records: RFC 3596)."""

import asyncio
import ipaddress
import secrets
import socket
import struct
from collections.abc import Callable

from kubefort.errors import InvalidInput

PORT = 53
_A = 1
_AAAA = 28
_INTERNET = 1
_RESPONSE = 0x8000
_RECURSION_DESIRED = 0x0100
_ERROR_CODE_MASK = 0x000F
_POINTER = 0xC0
"""From this value on, a byte in a name starts a two-byte compression pointer. Below it, it is a label's length."""
_HEADER = struct.Struct("!6H")  # ID, flags, and the numbers of questions and of three kinds of records
_QUESTION = struct.Struct("!HH")  # type and class
_RECORD = struct.Struct("!HHIH")  # type, class, TTL and the length of the data
_ERRORS = {1: "FORMERR", 2: "SERVFAIL", 3: "NXDOMAIN", 4: "NOTIMP", 5: "REFUSED"}

Open = Callable[[int, int], socket.socket]
"""Creates a socket of an address family and a type."""


def query(id: int, name: str, *, ipv6: bool) -> bytes:
    """Build the query for the A or AAAA records of `name`. `id` is a 16-bit number."""
    labels = name.encode().rstrip(b".").split(b".")
    encoded_name = b"".join(bytes([len(label)]) + label for label in labels) + b"\0"
    question = encoded_name + _QUESTION.pack(_AAAA if ipv6 else _A, _INTERNET)
    return _HEADER.pack(id, _RECURSION_DESIRED, 1, 0, 0, 0) + question


def addresses(id: int, response: bytes) -> tuple[str, ...]:
    """Return the addresses in a response. Raises InvalidInput if it is malformed or has an error code."""
    result = []
    try:
        response_id, flags, question_count, answer_count, _, _ = _HEADER.unpack_from(response)
        if response_id != id or not flags & _RESPONSE:
            raise InvalidInput("the response does not match the query")
        if code := flags & _ERROR_CODE_MASK:
            raise InvalidInput(f"the server returned {_ERRORS.get(code, f'error code {code}')}")
        offset = _HEADER.size
        for _ in range(question_count):
            offset = _skip_name(response, offset) + _QUESTION.size
        for _ in range(answer_count):
            offset = _skip_name(response, offset)
            kind, _, _, length = _RECORD.unpack_from(response, offset)
            offset += _RECORD.size
            if kind in (_A, _AAAA):
                result.append(str(ipaddress.ip_address(response[offset : offset + length])))
            offset += length
    except (struct.error, IndexError, ValueError) as error:
        raise InvalidInput("the response is malformed") from error
    return tuple(result)


def _skip_name(message: bytes, offset: int) -> int:
    """Return the offset after the name that starts at `offset`."""
    while 0 < message[offset] < _POINTER:
        offset += 1 + message[offset]
    # A name ends with a zero byte or a pointer. The pointer is not followed, so no message can cause a loop.
    return offset + (1 if message[offset] == 0 else 2)


def connect(server: str, port: int = PORT, create: Open = socket.socket) -> socket.socket:
    """Return a non-blocking UDP socket for `server`. Sends nothing. Raises OSError if there is no route."""
    udp = create(socket.AF_INET6 if ":" in server else socket.AF_INET, socket.SOCK_DGRAM)
    try:
        udp.setblocking(False)  # noqa: FBT003 - it takes no keyword
        udp.connect((server, port))
    except OSError:
        udp.close()
        raise
    return udp


async def resolve(
    server: str, name: str, *, ipv6: bool, port: int = PORT, create: Open = socket.socket
) -> tuple[str, ...]:
    """Ask `server` once for the addresses of `name`. The caller sets the timeout. Raises OSError or InvalidInput."""
    id = secrets.randbits(16)
    loop = asyncio.get_running_loop()
    with connect(server, port, create) as udp:
        await loop.sock_sendall(udp, query(id, name, ipv6=ipv6))
        return addresses(id, await loop.sock_recv(udp, 4096))
