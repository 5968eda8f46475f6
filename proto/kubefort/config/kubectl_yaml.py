"""Read and write YAML the way kubectl, Helm and the Kubernetes components do (sigs.k8s.io/yaml over go-yaml v2).

PyYAML parses the bytes, but its types differ from kubectl's. For kubectl, `=`, `2024-01-01` and `1:30` are strings, `y`
and `n` are booleans, `1e3` and `0o17` are numbers, keys become strings, and an anchor may be defined again.
"""

import base64
import contextlib
import json
import math
import re
from collections.abc import Iterator
from typing import Any, NamedTuple

import yaml

MAX_VALUES = 1_000_000
MAX_EXPANDED_BYTES = 64 << 20
"""The most values, and the most text in them, that one file has after its aliases are expanded."""
MAX_DEPTH = 200

_CONSTANTS: dict[str, bool | None] = {
    **dict.fromkeys(("y", "Y", "yes", "Yes", "YES", "on", "On", "ON", "true", "True", "TRUE"), True),
    **dict.fromkeys(("n", "N", "no", "No", "NO", "off", "Off", "OFF", "false", "False", "FALSE"), False),
    **dict.fromkeys(("", "~", "null", "Null", "NULL")),
}
_INTEGER = re.compile(r"[-+]?(0[xX][0-9a-fA-F]+|0[oO][0-7]+|0[bB][01]+|(?P<octal>0[0-7]*)|[1-9][0-9]{0,19})")
_FLOAT = re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?")
_NOT_FINITE = re.compile(r"[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN)")
_SCANNER_DEPTH = "while increasing flow level"
"""libyaml reads ahead, so it can reach its own limit of 1,000 levels before it has yielded a single event."""
_NOT_SPACE = re.compile(r"\S")
_TAG = "tag:yaml.org,2002:"
_TYPED_TAGS = tuple(f"{_TAG}{name}" for name in ("bool", "int", "float", "null"))


class OverLimit(ValueError):
    """Valid YAML that is too large. The message names the limit."""


def documents(content: bytes | str) -> list[Any]:
    """Return the documents in `content`; an empty one is None. Raises ValueError."""
    try:
        # kubectl reads JSON with a parser of its own. If this is not JSON, it may still be a YAML flow mapping.
        with contextlib.suppress(json.JSONDecodeError, UnicodeDecodeError):
            json_text = as_text(content).lstrip()
            if json_text.startswith("{"):
                return list(_json_stream(json_text))
        return list(_KubectlYamlReader(content).documents())
    except yaml.YAMLError as error:
        raise ValueError(describe(error, content)) from error
    except RecursionError as error:
        raise _too_deep() from error


def as_text(content: bytes | str) -> str:
    """Return a YAML or JSON file as text. Both formats allow UTF-16. Raises UnicodeDecodeError."""
    if isinstance(content, str):
        return content.removeprefix("\ufeff")
    return content.decode(json.detect_encoding(content))


def describe(error: yaml.YAMLError, content: bytes | str) -> str:
    """Return a syntax error on one line, with its position."""
    if isinstance(error, yaml.MarkedYAMLError) and error.problem_mark is not None:
        return f"line {error.problem_mark.line + 1}: {cause(error, content)}"
    return cause(error, content)


def cause(error: yaml.YAMLError, content: bytes | str, max_depth: int = MAX_DEPTH) -> str:
    """Return what is wrong, without a line number. libyaml does not say which character it has refused."""
    if isinstance(error, yaml.reader.ReaderError):
        return f"{error.reason} (byte {error.position}); save the file as UTF-8 text"
    if not isinstance(error, yaml.MarkedYAMLError):
        return " ".join(str(error).split())
    if error.context == _SCANNER_DEPTH:
        return f"nested deeper than the limit of {max_depth} levels"
    detail = ", ".join(part for part in (error.context, error.problem) if part)
    mark = error.problem_mark
    with contextlib.suppress(UnicodeDecodeError, IndexError):
        if mark is not None and "\t" in as_text(content).splitlines()[mark.line][: mark.column + 1]:
            detail += "; the line has a tab, and YAML allows only spaces for indentation"
    return detail


