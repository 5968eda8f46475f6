"""Read and write YAML the way kubectl, Helm and the Kubernetes components do (sigs.k8s.io/yaml over go-yaml v2).

PyYAML parses the text, but its types differ from kubectl's. For kubectl, `=`, `2024-01-01` and `1:30` are strings, `y`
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

MAX_VALUES = 2_000_000
"""The most values in one file after aliases are expanded."""

_CONSTANTS: dict[str, bool | None] = {
    **dict.fromkeys(("y", "Y", "yes", "Yes", "YES", "on", "On", "ON", "true", "True", "TRUE"), True),
    **dict.fromkeys(("n", "N", "no", "No", "NO", "off", "Off", "OFF", "false", "False", "FALSE"), False),
    **dict.fromkeys(("", "~", "null", "Null", "NULL")),
}
_INTEGER = re.compile(r"[-+]?(0[xX][0-9a-fA-F]+|0[oO][0-7]+|0[bB][01]+|(?P<octal>0[0-7]*)|[1-9][0-9]{0,19})")
_FLOAT = re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?")
_NOT_FINITE = re.compile(r"[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN)")
_TAG = "tag:yaml.org,2002:"
_TYPED_TAGS = tuple(f"{_TAG}{name}" for name in ("bool", "int", "float", "null"))


def documents(content: str) -> list[Any]:
    """Return the documents in `content`; an empty one is None. Raises ValueError."""
    content = content.removeprefix("\ufeff")
    try:
        if content.lstrip().startswith("{"):
            # If this is not JSON, it is a YAML flow mapping.
            with contextlib.suppress(json.JSONDecodeError):
                return list(_json_stream(content))
        return list(_KubectlYamlReader(content).documents())
    except (yaml.YAMLError, RecursionError, OverflowError) as error:
        raise ValueError(str(error)) from error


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
    """Yield the JSON values that follow each other in `content`."""
    decoder = json.JSONDecoder()
    while content := content.lstrip():
        value, end = decoder.raw_decode(content)
        yield value
        content = content[end:]


class _Anchor(NamedTuple):
    """The value that an anchor names, and the number of values in it."""

    value: Any
    size: int


class _KubectlYamlReader:
    """Builds JSON values from the events of PyYAML's parser."""

    def __init__(self, content: str) -> None:
        self._events: Iterator[Any] = yaml.parse(content, yaml.CSafeLoader)
        self._anchors: dict[str, _Anchor] = {}
        # The values so far, with every alias expanded.
        self._value_count = 0

    def documents(self) -> Iterator[Any]:
        for event in self._events:
            if isinstance(event, yaml.DocumentStartEvent):
                self._anchors.clear()
                yield self._read_value(next(self._events))

    def _read_value(self, event: Any) -> Any:
        """Read the value that starts with `event`, and remember it if it has an anchor."""
        if isinstance(event, yaml.AliasEvent):
            return self._expand_alias(event)
        count_before = self._value_count
        self._value_count += 1
        value: Any
        if isinstance(event, yaml.SequenceStartEvent):
            value = [self._read_value(child) for child in self._children()]
        elif isinstance(event, yaml.MappingStartEvent):
            value = self._read_mapping()
        else:
            value = scalar(event)
        if event.anchor:
            self._anchors[event.anchor] = _Anchor(value, size=self._value_count - count_before)
        return value

    def _expand_alias(self, event: Any) -> Any:
        line = event.start_mark.line + 1
        if event.anchor not in self._anchors:
            raise ValueError(f"line {line}: unknown anchor {event.anchor}")
        anchor = self._anchors[event.anchor]
        self._value_count += anchor.size
        if self._value_count > MAX_VALUES:
            raise ValueError(f"line {line}: aliases expand to more than {MAX_VALUES} values")
        return anchor.value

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
