"""Parse and evaluate label selectors in kubectl's syntax."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple

from kubefort.errors import InvalidInput

MAX_LENGTH = 4096

_KEY = r"[A-Za-z0-9][\w./-]*"
_VALUE = r"[\w.-]*"
_TERM = re.compile(
    rf"!\s*(?P<absent>{_KEY})"
    rf"|(?P<key>{_KEY})(?:\s*(?P<sign>==?|!=)\s*(?P<value>{_VALUE})|\s+(?P<word>in|notin)\s*\((?P<set>[\w.,\s-]*)\))?",
    re.ASCII,
)


class Requirement(NamedTuple):
    """The label `key` has one of `values`, or any value if that is None. `negated` reverses the result."""

    key: str
    values: frozenset[str] | None
    negated: bool

    def matches(self, labels: Mapping[str, str]) -> bool:
        return (self.key in labels if self.values is None else labels.get(self.key) in self.values) != self.negated


def parse(selector: str) -> tuple[Requirement, ...]:
    """Return the requirements, all of which must match. Raises InvalidInput."""
    if len(selector) > MAX_LENGTH:
        raise InvalidInput(f"the label selector has {len(selector)} characters, expected at most {MAX_LENGTH}")
    terms = re.split(r",(?![^(]*\))", selector) if selector.strip() else []
    return tuple(_requirement(term.strip()) for term in terms)


def _requirement(term: str) -> Requirement:
    found = _TERM.fullmatch(term)
    if found is None:
        raise InvalidInput(
            f"invalid label selector {term!r}",
            "use KEY=VALUE, KEY!=VALUE, KEY, !KEY, 'KEY in (A,B)' or 'KEY notin (A,B)', separated by commas",
        )
    if found["absent"]:
        return Requirement(found["absent"], None, True)
    if found["word"]:
        return Requirement(found["key"], frozenset(map(str.strip, found["set"].split(","))), found["word"] == "notin")
    return Requirement(found["key"], frozenset({found["value"]}) if found["sign"] else None, found["sign"] == "!=")
