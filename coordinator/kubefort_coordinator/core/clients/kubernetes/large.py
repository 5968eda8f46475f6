"""Limit what large objects cost. Any user of a namespace can create hundreds of a megabyte each.

A large pod or workload is replaced by its outline: a shortened copy with only the parts that Kubefort reads.
"""

import asyncio
import json
from collections.abc import Callable
from typing import Any

from kubefort.model.document import Object

LARGE_BYTES = 64 * 1024
MAX_ITEMS = 100
MAX_TEXT = 256
OUTLINED_KINDS = ("Pod", "Deployment", "StatefulSet", "DaemonSet")
IS_OUTLINE = "isOutline"
"""The key that marks an outline. To use any other part of such an object, get it by name."""
_SECTIONS = {
    "annotations",
    "conditions",
    "containerStatuses",
    "containers",
    "initContainerStatuses",
    "labels",
    "metadata",
    "ownerReferences",
    "persistentVolumeClaim",
    "spec",
    "state",
    "status",
    "template",
    "tolerations",
    "updateStrategy",
    "volumes",
}
"""The maps and lists that have content in an outline."""
SAFE_TO_EVICT = "cluster-autoscaler.kubernetes.io/safe-to-evict"
_KEPT_ANNOTATIONS = ("kubefort.io/keys", "kubernetes.io/config.mirror", SAFE_TO_EVICT)
"""What a key rotation and a drain read."""
_COMPLETE_SECTIONS = ("volumes", "tolerations", "containerStatuses", "initContainerStatuses")
"""A drain or a fence needs every item of these lists."""


async def decoded[T](body: bytes, decode: Callable[[], T]) -> T:
    """Call `decode`, in a thread if `body` is large."""
    return await asyncio.to_thread(decode) if len(body) > LARGE_BYTES else decode()


def reduced(resource: Object) -> Object:
    """Return a pod or a workload without its managedFields. If it is still large, return its outline.

    An object in kube-system is never outlined.
    """
    metadata = resource.get("metadata", {})
    metadata.pop("managedFields", None)
    if metadata.get("namespace") == "kube-system" or len(json.dumps(resource)) <= LARGE_BYTES:
        return resource
    references = metadata.get("ownerReferences") or ()
    metadata["ownerReferences"] = [reference for reference in references if reference.get("controller")]
    return {**_outline(resource), IS_OUTLINE: True}


def _outline(value: Any, section: str | None = None) -> Any:
    """Return a shortened copy of a JSON value. `section` is its key; None for the whole object or a list's item."""
    max_items = _max_items(section)
    if isinstance(value, list):
        return [_outline(item) for item in value[:max_items]]
    if isinstance(value, dict):
        keys = list(value)
        if section == "annotations":
            keys = [key for key in keys if key in _KEPT_ANNOTATIONS]
        return {key: _outline(value[key], key) for key in keys[:max_items]}
    if isinstance(value, str):
        return value[:MAX_TEXT]
    return value


def _max_items(section: str | None) -> int | None:
    """Return how many items of a map or a list an outline keeps, or None for all of them."""
    if section in _COMPLETE_SECTIONS:
        return None
    if section is None or section in _SECTIONS:
        return MAX_ITEMS
    return 0
