"""Find the container images that Kubernetes objects name. The functions do no I/O."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from kubefort.config import kubectl_yaml
from kubefort.errors import InvalidInput

from kfctl.bundle.registry import Reference

_CONTAINERS = ("initContainers", "containers", "ephemeralContainers")
_INJECTED = "auto"
"""The placeholder that Istio's webhook replaces."""


@dataclass(frozen=True)
class Use:
    """An image in a pod. If `is_always_pulled`, the kubelet needs the registry even if the host has the image."""

    reference: Reference
    is_always_pulled: bool


def use_of(image: str, policy: str = "") -> Use:
    """Apply the defaults of Kubernetes for the tag and the pull policy. Raises InvalidInput for an invalid name."""
    name, _, digest = image.partition("@")
    tag = name.rpartition("/")[2].partition(":")[2]
    is_latest = tag == "latest" or not (tag or digest)
    reference = Reference.parse(image if tag or digest else f"{image}:latest")
    return Use(reference, policy == "Always" if policy else is_latest)


def find(text: str) -> list[Use]:
    """Return the images of every pod spec in a YAML stream, also in lists and custom resources. Raises InvalidInput."""
    try:
        documents = list(kubectl_yaml.documents(text))
    except ValueError as error:
        raise InvalidInput(f"invalid YAML: {error}") from error
    named = (each for node in _maps(documents) for each in _named(node))
    return list(dict.fromkeys(use_of(image, policy) for image, policy in named if image != _INJECTED))


def _maps(root: object) -> Iterator[dict[str, Any]]:
    """Yield each map once, however many aliases it has. The examples in a CRD's schema start no pod."""
    pending = [root]
    seen = set()
    while pending:
        node = pending.pop()
        if id(node) in seen:
            continue
        seen.add(id(node))
        if isinstance(node, list):
            pending += reversed(node)
        elif isinstance(node, dict) and node.get("kind") != "CustomResourceDefinition":
            yield node
            pending += reversed(node.values())


def _named(spec: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the image and the pull policy of each container and each image volume."""
    found = [(each.get("image"), each.get("imagePullPolicy")) for key in _CONTAINERS for each in _items(spec, key)]
    volumes = (each["image"] for each in _items(spec, "volumes") if isinstance(each.get("image"), dict))
    found += [(volume.get("reference"), volume.get("pullPolicy")) for volume in volumes]
    for image, policy in found:
        if _text(image):
            yield _text(image), _text(policy)


def _items(spec: dict[str, Any], key: str) -> list[dict[str, Any]]:
    items = spec.get(key)
    return [each for each in items if isinstance(each, dict)] if isinstance(items, list) else []


def _text(value: object) -> str:
    return value if isinstance(value, str) else ""
