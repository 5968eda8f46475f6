"""Read and write YAML the way kubectl, Helm and the Kubernetes components do (sigs.k8s.io/yaml over go-yaml v2).

PyYAML parses the text, but its types differ from kubectl's. For kubectl, `=`, `2024-01-01` and `1:30` are strings, `y`
and `n` are booleans, `1e3` and `0o17` are numbers, keys become strings, and an anchor may be defined again.
"""

from __future__ import annotations

import base64
import contextlib
import json
import re
from collections.abc import Iterator
from typing import Any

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
_TYPED = tuple(f"{_TAG}{name}" for name in ("bool", "int", "float", "null"))


def documents(content: str) -> list[Any]:
    """Return the documents in `content`; an empty one is None. Raises ValueError."""
    content = content.removeprefix("\ufeff")
    try:
        if content.lstrip().startswith("{"):
            with contextlib.suppress(json.JSONDecodeError):  # then it is a flow mapping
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
        is_plain = not _NOT_FINITE.fullmatch(data) and isinstance(_plain(data), str)
        return self.represent_scalar(f"{_TAG}str", data, None if is_plain else "'")


_Dumper.add_representer(str, _Dumper.represent_str)


def _json_stream(content: str) -> Iterator[Any]:
    decoder = json.JSONDecoder()
    while content := content.lstrip():
        value, end = decoder.raw_decode(content)
        yield value
        content = content[end:]


class _KubectlYamlReader:
    def __init__(self, content: str) -> None:
        self._events: Iterator[Any] = yaml.parse(content, yaml.CSafeLoader)
        self._anchors: dict[str, tuple[Any, int]] = {}  # name → the value, and the number of values in it
        self._count = 0

    def documents(self) -> Iterator[Any]:
        for event in self._events:
            if isinstance(event, yaml.DocumentStartEvent):
                self._anchors.clear()
                yield self._value(next(self._events))

    def _value(self, event: Any) -> Any:
        before = self._count
        line = event.start_mark.line + 1
        value: Any
        if isinstance(event, yaml.AliasEvent):
            if event.anchor not in self._anchors:
                raise ValueError(f"line {line}: unknown anchor {event.anchor}")
            value, size = self._anchors[event.anchor]
            self._count += size
            if self._count > MAX_VALUES:
                raise ValueError(f"line {line}: aliases expand to more than {MAX_VALUES} values")
            return value
        self._count += 1
        if isinstance(event, yaml.SequenceStartEvent):
            value = [self._value(child) for child in self._children()]
        elif isinstance(event, yaml.MappingStartEvent):
            value = self._mapping()
        else:
            value = scalar(event)
        if event.anchor:
            self._anchors[event.anchor] = value, self._count - before
        return value

    def _children(self) -> Iterator[Any]:
        while not isinstance(event := next(self._events), yaml.CollectionEndEvent):
            yield event

    def _mapping(self) -> dict[str, Any]:
        """Read a mapping. The last entry wins, even if it comes from a merge key."""
        found: dict[str, Any] = {}
        for event in self._children():
            key = self._value(event)
            value = self._value(next(self._events))
            line = event.start_mark.line + 1
            if key == "<<" and isinstance(event, yaml.ScalarEvent) and event.implicit[0]:
                for each in reversed(value) if isinstance(value, list) else (value,):
                    if not isinstance(each, dict):
                        raise ValueError(f"line {line}: only mappings can be merged")
                    found |= each
            elif isinstance(key, (str, int, float)):
                found[key_text(key)] = value
            else:
                raise ValueError(f"line {line}: a key must be a string, a number or a boolean")
        return found


def key_text(key: object) -> str:
    """Return the JSON key for a YAML key: `on` becomes "true"."""
    return key if isinstance(key, str) else json.dumps(key)


def scalar(event: yaml.ScalarEvent) -> Any:
    """Return the JSON value of a scalar. Raises ValueError."""
    text = event.value
    if event.tag == f"{_TAG}binary":
        return base64.b64decode(text).decode(errors="replace")
    if event.tag not in _TYPED and (event.tag or event.style):
        return text
    return _plain(text)


def _plain(text: str) -> Any:
    if text in _CONSTANTS:
        return _CONSTANTS[text]
    if _NOT_FINITE.fullmatch(text):
        raise ValueError(f"{text} is not a JSON number")
    digits = text if text[0] in "._" else text.replace("_", "")
    if whole := _INTEGER.fullmatch(digits):
        number = int(digits, 8 if whole["octal"] else 0)
        if -(2**63) <= number < 2**64:
            return number
    if _FLOAT.fullmatch(digits) and abs(real := float(digits)) != float("inf"):
        return int(real) if real.is_integer() and abs(real) < 2**63 else real
    return text
