"""The commented cluster.yaml with every default, printed by `kfctl config print-defaults`."""

import textwrap
import typing
from collections.abc import Iterator

import msgspec
import yaml

from kubefort.config.fields import Field, declared
from kubefort.config.loader import ClusterFile

_HEAD = "# Kubefort cluster.yaml. Every value shown is the default, so you can omit any setting that you do not change."


_COMMENT_WIDTH = 108


def defaults() -> str:
    """Return every setting with its description and default, followed by its example as a comment."""
    file = ClusterFile(api_version="kubefort.dev/v1", kind="Cluster")
    types = typing.get_type_hints(ClusterFile)
    lines = [_HEAD]
    for field in declared(ClusterFile):
        lines.append("")
        lines += _comment_lines(ClusterFile, field)
        lines += _entry_lines(field.key, getattr(file, field.name))
        if field.example:
            example = msgspec.convert(yaml.safe_load(field.example), types[field.name])
            lines += [f"# {line}" for line in _entry_lines(field.key, example)]
    return "\n".join(lines) + "\n"


def _comment_lines(kind: type[msgspec.Struct], field: Field) -> list[str]:
    """Return a field's description as a YAML comment, with its choices if it has several."""
    text = field.plain_description
    hint = typing.get_type_hints(kind)[field.name]
    choices = typing.get_args(hint)
    if typing.get_origin(hint) is typing.Literal and len(choices) > 1:
        text += f" One of: {', '.join(choice for choice in choices if choice)}."
    return [f"# {line}" for line in textwrap.wrap(text, _COMMENT_WIDTH, break_on_hyphens=False)]


def _entry_lines(key: str, value: object) -> list[str]:
    """Return `key: value` in YAML: as an indented block if the value has objects, and otherwise on one line."""
    block = [f"  {line}" for line in _block_lines(value)]
    if block:
        return [f"{key}:", *block]
    # The value is dumped in a list, whose brackets are then cut off, because PyYAML ends a lone scalar with "...".
    (line,) = yaml.safe_dump([msgspec.to_builtins(value)], default_flow_style=True, width=1000).splitlines()
    return [f"{key}: {line[1:-1]}"]


def _block_lines(value: object) -> Iterator[str]:
    """Yield the lines of an object, or of a list or map of objects. Yield nothing for other values."""
    if isinstance(value, msgspec.Struct):
        for field in declared(type(value)):
            yield from _comment_lines(type(value), field)
            yield from _entry_lines(field.key, getattr(value, field.name))
    elif isinstance(value, dict):
        for key, item in value.items():
            if isinstance(item, msgspec.Struct):
                yield from _entry_lines(key, item)
    elif isinstance(value, tuple):
        for item in value:
            for index, line in enumerate(_block_lines(item)):
                marker = "-" if index == 0 else " "
                yield f"{marker} {line}"
