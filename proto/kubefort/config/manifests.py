"""Read operator-supplied Kubernetes manifests: YAML files with one or more objects."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from kubefort.config import kubectl_yaml
from kubefort.errors import InvalidInput
from kubefort.system import file_status

Object = dict[str, Any]


def objects(content: str, name: str) -> list[Object]:
    """Return the objects of a manifest in order, with Lists expanded. Raises InvalidInput that mentions `name`."""
    api_objects: list[Object] = []
    try:
        for document in kubectl_yaml.documents(content):
            api_objects += _expand_lists(document)
    except ValueError as error:
        raise InvalidInput(f"{name} is not valid YAML: {error}", "check that the download is complete") from error
    if not all(_is_object(api_object) for api_object in api_objects):
        raise InvalidInput(
            f"{name} contains a document that is not a Kubernetes object",
            "set apiVersion, kind and metadata.name in every document",
        )
    if not api_objects:
        raise InvalidInput(f"{name} contains no Kubernetes objects", "check the path in cluster.yaml")
    return api_objects


def load(path: Path) -> list[Object]:
    """Return the objects of a manifest file. Raises InvalidInput."""
    return objects(_read_text(path), str(path))


def read(path: Path) -> str:
    """Validate a manifest file and return its content. Raises InvalidInput."""
    content = _read_text(path)
    # This raises if the manifest is invalid.
    objects(content, str(path))
    return content


def _read_text(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "not a text file"
        raise InvalidInput(f"cannot read {path}: {reason}", "check the path in cluster.yaml") from error


def files(path: Path) -> list[Path]:
    """Return the files of an entry of `manifests`: the file itself, or the YAML and JSON files of a directory."""
    if not file_status.is_dir(path):
        return [path]
    return sorted(
        file for file in path.iterdir() if file.suffix in (".yaml", ".yml", ".json") and file_status.is_file(file)
    )


def _expand_lists(document: Any) -> Iterator[Any]:
    """Yield a document or, if it is a list such as List or PodList, its items. An empty document yields nothing."""
    if document is None:
        return
    if not _is_list(document):
        yield document
        return
    items = document.get("items") or []
    if not isinstance(items, list):
        items = [items]
    # The items of a PodList need not repeat that they are Pods.
    item_type = {"apiVersion": document.get("apiVersion"), "kind": str(document["kind"]).removesuffix("List")}
    for item in items:
        lacks_type = isinstance(item, dict) and "apiVersion" not in item and "kind" not in item
        yield from _expand_lists(item_type | item if lacks_type else item)


def _is_list(document: object) -> bool:
    if not isinstance(document, dict):
        return False
    kind = str(document.get("kind"))
    return kind == "List" or (kind.endswith("List") and "items" in document)


def _is_object(document: object) -> bool:
    if not isinstance(document, dict) or not isinstance(document.get("metadata"), dict):
        return False
    return all(
        isinstance(text, str) and text
        for text in (document.get("apiVersion"), document.get("kind"), document["metadata"].get("name"))
    )
