"""Rewrite the spellings in a cluster.yaml that can mean only one thing, so that they give the clean file's result."""

import re
from typing import Any

import msgspec
from msgspec import inspect

from kubefort.config.fields import type_of
from kubefort.config.strict_yaml import ParsedYaml, child

_DNS_NAMES = re.compile(r"endpoint|domain|certSans\[\d+\]|hosts\[\d+\]\.name")
"""The paths of the values in which letter case has no meaning, and that Kubernetes wants in lowercase."""
_MAY_SAY_TRUE = re.compile(r"(labels|Labels|nodeSelector|Args)[.\[].*|.*\.value")
"""The paths of text that is often `true`. Elsewhere, `false` is more likely an attempt to turn a setting off."""
_LIST_TYPES = (inspect.VarTupleType, inspect.ListType)


def normalize(source: ParsedYaml, kind: type[msgspec.Struct]) -> None:
    """Rewrite a parsed file in place. Data of an unexpected type is left as it is, for the schema check to report."""
    _normalized(source.data, type_of(kind), "", source)


def _normalized(data: Any, kind: inspect.Type, path: str, source: ParsedYaml) -> Any:
    """Return the value at `path`. Mappings and lists are rewritten in place."""
    if isinstance(kind, inspect.UnionType):
        members = [member for member in kind.types if _may_be_meant(member, data)]
        return _normalized(data, members[0], path, source) if len(members) == 1 else data
    if isinstance(kind, inspect.StructType) and isinstance(data, dict):
        for field in kind.fields:
            key = field.encode_name
            if key in data:
                data[key] = _normalized(data[key], field.type, child(path, key), source)
    elif isinstance(kind, inspect.DictType) and isinstance(data, dict):
        for key, value in data.items():
            data[key] = _normalized(value, kind.value_type, child(path, key), source)
    elif isinstance(kind, _LIST_TYPES) and isinstance(data, list):
        data[:] = [_normalized(item, kind.item_type, child(path, index), source) for index, item in enumerate(data)]
    elif isinstance(kind, inspect.StrType):
        return _text(data, path, source)
    elif isinstance(kind, inspect.LiteralType) and isinstance(data, str):
        choices = [choice for choice in kind.values if str(choice).lower() == data.lower()]
        return choices[0] if len(choices) == 1 and isinstance(choices[0], str) else data
    return data


def _may_be_meant(member: inspect.Type, data: Any) -> bool:
    """Return whether a member of a union has the shape of a value: a list, or anything else but null."""
    return not isinstance(member, inspect.NoneType) and isinstance(member, _LIST_TYPES) == isinstance(data, list)


def _text(data: Any, path: str, source: ParsedYaml) -> Any:
    """Return the value of a field for text. A number is what was typed: 1.10 stays "1.10", and 0644 stays "0644"."""
    if isinstance(data, bool):
        return source.texts.get(path, data) if _MAY_SAY_TRUE.search(path) else data
    if isinstance(data, (int, float)):
        return source.texts.get(path, data)
    if isinstance(data, str) and data.isascii() and _DNS_NAMES.fullmatch(path):
        return data.lower()
    return data
