"""Labels and taints as people write them for kubectl."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec
from kubefort.errors import InvalidInput
from kubefort.model.cluster import Taint


def labels_of(words: Iterable[str]) -> dict[str, str | None]:
    """{"disk": "ssd", "zone": None} of disk=ssd and zone-. Raises InvalidInput."""
    labels: dict[str, str | None] = {}
    for word in words:
        key, equals, value = word.partition("=")
        if not equals and not word.endswith("-"):
            raise InvalidInput(f'"{word}" is no label', "write KEY=VALUE, or KEY- to take it away")
        labels[key if equals else word[:-1]] = value if equals else None
    return labels


def taints_of(words: Iterable[str]) -> tuple[tuple[Taint, ...], tuple[str, ...]]:
    """Those to set, and the names ("key" or "key:effect") of those to take away. Raises InvalidInput."""
    given, gone = [], []
    for word in words:
        name, colon, effect = word.removesuffix("-").partition(":")
        key, _, value = name.partition("=")
        if word.endswith("-") and not colon:
            gone.append(key)
            continue
        try:
            taint = msgspec.convert({"key": key, "effect": effect, "value": value}, Taint)
        except msgspec.ValidationError as error:
            raise InvalidInput(
                f'"{word}" is no taint: {error}',
                "write KEY=VALUE:EFFECT, or KEY:EFFECT- to take it away, "
                "with NoSchedule, PreferNoSchedule or NoExecute as effect",
            ) from error
        if word.endswith("-"):
            gone.append(f"{key}:{effect}")
        else:
            given.append(taint)
    return tuple(given), tuple(gone)
