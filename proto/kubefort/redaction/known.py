"""Hide the known values of a cluster's secrets, also if they are encoded, cut off or split over lines."""

from __future__ import annotations

import base64
import contextlib
import json
import re
import string
from collections.abc import Iterable, Iterator, Sequence
from typing import Any
from urllib.parse import quote, quote_plus

from kubefort.redaction import patterns
from kubefort.redaction.patterns import Span
from kubefort.redaction.settings import HIDDEN

BLOCK = 12
"""A random secret is also found by each block of this many characters.

The blocks do not slide. Otherwise, an attacker who knows the start of a key and can write to a log could guess the rest
one character at a time.
"""
SHORTEST = 4

_WORDS = re.compile(r"(?>k8s|v\d++(?:alpha\d|beta\d|(?>\.\d++)*+)|[A-Z]?[a-z]++|[-./_:])++")
_ENCODED = frozenset(string.ascii_letters + string.digits + "+/")
_ENUMERATIONS = frozenset({"status", "role", "stage", "state", "kind", "source", "severity", "effect", "outcome"})
_GO_ESCAPES = {ord(each): f"\\u{ord(each):04x}" for each in "<>&"}


def is_words(text: str) -> bool:
    """Return whether text looks like a name or a path, such as kube-system or audit.k8s.io/v1, and not random."""
    return _WORDS.fullmatch(text) is not None and sum(map(str.isupper, text)) <= len(text) / 5 + 1


def is_guessable(secret: bytes) -> bool:
    """Return whether a value has fewer than 12 pieces, each a word or another character, and so under about 60 bits."""
    return len(re.findall(rb"[A-Z]?[a-z]{3,}|.", secret, re.DOTALL)) < 12


def encodings(secret: bytes) -> set[str]:
    """Return the forms in which a secret can appear in text."""
    forms = {secret.hex(), secret.hex().upper(), " ".join(map(str, secret))}  # the last is a []byte in Go
    for offset in range(3):  # in base64, the form depends on the position within the encoded text
        encoded = base64.b64encode(bytes(offset) + secret).decode()
        certain = encoded[(0, 2, 3)[offset] : (offset + len(secret)) * 4 // 3]
        forms |= {certain, certain.replace("+", "-").replace("/", "_"), quote(certain, safe="")}
    forms = {form for form in forms if len(form) >= 7}
    with contextlib.suppress(UnicodeDecodeError):
        text = secret.decode()
        escaped = {json.dumps(text)[1:-1], json.dumps(text, ensure_ascii=False)[1:-1]}
        escaped |= {each.translate(_GO_ESCAPES) for each in escaped}
        forms |= {text, quote(text), quote(text, safe=""), quote_plus(text), *escaped}
        forms |= {json.dumps(each)[1:-1] for each in escaped}
    return forms


class KnownValues:
    """The values to hide. With `patterns`, whatever kubefort.redaction.patterns recognizes is hidden too.

    Without `parts`, only whole values are hidden. A part is easier to guess than the whole.
    """

    def __init__(self, secrets: Iterable[bytes], *, patterns: bool = False, parts: bool = True) -> None:
        self._patterns = patterns
        self._short: set[str] = set()
        self._by_start: dict[str, set[str]] = {}
        for secret in {each for each in secrets if len(each) >= SHORTEST}:
            # Parts of a phrase, a URL or a list are ordinary text.
            is_token = parts and len(secret) >= 16 and (not secret.isascii() or not re.search(rb"[ ,]|://", secret))
            for form in encodings(secret):
                self._add(form)
                if is_token and " " not in form:
                    starts = (*range(0, len(form) - BLOCK, BLOCK), len(form) - BLOCK)
                    for block in (form[start : start + BLOCK] for start in starts):
                        if not is_words(block) and len(set(block)) > 3:
                            self._add(block)

    def _add(self, form: str) -> None:
        (self._short if len(form) < BLOCK else self._by_start.setdefault(form[:BLOCK], set())).add(form)

    def lines(self, lines: Sequence[str]) -> list[str]:
        """Return one line for each line, without secrets."""
        flat = "".join(lines)
        if hits := list(self._spans(flat)):
            lines = _hide(lines, hits, 0)
        if self._patterns and (hits := list(patterns.spans("\n".join(lines)))):
            lines = _hide(lines, hits, 1)
        return list(lines)

    def text(self, text: str) -> str:
        return "\n".join(self.lines(text.split("\n")))

    def data(self, data: Any) -> Any:
        """Return JSON data without secrets in its strings. The strings of a list count as consecutive lines."""
        if isinstance(data, dict):
            return {key: value if _is_enumeration(key, value) else self.data(value) for key, value in data.items()}
        if isinstance(data, (list, tuple)):
            return self.lines(data) if all(isinstance(each, str) for each in data) else list(map(self.data, data))
        return self.text(data) if isinstance(data, str) and len(data) >= SHORTEST else data

    def _spans(self, text: str) -> Iterator[Span]:
        for form in self._short:
            start = -1
            while (start := text.find(form, start + 1)) >= 0:
                yield start, start + len(form)
        known = self._by_start
        for start in [at for at in range(len(text) - BLOCK + 1 if known else 0) if text[at : at + BLOCK] in known]:
            forms = known[text[start : start + BLOCK]]
            yield from ((start, start + len(form)) for form in forms if text.startswith(form, start))


def _is_enumeration(key: str, value: object) -> bool:
    """Return whether a field has a fixed word, without which the document would not decode."""
    return key in _ENUMERATIONS and isinstance(value, str) and len(value) < 14 and is_words(value)


def _hide(lines: Sequence[str], spans: Iterable[Span], gap: int) -> list[str]:
    """Replace spans of the joined lines, and the rest of the words at their ends. `gap` is the separator's length."""
    mask = bytearray(sum(map(len, lines)) + gap * len(lines))
    for start, end in spans:
        mask[start:end] = b"\1" * (end - start)
    result = []
    offset = 0
    for line in lines:
        parts = list[str]()
        done = 0
        for found in re.finditer(b"\1+", mask[offset : offset + len(line)]):
            start = max(found.start(), done)
            end = found.end()
            if end <= done:
                continue
            while not gap and start > done and line[start - 1] in _ENCODED:
                start -= 1
            while not gap and end < len(line) and line[end] in _ENCODED:
                end += 1
            parts += [line[done:start], HIDDEN] if start > done or not parts else []
            done = end
        result.append("".join(parts) + line[done:])
        offset += len(line) + gap
    return result
