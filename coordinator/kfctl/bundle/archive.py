"""Image archives in the format of `docker save`: an OCI image layout, which containerd reads, with a manifest.json.

The layout keeps the registry's manifests byte for byte, so the image keeps its digest.
"""

from __future__ import annotations

import hashlib
import io
import json
import tarfile
from collections.abc import Mapping
from pathlib import Path
from typing import IO, Any


def blob_name(digest: str) -> str:
    return f"blobs/{digest.replace(':', '/')}"


def write(target: Path, members: Mapping[str, bytes | Path]) -> None:
    """Write a reproducible archive. It appears at `target` only when it is complete."""
    part = target.with_name(f".{target.name}.part")
    with tarfile.open(part, "w", format=tarfile.GNU_FORMAT) as tar:
        for name, content in members.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content) if isinstance(content, bytes) else content.stat().st_size
            with io.BytesIO(content) if isinstance(content, bytes) else content.open("rb") as file:
                tar.addfile(entry, file)
    part.replace(target)


def metadata(name: str, top: Mapping[str, Any], config: str, layers: list[str]) -> dict[str, bytes]:
    """Return the files that describe the image `name`. `top` is the descriptor that the name points to."""
    documents = {
        "oci-layout": {"imageLayoutVersion": "1.0.0"},
        "index.json": {"schemaVersion": 2, "manifests": [{**top, "annotations": {"io.containerd.image.name": name}}]},
        "manifest.json": [
            {
                "Config": blob_name(config),
                "RepoTags": [] if "@" in name else [name],
                "Layers": list(map(blob_name, layers)),
            }
        ],
    }
    return {file: json.dumps(document).encode() for file, document in documents.items()}


def holds(path: Path, small: Mapping[str, bytes], digests: list[str]) -> bool:
    """Return whether an archive exists and consists of the files `small` and intact blobs with these digests."""
    wanted = {name: hashlib.sha256(content).hexdigest() for name, content in small.items()}
    wanted |= {blob_name(digest): digest.partition(":")[2] for digest in digests}
    try:
        with tarfile.open(path, "r:") as tar:
            return wanted == {each.name: _sha256(file) for each in tar if (file := tar.extractfile(each))}
    except (OSError, tarfile.TarError):
        return False


def _sha256(file: IO[bytes]) -> str:
    hashed = hashlib.sha256()
    while chunk := file.read(1 << 20):
        hashed.update(chunk)
    return hashed.hexdigest()
