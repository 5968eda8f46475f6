import struct

import pytest
from kubefort_agent.vip import bpf_filter
from kubefort_agent.vip.arp import gratuitous, parse_claim, solicitation
from kubefort_agent.vip.bpf_filter import Instruction
from kubefort_agent.vip.codec import checksum, pack_address


def run(instructions: list[Instruction], packet: bytes) -> bool:
    """Return whether the filter accepts the packet, by interpreting classic BPF (Linux networking/filter.rst)."""
    a = x = at = 0
    memory = [0] * 16
    while True:
        code, yes, no, k = instructions[at]
        at += 1
        if code in (0x30, 0x50):
            a = packet[k + (x if code == 0x50 else 0)]
        elif code in (0x28, 0x20):
            a = struct.unpack_from("!H" if code == 0x28 else "!I", packet, k)[0]
        elif code == 0xB1:
            x = 4 * (packet[k] & 15)
        elif code == 0x02:
            memory[k] = a
        elif code == 0x61:
            x = memory[k]
        elif code == 0x64:
            a <<= k
        elif code == 0x04:
            a += k
        elif code == 0x0C:
            a += x
        elif code == 0x1C:
            a -= x
        elif code == 0x15:
            at += yes if a == k else no
        else:
            assert code == 0x06
            return k > 0


def packet(kind: int = 0x31, vrid: int = 51, ttl: int = 255, count: int = 1, tail: int = 0, options: int = 0) -> bytes:
    payload = bytes((kind, vrid, 254, count, 0, 10, 0, 0)) + bytes(4 * count + tail)
    size = 20 + 4 * options
    head = struct.pack("!BBHHHBBH", 0x40 | size // 4, 0, size + len(payload), 0, 0, ttl, 112, 0)
    return head + bytes(8 + 4 * options) + payload


@pytest.mark.parametrize(
    ("data", "accepted"),
    [
        (packet(), True),
        (packet(tail=28), True),
        (packet(kind=0x21, tail=8), True),
        (packet(kind=0x21, tail=36), True),
        (packet(count=20, options=2), True),
        (packet(vrid=52), False),
        (packet(ttl=254), False),
        (packet(kind=0x32), False),
        (packet(kind=0x41), False),
        (packet(tail=1), False),
    ],
)
def test_each_packet_reaches_exactly_one_of_the_two_sockets(data: bytes, accepted: bool) -> None:
    assert run(bpf_filter.build_filter(51, others=False), data) is accepted
    assert run(bpf_filter.build_filter(51, others=True), data) is not accepted


@pytest.mark.parametrize(
    ("kind", "index", "accepted"), [(20, 7, False), (21, 7, True), (16, 7, True), (16, 300, True), (16, 8, False)]
)
def test_netlink_filter_drops_new_addresses_and_other_interfaces(kind: int, index: int, accepted: bool) -> None:
    assert run(bpf_filter.interface_events([7, 300]), struct.pack("=IHHII4xi", 24, kind, 0, 0, 0, index)) is accepted


def test_only_neighbour_advertisements_reach_the_detector() -> None:
    mac, address = b"\x02\0\0\0\0\1", pack_address("fd99::100")
    (advertisement,) = gratuitous(mac, address)
    assert run(bpf_filter.icmpv6(136), advertisement)
    assert parse_claim(advertisement) == (mac, address)
    assert not run(bpf_filter.icmpv6(136), solicitation(mac, address))
    assert parse_claim(solicitation(mac, address)) is None


def test_solicitation_has_the_format_of_duplicate_address_detection() -> None:
    frame = solicitation(b"\x02\0\0\0\0\1", pack_address("fd99::1:2:3"))
    assert frame[:6] == bytes.fromhex("3333ff020003")
    assert frame[22:38] == bytes(16)
    assert frame[38:54] == pack_address("ff02::1:ff02:3")
    assert frame[62:] == pack_address("fd99::1:2:3")
    # The checksum of the pseudo-header and a message that includes a valid checksum is zero.
    assert checksum(frame[22:54] + struct.pack("!II", 24, 58) + frame[54:]) == 0
