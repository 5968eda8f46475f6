"""Verify the files of a bundle against its manifest."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from pathlib import Path

from kubefort.errors import InvalidInput
from kubefort.model.bundle import Bundle, Manifest, read_bundle
from kubefort.system import untrusted_files


def digest(path: Path) -> tuple[str, int]:
    """Return the SHA-256 checksum (hexadecimal) and the size in bytes of a file."""
    hashed, count = hashlib.sha256(), 0
    with path.open("rb") as stream:
        while chunk := stream.read(1 << 20):
            hashed.update(chunk)
            count += len(chunk)
    return hashed.hexdigest(), count


def verify(directory: Path, keys: Sequence[str] = ()) -> Manifest:
    """Verify every file of a bundle and return the manifest. See `read_bundle` and `verify_files` for the errors."""
    return verify_files(read_bundle(directory, keys))


def verify_files(bundle: Bundle) -> Manifest:
    """Verify every file of a bundle and return the manifest. Raises InvalidInput that lists the damaged files."""
    manifest, directory = bundle.manifest, bundle.file.path.parent
    wrong = []
    for artifact in manifest.artifacts:
        try:
            untrusted_files.verify(directory, artifact.file, artifact.sha256, artifact.size)
        except OSError as error:
            wrong.append(f"{artifact.file}: {error.strerror}")
        except InvalidInput as error:
            wrong.append(error.message)
    if wrong:
        raise InvalidInput(
            f"{directory}: {len(wrong)} of {len(manifest.artifacts)} files are damaged:\n" + "\n".join(wrong),
            "copy the bundle again, or recreate it with `kfctl bundle create`",
        )
    return manifest
