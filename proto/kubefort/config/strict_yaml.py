"""Parse YAML into plain data with the position of every value, without features that can expand a small file.

These are rejected, with line and column: aliases, duplicate keys, merge keys, tags, non-scalar keys, multiple
documents, a value that a comma has cut, and what exceeds a limit below.

Scalars mean what they mean to kubectl and Helm, because cluster.yaml carries values, patches and settings for them.
"""

import bisect
import contextlib
import json
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NamedTuple

import yaml

from kubefort.config import kubectl_yaml
from kubefort.errors import InvalidInput
from kubefort.system import user_files

MAX_BYTES = 1 << 20
MAX_DEPTH = 40
MAX_VALUES = 200_000
MAX_PATH = 1024
"""Each value's position is recorded under its whole path, so a long key would multiply the memory."""
_HELM_VALUES = re.compile(r"addons\[\d+\]\.values\b")
"""The paths at which keys have types too, as in a values file. Elsewhere, a key is the text that was written."""
_ALLOWED_TAGS = {
    f"tag:yaml.org,2002:{name}" for name in ("null", "bool", "int", "float", "str", "timestamp", "map", "seq")
}


class Position(NamedTuple):
    """A line and column, both starting at 1."""

    line: int
    column: int


@dataclass(frozen=True)
class ParsedYaml:
    """A parsed document. `values` and `keys` map paths such as hosts[2].role to their positions.

    `texts` maps the path of each scalar to its text as written: YAML reads 1.30 as 1.3, and 0644 as 420.
    """

    data: Any
    values: dict[str, Position] = field(default_factory=dict)
    keys: dict[str, Position] = field(default_factory=dict)
    texts: dict[str, str] = field(default_factory=dict)

    def position(self, path: str) -> Position | None:
        """Return the position of the value at `path`, or of its nearest ancestor."""
        while path not in self.values:
            if not path:
                return None
            last_separator = max(path.rfind("."), path.rfind("["), 0)
            path = path[:last_separator]
        return self.values[path]


def child(path: str, key: str | int) -> str:
    """Return the path of the item `key` under `path`."""
    if isinstance(key, int):
        return f"{path}[{key}]"
    if re.fullmatch(r"[\w-]+", key):
        return f"{path}.{key}" if path else key
    return f"{path}[{json.dumps(key)}]"


def flag_path(component: str, flag: str) -> str:
    """Return the path of a flag in a component's `extraArgs`."""
    return child(f"components.{component}.extraArgs", flag)


def parse(content: bytes | str, name: str) -> ParsedYaml:
    """Parse one YAML document. Raises InvalidInput with a message that starts with the file name `name`."""
    user_files.require_within(len(content), MAX_BYTES, name)
    try:
        return _StrictYamlReader(content).read()
    except _Rejected as error:
        raise InvalidInput(_location_prefix(name, error.mark) + error.text, error.hint) from error
    except yaml.YAMLError as error:
        mark = error.problem_mark if isinstance(error, yaml.MarkedYAMLError) else None
        raise InvalidInput(_location_prefix(name, mark) + kubectl_yaml.cause(error, content, MAX_DEPTH)) from error
    except UnicodeError as error:  # a lone surrogate
        raise InvalidInput(f"{name}: not Unicode text") from error


def _location_prefix(name: str, mark: Any) -> str:
    return f"{name}:{mark.line + 1}:{mark.column + 1}: " if mark is not None else f"{name}: "


def _position_of(event: Any) -> Position:
    return Position(event.start_mark.line + 1, event.start_mark.column + 1)


def _is_empty(event: Any) -> bool:
    """Return whether an event stands for a value of which nothing was written."""
    return isinstance(event, yaml.ScalarEvent) and not (event.value or event.style or event.tag)


class _Rejected(Exception):
    """Valid YAML that uses a feature which is not allowed. `mark` is libyaml's position of it."""

    def __init__(self, mark: Any, text: str, hint: str = "") -> None:
        super().__init__(text)
        self.mark = mark
        self.text = text
        self.hint = hint


