import json
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from kubefort_agent.vip import auth, codec
from kubefort_agent.vip.codec import Advertisement, CodecError

CASES: list[dict[str, Any]] = json.loads((Path(__file__).parent / "vectors.json").read_text())


def split(packet: bytes) -> tuple[bytes, bytes, bytes]:
    """Split a captured IP packet into (source, destination, payload)."""
    if packet[0] >> 4 == 4:
        return packet[12:16], packet[16:20], packet[(packet[0] & 15) * 4 :]
    return packet[8:24], packet[24:40], packet[40:]


def label(case: dict[str, Any]) -> str:
    return f"v{case['vrrp_version']}-{case['family']}-{case['mode']}-{case['auth']}-{case['advert_int_s']}"


def test_there_are_fourteen_captured_cases() -> None:
    assert len(CASES) == 14


@pytest.mark.parametrize("case", CASES, ids=label)
def test_captured_packets_decode_and_are_reproduced(case: dict[str, Any]) -> None:
    verifier = auth.Verifier("permissive", {case["hmac_key_id"]: bytes.fromhex(case["hmac_key_hex"] or "")})
    for hexadecimal in case["packets"]:
        source, destination, payload = split(bytes.fromhex(hexadecimal))
        decoded = codec.decode(payload, source, destination)
        advertisement = decoded.advertisement
        assert (advertisement.version, advertisement.vrid, advertisement.priority) == (
            case["vrrp_version"],
            case["vrid"],
            case["priority"],
        )
        assert advertisement.interval_ms == round(case["advert_int_s"] * 1000)
        assert [codec.format_address(address) for address in advertisement.addresses] == case["virtual_addresses"]
        assert decoded.pseudo_header == (case["vrrp_version"] == 3)
        trailer = b""
        if case["auth"] == "hmac":
            assert verifier.check(decoded, source, 0.0) is not None
            sequence = int.from_bytes(decoded.trailer[4:12], "big")
            key = bytes.fromhex(case["hmac_key_hex"])
            trailer = auth.trailer(case["hmac_key_id"], key, sequence, advertisement, source)
        assert codec.encode(advertisement, source, destination, trailer) == payload


def advertisements(version: int, size: int) -> st.SearchStrategy[Advertisement]:
    address = st.binary(min_size=size, max_size=size)
    interval = (
        st.integers(0, 255).map(lambda s: s * 1000) if version == 2 else st.integers(0, 4095).map(lambda c: c * 10)
    )
    return st.builds(
        Advertisement,
        version=st.just(version),
        vrid=st.integers(0, 255),
        priority=st.integers(0, 255),
        interval_ms=interval,
        addresses=st.lists(address, max_size=20).map(tuple),
        auth_type=st.integers(0, 255) if version == 2 else st.just(0),
        auth_data=st.binary(min_size=8, max_size=8) if version == 2 else st.just(bytes(8)),
    )


@settings(deadline=None)
@given(st.data())
def test_encode_and_decode_round_trip(data: st.DataObject) -> None:
    version, size = data.draw(st.sampled_from([(2, 4), (3, 4), (3, 16)]))
    advertisement = data.draw(advertisements(version, size))
    source, destination = data.draw(st.binary(min_size=size, max_size=size)), bytes(size)
    trailer = data.draw(st.one_of(st.just(b""), st.binary(min_size=28, max_size=28)))
    pseudo_header = data.draw(st.booleans())
    decoded = codec.decode(
        codec.encode(advertisement, source, destination, trailer, pseudo_header=pseudo_header), source, destination
    )
    assert decoded.advertisement == advertisement
    assert decoded.trailer == trailer


@settings(deadline=None)
@given(st.binary(max_size=80), st.sampled_from([4, 16]), st.booleans())
def test_decoding_arbitrary_bytes_raises_only_codec_error(data: bytes, size: int, verify: bool) -> None:
    cause, version = "", 0
    try:
        version = codec.decode(data, bytes(size), bytes(size), verify=verify).advertisement.version
    except CodecError as error:
        cause = error.cause
    assert cause in ("length", "version", "type", "checksum") or version in (2, 3)


