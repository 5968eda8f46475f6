"""Find the changes between two JSON Schemas that make a document of the old one unreadable, or change its meaning.

Supports the subset of JSON Schema that msgspec.json.schema generates. The comparison is structural, so renaming or
moving a Python class is not a change.
"""

from collections.abc import Iterator, Mapping
from typing import Any, Literal, NamedTuple

Schema = Mapping[str, Any]
Reason = Literal["DocumentRemoved", "FieldRemoved", "FieldRequired", "TypeNarrowed", "ValueRemoved", "DefaultChanged"]

_LOWER_BOUNDS = ("minimum", "exclusiveMinimum", "minLength", "minItems", "minProperties")
_UPPER_BOUNDS = ("maximum", "exclusiveMaximum", "maxLength", "maxItems", "maxProperties")
_EXACT = ("pattern", "format", "contentEncoding", "multipleOf")
_JSON_TYPES = {str: "string", int: "integer", bool: "boolean", type(None): "null"}


class Incompatibility(NamedTuple):
    """One incompatible change. `path` is like "node-spec.peers[].name"."""

    path: str
    reason: Reason
    detail: str = ""


def incompatibilities(baseline: Mapping[str, Schema], current: Mapping[str, Schema]) -> list[Incompatibility]:
    """Compare two sets of schemas, each by document name. New documents are compatible."""
    found: list[Incompatibility] = []
    for name, old in baseline.items():
        if name in current:
            found += _Comparison(old, current[name]).compare(name, old, current[name])
        else:
            found.append(Incompatibility(name, "DocumentRemoved"))
    return found


class _Comparison:
    def __init__(self, old: Schema, new: Schema) -> None:
        self._old_defs, self._new_defs = old.get("$defs", {}), new.get("$defs", {})
        self._seen: set[tuple[int, int]] = set()

    def compare(self, path: str, old: Schema, new: Schema) -> Iterator[Incompatibility]:
        """Check that every member of the old union has a counterpart in the new one that accepts as much."""
        candidates = list(_members(new, self._new_defs))
        if any(_type(each) is None for each in candidates):
            return
        for before in _members(old, self._old_defs):
            after = next((each for each in candidates if _corresponds(before, each)), None)
            if after is None:
                what = before.get("const", _tag(before))
                reason: Reason = "TypeNarrowed" if what is None else "ValueRemoved"
                yield Incompatibility(path, reason, f"no longer accepts {_type(before) if what is None else what!r}")
            elif "properties" not in before:
                yield from self._compare_member(path, before, after)
            elif (id(before), id(after)) not in self._seen:  # a struct may contain itself
                self._seen.add((id(before), id(after)))
                yield from self._compare_member(path, before, after)

    def _compare_member(self, path: str, old: Schema, new: Schema) -> Iterator[Incompatibility]:
        for keyword in (*_LOWER_BOUNDS, *_UPPER_BOUNDS, *_EXACT):
            if keyword in new and _is_stricter(keyword, old.get(keyword), new[keyword]):
                yield Incompatibility(path, "TypeNarrowed", f"{keyword} is now {new[keyword]!r}")
        if _type(old) == "array":
            for index, item in enumerate(old.get("prefixItems", ())):
                yield from self._compare_optional(f"{path}[{index}]", item, _item(new, index))
            yield from self._compare_optional(f"{path}[]", old.get("items", {}), new.get("items", {}))
        elif _type(old) == "object":
            yield from self._compare_fields(path, old, new)
            for keyword, below in (("additionalProperties", f"{path}.*"), ("propertyNames", f"{path} (keys)")):
                yield from self._compare_optional(below, old.get(keyword, {}), new.get(keyword, {}))

    def _compare_optional(self, path: str, old: Schema | bool, new: Schema | bool) -> Iterator[Incompatibility]:
        """Compare schemas in a position where `false` means that nothing is allowed."""
        if isinstance(old, bool):
            return
        if isinstance(new, bool):
            yield Incompatibility(path, "TypeNarrowed", "additional entries are no longer accepted")
        else:
            yield from self.compare(path, old, new)

    def _compare_fields(self, path: str, old: Schema, new: Schema) -> Iterator[Incompatibility]:
        for name, before in old.get("properties", {}).items():
            after = new.get("properties", {}).get(name)
            if after is None:
                yield Incompatibility(f"{path}.{name}", "FieldRemoved")
                continue
            yield from self.compare(f"{path}.{name}", before, after)
            # Documents omit fields that have their default, so a new default changes what old documents mean.
            if "default" in before and "default" in after and before["default"] != after["default"]:
                detail = f"from {before['default']!r} to {after['default']!r}"
                yield Incompatibility(f"{path}.{name}", "DefaultChanged", detail)
        for name in new.get("required", ()):
            if name not in old.get("required", ()):
                yield Incompatibility(f"{path}.{name}", "FieldRequired")


def _members(schema: Schema, definitions: Mapping[str, Schema]) -> Iterator[Schema]:
    """Yield the members of a union with references resolved, and each value of an enum as a member of its own."""
    if "$ref" in schema:
        yield from _members(definitions[schema["$ref"].rpartition("/")[2]], definitions)
    elif "anyOf" in schema:
        for member in schema["anyOf"]:
            yield from _members(member, definitions)
    elif "enum" in schema:
        yield from ({"type": _JSON_TYPES[type(value)], "const": value} for value in schema["enum"])
    else:
        yield schema


def _type(schema: Schema) -> str | None:
    """Return the JSON type, or None if the schema accepts anything."""
    return schema.get("type")


def _tag(schema: Schema) -> object:
    """Return the tag of a struct in a tagged union: the value of its required field that has only one value."""
    fields = (schema["properties"][name] for name in schema.get("required", ()))
    return next((field["enum"][0] for field in fields if len(field.get("enum", ())) == 1), None)


def _corresponds(old: Schema, new: Schema) -> bool:
    if _type(old) != _type(new) and (_type(old), _type(new)) != ("integer", "number"):
        return False
    if "const" in new:
        return "const" in old and bool(old["const"] == new["const"])
    return None in (_tag(old), _tag(new)) or _tag(old) == _tag(new)


def _item(array: Schema, index: int) -> Schema | bool:
    fixed = array.get("prefixItems", ())
    item: Schema | bool = fixed[index] if index < len(fixed) else array.get("items", {})
    return item


def _is_stricter(keyword: str, old: Any, new: Any) -> bool:
    if old is None or keyword in _EXACT:
        return bool(old != new)
    return bool(new > old if keyword in _LOWER_BOUNDS else new < old)
