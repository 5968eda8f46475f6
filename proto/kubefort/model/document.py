"""Encode documents as JSON, and decode them with validation."""

from __future__ import annotations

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
