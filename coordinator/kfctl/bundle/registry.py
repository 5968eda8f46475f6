"""Pull images anonymously from a registry (OCI distribution specification 1.1) and save them as docker-archives."""

from __future__ import annotations

import functools
import hashlib
import io
import json
import re
import tarfile
import tempfile
import urllib.parse
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

from kubefort.errors import InvalidInput

from kfctl.bundle.download import HttpError, download, opened

T = TypeVar("T")

_MANIFESTS = (
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
    "application/vnd.oci.image.manifest.v1+json",
    "application/vnd.docker.distribution.manifest.v2+json",
)
_MAX_MANIFEST = 4 << 20
_MAX_CHALLENGES = 4
_DIGEST = re.compile(r"sha256:[0-9a-f]{64}")


@dataclass(frozen=True)
class Reference:
    """An image's full reference, such as registry.k8s.io/coredns/coredns:v1.13.1."""

    host: str
    repository: str
    tag: str

    @classmethod
    def parse(cls, text: str) -> Reference:
        """Parse a reference. Raises InvalidInput if the registry or the tag is missing."""
        found = re.fullmatch(r"([a-z0-9.-]+(?::\d+)?)/([a-z0-9._/-]+):([A-Za-z0-9_][A-Za-z0-9._-]{0,127})", text)
        if found is None or ("." not in found[1] and ":" not in found[1]):
            raise InvalidInput(
                f'"{text}" is not a full image reference',
                "include the registry and the tag, as in registry.k8s.io/pause:3.10",
            )
        return cls(found[1], found[2], found[3])

    def __str__(self) -> str:
        return f"{self.host}/{self.repository}:{self.tag}"

    @property
    def name(self) -> str:
        """The last part of the repository."""
        return self.repository.rpartition("/")[2]


class Registry:
    """A client for the registry at a base URL. Requests an anonymous token if the registry requires one."""

    def __init__(self, base: str) -> None:
        self._base = base.rstrip("/")
        self._tokens: dict[str, str] = {}  # origin → bearer token

    def pull(self, reference: Reference, target: Path, architecture: str) -> None:
        """Write the image for linux/`architecture` to `target`, verifying the digest of every blob."""
        manifest = self._image_manifest(reference, architecture)
        with tempfile.TemporaryDirectory(dir=target.parent, prefix=".pull-") as directory:
            blobs = {}
            for blob in (manifest["config"], *manifest["layers"]):
                digest = _digest_hex(blob["digest"])
                blobs[digest] = Path(directory) / digest
                url = f"{self._base}/v2/{reference.repository}/blobs/sha256:{digest}"
                self._authorized(functools.partial(download, url, blobs[digest], digest, self._tokens))
            _archive(reference, manifest, blobs, Path(directory) / "image.tar")
            (Path(directory) / "image.tar").replace(target)

    def _image_manifest(self, reference: Reference, architecture: str) -> dict[str, Any]:
        document = self._manifest(reference, reference.tag)
        if "manifests" in document:
            wanted = {"os": "linux", "architecture": architecture}
            for each in document["manifests"]:
                if wanted.items() <= each.get("platform", {}).items():
                    return self._manifest(reference, f"sha256:{_digest_hex(each['digest'])}")
            raise InvalidInput(f"{reference} has no image for linux/{architecture}")
        return document

    def _manifest(self, reference: Reference, name: str) -> dict[str, Any]:
        body = self._get(f"/v2/{reference.repository}/manifests/{name}", {"Accept": ", ".join(_MANIFESTS)})
        if name.startswith("sha256:") and f"sha256:{hashlib.sha256(body).hexdigest()}" != name:
            raise InvalidInput(f"{reference}: the manifest from the registry does not match digest {name}")
        try:
            document = json.loads(body)
        except ValueError as error:
            raise InvalidInput(f"{reference}: the registry's manifest is not JSON") from error
        if not isinstance(document, dict) or not {"manifests", "config"} & document.keys():
            raise InvalidInput(f"{reference}: unsupported manifest format (possibly schemaVersion 1)")
        return document

    def _get(self, path: str, headers: Mapping[str, str]) -> bytes:
        def read() -> bytes:
            with opened(self._base + path, headers, self._tokens) as response:
                return response.read(_MAX_MANIFEST)

        return self._authorized(read)

    def _authorized(self, request: Callable[[], T]) -> T:
        """Run `request`, and repeat it with a new token once for each origin that sends a bearer challenge.

        The challenge may come from a redirect target, or in the middle of a pull when a token expires.
        """
        challenged: set[str] = set()
        while True:
            try:
                return request()
            except HttpError as error:
                challenge = error.headers.get("www-authenticate", "")
                bearer = error.code == 401 and challenge.lower().startswith("bearer ")
                if not bearer or error.origin in challenged or len(challenged) == _MAX_CHALLENGES:
                    raise
                challenged.add(error.origin)
                self._tokens[error.origin] = _token(challenge)


def _token(challenge: str) -> str:
    """Request an anonymous token for a WWW-Authenticate bearer challenge."""
    fields = dict(re.findall(r'(\w+)="([^"]*)"', challenge))
    query = urllib.parse.urlencode({key: fields[key] for key in ("service", "scope") if key in fields})
    with opened(f"{fields.get('realm', '')}?{query}") as response:
        answer = json.loads(response.read(_MAX_MANIFEST))
    return str(answer.get("token") or answer["access_token"])


def _digest_hex(digest: str) -> str:
    """Return the hexadecimal part of a digest. Raises InvalidInput unless it is SHA-256."""
    if not _DIGEST.fullmatch(digest):
        raise InvalidInput(f"the digest {digest} is not SHA-256")
    return digest.partition(":")[2]


def _archive(reference: Reference, manifest: dict[str, Any], blobs: dict[str, Path], target: Path) -> None:
    """Write a reproducible docker-archive: the config and layers, named by digest, and a manifest.json."""
    config = _digest_hex(manifest["config"]["digest"])
    layers = [_digest_hex(layer["digest"]) for layer in manifest["layers"]]
    names = {config: f"{config}.json", **{layer: f"{layer}.tar" for layer in layers}}
    index = [{"Config": names[config], "RepoTags": [str(reference)], "Layers": [names[layer] for layer in layers]}]
    with tarfile.open(target, "w", format=tarfile.GNU_FORMAT) as tar:
        for digest, name in names.items():
            entry = tarfile.TarInfo(name)
            entry.size = blobs[digest].stat().st_size
            with blobs[digest].open("rb") as file:
                tar.addfile(entry, file)
        body = json.dumps(index).encode()
        entry = tarfile.TarInfo("manifest.json")
        entry.size = len(body)
        tar.addfile(entry, io.BytesIO(body))
