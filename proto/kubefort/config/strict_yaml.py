"""Parse YAML into plain data with the position of every value, without features that can expand a small file.

These are rejected, with line and column: aliases, duplicate keys, merge keys, tags, non-scalar keys, multiple
documents, files over 1 MiB, and deep nesting.

Scalars mean what they mean to kubectl and Helm, because cluster.yaml carries values, patches and settings for them.
"""

import json
import re
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import yaml

from kubefort.config import kubectl_yaml
from kubefort.errors import InvalidInput

MAX_BYTES = 1 << 20
MAX_DEPTH = 40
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
    if len(content) > MAX_BYTES:
        raise InvalidInput(f"{name}: larger than {MAX_BYTES >> 20} MiB", "check that this is the cluster.yaml file")
    try:
        text = content.decode() if isinstance(content, bytes) else content
    except UnicodeDecodeError as error:
        raise InvalidInput(f"{name}: not UTF-8 text (byte {error.start})") from error
    try:
        loader = _Loader(text)
        try:
            node = loader.get_single_node()
            return _StrictYamlReader(loader).read(node)
        finally:
            loader.dispose()
    except _Rejected as error:
        raise InvalidInput(_location_prefix(name, error.mark) + error.text, error.hint) from error
    except yaml.MarkedYAMLError as error:
        detail = ", ".join(part for part in (error.context, error.problem) if part)
        raise InvalidInput(_location_prefix(name, error.problem_mark or error.context_mark) + detail) from error
    except (yaml.YAMLError, OverflowError, ValueError) as error:
        # PyYAML raises the last two for an invalid \U escape.
        raise InvalidInput(f"{name}: {' '.join(str(error).split())}") from error


def _location_prefix(name: str, mark: Any) -> str:
    return f"{name}:{mark.line + 1}:{mark.column + 1}: " if mark is not None else f"{name}: "


def _position_of(node: yaml.Node) -> Position:
    return Position(node.start_mark.line + 1, node.start_mark.column + 1)


class _Rejected(Exception):
    """Valid YAML that uses a feature which is not allowed. `mark` is PyYAML's position of it."""

    def __init__(self, mark: Any, text: str, hint: str = "") -> None:
        super().__init__(text)
        self.mark = mark
        self.text = text
        self.hint = hint


class _Loader(yaml.SafeLoader):
    """Composes the nodes of a document. Rejects aliases and deep nesting before they can use memory or stack."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.depth = 0
        # The event with which each node starts. Unlike the node, it shows whether a tag was written.
        self.events: dict[yaml.Node | None, Any] = {}

    def compose_node(self, parent: yaml.Node | None, index: yaml.Node | int | None) -> yaml.Node:
        event = self.peek_event()  # type: ignore[no-untyped-call]
        if isinstance(event, yaml.AliasEvent):
            raise _Rejected(event.start_mark, f"alias *{event.anchor} is not allowed", "repeat the value instead")
        if self.depth >= MAX_DEPTH:
            raise _Rejected(event.start_mark, f"nested more than {MAX_DEPTH} levels deep")
        self.depth += 1
        try:
            node = super().compose_node(parent, index)
            self.events[node] = event
            return node
        finally:
            self.depth -= 1


class _StrictYamlReader:
    """Turns nodes into plain data, and records the fields of ParsedYaml on the way."""

    def __init__(self, loader: _Loader) -> None:
        self.loader = loader
        self.values: dict[str, Position] = {}
        self.keys: dict[str, Position] = {}
        self.texts: dict[str, str] = {}

    def read(self, node: yaml.Node | None) -> ParsedYaml:
        data = None if node is None else self.value(node, "")
        return ParsedYaml(data, self.values, self.keys, self.texts)

    def value(self, node: yaml.Node, path: str) -> Any:
        self.values[path] = _position_of(node)
        has_written_tag = bool(self.loader.events[node].tag)
        if has_written_tag and node.tag not in _ALLOWED_TAGS:
            raise _Rejected(node.start_mark, f"tag {node.tag} is not allowed")
        if isinstance(node, yaml.MappingNode):
            return self.mapping(node, path)
        if isinstance(node, yaml.SequenceNode):
            return [self.value(item, child(path, number)) for number, item in enumerate(node.value)]
        self.texts[path] = node.value
        return self.scalar(node)

    def scalar(self, node: yaml.Node) -> Any:
        try:
            return kubectl_yaml.scalar(self.loader.events[node])
        except ValueError as error:
            raise _Rejected(node.start_mark, f"invalid value: {error}") from error

    def mapping(self, node: yaml.MappingNode, path: str) -> dict[str, Any]:
        result: dict[str, Any] = {}
        for key_node, value_node in node.value:
            if key_node.tag == "tag:yaml.org,2002:merge":
                raise _Rejected(key_node.start_mark, "merge keys (<<) are not allowed", "repeat the values instead")
            if not isinstance(key_node, yaml.ScalarNode):
                raise _Rejected(key_node.start_mark, "a key must be a string")
            key = key_node.value
            if _HELM_VALUES.match(path):
                # As in a values file, a key has a type too: `on` becomes "true".
                key = kubectl_yaml.key_text(self.scalar(key_node))
            key_path = child(path, key)
            if key in result:
                first_line = self.keys[key_path].line
                raise _Rejected(key_node.start_mark, f"duplicate key {key_path} (first set in line {first_line})")
            self.keys[key_path] = _position_of(key_node)
            result[key] = self.value(value_node, key_path)
        return result
