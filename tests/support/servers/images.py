"""A tiny image for two architectures, and a check of the archive that kfctl makes of it."""

import gzip
import io
import json
import tarfile
from pathlib import Path

from kubefort.model.network import policies

from tests.support.servers import mirror

TAG = "3.5.37-0"


def _layer(name: str) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        tar.addfile(tarfile.TarInfo(name))
    return buffer.getvalue()


def image(architecture: str) -> mirror.Image:
    """Return the config and the two compressed layers of the image."""
    layers = [_layer("base"), _layer(architecture)]
    rootfs = {"type": "layers", "diff_ids": [f"sha256:{mirror.sha256(layer)}" for layer in layers]}
    config = {"os": "linux", "architecture": architecture, "rootfs": rootfs, "history": [{}, {}]}
    return json.dumps(config).encode(), [gzip.compress(layer, mtime=0) for layer in layers]


def push(url: str, repository: str, image_format: str = "oci") -> str:
    """Push the image as TAG, and return its digest."""
    return mirror.push(url, repository, TAG, {each: image(each) for each in ("arm64", "amd64")}, image_format)


def push_enforcer(url: str) -> None:
    """Push the image under the name of the enforcer of network policies, which every bundle gets. It cannot run."""
    repository, _, tag = policies.IMAGE.partition("/")[2].partition(":")
    mirror.push(url, repository, tag, {architecture: image(architecture) for architecture in ("arm64", "amd64")})


def assert_archive(path: Path, reference: str, architecture: str) -> None:
    with tarfile.open(path) as tar:
        files = {member.name: file.read() for member in tar if (file := tar.extractfile(member))}
    (index,) = json.loads(files["manifest.json"])
    assert index["RepoTags"] == ([] if "@" in reference else [reference])
    assert (files[index["Config"]], [files[layer] for layer in index["Layers"]]) == image(architecture)
