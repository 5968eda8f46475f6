"""Normalize static pod manifests, to compare kubeadm's with Kubefort's. Does no I/O."""

from __future__ import annotations

from typing import Any

import yaml
from kubefort.kubeadm.names import READ_AT_START

_IGNORED_FIELDS = {"creationTimestamp", "status", "startupProbe", READ_AT_START}
_IGNORED_FLAGS = ("--initial-cluster", "--shutdown-")
"""Prefixes of flags that matter only at the first start or do not justify a restart."""


def essence(manifest: bytes) -> bytes:
    """Return the manifest in a canonical order, without the fields that do not affect a running pod."""
    try:
        return yaml.safe_dump(_essence(yaml.safe_load(manifest)), width=1_000_000).encode()
    except yaml.YAMLError:
        return manifest


def _essence(value: Any) -> Any:
    if isinstance(value, dict):
        kept = {key: _essence(each) for key, each in value.items() if key not in _IGNORED_FIELDS}
        return {key: each for key, each in sorted(kept.items(), key=str) if each not in (None, "", {}, [])}
    if isinstance(value, list):
        return sorted((_essence(each) for each in value if not str(each).startswith(_IGNORED_FLAGS)), key=str)
    return value
