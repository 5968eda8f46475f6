"""Find the container images that Kubernetes objects name. The functions do no I/O."""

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


def use_of(image: str, policy: str | None = None) -> Use:
    """Apply the defaults of Kubernetes for the tag and the pull policy. Raises InvalidInput for an invalid name."""
    name, _, digest = image.partition("@")
    last_path_part = name.rpartition("/")[2]  # a colon before it belongs to the registry's port
    tag = last_path_part.partition(":")[2]
    if not tag and not digest:
        tag = "latest"
        image = f"{image}:latest"
    is_always_pulled = policy == "Always" if policy else tag == "latest"
    return Use(Reference.parse(image), is_always_pulled)


def find(text: str) -> list[Use]:
    """Return the images of every pod spec in a YAML stream, also in lists and custom resources. Raises InvalidInput."""
    try:
        documents = list(kubectl_yaml.documents(text))
    except ValueError as error:
        raise InvalidInput(f"invalid YAML: {error}") from error
    uses = []
    # Any map may be a pod spec, because a custom resource can embed one anywhere.
    for spec in _all_maps(documents):
        for image, policy in _images_and_policies(spec):
            if image and image != _INJECTED:
                uses.append(use_of(image, policy))
    return list(dict.fromkeys(uses))


def _all_maps(root: object) -> Iterator[dict[str, Any]]:
    """Yield each map below `root` in document order, and only once however many YAML aliases it has.

    CRDs are skipped, because the examples in their schemas start no pod.
    """
    pending = [root]
    seen_ids = set()
    while pending:
        node = pending.pop()
        if id(node) in seen_ids:
            continue
        seen_ids.add(id(node))
        if isinstance(node, list):
            pending += reversed(node)
        elif isinstance(node, dict) and node.get("kind") != "CustomResourceDefinition":
            yield node
            pending += reversed(node.values())


def _images_and_policies(spec: dict[str, Any]) -> Iterator[tuple[str | None, str | None]]:
    """Yield the image and the pull policy of each container and each image volume. None means not set."""
    for key in _CONTAINERS:
        for container in _maps_in_list(spec, key):
            yield _string_at(container, "image"), _string_at(container, "imagePullPolicy")
    for volume in _maps_in_list(spec, "volumes"):
        source = volume.get("image")
        if isinstance(source, dict):
            yield _string_at(source, "reference"), _string_at(source, "pullPolicy")


def _maps_in_list(spec: dict[str, Any], key: str) -> list[dict[str, Any]]:
    items = spec.get(key)
    if not isinstance(items, list):
        return []
    return [item for item in items if isinstance(item, dict)]


def _string_at(mapping: dict[str, Any], key: str) -> str | None:
    value = mapping.get(key)
    return value if isinstance(value, str) else None
