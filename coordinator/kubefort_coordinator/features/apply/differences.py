"""The differences between a cluster.yaml and the cluster, as data and as lines for people. Pure."""

import json
import re
from dataclasses import dataclass, field

import msgspec
from kubefort.model.document import Document
from kubefort.model.operations.operation import Difference
from kubefort.model.settings.host_files import is_stored
from kubefort.redaction.settings import is_secret

HIDDEN = "(hidden)"
_NOT_SET = "(not set)"


@dataclass
class Changes:
    """What differs, and the `operations` as (kind, arguments) in execution order.

    Attributes:
        differences: One line to display for each difference.
        values: Those differences that are between two values.
    """

    differences: list[str] = field(default_factory=list)
    values: list[Difference] = field(default_factory=list)
    operations: list[tuple[str, Document]] = field(default_factory=list)

    def note(self, path: str, old: object, new: object) -> None:
        """Add a difference if the values differ."""
        if old != new:
            shown_old = _masked(path, msgspec.to_builtins(old))
            shown_new = _masked(path, msgspec.to_builtins(new))
            self.differences.append(f"{path}: {format_value(shown_old)} -> {format_value(shown_new)}")
            self.values.append(Difference(path, shown_old, shown_new))

    def note_nested(self, path: str, old: object, new: object) -> None:
        """Add each value that differs, descending into the documents and maps that exist on both sides."""
        if isinstance(old, Document) and isinstance(new, Document):
            for setting in msgspec.structs.fields(old):
                self.note_nested(
                    f"{path}.{setting.encode_name}", getattr(old, setting.name), getattr(new, setting.name)
                )
        elif isinstance(old, dict) and isinstance(new, dict):
            for key in old | new:
                if old.get(key) is None and new.get(key) is None:
                    # `null` removes a default, unlike an omission, so the two are displayed differently.
                    self.note(f"{path}.{key}", old.get(key, _NOT_SET), new.get(key, _NOT_SET))
                else:
                    self.note_nested(f"{path}.{key}", old.get(key), new.get(key))
        else:
            self.note(path, old, new)


def _masked(path: str, value: object) -> object:
    """Hide the values that may be secrets. A plan ends up in the logs of pipelines."""
    if isinstance(value, dict):
        return {key: _masked(f"{path}.{key}", item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_masked(path, item) for item in value]
    if not isinstance(value, str):
        return value
    is_file = re.match(r"(nodePools\.[^.]+\.)?files\.", path) is not None
    is_digest = is_stored(value) or is_file or path.startswith("trustedKeys")
    if not is_digest and is_secret(tuple(path.split(".")), value):
        return HIDDEN
    return value


def format_value(value: object) -> str:
    """Return text as it is, and anything else, including empty text, as JSON."""
    if isinstance(value, str) and value:
        return value
    return json.dumps(msgspec.to_builtins(value))
