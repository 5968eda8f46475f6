"""The commented cluster.yaml with every default, printed by `kfctl config print-defaults`."""

from __future__ import annotations

import textwrap
import typing
from collections.abc import Iterator

import msgspec
import yaml

from kubefort.config.fields import Field, declared
from kubefort.config.loader import ClusterFile

_HEAD = "# Kubefort cluster.yaml. Every value shown is the default, so you can omit any setting that you do not change."


def defaults() -> str:
    """Return every setting with its description and default, followed by its example as a comment."""
    file = ClusterFile(api_version="kubefort.dev/v1", kind="Cluster")
    types = typing.get_type_hints(ClusterFile)
    lines = [_HEAD]
    for field in declared(ClusterFile):
        lines += ["", *_comment(ClusterFile, field), *_entry(field.key, getattr(file, field.name))]
        if field.example:
            example = msgspec.convert(yaml.safe_load(field.example), types[field.name])
            lines += (f"# {line}" for line in _entry(field.key, example))
    return "\n".join(lines) + "\n"


def _comment(kind: type[msgspec.Struct], field: Field) -> list[str]:
    hint = typing.get_type_hints(kind)[field.name]
    values = typing.get_args(hint) if typing.get_origin(hint) is typing.Literal else ()
    choices = f" One of: {', '.join(filter(None, values))}." if len(values) > 1 else ""
    return [f"# {line}" for line in textwrap.wrap(field.plain_description + choices, 108, break_on_hyphens=False)]


def _entry(key: str, value: object) -> list[str]:
    if block := [f"  {line}" for line in _block(value)]:
        return [f"{key}:", *block]
    (line,) = yaml.safe_dump([msgspec.to_builtins(value)], default_flow_style=True, width=1000).splitlines()
    return [f"{key}: {line[1:-1]}"]


def _block(value: object) -> Iterator[str]:
    """Yield the lines of an object, or of a list or map of objects. Other values fit on the line of their key."""
    if isinstance(value, msgspec.Struct):
        for field in declared(type(value)):
            yield from _comment(type(value), field)
            yield from _entry(field.key, getattr(value, field.name))
    elif isinstance(value, dict):
        for key, each in value.items():
            yield from _entry(key, each) if isinstance(each, msgspec.Struct) else ()
    elif isinstance(value, tuple):
        for each in value:
            yield from (f"{' ' if number else '-'} {line}" for number, line in enumerate(_block(each)))
