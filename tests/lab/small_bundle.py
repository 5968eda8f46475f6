"""A bundle for a host with an emulated CPU, on which copying and hashing every megabyte takes time.

IMAGES_VARIABLE lists more image archives for it, separated like PATH: files of `docker save`, named NAME.tar, with one
tag each. They supply images that no package has, and replace the bundle's images of the same name.
"""

import json
import os
import shutil
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.lab import bundle
from tests.lab.paths import cache
from tests.lab.shell import LabError

IMAGES_VARIABLE = "KUBEFORT_LAB_EXTRA_IMAGES"
UNUSED_BINARIES = (*bundle.CONTROL_PLANE, "kube-proxy", "etcd", "kubeadm", "helm")
"""A cluster without add-ons, whose components are pods, runs none of these."""


@contextmanager
def temporary(version: str) -> Iterator[Path]:
    """Yield a copy of the bundle of `version` without UNUSED_BINARIES, and with the extra images."""
    source = bundle.ensure(version)
    manifest = json.loads((source / "manifest.json").read_text())
    extra_images = [Path(path) for path in os.environ.get(IMAGES_VARIABLE, "").split(os.pathsep) if path]
    left_out = {("binary", name) for name in UNUSED_BINARIES} | {("image", path.stem) for path in extra_images}
    artifacts = [entry for entry in manifest["artifacts"] if (entry["kind"], entry["name"]) not in left_out]

    with tempfile.TemporaryDirectory(dir=cache()) as directory:
        target = Path(directory)
        for entry in artifacts:
            (target / entry["file"]).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(source / entry["file"], target / entry["file"])
        for archive in extra_images:
            reference = _tag(archive)
            copy = Path(shutil.copy(archive, target / "images"))
            artifacts.append({**bundle.listed(target, "image", copy), "ref": reference})
        (target / "manifest.json").write_text(json.dumps({**manifest, "artifacts": artifacts}, indent=1) + "\n")
        yield target


def _tag(archive: Path) -> str:
    """Return the reference of the only image in an archive. Raises LabError."""
    try:
        with tarfile.open(archive) as tar:
            manifest = tar.extractfile("manifest.json")
            (image,) = json.load(manifest) if manifest else []
        (tag,) = image["RepoTags"]
    except (OSError, tarfile.TarError, LookupError, ValueError, TypeError) as error:
        raise LabError(
            f"{IMAGES_VARIABLE} lists {archive}, expected an archive of `docker save` with one tag: {error}"
        ) from error
    return str(tag)
