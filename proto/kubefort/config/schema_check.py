"""Check plain data against a document type and report every error with its path (msgspec stops at the first)."""

from __future__ import annotations

import difflib
from collections.abc import Iterator
from typing import Any

import msgspec
from msgspec import inspect

from kubefort.config.problem import ConfigProblem
from kubefort.config.strict_yaml import child

_TYPE_NAMES: dict[type, str] = {
    str: "a string",
    bool: "true or false",
    int: "an integer",
    float: "a number",
    dict: "a mapping (key: value)",
    list: "a list",
    type(None): "null",
}


def problems(data: Any, kind: type[msgspec.Struct]) -> list[ConfigProblem]:
    """Return the schema errors of `data` as a `kind`, in document order."""
    return list(_walk(data, inspect.type_info(kind), ""))


def _type_error(data: Any, path: str, expected: str) -> ConfigProblem:
    found = _TYPE_NAMES.get(type(data), type(data).__name__)
    if isinstance(data, bool):
        found = "true" if data else "false"
    elif isinstance(data, (int, float)):
        found = f"the number {data}"
    elif isinstance(data, str):
        found = f'the string "{data}"' if len(data) < 40 else "a string"
    needs_quotes = expected == _TYPE_NAMES[str] and not isinstance(data, (dict, list, type(None)))
    quote = '; put it in quotes: "..."' if needs_quotes else ""
    return ConfigProblem(path, f"expected {expected}, found {found}{quote}")


def _walk(data: Any, kind: inspect.Type, path: str) -> Iterator[ConfigProblem]:
    if isinstance(kind, inspect.StructType):
        yield from _struct(data, kind, path)
    elif isinstance(kind, inspect.DictType):
        if not isinstance(data, dict):
            yield _type_error(data, path, _TYPE_NAMES[dict])
            return
        for key, value in data.items():
            yield from _walk(value, kind.value_type, child(path, key))
    elif isinstance(kind, (inspect.VarTupleType, inspect.ListType)):
        if not isinstance(data, list):
            yield _type_error(data, path, _TYPE_NAMES[list])
            return
        for number, value in enumerate(data):
            yield from _walk(value, kind.item_type, child(path, number))
    elif isinstance(kind, inspect.UnionType):
        yield from _union(data, kind, path)
    elif isinstance(kind, inspect.LiteralType):
        if data not in kind.values or isinstance(data, bool):
            yield _type_error(data, path, "one of " + ", ".join(str(value) for value in kind.values))
    elif not isinstance(kind, inspect.AnyType):
        yield from _scalar(data, kind, path)


def _scalar(data: Any, kind: inspect.Type, path: str) -> Iterator[ConfigProblem]:
    accepted: tuple[type, type] | None = None
    if isinstance(kind, inspect.StrType):
        accepted = (str, str)
    elif isinstance(kind, inspect.BoolType):
        accepted = (bool, bool)
    elif isinstance(kind, inspect.IntType):
        accepted = (int, int)
    elif isinstance(kind, inspect.FloatType):
        accepted = (float, int)
    if accepted and (not isinstance(data, accepted) or (isinstance(data, bool) and accepted[0] is not bool)):
        yield _type_error(data, path, _TYPE_NAMES[accepted[0]])


def _union(data: Any, kind: inspect.UnionType, path: str) -> Iterator[ConfigProblem]:
    if data is None and any(isinstance(each, inspect.NoneType) for each in kind.types):
        return
    others = [each for each in kind.types if not isinstance(each, inspect.NoneType)]
    lists = [each for each in others if isinstance(each, (inspect.VarTupleType, inspect.ListType))]
    if len(others) - len(lists) <= 1:
        candidates = lists if isinstance(data, list) else [each for each in others if each not in lists]
        yield from _walk(data, (candidates or others)[0], path)


def _struct(data: Any, kind: inspect.StructType, path: str) -> Iterator[ConfigProblem]:
    if not isinstance(data, dict):
        yield _type_error(data, path, _TYPE_NAMES[dict])
        return
    fields = {field.encode_name: field for field in kind.fields}
    for key, value in data.items():
        field = fields.get(key)
        if field is None:
            near = difflib.get_close_matches(key, fields, 1, 0.6)
            hint = f"; did you mean {near[0]}?" if near else f"; valid keys: {', '.join(fields)}"
            yield ConfigProblem(child(path, key), f"unknown key{hint}", at_key=True)
        else:
            yield from _walk(value, field.type, child(path, key))
    for name, field in fields.items():
        if field.required and name not in data:
            yield ConfigProblem(path, f"{name} is missing")
