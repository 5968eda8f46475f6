"""Verify the files of a bundle against its manifest."""

from __future__ import annotations

import hashlib
from pathlib import Path

from kubefort.errors import InvalidInput
from kubefort.model.bundle import Manifest, read_manifest


def digest(path: Path) -> tuple[str, int]:
    """Return the SHA-256 checksum (hexadecimal) and the size in bytes of a file."""
    hashed, count = hashlib.sha256(), 0
    with path.open("rb") as stream:
        while chunk := stream.read(1 << 20):
            hashed.update(chunk)
            count += len(chunk)
    return hashed.hexdigest(), count


def verify(directory: Path) -> Manifest:
    """Verify every file of a bundle and return the manifest. Raises InvalidInput that lists the damaged files."""
    manifest = read_manifest(directory)
    wrong = []
    for artifact in manifest.artifacts:
        try:
            found = digest(directory / artifact.file)
        except OSError as error:
            wrong.append(f"{artifact.file}: {error.strerror}")
            continue
        if found[1] != artifact.size:
            wrong.append(f"{artifact.file}: {found[1]} bytes, expected {artifact.size}")
        elif found[0] != artifact.sha256:
            wrong.append(f"{artifact.file}: checksum is {found[0]}, expected {artifact.sha256}")
    if wrong:
        raise InvalidInput(
            f"{directory}: {len(wrong)} of {len(manifest.artifacts)} files are damaged:\n" + "\n".join(wrong),
            "copy the bundle again, or recreate it with `kfctl bundle create`",
        )
    return manifest