def _too_deep() -> OverLimit:
    return OverLimit(f"nested deeper than the limit of {MAX_DEPTH} levels")


def dump(data: object, *, sort_keys: bool = True) -> str:
    """Return YAML that means `data` to kubectl, and to PyYAML, which by itself would not quote "n" or "1e3"."""
    return yaml.dump(data, Dumper=_Dumper, sort_keys=sort_keys, default_flow_style=False, width=1_000_000)


class _Dumper(yaml.SafeDumper):
    def ignore_aliases(self, data: object) -> bool:
        return True

    def represent_str(self, data: str) -> yaml.ScalarNode:
        """Quote a string that kubectl would read as another type."""
        stays_a_string = not _NOT_FINITE.fullmatch(data) and isinstance(_unquoted_value(data), str)
        return self.represent_scalar(f"{_TAG}str", data, style=None if stays_a_string else "'")


_Dumper.add_representer(str, _Dumper.represent_str)


def _json_stream(content: str) -> Iterator[Any]:
    """Yield the JSON values that follow each other in `content`, which starts with the first one."""
    decoder = json.JSONDecoder(parse_constant=_unquoted_value)
    values = position = 0
    while position < len(content):
        value, end = decoder.raw_decode(content, position)
        values += _count_values(value, MAX_VALUES - values)
        yield value
        next_value = _NOT_SPACE.search(content, end)
        position = next_value.start() if next_value else len(content)


def _count_values(root: object, at_most: int) -> int:
    """Return the number of values in JSON data. Raises OverLimit for more than `at_most`, and for deep nesting."""
    count = 0
    level = [root]
    for _ in range(MAX_DEPTH + 1):
        count += len(level)
        if count > at_most:
            raise _too_many_values()
        below: list[object] = []
        for value in level:
            if isinstance(value, (dict, list)):
                below += value.values() if isinstance(value, dict) else value
        if not below:
            return count
        level = below
    raise _too_deep()


def _too_many_values() -> OverLimit:
    return OverLimit(f"more than the limit of {MAX_VALUES:,} values, with its aliases expanded")


class _Anchor(NamedTuple):
    """The value that an anchor names, the number of values and characters in it, and its levels of nesting."""

    value: Any
    values: int
    characters: int
    height: int


