"""Parse labels and taints in kubectl's syntax."""

from collections.abc import Iterable
from typing import NamedTuple

import msgspec
from kubefort.errors import InvalidInput
from kubefort.model.settings.cluster import Taint


class TaintChanges(NamedTuple):
    """The taints to add, and the names ("key" or "key:effect") of those to remove."""

    added: tuple[Taint, ...]
    removed: tuple[str, ...]


def labels_of(words: Iterable[str]) -> dict[str, str | None]:
    """Parse disk=ssd and zone- into {"disk": "ssd", "zone": None}. Raises InvalidInput."""
    labels: dict[str, str | None] = {}
    for word in words:
        key, equals, value = word.partition("=")
        if equals:
            labels[key] = value
        elif word.endswith("-"):
            labels[word.removesuffix("-")] = None
        else:
            raise InvalidInput(f'invalid label "{word}"', "use KEY=VALUE to set a label, or KEY- to remove it")
    return labels


def taints_of(words: Iterable[str]) -> TaintChanges:
    """Parse KEY=VALUE:EFFECT, which adds a taint, and KEY- or KEY:EFFECT-, which remove one. Raises InvalidInput."""
    added = []
    removed = []
    for word in words:
        is_removal = word.endswith("-")
        name, colon, effect = word.removesuffix("-").partition(":")
        key, _, value = name.partition("=")
        if is_removal and not colon:
            removed.append(key)
            continue
        try:
            taint = msgspec.convert({"key": key, "effect": effect, "value": value}, Taint)
        except msgspec.ValidationError as error:
            raise InvalidInput(
                f'invalid taint "{word}": {error}',
                "use KEY=VALUE:EFFECT to add a taint, or KEY:EFFECT- to remove it; "
                "EFFECT is NoSchedule, PreferNoSchedule or NoExecute",
            ) from error
        if is_removal:
            removed.append(f"{key}:{effect}")
        else:
            added.append(taint)
    return TaintChanges(tuple(added), tuple(removed))
