"""Encode documents as JSON, and decode them with validation."""

from __future__ import annotations

import contextlib
import functools
from typing import Any, TypeVar

import msgspec

from kubefort.errors import InvalidInput

T = TypeVar("T")

Object = dict[str, Any]
"""A Kubernetes object, or a part of one, as JSON data."""


class Document(msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename="camel", omit_defaults=True):
    """The base of all documents: immutable, with camelCase keys, unknown fields rejected and defaults omitted."""


def encode(document: object) -> bytes:
    """Encode a document as JSON with sorted keys. Bytes of file names that are not UTF-8 become question marks."""
    try:
        return msgspec.json.encode(document, order="sorted")
    except UnicodeEncodeError:
        import json

        return json.dumps(msgspec.to_builtins(document, order="sorted"), ensure_ascii=False).encode(errors="replace")


def decode(data: bytes | str, kind: type[T], what: str) -> T:
    """Decode a document from JSON. Raises InvalidInput with a message that starts with `what`."""
    try:
        return msgspec.json.decode(data, type=kind)
    except (msgspec.DecodeError, msgspec.ValidationError, UnicodeError, RecursionError) as error:
        raise InvalidInput(f"{what}: {error}") from error


def decode_response(data: bytes, kind: type[T], what: str) -> T:
    """Decode like `decode`, but ignore unknown fields: a coordinator can be newer than its client."""
    with contextlib.suppress(InvalidInput):
        return decode(data, kind, what)
    from msgspec import inspect

    return decode(msgspec.json.encode(_known(decode(data, object, what), inspect.type_info(kind))), kind, what)


def _known(value: Any, kind: Any) -> Any:
    """Return JSON data without the fields that `kind`, a type of msgspec.inspect, does not have at any depth."""
    if hasattr(kind, "types"):  # a union, which has at most one type for objects and one for arrays
        return functools.reduce(_known, kind.types, value)
    if hasattr(kind, "extra_json_schema"):  # an annotated type
        return _known(value, kind.type)
    if isinstance(value, dict) and hasattr(kind, "fields"):
        fields = {each.encode_name: each.type for each in kind.fields}
        return {name: _known(each, fields[name]) for name, each in value.items() if name in fields}
    if isinstance(value, dict) and hasattr(kind, "value_type"):
        return {name: _known(each, kind.value_type) for name, each in value.items()}
    if isinstance(value, list) and hasattr(kind, "item_type"):
        return [_known(each, kind.item_type) for each in value]
    if isinstance(value, list) and len(value) == len(getattr(kind, "item_types", ())):
        return [*map(_known, value, getattr(kind, "item_types", ()))]
    return value
