"""Parse labels and taints in kubectl's syntax."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec
from kubefort.errors import InvalidInput
from kubefort.model.settings.cluster import Taint


def labels_of(words: Iterable[str]) -> dict[str, str | None]:
    """Parse disk=ssd and zone- into {"disk": "ssd", "zone": None}. Raises InvalidInput."""
    labels: dict[str, str | None] = {}
    for word in words:
        key, equals, value = word.partition("=")
        if not equals and not word.endswith("-"):
            raise InvalidInput(f'invalid label "{word}"', "use KEY=VALUE to set a label, or KEY- to remove it")
        labels[key if equals else word[:-1]] = value if equals else None
    return labels


def taints_of(words: Iterable[str]) -> tuple[tuple[Taint, ...], tuple[str, ...]]:
    """Return the taints to add, and the names ("key" or "key:effect") of those to remove. Raises InvalidInput."""
    added = []
    removed = []
    for word in words:
        name, colon, effect = word.removesuffix("-").partition(":")
        key, _, value = name.partition("=")
        if word.endswith("-") and not colon:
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
        if word.endswith("-"):
            removed.append(f"{key}:{effect}")
        else:
            added.append(taint)
    return tuple(added), tuple(removed)
