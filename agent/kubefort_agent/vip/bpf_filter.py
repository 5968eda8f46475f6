"""Classic BPF socket filters, which make the kernel discard irrelevant packets before they reach this process.

A flood of invalid packets then neither wakes the event loop nor fills the receive buffer for real advertisements.

A filter has two registers. Loads, arithmetic and comparisons work on register A, and register X holds an offset. See
Documentation/networking/filter.rst in Linux.
"""

import contextlib
import ctypes
import socket
import struct
from collections.abc import Iterable
from typing import NamedTuple

from kubefort_agent.vip.codec import IPV4_SIZE, TTL

_SO_ATTACH_FILTER = 26

# The operation codes.
_LOAD_BYTE = 0x30
_LOAD_HALF = 0x28
_LOAD_WORD = 0x20
_LOAD_BYTE_AFTER_X = 0x50
_IPV4_HEADER_SIZE_TO_X = 0xB1
_STORE = 0x02
_LOAD_STORED_TO_X = 0x61
_SHIFT_LEFT = 0x64
_ADD = 0x04
_ADD_X = 0x0C
_SUBTRACT_X = 0x1C
_AND = 0x54
_EQUAL = 0x15
_GREATER = 0x25
_AT_LEAST = 0x35
_RETURN = 0x06

# A filter returns the number of bytes to keep.
_ACCEPT = 0xFFFF
_DROP = 0

# Offsets in the IPv4, VRRP and TCP headers.
_IPV4_TOTAL_LENGTH = 2
_IPV4_TTL = 8
_VRRP_VERSION_AND_TYPE = 0
_VRRP_VRID = 1
_VRRP_ADDRESS_COUNT = 3
_TCP_FLAGS = 13
# Offsets in an Ethernet frame.
_ARP_SENDER_ADDRESS = 28
_ARP_TARGET_ADDRESS = 38
_IPV6_NEXT_HEADER = 20
_ICMPV6_TYPE = 54
_NEIGHBOUR_TARGET_LAST_WORD = 74
# Offsets in an rtnetlink message about a link or an address.
_NETLINK_TYPE = 4
_NETLINK_INTERFACE_INDEX = 20

_VRRP_HEADER_SIZE = 8
_V2_ADVERTISEMENT = 0x21
_V3_ADVERTISEMENT = 0x31
# Bytes that may follow the addresses: none, VRRPv2 authentication data, the HMAC trailer, or both.
_TAIL_SIZES = (0, 8, 28, 36)
_NEIGHBOUR_SOLICITATION = 135
_NEIGHBOUR_ADVERTISEMENT = 136
_TCP_SYN = 0x02
_TCP_ACK = 0x10
_RTM_NEWADDR = 20


class Instruction(NamedTuple):
    """An instruction as the kernel reads it (struct sock_filter). A comparison skips a number of instructions."""

    code: int
    skip_if_true: int
    skip_if_false: int
    value: int


class _Op(NamedTuple):
    """An instruction whose jumps name a label. With None, the filter continues with the next instruction."""

    code: int
    value: int = 0
    if_true: str | None = None
    if_false: str | None = None


def build_filter(vrid: int, *, others: bool) -> list[Instruction]:
    """Build a filter for a raw IPv4 socket that accepts advertisements with this VRID, TTL 255 and a valid length.

    With `others`, the filter is inverted and accepts every other packet.
    """
    lines: list[_Op | str] = [
        _Op(_LOAD_BYTE, _IPV4_TTL),
        _Op(_EQUAL, TTL, if_false="invalid"),
        _Op(_IPV4_HEADER_SIZE_TO_X),
        _Op(_LOAD_BYTE_AFTER_X, _VRRP_VRID),
        _Op(_EQUAL, vrid, if_false="invalid"),
        _Op(_LOAD_BYTE_AFTER_X, _VRRP_VERSION_AND_TYPE),
        _Op(_EQUAL, _V2_ADVERTISEMENT, if_true="check length"),
        _Op(_EQUAL, _V3_ADVERTISEMENT, if_false="invalid"),
        "check length",
        # X = 4 * number of addresses + VRRP header + IP header, which is where the addresses end.
        _Op(_LOAD_BYTE_AFTER_X, _VRRP_ADDRESS_COUNT),
        _Op(_SHIFT_LEFT, 2),
        _Op(_ADD, _VRRP_HEADER_SIZE),
        _Op(_ADD_X),
        _Op(_STORE),
        _Op(_LOAD_STORED_TO_X),
        # A = the number of bytes that follow the addresses.
        _Op(_LOAD_HALF, _IPV4_TOTAL_LENGTH),
        _Op(_SUBTRACT_X),
    ]
    lines += [_Op(_EQUAL, size, if_true="valid") for size in _TAIL_SIZES]
    lines += ["invalid", _Op(_RETURN, _ACCEPT if others else _DROP)]
    lines += ["valid", _Op(_RETURN, _DROP if others else _ACCEPT)]
    return _assemble(lines)


