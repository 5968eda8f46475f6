"""Parse and evaluate label selectors in kubectl's syntax."""

import re
from collections.abc import Mapping
from typing import NamedTuple

from kubefort.errors import InvalidInput

MAX_LENGTH = 4096

_KEY = r"[A-Za-z0-9][\w./-]*"
_VALUE = r"[\w.-]*"
_TERM = re.compile(
    # !KEY, or KEY
    rf"!\s*(?P<absent_key>{_KEY})|(?P<key>{_KEY})"
    # which can be followed by =VALUE, ==VALUE or !=VALUE
    rf"(?:\s*(?P<operator>==?|!=)\s*(?P<value>{_VALUE})"
    # or by in (A,B) or notin (A,B)
    r"|\s+(?P<set_operator>in|notin)\s*\((?P<values>[\w.,\s-]*)\))?",
    re.ASCII,
)
_COMMA_OUTSIDE_PARENTHESES = re.compile(r",(?![^(]*\))")
_ONLY_IN_SELECTORS = re.compile(r"[=(/]|(?:^|,) *!")


class Requirement(NamedTuple):
    """The label `key` has one of `values`, or any value if that is None. `negated` reverses the result."""

    key: str
    values: frozenset[str] | None
    negated: bool

    def matches(self, labels: Mapping[str, str]) -> bool:
        if self.values is None:
            has_label = self.key in labels
        else:
            has_label = labels.get(self.key) in self.values
        return not has_label if self.negated else has_label


def is_selector(text: str) -> bool:
    """Tell a selector from host names and shell patterns: it has `=`, `(` or `/`, or a term that starts with `!`."""
    return _ONLY_IN_SELECTORS.search(text) is not None


def parse(selector: str) -> tuple[Requirement, ...]:
    """Return the requirements, all of which must match. Raises InvalidInput."""
    if len(selector) > MAX_LENGTH:
        raise InvalidInput(f"the label selector has {len(selector)} characters, expected at most {MAX_LENGTH}")
    if not selector.strip():
        return ()
    return tuple(_parse_term(term.strip()) for term in _COMMA_OUTSIDE_PARENTHESES.split(selector))


def _parse_term(term: str) -> Requirement:
    match = _TERM.fullmatch(term)
    if match is None:
        raise InvalidInput(
            f"invalid label selector {term!r}",
            "use KEY=VALUE, KEY!=VALUE, KEY, !KEY, 'KEY in (A,B)' or 'KEY notin (A,B)', separated by commas",
        )
    if match["absent_key"]:
        return Requirement(match["absent_key"], values=None, negated=True)
    if match["set_operator"]:
        values = frozenset(value.strip() for value in match["values"].split(","))
        return Requirement(match["key"], values, negated=match["set_operator"] == "notin")
    if match["operator"]:
        return Requirement(match["key"], frozenset({match["value"]}), negated=match["operator"] == "!=")
    return Requirement(match["key"], values=None, negated=False)
