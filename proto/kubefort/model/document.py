"""Encode documents as JSON, and decode them with validation."""

import contextlib
import enum
import functools
import re
from types import UnionType
from typing import Annotated, Any, Literal, Union, cast, get_args, get_origin
lazy import json

import msgspec

from kubefort.errors import InvalidInput

Object = dict[str, Any]
"""A Kubernetes object, or a part of one, as JSON data."""


class Document(msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename="camel", omit_defaults=True):
    """The base of all documents: immutable, with camelCase keys, unknown fields rejected and defaults omitted."""


class Undecodable(InvalidInput):
    """The data is not a document of the expected type. Another version of Kubefort may have written it."""


def encode(document: object) -> bytes:
    """Encode a document as JSON with sorted keys. Bytes of file names that are not UTF-8 become question marks."""
    try:
        return msgspec.json.encode(document, order="sorted")
    except UnicodeEncodeError:
        return json.dumps(msgspec.to_builtins(document, order="sorted"), ensure_ascii=False).encode(errors="replace")


def encode_request(document: Document) -> bytes:
    """Encode a document for a coordinator that may be older, and refuses fields that it does not know.

    `encode` omits a float or a nested document only if it is the default object itself. This omits all equal ones.
    """
    return encode(_with_default_objects(document))


def _with_default_objects(document: Document) -> Document:
    changes = {}
    for field in _struct_fields(type(document)):
        value = getattr(document, field.name)
        if value == field.default:
            changes[field.name] = field.default
        elif isinstance(value, Document):
            changes[field.name] = _with_default_objects(value)
    return msgspec.structs.replace(document, **changes)


def decode[T](data: bytes | str, kind: type[T], what: str) -> T:
    """Decode a document from JSON. Raises InvalidInput with a message that starts with `what`."""
    try:
        return msgspec.json.decode(data, type=kind)
    except (msgspec.DecodeError, msgspec.ValidationError, UnicodeError, RecursionError) as error:
        raise Undecodable(f"{what}: {error}") from error


def unknown_field(message: str) -> str | None:
    """Return the field that a message from `decode`, also of an earlier version, calls unknown, or None."""
    match = re.search(r"Object contains unknown field `(\w{1,100})`", message)
    return match[1] if match else None


def decode_response[T](data: bytes, kind: type[T], what: str) -> T:
    """Decode like `decode`, but allow for a coordinator that is newer than its client.

    Unknown fields are ignored. An unknown value of an enum or a Literal is kept as a plain string.
    """
    with contextlib.suppress(InvalidInput):
        return decode(data, kind, what)
    try:
        return cast(T, _convert_tolerantly(decode(data, object, what), kind))
    except (msgspec.ValidationError, TypeError, ValueError, RecursionError) as error:
        raise Undecodable(f"{what}: {error}") from error


_struct_fields = functools.cache(msgspec.structs.fields)


def _convert_tolerantly(value: Any, kind: Any) -> Any:
    """Convert JSON data to the type `kind`, ignoring unknown fields and keeping unknown values of enums.

    What msgspec rejects is built from its converted parts, because constructors check no types. Raises msgspec's
    ValidationError if the data does not even have the shape of `kind`.
    """
    try:
        return msgspec.convert(value, kind, str_keys=True)
    except msgspec.ValidationError:
        origin = get_origin(kind) or kind
        type_arguments = get_args(kind)
        if origin in (Union, UnionType, Annotated):
            # Only the first argument of Annotated is a type.
            alternatives = type_arguments[:1] if origin is Annotated else type_arguments
            for alternative in alternatives:
                with contextlib.suppress(msgspec.ValidationError):
                    return _convert_tolerantly(value, alternative)
        elif isinstance(value, str) and (origin is Literal or isinstance(kind, enum.EnumType)):
            return value
        elif isinstance(value, dict) and hasattr(kind, "__struct_fields__"):
            return _convert_struct(value, kind)
        elif isinstance(value, dict) and origin is dict:
            return _convert_dict(value, key_type=type_arguments[0], item_type=type_arguments[1])
        elif isinstance(value, list) and origin in (list, tuple):
            return origin(_convert_items(value, kind))
        raise


def _convert_struct(data: dict[str, Any], struct_type: Any) -> Any:
    arguments = {}
    for field in _struct_fields(struct_type):
        if field.encode_name in data:
            arguments[field.name] = _convert_tolerantly(data[field.encode_name], field.type)
    return struct_type(**arguments)


def _convert_dict(data: dict[str, Any], key_type: Any, item_type: Any) -> dict[Any, Any]:
    return {_convert_tolerantly(key, key_type): _convert_tolerantly(item, item_type) for key, item in data.items()}


def _convert_items(items: list[Any], sequence_type: Any) -> list[Any]:
    """Convert the items of a list[T], of a tuple[T, ...], or of a tuple with a type for each position."""
    item_types = get_args(sequence_type)
    if get_origin(sequence_type) is list or item_types[-1] is Ellipsis:
        return [_convert_tolerantly(item, item_types[0]) for item in items]
    return [_convert_tolerantly(item, item_type) for item, item_type in zip(items, item_types, strict=True)]
