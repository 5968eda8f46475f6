"""Validate the protobuf messages of hosts. kubefort.model.bounds does the same for the documents in them."""

import ipaddress
import math
from typing import Any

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
        is_repeated = not isinstance(value, (str, bytes, int, float, Message))
        items: Any = value if is_repeated else (value,)
        if len(items) > MAX_ITEMS:
            raise InvalidInput(f"{field.name} has {len(items)} items, expected at most {MAX_ITEMS}")
        for item in items:
            if isinstance(item, Message):
                check_message(item)
            elif expectation := _unmet_expectation(field.name, item):
                raise InvalidInput(f"{field.name} is invalid, expected {expectation}")


def _unmet_expectation(field_name: str, value: object) -> str | None:
    """Describe what an implausible value should be, to complete "expected ...". Return None for a plausible one."""
    if isinstance(value, str):
        return _unmet_text_expectation(field_name, value)
    if isinstance(value, float) and not (math.isfinite(value) and abs(value) <= bounds.LATEST_TIME):
        return "a time before the year 10000"
    if isinstance(value, int) and not 0 <= value < bounds.MAX_INTEGER:
        return f"a number from 0 to {bounds.MAX_INTEGER - 1}"
    return None


def _unmet_text_expectation(field_name: str, text: str) -> str | None:
    if field_name in _FREE_TEXT:
        return None
    if field_name == "csr" or text.startswith("-----BEGIN "):
        is_plausible_pem = len(text) <= MAX_PEM and text.isascii() and "".join(text.splitlines()).isprintable()
        return None if is_plausible_pem else f"PEM of at most {MAX_PEM} characters"
    if len(text) > MAX_TEXT or not text.isprintable():
        return f"at most {MAX_TEXT} printable characters"
    return None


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
    usable_addresses = tuple(address for address in facts.addresses if _is_usable(address, peer))
    return msgspec.structs.replace(facts, addresses=usable_addresses)


def _is_usable(text: str, peer: str) -> bool:
    """Return whether `text` is a unicast address at which others can reach a host that enrols from `peer`."""
    if not text:
        return False
    address = ipaddress.ip_address(text)
    if getattr(address, "ipv4_mapped", None) is not None:
        return False
    if address.is_loopback:  # only on the coordinator's own host
        return bounds.is_address(peer) and ipaddress.ip_address(peer).is_loopback
    return not (address.is_unspecified or address.is_multicast or address.is_link_local or text == "255.255.255.255")
