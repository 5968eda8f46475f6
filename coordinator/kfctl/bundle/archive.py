"""Image archives in the format of `docker save`: an OCI image layout, which containerd reads, with a manifest.json.

The layout keeps the registry's manifests byte for byte, so the image keeps its digest.
"""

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
    partial = target.with_name(f".{target.name}.part")
    with tarfile.open(partial, "w", format=tarfile.GNU_FORMAT) as tar:
        for name, content in members.items():
            entry = tarfile.TarInfo(name)
            if isinstance(content, bytes):
                entry.size = len(content)
                tar.addfile(entry, io.BytesIO(content))
            else:
                entry.size = content.stat().st_size
                with content.open("rb") as file:
                    tar.addfile(entry, file)
    partial.replace(target)


def metadata(
    name: str, descriptor: Mapping[str, Any], config_digest: str, layer_digests: list[str]
) -> dict[str, bytes]:
    """Return the files that describe the image `name`. `descriptor` is that of the manifest or index that it names."""
    is_pinned_by_digest = "@" in name
    named_descriptor = {**descriptor, "annotations": {"io.containerd.image.name": name}}
    documents = {
        "oci-layout": {"imageLayoutVersion": "1.0.0"},
        "index.json": {"schemaVersion": 2, "manifests": [named_descriptor]},
        "manifest.json": [
            {
                "Config": blob_name(config_digest),
                "RepoTags": [] if is_pinned_by_digest else [name],
                "Layers": [blob_name(digest) for digest in layer_digests],
            }
        ],
    }
    return {file: json.dumps(document).encode() for file, document in documents.items()}


def is_complete(path: Path, small_files: Mapping[str, bytes], layer_digests: list[str]) -> bool:
    """Return whether an archive exists and consists of exactly `small_files` and intact layers with these digests."""
    expected = {name: hashlib.sha256(content).hexdigest() for name, content in small_files.items()}
    for digest in layer_digests:
        expected[blob_name(digest)] = digest.partition(":")[2]
    actual = {}
    try:
        with tarfile.open(path, "r:") as tar:
            for member in tar:
                if file := tar.extractfile(member):
                    actual[member.name] = _sha256(file)
    except OSError, tarfile.TarError:
        return False
    return actual == expected


def _sha256(file: IO[bytes]) -> str:
    hashed = hashlib.sha256()
    while chunk := file.read(1 << 20):
        hashed.update(chunk)
    return hashed.hexdigest()
