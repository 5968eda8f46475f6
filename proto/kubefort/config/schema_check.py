"""Check plain data against a document type and report every error with its path (msgspec stops at the first)."""

import difflib
from collections.abc import Collection, Iterator
from itertools import islice
from typing import Any

import msgspec
from msgspec import inspect

from kubefort.config.fields import type_of
from kubefort.config.problem import ConfigProblem
from kubefort.config.strict_yaml import child
from kubefort.migrations import removed_names

_TYPE_NAMES: dict[type, str] = {
    str: "a string",
    bool: "true or false",
    int: "an integer",
    float: "a number",
    dict: "a mapping (key: value)",
    list: "a list",
    type(None): "null",
}


_SCALAR_TYPES: dict[type[inspect.Type], type] = {
    inspect.StrType: str,
    inspect.BoolType: bool,
    inspect.IntType: int,
    inspect.FloatType: float,
}
_LIST_TYPES = (inspect.VarTupleType, inspect.ListType)
_MAX_QUOTED_LENGTH = 39
MAX_PROBLEMS = 100


def problems(data: Any, kind: type[msgspec.Struct]) -> list[ConfigProblem]:
    """Return the first MAX_PROBLEMS schema errors of `data` as a `kind`, in document order."""
    return list(islice(_value_problems(data, type_of(kind), path=""), MAX_PROBLEMS))


def _type_error(data: Any, path: str, expected: str) -> ConfigProblem:
    message = f"expected {expected}, found {_describe(data)}"
    is_scalar = data is not None and not isinstance(data, (dict, list))
    if expected == _TYPE_NAMES[str] and is_scalar:
        message += '; put it in quotes: "..."'
    return ConfigProblem(path, message)


def _describe(data: Any) -> str:
    if isinstance(data, bool):
        return "true" if data else "false"
    if isinstance(data, (int, float)):
        return f"the number {data}"
    if isinstance(data, str) and len(data) <= _MAX_QUOTED_LENGTH:
        return f'the string "{data}"'
    return _TYPE_NAMES.get(type(data), type(data).__name__)


def _value_problems(data: Any, kind: inspect.Type, path: str) -> Iterator[ConfigProblem]:
    """Check the value at `path`, and everything in it, against its type."""
    if isinstance(kind, inspect.StructType):
        yield from _struct_problems(data, kind, path)
    elif isinstance(kind, inspect.DictType):
        yield from _mapping_problems(data, kind.value_type, path)
    elif isinstance(kind, _LIST_TYPES):
        yield from _list_problems(data, kind.item_type, path)
    elif isinstance(kind, inspect.UnionType):
        yield from _union_problems(data, kind, path)
    elif isinstance(kind, inspect.LiteralType):
        # Python's True equals 1, so a boolean could pass as a number.
        if data not in kind.values or isinstance(data, bool):
            yield _type_error(data, path, "one of " + ", ".join(str(value) for value in kind.values))
    elif type(kind) in _SCALAR_TYPES:
        expected = _SCALAR_TYPES[type(kind)]
        if not _has_scalar_type(data, expected):
            yield _type_error(data, path, _TYPE_NAMES[expected])


def _mapping_problems(data: Any, value_type: inspect.Type, path: str) -> Iterator[ConfigProblem]:
    if not isinstance(data, dict):
        yield _type_error(data, path, _TYPE_NAMES[dict])
        return
    for key, value in data.items():
        yield from _value_problems(value, value_type, child(path, key))


def _list_problems(data: Any, item_type: inspect.Type, path: str) -> Iterator[ConfigProblem]:
    if not isinstance(data, list):
        yield _type_error(data, path, _TYPE_NAMES[list])
        return
    for index, item in enumerate(data):
        yield from _value_problems(item, item_type, child(path, index))


def _has_scalar_type(data: Any, expected: type) -> bool:
    """Return whether `data` has this type in JSON, where a boolean is no integer and an integer is a number."""
    if isinstance(data, bool):
        return expected is bool
    if expected is float:
        return isinstance(data, (int, float))
    return isinstance(data, expected)


def _union_problems(data: Any, kind: inspect.UnionType, path: str) -> Iterator[ConfigProblem]:
    """Check `data` against the member of a union that it is meant as: the list type for a list, else the other one."""
    members = [member for member in kind.types if not isinstance(member, inspect.NoneType)]
    allows_null = len(members) < len(kind.types)
    if data is None and allows_null:
        return
    list_members = [member for member in members if isinstance(member, _LIST_TYPES)]
    other_members = [member for member in members if not isinstance(member, _LIST_TYPES)]
    if len(other_members) > 1:
        # It is unclear which member is meant, as in `int | str`. msgspec reports an error later.
        return
    candidates = list_members if isinstance(data, list) else other_members
    meant = candidates[0] if candidates else members[0]
    yield from _value_problems(data, meant, path)


def _unknown_key_error(key: str, value: Any, path: str, valid_keys: Collection[str]) -> ConfigProblem:
    """Return an error with the upgrade step of a removed field or, for any other key, with what may be meant."""
    steps = removed_names.FIELDS.get(path)
    if steps is not None:
        step = steps.if_set if value else steps.if_empty
        return ConfigProblem(path, f"this field was removed; {step} (see {removed_names.WHERE_TO_READ})", at_key=True)
    similar = difflib.get_close_matches(key, valid_keys, n=1, cutoff=0.6)
    hint = f"did you mean {similar[0]}?" if similar else f"valid keys: {', '.join(valid_keys)}"
    return ConfigProblem(path, f"unknown key; {hint}", at_key=True)


def _struct_problems(data: Any, kind: inspect.StructType, path: str) -> Iterator[ConfigProblem]:
    if not isinstance(data, dict):
        yield _type_error(data, path, _TYPE_NAMES[dict])
        return
    fields = {field.encode_name: field for field in kind.fields}
    for key, value in data.items():
        field = fields.get(key)
        if field is None:
            yield _unknown_key_error(key, value, child(path, key), fields)
        else:
            yield from _value_problems(value, field.type, child(path, key))
    for name, field in fields.items():
        if field.required and name not in data:
            yield ConfigProblem(path, f"{name} is missing")
