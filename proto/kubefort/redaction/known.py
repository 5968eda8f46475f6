"""Hide the known values of a cluster's secrets, also if they are encoded, cut off or split over lines."""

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
"""Shorter secrets are not hidden."""
_SHORTEST_ENCODED_FORM = 7
_SHORTEST_TOKEN = 16
_BASE64_FILLER_CHARACTERS = {0: 0, 1: 2, 2: 3}
"""The number of bytes in front of a secret → how many characters at the start of the base64 text depend on them."""

_WORDS = re.compile(r"(?>k8s|v\d++(?:alpha\d|beta\d|(?>\.\d++)*+)|[A-Z]?[a-z]++|[-./_:])++")
_BASE64_CHARACTERS = frozenset(string.ascii_letters + string.digits + "+/")
_ENUMERATIONS = frozenset({"status", "role", "stage", "state", "kind", "source", "severity", "effect", "outcome"})
_GO_ESCAPES = {ord(character): f"\\u{ord(character):04x}" for character in "<>&"}
"""What Go's JSON encoder escapes and Python's does not."""


def is_words(text: str) -> bool:
    """Return whether text looks like a name or a path, such as kube-system or audit.k8s.io/v1, and not random."""
    if _WORDS.fullmatch(text) is None:
        return False
    capitals = sum(character.isupper() for character in text)
    return capitals <= len(text) / 5 + 1


def is_guessable(secret: bytes) -> bool:
    """Return whether a value has fewer than 12 pieces, each a word or another character, and so under about 60 bits."""
    return len(re.findall(rb"[A-Z]?[a-z]{3,}|.", secret, re.DOTALL)) < 12


def encodings(secret: bytes) -> set[str]:
    """Return the forms in which a secret can appear in text."""
    go_byte_slice = " ".join(map(str, secret))
    encoded_forms = {secret.hex(), secret.hex().upper(), go_byte_slice} | _base64_forms(secret)
    forms = {form for form in encoded_forms if len(form) >= _SHORTEST_ENCODED_FORM}
    with contextlib.suppress(UnicodeDecodeError):
        forms |= _text_forms(secret.decode())
    return forms


def _base64_forms(secret: bytes) -> set[str]:
    """Return what a base64 text has in it if it encodes data that contains the secret.

    Base64 encodes groups of three bytes, so a secret has three forms, by its offset in a group. The characters at both
    ends that also depend on the neighbouring bytes are left out.
    """
    forms = set()
    for offset, start in _BASE64_FILLER_CHARACTERS.items():
        encoded = base64.b64encode(bytes(offset) + secret).decode()
        end = (offset + len(secret)) * 4 // 3
        standard = encoded[start:end]
        url_safe = standard.replace("+", "-").replace("/", "_")
        forms |= {standard, url_safe, quote(standard, safe="")}
    return forms


def _text_forms(text: str) -> set[str]:
    """Return a text as it is, percent-encoded, escaped for JSON, and escaped for JSON twice."""
    in_json = {_escape_for_json(text), _escape_for_json(text, ensure_ascii=False)}
    in_json |= {form.translate(_GO_ESCAPES) for form in in_json}
    in_nested_json = {_escape_for_json(form) for form in in_json}
    in_url = {quote(text), quote(text, safe=""), quote_plus(text)}
    return {text} | in_url | in_json | in_nested_json


def _escape_for_json(text: str, *, ensure_ascii: bool = True) -> str:
    """Return a text as it stands between the quotes of a JSON string."""
    return json.dumps(text, ensure_ascii=ensure_ascii)[1:-1]


def _is_token(secret: bytes) -> bool:
    """Return whether even a part of a secret is worth hiding. Parts of a phrase, a URL or a list are ordinary text."""
    if len(secret) < _SHORTEST_TOKEN:
        return False
    return not secret.isascii() or re.search(rb"[ ,]|://", secret) is None


def _random_blocks(form: str) -> Iterator[str]:
    """Cut a form into blocks of BLOCK characters, and yield those that look random. The last block may overlap."""
    last_start = len(form) - BLOCK
    for start in (*range(0, last_start, BLOCK), last_start):
        block = form[start : start + BLOCK]
        is_repetitive = len(set(block)) <= 3
        if not is_words(block) and not is_repetitive:
            yield block


