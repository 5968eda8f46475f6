"""Encode documents as JSON, and decode them with validation."""

from __future__ import annotations

import contextlib
import enum
import functools
from types import UnionType
from typing import Annotated, Any, Literal, TypeVar, Union, cast, get_args, get_origin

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
    """Decode like `decode`, but allow for a coordinator that is newer than its client.

    Unknown fields are ignored. An unknown value of an enum or a Literal is kept as a plain string.
    """
    with contextlib.suppress(InvalidInput):
        return decode(data, kind, what)
    try:
        return cast(T, _tolerant(decode(data, object, what), kind))
    except (msgspec.ValidationError, TypeError, ValueError, RecursionError) as error:
        raise InvalidInput(f"{what}: {error}") from error


_fields = functools.cache(msgspec.structs.fields)


def _tolerant(value: Any, kind: Any) -> Any:
    """Convert JSON data to `kind`. Build what msgspec rejects from its parts: constructors check no types."""
    try:
        return msgspec.convert(value, kind, str_keys=True)
    except msgspec.ValidationError:
        origin = get_origin(kind) or kind
        parts = get_args(kind)
        if origin in (Union, UnionType, Annotated):
            for each in parts[:1] if origin is Annotated else parts:
                with contextlib.suppress(msgspec.ValidationError):
                    return _tolerant(value, each)
        elif isinstance(value, str) and (origin is Literal or isinstance(kind, enum.EnumType)):
            return value
        elif isinstance(value, dict) and hasattr(kind, "__struct_fields__"):
            given = (field for field in _fields(kind) if field.encode_name in value)
            return kind(**{each.name: _tolerant(value[each.encode_name], each.type) for each in given})
        elif isinstance(value, dict) and origin is dict:
            return {_tolerant(key, parts[0]): _tolerant(each, parts[1]) for key, each in value.items()}
        elif isinstance(value, list) and origin in (list, tuple):
            kinds = parts[:1] * len(value) if origin is list or parts[-1] is ... else parts
            return origin(_tolerant(*each) for each in zip(value, kinds, strict=True))
        raise
