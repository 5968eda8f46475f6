"""Read operator-supplied Kubernetes manifests: YAML files with one or more objects."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import yaml

from kubefort.errors import InvalidInput

Object = dict[str, Any]


def objects(content: str, name: str) -> list[Object]:
    """Return the objects of a manifest in order, with Lists expanded. Raises InvalidInput that mentions `name`."""
    try:
        documents = list(yaml.safe_load_all(content))
    except yaml.YAMLError as error:
        raise InvalidInput(f"{name} is not valid YAML: {error}", "check that the download is complete") from error
    found: list[Object] = []
    for document in documents:
        if isinstance(document, dict) and document.get("kind") == "List":
            found += document.get("items") or []
        elif document is not None:
            found.append(document)
    for each in found:
        if not _is_object(each):
            raise InvalidInput(
                f"{name} contains a document that is not a Kubernetes object",
                "set apiVersion, kind and metadata.name in every document",
            )
    if not found:
        raise InvalidInput(f"{name} contains no Kubernetes objects", "check the path in podNetworkManifests")
    return found


def read(path: Path) -> str:
    """Validate a manifest file and return its content. Raises InvalidInput."""
    try:
        content = path.read_text()
    except (OSError, UnicodeDecodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "not a text file"
        raise InvalidInput(f"cannot read {path}: {reason}", "check the path in podNetworkManifests") from error
    objects(content, str(path))
    return content


def _is_object(document: object) -> bool:
    if not isinstance(document, dict) or not isinstance(document.get("metadata"), dict):
        return False
    return all(
        isinstance(text, str) and text
        for text in (document.get("apiVersion"), document.get("kind"), document["metadata"].get("name"))
    )
