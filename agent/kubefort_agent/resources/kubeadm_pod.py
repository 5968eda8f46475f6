"""Whether a static pod that kubeadm wrote is as good as ours. Pure."""

from __future__ import annotations

from typing import Any

import yaml
from kubefort.kubeadm.names import READ_AT_START

_LEFT_OUT = {"creationTimestamp", "status", "startupProbe", READ_AT_START}
_FLAGS = ("--initial-cluster", "--shutdown-")
"""What only a first start reads, and what is worth no restart of its own."""


def essence(manifest: bytes) -> bytes:
    """A manifest without what is no difference for a pod that runs already, in one order."""
    try:
        return yaml.safe_dump(_essence(yaml.safe_load(manifest)), width=1_000_000).encode()
    except yaml.YAMLError:
        return manifest


def _essence(value: Any) -> Any:
    if isinstance(value, dict):
        kept = {key: _essence(each) for key, each in value.items() if key not in _LEFT_OUT}
        return {key: each for key, each in sorted(kept.items(), key=str) if each not in (None, "", {}, [])}
    if isinstance(value, list):
        return sorted((_essence(each) for each in value if not str(each).startswith(_FLAGS)), key=str)
    return value
