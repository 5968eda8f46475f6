"""Read operator-supplied Kubernetes manifests: YAML files with one or more objects."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from kubefort.config import kubectl_yaml
from kubefort.errors import InvalidInput

Object = dict[str, Any]


def objects(content: str, name: str) -> list[Object]:
    """Return the objects of a manifest in order, with Lists expanded. Raises InvalidInput that mentions `name`."""
    try:
        found = [each for document in kubectl_yaml.documents(content) for each in _expand(document)]
    except ValueError as error:
        raise InvalidInput(f"{name} is not valid YAML: {error}", "check that the download is complete") from error
    for each in found:
        if not _is_object(each):
            raise InvalidInput(
                f"{name} contains a document that is not a Kubernetes object",
                "set apiVersion, kind and metadata.name in every document",
            )
    if not found:
        raise InvalidInput(f"{name} contains no Kubernetes objects", "check the path in cluster.yaml")
    return found


def load(path: Path) -> list[Object]:
    """Return the objects of a manifest file. Raises InvalidInput."""
    return objects(_text(path), str(path))


def read(path: Path) -> str:
    """Validate a manifest file and return its content. Raises InvalidInput."""
    objects(content := _text(path), str(path))
    return content


def _text(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "not a text file"
        raise InvalidInput(f"cannot read {path}: {reason}", "check the path in cluster.yaml") from error


def files(path: Path) -> list[Path]:
    """Return the files of an entry of `manifests`: the file itself, or the YAML and JSON files of a directory."""
    if not path.is_dir():
        return [path]
    return sorted(each for each in path.iterdir() if each.suffix in (".yaml", ".yml", ".json") and each.is_file())


def _expand(document: Any) -> Iterator[Any]:
    """Yield a document, or the items of a list. The items of a list such as PodList need not repeat their kind."""
    kind = str(document.get("kind")) if isinstance(document, dict) else ""
    if kind == "List" or (kind.endswith("List") and "items" in document):
        inherited = {"apiVersion": document.get("apiVersion"), "kind": kind.removesuffix("List")}
        items = document.get("items") or []
        for item in items if isinstance(items, list) else [items]:
            is_bare = isinstance(item, dict) and not inherited.keys() & item.keys()
            yield from _expand(inherited | item if is_bare else item)
    elif document is not None:
        yield document


def _is_object(document: object) -> bool:
    if not isinstance(document, dict) or not isinstance(document.get("metadata"), dict):
        return False
    return all(
        isinstance(text, str) and text
        for text in (document.get("apiVersion"), document.get("kind"), document["metadata"].get("name"))
    )
