"""Read operator-supplied Kubernetes manifests: YAML files with one or more objects."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from kubefort.config import kubectl_yaml
from kubefort.errors import InvalidInput
from kubefort.model.document import encode
from kubefort.system import file_status, user_files

Object = dict[str, Any]
MAX_BYTES = 16 << 20
"""The limit of an entry of `manifests`: a file, or all files of a directory."""
_HINT = "check the path in cluster.yaml"


def objects(content: bytes | str, name: str) -> list[Object]:
    """Return the objects of a manifest in order, with Lists expanded. Raises InvalidInput that mentions `name`."""
    api_objects: list[Object] = []
    for document in documents(content, name):
        api_objects += _expand_lists(document)
    if not all(_is_object(api_object) for api_object in api_objects):
        raise InvalidInput(
            f"{name} contains a document that is not a Kubernetes object",
            "set apiVersion, kind and metadata.name in every document",
        )
    if not api_objects:
        raise InvalidInput(f"{name} contains no Kubernetes objects", "check the path in cluster.yaml")
    return api_objects


def documents(content: bytes | str, name: str) -> list[Any]:
    """Return the documents of a manifest or a values file. Raises InvalidInput that mentions `name`."""
    try:
        return kubectl_yaml.documents(content)
    except kubectl_yaml.OverLimit as error:
        raise InvalidInput(f"{name} is too large: {error}", "split the file, or use fewer aliases") from error
    except ValueError as error:
        raise InvalidInput(f"{name} is not valid YAML: {error}", "fix the file, or download it again") from error


def load(path: Path) -> list[Object]:
    """Return the objects of a manifest file. Raises InvalidInput."""
    return objects(user_files.read_bytes(path, MAX_BYTES, _HINT), str(path))


def read(path: Path) -> str:
    """Return the objects of a manifest file as JSON, one on each line. Raises InvalidInput."""
    try:
        return "".join(encode(api_object).decode() + "\n" for api_object in load(path))
    except UnicodeError as error:  # JSON can spell a lone surrogate
        raise InvalidInput(f"{path} has a \\u escape that is no character", "fix the file") from error


def files(path: Path) -> list[Path]:
    """Return the files of an entry of `manifests`: the file itself, or the YAML and JSON files of a directory.

    Raises InvalidInput if those of a directory are too large together.
    """
    if not file_status.is_dir(path):
        return [path]
    manifest_files = sorted(
        file for file in path.iterdir() if file.suffix in (".yaml", ".yml", ".json") and file_status.is_file(file)
    )
    user_files.require_within(sum(file.stat().st_size for file in manifest_files), MAX_BYTES, str(path))
    return manifest_files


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