class _StrictYamlReader:
    """Turns the events of libyaml's parser into plain data, and records the fields of ParsedYaml on the way."""

    def __init__(self, content: bytes | str) -> None:
        self._content = content
        self._events: Iterator[Any] = yaml.parse(content, yaml.CSafeLoader)
        self._values: dict[str, Position] = {}
        self._keys: dict[str, Position] = {}
        self._texts: dict[str, str] = {}

    def read(self) -> ParsedYaml:
        """Read the only document. Empty ones, such as after a last line `---`, do not count."""
        documents: list[Any] = []
        for event in self._events:
            if not isinstance(event, yaml.DocumentStartEvent):
                continue
            root = next(self._events)
            if _is_empty(root):
                continue
            if documents:
                raise _Rejected(event.start_mark, "expected a single document, but found another")
            documents.append(self._value(root, "", depth=0))
        return ParsedYaml(documents[0] if documents else None, self._values, self._keys, self._texts)

    def _value(self, event: Any, path: str, depth: int) -> Any:
        _require_allowed(event)
        if depth >= MAX_DEPTH:
            raise _Rejected(event.start_mark, f"nested more than {MAX_DEPTH} levels deep")
        if len(self._values) >= MAX_VALUES:
            raise _Rejected(event.start_mark, f"more than the limit of {MAX_VALUES:,} values")
        self._values[path] = _position_of(event)
        if isinstance(event, yaml.MappingStartEvent):
            return self._mapping(path, depth, is_flow=bool(event.flow_style))
        if isinstance(event, yaml.SequenceStartEvent):
            return [self._value(item, child(path, number), depth + 1) for number, item in enumerate(self._children())]
        self._texts[path] = event.value
        return _scalar(event)

    def _children(self) -> Iterator[Any]:
        """Yield the first event of each item or key in the current collection. The caller reads the rest of it."""
        while not isinstance(event := next(self._events), yaml.CollectionEndEvent):
            yield event

    def _mapping(self, path: str, depth: int, *, is_flow: bool) -> dict[str, Any]:
        result: dict[str, Any] = {}
        for key_event in self._children():
            key = _key(key_event, path)
            key_path = child(path, key)
            if len(key_path) > MAX_PATH:
                raise _Rejected(key_event.start_mark, f"with its parents, the key exceeds {MAX_PATH} characters")
            if key in result:
                first_line = self._keys[key_path].line
                raise _Rejected(key_event.start_mark, f"duplicate key {key_path} (first set in line {first_line})")
            value_event = next(self._events)
            if is_flow and _is_empty(value_event) and not self._has_colon(key_event, value_event):
                # The text may be the rest of a password, so the message does not repeat it.
                raise _Rejected(
                    key_event.start_mark,
                    "a key without a value; between { and }, a comma ends a value",
                    'put a value that has a comma in quotes, as in {name: "a,b"}',
                )
            self._keys[key_path] = _position_of(key_event)
            result[key] = self._value(value_event, key_path, depth + 1)
        return result

    def _has_colon(self, key_event: Any, value_event: Any) -> bool:
        """Return whether a key was written as in `{key: }`, and not as in `{key}`. The events of both are equal."""
        first_after_key = bisect.bisect_left(self._colons, key_event.end_mark.index)
        return first_after_key < len(self._colons) and self._colons[first_after_key] <= value_event.start_mark.index

    @cached_property
    def _colons(self) -> list[int]:
        """The offsets of the colons that follow a key, up to the first syntax error."""
        offsets = []
        tokens: Iterator[Any] = yaml.scan(self._content, yaml.CSafeLoader)
        with contextlib.suppress(yaml.YAMLError):
            for token in tokens:
                offset = token.start_mark.index
                if isinstance(token, yaml.ValueToken):
                    offsets.append(offset)
        return offsets


def _require_allowed(event: Any) -> None:
    if isinstance(event, yaml.AliasEvent):
        raise _Rejected(event.start_mark, f"alias *{event.anchor} is not allowed", "repeat the value instead")
    if event.tag and event.tag != "!" and event.tag not in _ALLOWED_TAGS:
        raise _Rejected(event.start_mark, f"tag {event.tag} is not allowed")


def _scalar(event: Any) -> Any:
    try:
        return kubectl_yaml.scalar(event)
    except ValueError as error:
        raise _Rejected(event.start_mark, f"invalid value: {error}") from error


def _key(event: Any, parent_path: str) -> str:
    _require_allowed(event)
    if not isinstance(event, yaml.ScalarEvent) or _is_empty(event):
        raise _Rejected(event.start_mark, "a key must be a string")
    if event.value == "<<" and not event.style:
        raise _Rejected(event.start_mark, "merge keys (<<) are not allowed", "repeat the values instead")
    if _HELM_VALUES.match(parent_path):
        # As in a values file, a key has a type too: `on` becomes "true".
        key = _scalar(event)
        if key is None:
            raise _Rejected(event.start_mark, "a key cannot be null", "put the key in quotes")
        return kubectl_yaml.key_text(key)
    return str(event.value)
