"""The agent's DNS client builds valid queries and survives any response."""

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st
from kubefort.errors import InvalidInput
from kubefort_agent.system.network import dns

QUESTION = bytes.fromhex("0161 026263 00 0001 0001")
RESPONSE = (
    bytes.fromhex("1234 8500 0001 0001 0000 0000") + QUESTION + bytes.fromhex("c00c 0001 0001 0000001e 0004 0a600001")
)


def test_query_has_the_wire_format_of_rfc_1035() -> None:
    assert dns.query(0x1234, "a.bc.", ipv6=False) == bytes.fromhex("1234 0100 0001 0000 0000 0000") + QUESTION
    assert dns.query(0x1234, "a.bc", ipv6=True)[-4:] == bytes.fromhex("001c 0001")


def test_addresses_are_read_after_compressed_and_plain_names() -> None:
    assert dns.addresses(0x1234, RESPONSE) == ("10.96.0.1",)
    record = bytes.fromhex("0161 026263 00 001c 0001 0000001e 0010 fd00" + "00" * 13 + "01")
    assert dns.addresses(0x1234, RESPONSE[:22] + record) == ("fd00::1",)


def test_truncated_mismatched_and_failed_responses_are_rejected() -> None:
    truncated = [RESPONSE[:length] for length in range(len(RESPONSE))]
    for response in (*truncated, b"\0\0" + RESPONSE[2:], RESPONSE[:2] + b"\x85\x03" + RESPONSE[4:]):
        with pytest.raises(InvalidInput):
            dns.addresses(0x1234, response)


@given(st.binary(max_size=200))
def test_arbitrary_records_raise_only_invalid_input(records: bytes) -> None:
    with contextlib.suppress(InvalidInput):
        assert len(dns.addresses(0x1234, RESPONSE[:12] + records)) <= 1
