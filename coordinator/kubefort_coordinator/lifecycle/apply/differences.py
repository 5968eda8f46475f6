"""The differences between a cluster.yaml and the cluster, as data and as lines for people. Pure."""

import difflib
import json
import re
from dataclasses import dataclass, field

import msgspec
from kubefort.model.document import Document
from kubefort.model.operations.operation import Difference
from kubefort.model.settings.cluster import SETTINGS, Cluster
from kubefort.model.settings.host_files import is_stored
from kubefort.redaction import patterns
from kubefort.redaction.settings import is_secret

HIDDEN = "(hidden)"
_DIFF_HEADER_LINES = 2
_PUBLIC_SETTINGS = {field.encode_name for field in msgspec.structs.fields(Cluster) if SETTINGS[field.name].public}
_PUBLIC_PARTS = re.compile(
    r"etcdSnapshots\.(intervalHours|retention|recipients)$|components\.[^.]+\.runMode|[a-z-]+ on [^ ]+$"
    r"|nodes\.|(hosts|nodePools)\.(?!.*\.(kubelet|kubeletExtraArgs|files|bmc)(\.|$))"
)
"""The paths within the other settings that every role may see, and a component's run mode on a host."""


@dataclass
class Changes:
    """What differs, and the `operations` as (kind, arguments) in execution order.

    Attributes:
        differences: One line to display for each difference.
        values: Those differences that are between two values.
        is_admin: If not, the values of private settings are hidden.
    """

    differences: list[str] = field(default_factory=list)
    values: list[Difference] = field(default_factory=list)
    operations: list[tuple[str, Document]] = field(default_factory=list)
    is_admin: bool = True

    def note(self, path: str, old: object, new: object) -> None:
        """Add a difference if the values differ."""
        if old != new:
            shown_old = self._shown(path, old)
            shown_new = self._shown(path, new)
            self.differences.append(f"{path}: {format_value(shown_old)} -> {format_value(shown_new)}")
            self.values.append(Difference(path, shown_old, shown_new))

    def _shown(self, path: str, value: object) -> object:
        if value is msgspec.UNSET:
            return "(not set)"
        if self.is_admin or value is None or _is_public(path):
            return _masked(path, msgspec.to_builtins(value))
        return HIDDEN

    def note_text(self, old: str, new: str) -> None:
        """Add to the last difference the changed lines of a text, unless it may hold a credential."""
        if self.is_admin and not has_credential(old) and not has_credential(new):
            lines = list(difflib.unified_diff(old.splitlines(), new.splitlines(), lineterm=""))
            self.differences[-1] += "".join(f"\n    {line}" for line in lines[_DIFF_HEADER_LINES:])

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
                    self.note(f"{path}.{key}", old.get(key, msgspec.UNSET), new.get(key, msgspec.UNSET))
                else:
                    self.note_nested(f"{path}.{key}", old.get(key), new.get(key))
        else:
            self.note(path, old, new)


def has_credential(text: str) -> bool:
    """Return whether a part of the text has the name or the form of a credential."""
    return any(patterns.spans(text))


def _is_public(path: str) -> bool:
    return path.partition(".")[0] in _PUBLIC_SETTINGS or _PUBLIC_PARTS.match(path) is not None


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
