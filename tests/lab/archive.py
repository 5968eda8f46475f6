"""Build reproducible container image archives in the format of `docker save`, without a container engine.

Both `docker load` and `ctr images import` read them. Source: moby's image/spec/v1.2.md.
"""

import hashlib
import io
import json
import struct
import tarfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_NET_BIND_SERVICE = {"SCHILY.xattr.security.capability": struct.pack("<5I", 0x02000001, 1 << 10, 0, 0, 0).decode()}
"""What `setcap cap_net_bind_service=+ep` stores: vfs_cap_data in linux/capability.h."""


@dataclass(frozen=True)
class Image:
    """The content of an image.

    Attributes:
        files: Path in the image (no leading slash) → local file.
        links: Path in the image → symlink target.
        base: Uncompressed tar files that become the lower layers.
        user: UID:GID of the process, or "" for root.
        binds_low_ports: Whether the entrypoint has the file capability cap_net_bind_service.
    """

    ref: str
    entrypoint: Sequence[str]
    files: dict[str, Path]
    links: dict[str, str]
    directories: Sequence[str] = ("tmp", "etc")
    base: Sequence[Path] = ()
    user: str = ""
    binds_low_ports: bool = False


def write(image: Image, target: Path) -> None:
    """Write the image's archive to `target`, using a temporary file in the same directory for the layer."""
    top_layer = target.with_suffix(".layer")
    _write_layer(image, top_layer)
    layer_files = [*image.base, top_layer]
    digests = [sha256(path) for path in layer_files]
    layer_names = [f"{digest}/layer.tar" for digest in digests]

    config = _config(image, digests)
    config_name = f"{hashlib.sha256(config).hexdigest()}.json"
    manifest = [{"Config": config_name, "RepoTags": [image.ref], "Layers": layer_names}]

    with tarfile.open(target, "w", format=tarfile.GNU_FORMAT) as tar:
        for name, path in zip(layer_names, layer_files, strict=True):
            entry = _entry(name, tarfile.REGTYPE, 0o644)
            entry.size = path.stat().st_size
            with path.open("rb") as handle:
                tar.addfile(entry, handle)
        for name, content in ((config_name, config), ("manifest.json", json.dumps(manifest).encode())):
            entry = _entry(name, tarfile.REGTYPE, 0o644)
            entry.size = len(content)
            tar.addfile(entry, io.BytesIO(content))
    top_layer.unlink()


def _write_layer(image: Image, target: Path) -> None:
    """Write the image's directories, files and links to the tar file `target`."""
    with tarfile.open(target, "w", format=tarfile.PAX_FORMAT) as tar:
        for directory in _directories(image):
            mode = 0o1777 if directory == "tmp" else 0o755
            tar.addfile(_entry(directory, tarfile.DIRTYPE, mode))
        for name, source in sorted(image.files.items()):
            entry = _entry(name, tarfile.REGTYPE, 0o755)
            entry.size = source.stat().st_size
            if image.binds_low_ports and f"/{name}" == image.entrypoint[0]:
                entry.pax_headers = _NET_BIND_SERVICE
            with source.open("rb") as handle:
                tar.addfile(entry, handle)
        for name, link in sorted(image.links.items()):
            entry = _entry(name, tarfile.SYMTYPE, 0o777)
            entry.linkname = link
            tar.addfile(entry)


def _directories(image: Image) -> list[str]:
    """Return the image's empty directories, and the parents of everything in it. A parent precedes its content."""
    directories = {Path(directory) for directory in image.directories}
    for path in (*image.files, *image.links, *image.directories):
        directories.update(Path(path).parents)
    return sorted({str(directory) for directory in directories} - {"."})


def _config(image: Image, layer_digests: Sequence[str]) -> bytes:
    """Return the image's configuration in JSON. Its dates are fixed, so that the image's ID is reproducible."""
    config = {
        "architecture": "amd64",
        "os": "linux",
        "created": "2020-01-01T00:00:00Z",
        "config": {"Entrypoint": list(image.entrypoint), "Env": [PATH], "WorkingDir": "/", "User": image.user},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}" for digest in layer_digests]},
        "history": [{"created": "2020-01-01T00:00:00Z", "created_by": "kubefort lab"} for _ in layer_digests],
    }
    return json.dumps(config).encode()


def _entry(path: str, kind: bytes, mode: int) -> tarfile.TarInfo:
    entry = tarfile.TarInfo(path)
    entry.type = kind
    entry.mode = mode
    entry.mtime = 0
    return entry


def sha256(path: Path) -> str:
    """Return a file's SHA-256 digest in hex."""
    with path.open("rb") as handle:
        digest = hashlib.sha256()
        while block := handle.read(1 << 20):
            digest.update(block)
    return digest.hexdigest()
