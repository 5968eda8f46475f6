"""Make the `status` of Kubernetes objects safe to show. A kubelet can write any text into that of its Node and pods."""

import contextlib
import json
import re
from typing import Any

from kubefort.model.document import Object
from kubefort.model.text import one_line

MAX_TEXT = 1 << 16
_ESCAPE_SEQUENCE = re.compile(rb'\\[^"]')
_STRING_OR_BRACKET = re.compile(rb'"[^"\\]*(?:\\.[^"\\]*)*"|[][{}]')
_MAX_DEPTH = 100
_MAX_DIGITS = 100
_DELETE_CHARACTER = b"\x7f"


def parse(body: bytes) -> Any:
    """Parse JSON. The API server passes on managedFields as their author wrote them, which Python may not accept.

    Invalid UTF-8 is replaced, long numbers are cut, and parts that are nested too deeply become null.
    """
    with contextlib.suppress(RecursionError):
        return _loads(body)
    return _loads(_without_deep_nesting(body))


def _without_deep_nesting(body: bytes) -> bytes:
    """Return the JSON text with null in place of each array or object that is nested _MAX_DEPTH levels deep."""
    pieces = []
    copy_from = 0
    depth = 0
    # Strings are matched only so that the brackets inside them are skipped.
    for match in _STRING_OR_BRACKET.finditer(body):
        token = match.group()
        if token in (b"[", b"{"):
            depth += 1
            if depth == _MAX_DEPTH:
                pieces.append(body[copy_from : match.start()])
                pieces.append(b"null")
        elif token in (b"]", b"}"):
            if depth == _MAX_DEPTH:
                copy_from = match.end()
            depth -= 1
    is_balanced = depth == 0
    if is_balanced:
        pieces.append(body[copy_from:])
    return b"".join(pieces)


def _loads(body: bytes) -> Any:
    return json.loads(body.decode(errors="replace"), parse_int=lambda digits: int(digits[:_MAX_DIGITS]))


def with_printable_status(document: Object, body: bytes) -> Object:
    """Replace unprintable text in the status of an object, or of each item of a list. `body` is the document's JSON."""
    # Searching the JSON text is much faster than visiting every string. JSON escapes all control characters but DEL.
    is_plain_text = body.isascii() and _DELETE_CHARACTER not in body and not _ESCAPE_SEQUENCE.search(body)
    if is_plain_text:
        return document
    items = document.get("items")
    if not isinstance(items, list):
        items = [document]
    for item in items:
        if isinstance(item, dict) and "status" in item:
            item["status"] = _printable(item["status"])
    return document


def _printable(value: Any) -> Any:
    if isinstance(value, str):
        return value if value.isprintable() else one_line(value, MAX_TEXT)
    if isinstance(value, dict):
        return {key: _printable(child) for key, child in value.items()}
    if isinstance(value, list):
        return [_printable(child) for child in value]
    return value
