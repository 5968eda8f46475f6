"""Validate the protobuf messages of hosts. kubefort.model.bounds does the same for the documents in them."""

from __future__ import annotations

import ipaddress
import math

import msgspec
from google.protobuf.message import Message
from kubefort.errors import InvalidInput
from kubefort.model import bounds
from kubefort.model.hosts.status import Facts

MAX_TEXT = 512
MAX_PEM = 16 << 10
MAX_ITEMS = 128
_FREE_TEXT = ("error", "hint")
"""Fields that their reader shortens and makes printable."""


def check_message(message: Message) -> None:
    """Raise InvalidInput unless every field is plausible. The error has no values, because one may be a token."""
    for field, value in message.ListFields():
        values = (value,) if isinstance(value, (str, bytes, int, float, Message)) else value
        if len(values) > MAX_ITEMS:
            raise InvalidInput(f"{field.name} has {len(values)} items, expected at most {MAX_ITEMS}")
        for each in values:
            if isinstance(each, Message):
                check_message(each)
            elif expected := _expected(field.name, each):
                raise InvalidInput(f"{field.name} is invalid, expected {expected}")


def _expected(name: str, value: object) -> str:
    if isinstance(value, str) and name not in _FREE_TEXT:
        if name == "csr" or value.startswith("-----BEGIN "):
            valid = len(value) <= MAX_PEM and value.isascii() and "".join(value.splitlines()).isprintable()
            return "" if valid else f"PEM of at most {MAX_PEM} characters"
        return "" if len(value) <= MAX_TEXT and value.isprintable() else f"at most {MAX_TEXT} printable characters"
    if isinstance(value, float):
        return "" if math.isfinite(value) and abs(value) <= bounds.LATEST_TIME else "a time before the year 10000"
    if isinstance(value, int):
        return "" if 0 <= value < bounds.MAX_INTEGER else f"a number from 0 to {bounds.MAX_INTEGER - 1}"
    return ""


def enrolment_facts(data: bytes, peer: str) -> Facts:
    """Decode the facts of a host that enrols from the address `peer`. Raises InvalidInput.

    These are the only facts that reach the specs of other hosts, so only addresses that they can use are kept.
    """
    facts = bounds.decode(data, Facts, bounds.MAX_FACTS_BYTES, "the host's facts")
    if not _is_usable(facts.address, peer):
        raise InvalidInput(
            f'other hosts cannot reach the address "{facts.address}", expected a unicast address',
            "pass the host's address with --advertise-address",
        )
    return msgspec.structs.replace(
        facts, addresses=tuple(address for address in facts.addresses if _is_usable(address, peer))
    )


def _is_usable(text: str, peer: str) -> bool:
    if not text:
        return False
    address = ipaddress.ip_address(text)
    if getattr(address, "ipv4_mapped", None) is not None:
        return False
    if address.is_loopback:  # only on the coordinator's own host
        return bounds.is_address(peer) and ipaddress.ip_address(peer).is_loopback
    return not (address.is_unspecified or address.is_multicast or address.is_link_local or text == "255.255.255.255")
