"""Limit what large objects cost. Any user of a namespace can create hundreds of a megabyte each."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from itertools import islice
from typing import Any, TypeVar

from kubefort.model.document import Object

T = TypeVar("T")

LARGE_BYTES = 64 * 1024
MAX_ITEMS = 100
MAX_TEXT = 256
OUTLINED_KINDS = ("Pod", "Deployment", "StatefulSet", "DaemonSet")
IS_OUTLINE = "isOutline"
"""The key that marks an outline. To use any other part of such an object, get it by name."""
_SECTIONS = {
    *("metadata", "labels", "annotations", "ownerReferences", "status", "conditions", "spec", "updateStrategy"),
    *("template", "containers", "tolerations", "volumes", "persistentVolumeClaim"),
    *("containerStatuses", "initContainerStatuses", "state"),
}
"""The maps and lists that have content in an outline."""
SAFE_TO_EVICT = "cluster-autoscaler.kubernetes.io/safe-to-evict"
_ANNOTATIONS = ("kubefort.io/keys", "kubernetes.io/config.mirror", SAFE_TO_EVICT)
"""What a key rotation and a drain read."""
_COMPLETE = ("volumes", "tolerations", "containerStatuses", "initContainerStatuses")
"""A drain or a fence needs every item of these lists."""


async def decoded(body: bytes, decode: Callable[[], T]) -> T:
    """Call `decode`, in a thread if `body` is large."""
    return await asyncio.to_thread(decode) if len(body) > LARGE_BYTES else decode()


def reduced(found: Object) -> Object:
    """Return a pod or a workload without its managedFields. If it is still large, return its outline."""
    metadata = found.get("metadata", {})
    metadata.pop("managedFields", None)
    if metadata.get("namespace") == "kube-system" or len(json.dumps(found)) <= LARGE_BYTES:
        return found
    metadata["ownerReferences"] = [each for each in metadata.get("ownerReferences") or () if each.get("controller")]
    return {**_outline(found), IS_OUTLINE: True}


def _outline(value: Any, section: str = "spec") -> Any:
    count = None if section in _COMPLETE else MAX_ITEMS if section in _SECTIONS else 0
    if isinstance(value, list):
        return [_outline(each) for each in value[:count]]
    if isinstance(value, dict):
        keys = (key for key in value if section != "annotations" or key in _ANNOTATIONS)
        return {key: _outline(value[key], key) for key in islice(keys, count)}
    return value[:MAX_TEXT] if isinstance(value, str) else value
