"""Make the `status` of Kubernetes objects safe to show. A kubelet can write any text into that of its Node and pods."""

from __future__ import annotations

import contextlib
import json
import re
from typing import Any

from kubefort.model.document import Object
from kubefort.model.text import one_line

MAX_TEXT = 1 << 16
_ESCAPE = re.compile(rb'\\[^"]')
_TOKEN = re.compile(rb'"[^"\\]*(?:\\.[^"\\]*)*"|[][{}]')
_MAX_DEPTH = 100


def parse(body: bytes) -> Any:
    """Parse JSON. The API server passes on managedFields as their author wrote them, which Python may not accept.

    Invalid UTF-8 is replaced, long numbers are cut, and parts that are nested too deeply become null.
    """
    with contextlib.suppress(RecursionError):
        return _loads(body)
    kept = []
    start = 0
    depth = 0
    for token in _TOKEN.finditer(body):
        if token[0] in b"[{":
            depth += 1
            if depth == _MAX_DEPTH:
                kept += [body[start : token.start()], b"null"]
        elif token[0] in b"]}":
            if depth == _MAX_DEPTH:
                start = token.end()
            depth -= 1
    return _loads(b"".join(kept) + (b"" if depth else body[start:]))


def _loads(body: bytes) -> Any:
    return json.loads(body.decode(errors="replace"), parse_int=lambda digits: int(digits[:100]))


def with_printable_status(document: Object, body: bytes) -> Object:
    """Replace unprintable text in the status of an object, or of each item of a list. `body` is the document's JSON."""
    if body.isascii() and b"\x7f" not in body and not _ESCAPE.search(body):
        return document  # much faster than visiting every string
    items = document.get("items")
    for each in items if isinstance(items, list) else (document,):
        if isinstance(each, dict) and "status" in each:
            each["status"] = _printable(each["status"])
    return document


def _printable(value: Any) -> Any:
    if isinstance(value, str):
        return value if value.isprintable() else one_line(value, MAX_TEXT)
    if isinstance(value, dict):
        return {key: _printable(each) for key, each in value.items()}
    return [_printable(each) for each in value] if isinstance(value, list) else value