def interface_events(indexes: Iterable[int]) -> list[Instruction]:
    """Build a filter for an rtnetlink socket that accepts the link and address events of these interfaces.

    It drops RTM_NEWADDR, which every renewal of the VIP triggers.
    """
    # Netlink uses host byte order, but BPF always loads big-endian values.
    lines: list[_Op | str] = [
        _Op(_LOAD_HALF, _NETLINK_TYPE),
        _Op(_EQUAL, socket.htons(_RTM_NEWADDR), if_false="check interface"),
        _Op(_RETURN, _DROP),
        "check interface",
        _Op(_LOAD_WORD, _NETLINK_INTERFACE_INDEX),
    ]
    for position, index in enumerate(indexes):
        no_match = f"no match {position}"
        lines += [_Op(_EQUAL, socket.htonl(index), if_false=no_match), _Op(_RETURN, _ACCEPT), no_match]
    lines.append(_Op(_RETURN, _DROP))
    return _assemble(lines)


def neighbours(address_size: int, low: int, high: int) -> list[Instruction]:
    """Build a filter for an Ethernet packet socket that accepts ARP (`address_size` 4) or neighbour discovery (16).

    A frame must be about an address whose last four bytes, as a number, are between `low` and `high`.
    """
    lines: list[_Op | str]
    if address_size == IPV4_SIZE:
        lines = [
            _Op(_LOAD_WORD, _ARP_SENDER_ADDRESS),
            _Op(_AT_LEAST, low, if_false="check target"),
            _Op(_GREATER, high, if_false="accept"),
            "check target",
            _Op(_LOAD_WORD, _ARP_TARGET_ADDRESS),
        ]
    else:
        lines = [
            _Op(_LOAD_BYTE, _IPV6_NEXT_HEADER),
            _Op(_EQUAL, socket.IPPROTO_ICMPV6, if_false="drop"),
            _Op(_LOAD_BYTE, _ICMPV6_TYPE),
            _Op(_EQUAL, _NEIGHBOUR_SOLICITATION, if_true="check target"),
            _Op(_EQUAL, _NEIGHBOUR_ADVERTISEMENT, if_false="drop"),
            "check target",
            _Op(_LOAD_WORD, _NEIGHBOUR_TARGET_LAST_WORD),
        ]
    lines += [_Op(_AT_LEAST, low, if_false="drop"), _Op(_GREATER, high, if_true="drop")]
    lines += ["accept", _Op(_RETURN, _ACCEPT)]
    lines += ["drop", _Op(_RETURN, _DROP)]
    return _assemble(lines)


def icmpv6(icmp_type: int) -> list[Instruction]:
    """Build a filter for an Ethernet packet socket that accepts this ICMPv6 type directly after the IPv6 header."""
    lines: list[_Op | str] = [
        _Op(_LOAD_BYTE, _IPV6_NEXT_HEADER),
        _Op(_EQUAL, socket.IPPROTO_ICMPV6, if_false="drop"),
        _Op(_LOAD_BYTE, _ICMPV6_TYPE),
        _Op(_EQUAL, icmp_type, if_false="drop"),
        _Op(_RETURN, _ACCEPT),
        "drop",
        _Op(_RETURN, _DROP),
    ]
    return _assemble(lines)


def tcp_syn(*, ip_header: bool) -> list[Instruction]:
    """Build a filter for a raw TCP socket that accepts a SYN without ACK. Only IPv4 includes the IP header."""
    lines: list[_Op | str]
    if ip_header:
        lines = [_Op(_IPV4_HEADER_SIZE_TO_X), _Op(_LOAD_BYTE_AFTER_X, _TCP_FLAGS)]
    else:
        lines = [_Op(_LOAD_BYTE, _TCP_FLAGS)]
    lines += [
        _Op(_AND, _TCP_SYN | _TCP_ACK),
        _Op(_EQUAL, _TCP_SYN, if_false="drop"),
        _Op(_RETURN, _ACCEPT),
        "drop",
        _Op(_RETURN, _DROP),
    ]
    return _assemble(lines)


def _assemble(lines: list[_Op | str]) -> list[Instruction]:
    """Convert jumps to labels into the number of instructions to skip. A string labels the instruction after it."""
    operations: list[_Op] = []
    label_positions: dict[str, int] = {}
    for line in lines:
        if isinstance(line, str):
            label_positions[line] = len(operations)
        else:
            operations.append(line)

    instructions = []
    for position, operation in enumerate(operations):
        next_position = position + 1
        skip_if_true = label_positions[operation.if_true] - next_position if operation.if_true else 0
        skip_if_false = label_positions[operation.if_false] - next_position if operation.if_false else 0
        instructions.append(Instruction(operation.code, skip_if_true, skip_if_false, operation.value))
    return instructions


def attach(sock: socket.socket, instructions: list[Instruction], *, discard: bool = True) -> None:
    """Attach a filter to a non-blocking socket. Raises OSError if the kernel rejects it.

    With `discard`, also discard the packets that were queued before the filter was in place.
    """
    code = ctypes.create_string_buffer(b"".join(struct.pack("=HBBI", *instruction) for instruction in instructions))
    sock_fprog = struct.pack("@HP", len(instructions), ctypes.addressof(code))
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, sock_fprog)
    if discard:
        with contextlib.suppress(BlockingIOError):
            while True:
                sock.recv(2048)