class KnownValues:
    """The values to hide. With `patterns`, whatever kubefort.redaction.patterns recognizes is hidden too.

    Without `parts`, only whole values are hidden. A part is easier to guess than the whole.
    """

    def __init__(self, secrets: Iterable[bytes], *, patterns: bool = False, parts: bool = True) -> None:
        self._hides_patterns = patterns
        self._short_forms: set[str] = set()
        self._forms_by_first_block: dict[str, set[str]] = {}
        for secret in set(secrets):
            if len(secret) < SHORTEST:
                continue
            hides_parts = parts and _is_token(secret)
            for form in encodings(secret):
                self._add(form)
                # Go prints bytes as numbers with spaces between them. Such a form is hidden only as a whole.
                if hides_parts and " " not in form:
                    for block in _random_blocks(form):
                        self._add(block)

    def _add(self, form: str) -> None:
        if len(form) < BLOCK:
            self._short_forms.add(form)
        else:
            self._forms_by_first_block.setdefault(form[:BLOCK], set()).add(form)

    def lines(self, lines: Sequence[str]) -> list[str]:
        """Return one line for each line, without secrets."""
        # Known values are searched without the line breaks, so that one that is split over lines is found too.
        spans = list(self._spans("".join(lines)))
        if spans:
            lines = _hide(lines, spans, separator="", whole_words=True)
        if self._hides_patterns:
            spans = list(patterns.spans("\n".join(lines)))
            if spans:
                lines = _hide(lines, spans, separator="\n", whole_words=False)
        return list(lines)

    def text(self, text: str) -> str:
        return "\n".join(self.lines(text.split("\n")))

    def data(self, data: Any) -> Any:
        """Return JSON data without secrets in its strings. The strings of a list count as consecutive lines."""
        if isinstance(data, dict):
            return {key: value if _is_enumeration(key, value) else self.data(value) for key, value in data.items()}
        if isinstance(data, (list, tuple)):
            if all(isinstance(item, str) for item in data):
                return self.lines(data)
            return list(map(self.data, data))
        if isinstance(data, str) and len(data) >= SHORTEST:
            return self.text(data)
        return data

    def _spans(self, text: str) -> Iterator[Span]:
        """Yield the start and end of each occurrence of a known value in a text. The spans can overlap."""
        for form in self._short_forms:
            start = text.find(form)
            while start >= 0:
                yield start, start + len(form)
                start = text.find(form, start + 1)

        # Longer forms are looked up by their first block, so that one pass over the text finds all of them.
        index = self._forms_by_first_block
        if not index:
            return
        starts = [start for start in range(len(text) - BLOCK + 1) if text[start : start + BLOCK] in index]
        for start in starts:
            for form in index[text[start : start + BLOCK]]:
                if text.startswith(form, start):
                    yield start, start + len(form)


def _is_enumeration(key: str, value: object) -> bool:
    """Return whether a field has a fixed word, without which the document would not decode."""
    return key in _ENUMERATIONS and isinstance(value, str) and len(value) < 14 and is_words(value)


def _hide(lines: Sequence[str], spans: Iterable[Span], *, separator: str, whole_words: bool) -> list[str]:
    """Return the lines with HIDDEN in place of the spans, which are positions in `separator.join(lines)`.

    With `whole_words`, the base64 characters on both sides of a span are hidden too.
    """
    # The mask has a byte for each character of the joined lines: 1 if it is secret. This merges overlapping spans.
    mask = bytearray(sum(map(len, lines)) + len(separator) * len(lines))
    for start, end in spans:
        mask[start:end] = b"\1" * (end - start)
    redacted = []
    offset = 0
    for line in lines:
        line_mask = mask[offset : offset + len(line)]
        line_spans = [run.span() for run in re.finditer(b"\1+", line_mask)]
        redacted.append(_hide_in_line(line, line_spans, whole_words=whole_words))
        offset += len(line) + len(separator)
    return redacted


def _hide_in_line(line: str, spans: Iterable[Span], *, whole_words: bool) -> str:
    """Return a line with HIDDEN in place of the spans, which are in order. Spans that touch share one HIDDEN.

    With `whole_words`, each span first grows to both sides over all adjoining base64 characters.
    """
    pieces: list[str] = []
    position = 0  # the end of what `pieces` covers
    for span_start, span_end in spans:
        if span_end <= position:
            continue  # it is within the word of the previous span
        start = max(span_start, position)
        end = span_end
        if whole_words:
            while start > position and line[start - 1] in _BASE64_CHARACTERS:
                start -= 1
            while end < len(line) and line[end] in _BASE64_CHARACTERS:
                end += 1
        touches_previous = bool(pieces) and start == position
        if not touches_previous:
            pieces += [line[position:start], HIDDEN]
        position = end
    return "".join(pieces) + line[position:]
