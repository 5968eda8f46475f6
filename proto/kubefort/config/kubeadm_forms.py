"""Accept `extraArgs` and `extraEnvs` as kubeadm's lists of name and value, and with unquoted numbers and booleans.

Also accept a name alone as an entry of `addons`.
"""

from __future__ import annotations

from typing import Any

from kubefort.config.problem import ConfigProblem
from kubefort.config.strict_yaml import ParsedYaml, child


def normalize(source: ParsedYaml) -> list[ConfigProblem]:
    """Rewrite these fields of a parsed cluster.yaml as maps of strings. Return the list items that are malformed."""
    found: list[ConfigProblem] = []
    if isinstance(source.data, dict) and isinstance(addons := source.data.get("addons"), list):
        addons[:] = ({"name": addon} if isinstance(addon, str) else addon for addon in addons)
    components = source.data.get("components") if isinstance(source.data, dict) else None
    for name, settings in components.items() if isinstance(components, dict) else ():
        for field in ("extraArgs", "extraEnvs") if isinstance(settings, dict) else ():
            path = child(child("components", name), field)
            given = settings.get(field)
            if isinstance(given, dict):
                settings[field] = {key: _text(source, child(path, key), value) for key, value in given.items()}
            elif isinstance(given, list):
                settings[field] = _from_list(source, path, given, found)
    return found


def schemas() -> dict[str, object]:
    """Return the JSON Schemas of these fields, in every form that `normalize` accepts."""
    scalar = {"type": ["string", "number", "boolean"]}
    pair = {"type": "object", "properties": {"name": {"type": "string"}, "value": scalar}, "required": ["name"]}
    pairs = {"type": "array", "items": pair | {"additionalProperties": False}}
    flag = {"anyOf": [scalar, {"type": "array", "items": scalar}, {"type": "null"}]}
    return {
        field: {"anyOf": [{"type": "object", "additionalProperties": value}, pairs]}
        for field, value in (("extraArgs", flag), ("extraEnvs", scalar))
    }


def _from_list(source: ParsedYaml, path: str, given: list[Any], found: list[ConfigProblem]) -> dict[str, Any]:
    values: dict[str, list[Any]] = {}
    for number, item in enumerate(given):
        here = child(path, number)
        if not (isinstance(item, dict) and isinstance(item.get("name"), str) and set(item) <= {"name", "value"}):
            found.append(ConfigProblem(here, "expected a mapping with only the keys name and value"))
            continue
        values.setdefault(item["name"], []).append(_text(source, child(here, "value"), item.get("value", "")))
        for positions in (source.values, source.keys):
            positions.setdefault(child(path, item["name"]), source.values[here])
    return {name: each if len(each) > 1 else each[0] for name, each in values.items()}


def _text(source: ParsedYaml, path: str, value: Any) -> Any:
    if isinstance(value, list):
        return [_text(source, child(path, number), each) for number, each in enumerate(value)]
    return source.texts[path] if isinstance(value, (bool, int, float)) else value