class _KubectlYamlReader:
    """Builds JSON values from the events of libyaml's parser."""

    def __init__(self, content: bytes | str) -> None:
        self._events: Iterator[Any] = yaml.parse(content, yaml.CSafeLoader)
        self._anchors: dict[str, _Anchor] = {}
        # What has been read so far, with every alias expanded.
        self._values = 0
        self._characters = 0
        self._depth = 0
        self._deepest = 0

    def documents(self) -> Iterator[Any]:
        for event in self._events:
            if isinstance(event, yaml.DocumentStartEvent):
                self._anchors.clear()
                yield self._read_value(next(self._events))

    def _read_value(self, event: Any) -> Any:
        """Read the value that starts with `event`, and remember it if it has an anchor."""
        if isinstance(event, yaml.AliasEvent):
            return self._expand_alias(event)
        if not event.anchor:
            return self._read_content(event)
        values_before = self._values
        characters_before = self._characters
        deepest_before = self._deepest
        self._deepest = self._depth
        value = self._read_content(event)
        self._anchors[event.anchor] = _Anchor(
            value,
            values=self._values - values_before,
            characters=self._characters - characters_before,
            height=self._deepest - self._depth,
        )
        self._deepest = max(self._deepest, deepest_before)
        return value

    def _read_content(self, event: Any) -> Any:
        if isinstance(event, yaml.ScalarEvent):
            self._count(1, len(event.value), 0)
            return scalar(event)
        self._count(1, 0, 1)
        self._depth += 1
        value: Any
        if isinstance(event, yaml.SequenceStartEvent):
            value = [self._read_value(child) for child in self._children()]
        else:
            value = self._read_mapping()
        self._depth -= 1
        return value

    def _expand_alias(self, event: Any) -> Any:
        if event.anchor not in self._anchors:
            raise ValueError(f"line {event.start_mark.line + 1}: unknown anchor {event.anchor}")
        anchor = self._anchors[event.anchor]
        self._count(anchor.values, anchor.characters, anchor.height)
        return anchor.value

    def _count(self, values: int, characters: int, height: int) -> None:
        """Add something at the current depth to what has been read. Raises OverLimit."""
        self._values += values
        self._characters += characters
        if self._values > MAX_VALUES:
            raise _too_many_values()
        if self._characters > MAX_EXPANDED_BYTES:
            raise OverLimit(f"more than the limit of {MAX_EXPANDED_BYTES >> 20} MiB, with its aliases expanded")
        if height:
            self._deepest = max(self._deepest, self._depth + height)
            if self._deepest > MAX_DEPTH:
                raise _too_deep()

    def _children(self) -> Iterator[Any]:
        """Yield the first event of each item or key in the current collection. The caller reads the rest of it."""
        while True:
            event = next(self._events)
            if isinstance(event, yaml.CollectionEndEvent):
                return
            yield event

    def _read_mapping(self) -> dict[str, Any]:
        """Read a mapping. The last entry wins, even if it comes from a merge key."""
        mapping: dict[str, Any] = {}
        for key_event in self._children():
            key = self._read_value(key_event)
            value = self._read_value(next(self._events))
            line = key_event.start_mark.line + 1
            if key == "<<" and _is_unquoted(key_event):
                mapping |= _merge_sources(value, line)
            elif isinstance(key, (str, int, float)):
                mapping[key_text(key)] = value
            else:
                raise ValueError(f"line {line}: a key must be a string, a number or a boolean")
        return mapping


def _is_unquoted(event: Any) -> bool:
    """Return whether an event is a scalar without quotes or a tag."""
    if not isinstance(event, yaml.ScalarEvent):
        return False
    is_plain, _ = event.implicit
    return bool(is_plain)


def _merge_sources(value: Any, line: int) -> dict[str, Any]:
    """Return the entries that a merge key (<<) adds: a mapping, or a list of mappings in which the first one wins."""
    sources = value if isinstance(value, list) else [value]
    entries: dict[str, Any] = {}
    for source in reversed(sources):
        if not isinstance(source, dict):
            raise ValueError(f"line {line}: only mappings can be merged")
        entries |= source
    return entries


def key_text(key: object) -> str:
    """Return the JSON key for a YAML key: `on` becomes "true"."""
    return key if isinstance(key, str) else json.dumps(key)


def scalar(event: yaml.ScalarEvent) -> Any:
    """Return the JSON value of a scalar. Raises ValueError."""
    text = event.value
    if event.tag == f"{_TAG}binary":
        return base64.b64decode(text).decode(errors="replace")
    is_unquoted_and_untagged = not event.tag and not event.style
    if event.tag in _TYPED_TAGS or is_unquoted_and_untagged:
        return _unquoted_value(text)
    return text


def _unquoted_value(text: str) -> Any:
    """Return what an unquoted scalar means to go-yaml: null, a boolean, a number or a string. Raises ValueError."""
    if text in _CONSTANTS:
        return _CONSTANTS[text]
    if _NOT_FINITE.fullmatch(text):
        raise ValueError(f"{text} is not a JSON number")
    # Underscores may separate digits, unless the text starts with one or with a dot.
    digits = text if text.startswith((".", "_")) else text.replace("_", "")

    if match := _INTEGER.fullmatch(digits):
        # With base 0, Python follows a prefix such as 0x, but does not read a leading 0 as octal.
        integer = int(digits, base=8 if match["octal"] else 0)
        fits_64_bits = -(2**63) <= integer < 2**64
        if fits_64_bits:
            return integer

    if not _FLOAT.fullmatch(digits):
        return text
    number = float(digits)
    if math.isinf(number):
        return text
    # In JSON, 1e3 becomes the integer 1000.
    if number.is_integer() and abs(number) < 2**63:
        return int(number)
    return number
