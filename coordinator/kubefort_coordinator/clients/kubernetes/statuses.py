"""Make the `status` of Kubernetes objects safe to show. A kubelet can write any text into that of its Node and pods."""

from __future__ import annotations

import re
from typing import Any

from kubefort.model.document import Object
from kubefort.model.text import one_line

MAX_TEXT = 1 << 16
_ESCAPE = re.compile(rb'\\[^"]')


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
