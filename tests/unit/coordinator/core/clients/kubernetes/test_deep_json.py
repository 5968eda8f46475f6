"""One deeply nested object must not make a whole list unreadable."""

from __future__ import annotations

import pytest
from kubefort_coordinator.core.clients.kubernetes.statuses import parse


def test_deep_parts_are_dropped_and_the_rest_is_kept() -> None:
    deep = b'{"f:\\"}":' * 50_000 + b"{}" + b"}" * 50_000
    first, second = parse(b'[{"fieldsV1": %s, "name": "a"}, {"name": "{["}]' % deep)
    assert (first["name"], second) == ("a", {"name": "{["})


def test_truncated_input_is_invalid() -> None:
    with pytest.raises(ValueError):
        parse(b"[" * 50_000)