@settings(deadline=None)
@given(st.binary(min_size=8, max_size=60), st.integers(0, 479))
def test_a_flipped_bit_never_passes_the_checksum(data: bytes, bit: int) -> None:
    advertisement = Advertisement(3, 51, 200, 100, (data[:4], data[4:8]))
    good = bytearray(codec.encode(advertisement, b"\x0a\0\0\x01", b"\xe0\0\0\x12"))
    position = bit % (len(good) * 8)
    good[position // 8] ^= 1 << (position % 8)
    with pytest.raises(CodecError):
        codec.decode(bytes(good), b"\x0a\0\0\x01", b"\xe0\0\0\x12")


@settings(deadline=None)
@given(st.binary(max_size=64))
def test_checksum_matches_rfc_1071(data: bytes) -> None:
    padded = data + b"\0" * (len(data) % 2)
    total = sum(int.from_bytes(padded[at : at + 2], "big") for at in range(0, len(padded), 2))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    assert codec.checksum(data) == ~total & 0xFFFF


@pytest.mark.parametrize(
    ("payload", "size", "cause", "detail"),
    [
        ("3133fe01000a00", 4, "length", "7 bytes"),
        ("4133fe01000a00000a000064", 4, "version", "version 4"),
        ("3233fe01000a00000a000064", 4, "type", "type 2"),
        ("3133fe01000a00000a0000", 4, "length", "11 bytes.* 12 "),
        ("2133fe01000100000a0000640000000000000000", 16, "version", "IPv6"),
    ],
)
def test_invalid_packet_is_rejected_with_its_cause(payload: str, size: int, cause: str, detail: str) -> None:
    with pytest.raises(CodecError, match=detail) as caught:
        codec.decode(bytes.fromhex(payload), bytes(size), bytes(size), verify=False)
    assert caught.value.cause == cause


def test_kernel_verified_checksum_implies_a_pseudo_header() -> None:
    wire = bytes.fromhex("3133fe01000a0000") + bytes(16)
    assert codec.decode(wire, bytes(16), bytes(16), verify=False).pseudo_header


@pytest.mark.parametrize(
    ("data", "value"), [("", 0xFFFF), ("0000", 0xFFFF), ("ffff", 0), ("fffe0001", 0), ("01", 0xFEFF)]
)
def test_checksum_of_empty_all_zero_and_all_one_data(data: str, value: int) -> None:
    assert codec.checksum(bytes.fromhex(data)) == value


def test_a_checksum_of_zero_may_be_sent_as_all_ones() -> None:
    """Both values are zero in one's complement, and some NICs write one in place of the other."""
    source, destination = b"\x0a\0\0\x01", b"\xe0\0\0\x12"
    advertisement = Advertisement(2, 51, 0, 0, (b"\xde\xcb\0\0",))  # Its 16-bit words add up to 0xFFFF.
    wire = codec.encode(advertisement, source, destination)
    assert wire[6:8] == b"\0\0"
    assert codec.decode(wire[:6] + b"\xff\xff" + wire[8:], source, destination).advertisement == advertisement


@pytest.mark.parametrize(
    ("address", "packed"),
    [("10.0.0.100", "0a000064"), ("10.0.0.100/24", "0a000064"), ("fd00::1/64", "fd" + 29 * "0" + "1")],
)
def test_addresses_are_packed_without_their_prefix_length(address: str, packed: str) -> None:
    assert codec.pack_address(address) == bytes.fromhex(packed)
    assert codec.format_address(bytes.fromhex(packed)) == address.partition("/")[0]


def test_checksum_without_a_pseudo_header_is_detected() -> None:
    advertisement = Advertisement(3, 7, 100, 100, (b"\x0a\0\0\x64",))
    source, destination = b"\x0a\0\0\x01", b"\xe0\0\0\x12"
    wire = codec.encode(advertisement, source, destination, pseudo_header=False)
    assert codec.decode(wire, source, destination).pseudo_header is False
    assert wire != codec.encode(advertisement, source, destination)
