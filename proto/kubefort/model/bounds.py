"""Bound the documents that a host sends. The agent applies this before sending, and the coordinator on receipt.

Every field gets the default `Limit`, so a new field is bounded without any code. `Annotated[..., Limit(...)]` overrides
it. Text, lists and numbers are cut to fit, so that a long message never locks out a host. Only a malformed identifier
is refused, because identifiers end up in commands and configuration files.
"""

import functools
import ipaddress
import itertools
import math
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, Any, cast, get_type_hints

import msgspec

from kubefort.errors import InvalidInput
from kubefort.model import document
from kubefort.model.text import one_line, printable

MAX_STATUS_BYTES = 128 << 10
MAX_EVENT_BYTES = 16 << 10
MAX_ANSWER_BYTES = 64 << 10
"""For the result of a health check or of preflight checks."""
MAX_FACTS_BYTES = 32 << 10
MAX_LOG_BYTES = 2 << 20
"""For one batch of log lines."""

LATEST_TIME = 253_402_300_799.0
"""The end of the year 9999, which is the latest time that certificates and Python's datetime can express."""
MAX_INTEGER = 1 << 53
"""The largest integer that every JSON reader represents exactly."""

_MIN_FLOAT = -(2.0**31)
_MAX_KEY_CHARACTERS = 100
_MAX_DEPTH = 8
_SHRINK_DIVISORS = (1, 2, 4, 20)
"""The divisors for text lengths and item counts that are tried until a document is small enough."""
_FEWEST_CHARACTERS = 100
_FEWEST_ITEMS = 32
"""A divisor never shrinks a limit below these."""


@dataclass(frozen=True)
class Limit:
    """The bounds of a field, including everything in it that is not a document of its own.

    Attributes:
        text: The most characters in a string.
        items: The most items in a list or mapping.
        clean: Cuts a string to a length and makes it printable. None keeps all characters, for data that is not shown.
        valid: Recognizes a well-formed identifier. `expected` describes one.
    """

    text: int = 1000
    items: int = 64
    clean: Callable[[str, int], str] | None = one_line
    valid: Callable[[str], object] | None = None
    expected: str = ""


def is_address(text: str) -> bool:
    """Return whether `text` is an IP address without a zone. Python accepts any text after a "%" as the zone."""
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return "%" not in text


def is_network(text: str) -> bool:
    """Return whether `text` is a CIDR without a zone and without host bits."""
    try:
        ipaddress.ip_network(text)
    except ValueError:
        return False
    return "%" not in text


def require_address(text: str, what: str) -> str:
    """Return `text` if it is an IP address. Raises InvalidInput otherwise."""
    if not is_address(text):
        raise InvalidInput(f'{what} is "{printable(text, 80)}", expected an IP address')
    return text


_WORD = re.compile(r"([A-Za-z0-9][A-Za-z0-9._-]{0,127})?")

Word = Annotated[str, Limit(valid=_WORD.fullmatch, expected='at most 128 letters, digits, ".", "_" and "-"')]
"""An identifier that is safe in a shell command, or ""."""
Address = Annotated[str, Limit(valid=lambda text: not text or is_address(text), expected="an IP address")]
Addresses = Annotated[tuple[str, ...], Limit(items=256, valid=is_address, expected="an IP address")]
Short = Annotated[str, Limit(text=253)]
"""Text such as a name or a version, which is only shown or compared."""

_DEFAULT = Limit()


def bounded[T](value: T, max_bytes: int, what: str, limit: Limit = _DEFAULT) -> T:
    """Return `value` within its limits and, once encoded, within `max_bytes`. Raises InvalidInput."""
    for divisor in _SHRINK_DIVISORS:
        try:
            result = _bound(value, limit, divisor, field="", depth=0)
        except InvalidInput as error:
            raise InvalidInput(f"{what}: {error.message}") from error
        if len(document.encode(result)) <= max_bytes:
            return cast(T, result)
    raise InvalidInput(f"{what} cannot be shortened to {max_bytes} bytes")


def encode(value: object, max_bytes: int) -> bytes:
    """Encode a document so that `decode` accepts it. Raises InvalidInput."""
    return document.encode(bounded(value, max_bytes, "the report"))


def decode[T](data: bytes, kind: type[T], max_bytes: int, what: str, limit: Limit = _DEFAULT) -> T:
    """Decode and bound a document from a host. Raises InvalidInput with a message that starts with `what`."""
    if len(data) > max_bytes:
        raise InvalidInput(f"{what} has {len(data)} bytes, expected at most {max_bytes}")
    try:
        value = document.decode(data, kind, what)
    except InvalidInput as error:  # the decoder quotes the input
        raise InvalidInput(printable(error.message)) from error
    except RecursionError as error:
        raise InvalidInput(f"{what} is nested too deeply") from error
    return bounded(value, max_bytes, what, limit)


@functools.cache
def _field_limits(struct_type: type) -> dict[str, Limit]:
    """Return the limit of each field of a struct."""
    hints = get_type_hints(struct_type, include_extras=True)
    return {name: _limit_in(hints[name]) for name in cast(Any, struct_type).__struct_fields__}


def _limit_in(type_hint: object) -> Limit:
    """Return the limit in `Annotated[..., Limit(...)]`, or the default for any other type."""
    for annotation in getattr(type_hint, "__metadata__", ()):
        if isinstance(annotation, Limit):
            return annotation
    return _DEFAULT


def _bound(value: Any, limit: Limit, divisor: int, field: str, depth: int) -> Any:
    """Return a copy of `value` within `limit`, whose lengths and counts are divided by `divisor`.

    `field` names the enclosing field in errors. A list or mapping that is nested too deeply becomes None.
    """
    if isinstance(value, str):
        return _bound_text(value, limit, divisor, field)
    if value is None or isinstance(value, bool):
        return value
    if isinstance(value, int):
        return max(-MAX_INTEGER, min(value, MAX_INTEGER))
    if isinstance(value, float):
        return 0.0 if math.isnan(value) else max(_MIN_FLOAT, min(value, LATEST_TIME))
    if isinstance(value, msgspec.Struct):
        fields = {}
        for name, field_limit in _field_limits(type(value)).items():
            fields[name] = _bound(getattr(value, name), field_limit, divisor, name, depth + 1)
        return type(value)(**fields)
    if depth > _MAX_DEPTH:
        return None

    max_items = _shrunk(limit.items, divisor, floor=_FEWEST_ITEMS)
    if isinstance(value, dict):
        entries = {}
        for key, item in itertools.islice(value.items(), max_items):
            entries[printable(key, _MAX_KEY_CHARACTERS)] = _bound(item, limit, divisor, field, depth + 1)
        return entries
    items = [_bound(item, limit, divisor, field, depth + 1) for item in value[:max_items]]
    return type(value)(items)  # a list or a tuple


def _shrunk(maximum: int, divisor: int, *, floor: int) -> int:
    """Divide a limit, but not below `floor`. A limit that is already below `floor` stays as it is."""
    return min(maximum, max(floor, maximum // divisor))


def _bound_text(text: str, limit: Limit, divisor: int, field: str) -> str:
    if limit.valid is not None:
        if not limit.valid(text):
            raise InvalidInput(f'{field} is "{printable(text, 80)}", expected {limit.expected}')
        return text
    if limit.clean is None:
        return text[: limit.text]
    return limit.clean(text, _shrunk(limit.text, divisor, floor=_FEWEST_CHARACTERS))
