"""Accept `extraArgs` and `extraEnvs` as kubeadm's lists of name and value, and with unquoted numbers and booleans.

Also accept a name alone as an entry of `addons`, and `sysctls` in every spelling that sysctl(8) accepts.
"""

import re
from typing import Any

from kubefort.config.kernel import is_sysctl_name
from kubefort.config.problem import ConfigProblem
from kubefort.config.strict_yaml import ParsedYaml, child
from kubefort.model.settings.kernel import sysctl_name


def normalize(source: ParsedYaml) -> list[ConfigProblem]:
    """Rewrite the alternative forms in a parsed cluster.yaml, in place. Return the list items that are malformed.

    Data of an unexpected type is left as it is, for the schema check to report.
    """
    if not isinstance(source.data, dict):
        return []
    addons = source.data.get("addons")
    if isinstance(addons, list):
        source.data["addons"] = [{"name": addon} if isinstance(addon, str) else addon for addon in addons]

    _normalize_sysctls(source, "sysctls", source.data)
    pools = source.data.get("nodePools")
    if isinstance(pools, list):
        for index, pool in enumerate(pools):
            if isinstance(pool, dict):
                _normalize_sysctls(source, child(child("nodePools", index), "sysctls"), pool)

    problems: list[ConfigProblem] = []
    components = source.data.get("components")
    if isinstance(components, dict):
        for name, settings in components.items():
            if isinstance(settings, dict):
                problems += _normalize_component(source, child("components", name), settings)
    return problems


def _normalize_sysctls(source: ParsedYaml, path: str, owner: dict[str, Any]) -> None:
    """Rewrite the `sysctls` of the cluster or a pool in place, so that two spellings of one setting compare equal."""
    given = owner.get("sysctls")
    if not isinstance(given, dict):
        return
    normalized: dict[str, Any] = {}
    for written_name, written_value in given.items():
        written_path = child(path, written_name)
        value = _as_written(source, written_path, written_value)
        if isinstance(value, str):
            # A line break within the value stays, for the validation to report.
            value = re.sub(r"[ \t]+", " ", value.strip())
        name = sysctl_name(written_name) if is_sysctl_name(written_name) else written_name
        if name in given or name in normalized:  # the validation reports a second spelling
            name = written_name
        normalized[name] = value
        for positions in (source.keys, source.values):
            if written_path in positions:
                positions.setdefault(child(path, name), positions[written_path])
    owner["sysctls"] = normalized


def _normalize_component(source: ParsedYaml, path: str, settings: dict[str, Any]) -> list[ConfigProblem]:
    """Rewrite `extraArgs` and `extraEnvs` as maps of strings, in place. Return the list items that are malformed."""
    problems: list[ConfigProblem] = []
    for field in ("extraArgs", "extraEnvs"):
        field_path = child(path, field)
        given = settings.get(field)
        if isinstance(given, dict):
            settings[field] = {key: _as_written(source, child(field_path, key), value) for key, value in given.items()}
        elif isinstance(given, list):
            settings[field], malformed = _list_to_map(source, field_path, given)
            problems += malformed
    return problems


def schemas() -> dict[str, object]:
    """Return the JSON Schemas of `extraArgs` and `extraEnvs`, in every form that `normalize` accepts."""
    scalar = {"type": ["string", "number", "boolean"]}
    pair = {"type": "object", "properties": {"name": {"type": "string"}, "value": scalar}, "required": ["name"]}
    list_of_pairs = {"type": "array", "items": pair | {"additionalProperties": False}}
    flag_value = {"anyOf": [scalar, {"type": "array", "items": scalar}, {"type": "null"}]}
    return {
        "extraArgs": {"anyOf": [{"type": "object", "additionalProperties": flag_value}, list_of_pairs]},
        "extraEnvs": {"anyOf": [{"type": "object", "additionalProperties": scalar}, list_of_pairs]},
    }


def sysctls_schema() -> dict[str, object]:
    """Return the JSON Schema of `sysctls`, with the unquoted numbers that `normalize` accepts."""
    return {"type": "object", "additionalProperties": {"type": ["string", "number", "null"]}}


def _list_to_map(source: ParsedYaml, path: str, items: list[Any]) -> tuple[dict[str, Any], list[ConfigProblem]]:
    """Turn kubeadm's list of name and value into a map, in which a repeated name has a list of values.

    Returns the map and the malformed items.
    """
    values_by_name: dict[str, list[Any]] = {}
    problems: list[ConfigProblem] = []
    for index, item in enumerate(items):
        item_path = child(path, index)
        if not _is_name_and_value(item):
            problems.append(ConfigProblem(item_path, "expected a mapping with only the keys name and value"))
            continue
        value = _as_written(source, child(item_path, "value"), item.get("value", ""))
        values_by_name.setdefault(item["name"], []).append(value)

        # Later checks report the path in the map, so that path gets the position of the list item.
        path_in_map = child(path, item["name"])
        position = source.values[item_path]
        source.values.setdefault(path_in_map, position)
        source.keys.setdefault(path_in_map, position)

    as_map = {name: values if len(values) > 1 else values[0] for name, values in values_by_name.items()}
    return as_map, problems


def _is_name_and_value(item: object) -> bool:
    return isinstance(item, dict) and isinstance(item.get("name"), str) and set(item) <= {"name", "value"}


def _as_written(source: ParsedYaml, path: str, value: Any) -> Any:
    """Return a value with its numbers and booleans as the text in the file: 0644 stays "0644"."""
    if isinstance(value, list):
        return [_as_written(source, child(path, index), item) for index, item in enumerate(value)]
    return source.texts[path] if isinstance(value, (bool, int, float)) else value
