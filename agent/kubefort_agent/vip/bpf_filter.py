"""Classic BPF socket filters, which make the kernel discard irrelevant packets before they reach this process.

A flood of invalid packets then neither wakes the event loop nor fills the receive buffer for real advertisements.
"""

from __future__ import annotations

import ctypes
import socket
import struct
from collections.abc import Iterable

_SO_ATTACH_FILTER = 26
_LOAD_BYTE = 0x30
_LOAD_HALF = 0x28
_LOAD_WORD = 0x20
_LOAD_BYTE_AFTER_HEADER = 0x50
_HEADER_TO_X = 0xB1
_STORE = 0x02
_LOAD_STORED_TO_X = 0x61
_SHIFT_LEFT = 0x64
_ADD = 0x04
_ADD_X = 0x0C
_SUBTRACT_X = 0x1C
_AND = 0x54
_EQUAL = 0x15
_RETURN = 0x06
_ACCEPT = 0xFFFF
# Bytes that may follow the addresses: none, VRRPv2 authentication data, the HMAC trailer, or both.
_TAIL_SIZES = (0, 8, 28, 36)
_VERSION_TYPES = (0x21, 0x31)

Instruction = tuple[int, int, int, int]


def build_filter(vrid: int, *, others: bool) -> list[Instruction]:
    """Build a filter for a raw IPv4 socket that accepts advertisements with this VRID, TTL 255 and a valid length.

    With `others`, the filter is inverted and accepts every other packet.
    """
    good = 21
    bad = 22
    instructions: list[tuple[int, int, int, int]] = [
        (_LOAD_BYTE, 0, 0, 8),
        (_EQUAL, 2, bad, 255),
        (_HEADER_TO_X, 0, 0, 0),
        (_LOAD_BYTE_AFTER_HEADER, 0, 0, 1),
        (_EQUAL, 5, bad, vrid),
        (_LOAD_BYTE_AFTER_HEADER, 0, 0, 0),
        (_EQUAL, 8, 7, _VERSION_TYPES[0]),
        (_EQUAL, 8, bad, _VERSION_TYPES[1]),
        (_LOAD_BYTE_AFTER_HEADER, 0, 0, 3),
        (_SHIFT_LEFT, 0, 0, 2),
        (_ADD, 0, 0, 8),
        (_ADD_X, 0, 0, 0),
        (_STORE, 0, 0, 0),
        (_LOAD_STORED_TO_X, 0, 0, 0),
        (_LOAD_HALF, 0, 0, 2),
        (_SUBTRACT_X, 0, 0, 0),
        (_EQUAL, good, 17, _TAIL_SIZES[0]),
        (_EQUAL, good, 18, _TAIL_SIZES[1]),
        (_EQUAL, good, 19, _TAIL_SIZES[2]),
        (_EQUAL, good, 20, _TAIL_SIZES[3]),
        (_RETURN, 0, 0, _ACCEPT if others else 0),
        (_RETURN, 0, 0, 0 if others else _ACCEPT),
        (_RETURN, 0, 0, _ACCEPT if others else 0),
    ]
    # Convert the absolute jump targets above to offsets from the next instruction, as the kernel expects.
    return [
        (code, yes - at - 1, no - at - 1, value) if code == _EQUAL else (code, 0, 0, value)
        for at, (code, yes, no, value) in enumerate(instructions)
    ]


def interface_events(indexes: Iterable[int]) -> list[Instruction]:
    """Build a filter for an rtnetlink socket that accepts the link and address events of these interfaces.

    It drops RTM_NEWADDR, which every renewal of the VIP triggers.
    """
    # Netlink uses host byte order, but BPF always loads big-endian values.
    new_address = int.from_bytes(struct.pack("=H", 20), "big")
    instructions = [(_LOAD_HALF, 0, 0, 4), (_EQUAL, 0, 1, new_address), (_RETURN, 0, 0, 0), (_LOAD_WORD, 0, 0, 20)]
    for index in indexes:
        instructions += [(_EQUAL, 0, 1, socket.htonl(index)), (_RETURN, 0, 0, _ACCEPT)]
    return [*instructions, (_RETURN, 0, 0, 0)]


def neighbours(size: int, low: int, high: int) -> list[Instruction]:
    """Build a filter for ARP (`size` 4) or neighbour discovery (16) about addresses that end in `low` to `high`."""
    load_word = 0x20
    greater = 0x25
    at_least = 0x35
    target = [(load_word, 0, 0, 38 if size == 4 else 74), (at_least, 0, 2, low), (greater, 1, 0, high)]
    if size == 4:
        first = [(load_word, 0, 0, 28), (at_least, 0, 1, low), (greater, 0, 3, high)]
    else:
        first = [(_LOAD_BYTE, 0, 0, 20), (_EQUAL, 0, 7, 58), (_LOAD_BYTE, 0, 0, 54), (_EQUAL, 1, 0, 135)]
        first.append((_EQUAL, 0, 4, 136))
    return [*first, *target, (_RETURN, 0, 0, _ACCEPT), (_RETURN, 0, 0, 0)]


def icmpv6(kind: int) -> list[Instruction]:
    """Build a filter for an Ethernet packet socket that accepts this ICMPv6 type directly after the IPv6 header."""
    return [
        (_LOAD_BYTE, 0, 0, 20),
        (_EQUAL, 0, 3, 58),
        (_LOAD_BYTE, 0, 0, 54),
        (_EQUAL, 0, 1, kind),
        (_RETURN, 0, 0, _ACCEPT),
        (_RETURN, 0, 0, 0),
    ]


def tcp_syn(*, ip_header: bool) -> list[Instruction]:
    """Build a filter for a raw TCP socket that accepts a SYN without ACK. Only IPv4 includes the IP header."""
    flags = [(_HEADER_TO_X, 0, 0, 0), (_LOAD_BYTE_AFTER_HEADER, 0, 0, 13)] if ip_header else [(_LOAD_BYTE, 0, 0, 13)]
    return [*flags, (_AND, 0, 0, 0x12), (_EQUAL, 0, 1, 0x02), (_RETURN, 0, 0, _ACCEPT), (_RETURN, 0, 0, 0)]


def attach(sock: socket.socket, instructions: list[Instruction], *, discard: bool = True) -> None:
    """Attach a filter and discard the packets that are already queued. Raises OSError if the kernel rejects it."""
    code = ctypes.create_string_buffer(b"".join(struct.pack("=HBBI", *instruction) for instruction in instructions))
    head = struct.pack("@HP", len(instructions), ctypes.addressof(code))
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, head)
    try:
        while discard:
            sock.recv(2048)
    except BlockingIOError:
        return
