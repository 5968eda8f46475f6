"""Pull images from a registry (OCI distribution specification 1.1) and save them as archives.

The ORAS SDK (see auth.py) only authenticates. Its own requests (0.2.43) give the registry's password to a redirect
target's token server, neither verify nor resume a blob, and lose the bytes of a manifest, and with them its digest.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import re
import shutil
import urllib.parse
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, TypeVar

import docker.auth
import docker.errors
import msgspec
from kubefort.errors import InvalidInput

from kfctl.bundle import archive, auth, credentials
from kfctl.bundle.download import MAX_FILE, HttpError, download, fetch
from kfctl.bundle.redirects import origin

T = TypeVar("T")

HUB = "https://registry-1.docker.io"

_OCI_INDEX = "application/vnd.oci.image.index.v1+json"
_OCI_MANIFEST = "application/vnd.oci.image.manifest.v1+json"
_MANIFESTS = (
    _OCI_INDEX,
    "application/vnd.docker.distribution.manifest.list.v2+json",
    _OCI_MANIFEST,
    "application/vnd.docker.distribution.manifest.v2+json",
)
_MAX_MANIFEST = 4 << 20
_MAX_CHALLENGES = 4
_REFERENCE = re.compile(
    r"(?P<name>(?:[a-z0-9.-]+(?::\d+)?/)?[a-z0-9][a-z0-9._-]*(?:/[a-z0-9][a-z0-9._-]*)*)"
    r"(?::(?P<tag>\w[\w.-]{0,127}))?(?:@(?P<digest>sha256:[0-9a-f]{64}))?",
    re.ASCII,
)


@dataclass(frozen=True)
class Reference:
    """An image's full reference as containerd stores it, such as registry.k8s.io/coredns/coredns:v1.13.1.

    `version` is a tag or a digest. If both are given, a container runtime looks only for the digest.
    """

    host: str
    repository: str
    version: str

    @classmethod
    def parse(cls, text: str) -> Reference:
        """Parse a reference, with Docker's default registry. Raises InvalidInput if it has no tag and no digest."""
        found = _REFERENCE.fullmatch(text)
        if found and (version := found["digest"] or found["tag"]):
            with contextlib.suppress(docker.errors.InvalidRepository):
                host, path = docker.auth.resolve_repository_name(found["name"])
                return cls(host, f"library/{path}" if host == "docker.io" and "/" not in path else path, version)
        raise InvalidInput(
            f'"{text}" is not an image reference with a tag or a SHA-256 digest',
            "use a reference such as nginx:1.28 or quay.io/cilium/cilium:v1.18.2",
        )

    def __str__(self) -> str:
        return f"{self.host}/{self.repository}{'@' if self.is_pinned else ':'}{self.version}"

    @property
    def is_pinned(self) -> bool:
        return self.version.startswith("sha256:")

    @property
    def name(self) -> str:
        """The last part of the repository."""
        return self.repository.rpartition("/")[2]


class _Platform(msgspec.Struct):
    os: str = ""
    architecture: str = ""


class _Descriptor(msgspec.Struct):
    digest: Annotated[str, msgspec.Meta(pattern=r"^sha256:[0-9a-f]{64}\Z")]
    size: int = MAX_FILE
    platform: _Platform | None = None


class _Manifest(msgspec.Struct, rename="camel"):
    """An image manifest or an index."""

    media_type: str = ""
    manifests: list[_Descriptor] = []
    config: _Descriptor | None = None
    layers: list[_Descriptor] = []


class RegistryClient:
    """A client for the registry at a base URL, which may end in a path that precedes every repository.

    As in containerd's hosts.toml, that path may start with /v2.
    """

    def __init__(self, base: str) -> None:
        parts = urllib.parse.urlsplit(base.rstrip("/"))
        self._base = f"{parts.scheme}://{parts.netloc}"
        self._prefix = re.sub(r"^/v2(?=/|$)", "", parts.path)
        self._host = "docker.io" if self._base == HUB else parts.netloc
        self._authorizations: dict[str, str] = {}  # origin → Authorization header

    def pull(self, reference: Reference, target: Path, architecture: str) -> None:
        """Write the image for linux/`architecture` to `target`, verifying every digest.

        Blobs stay next to `target` until it is complete, so that an interrupted pull continues.
        """
        wanted = _Platform("linux", architecture)
        chain = [self._manifest(reference, reference.version)]
        if entries := chain[0][1].manifests:
            entry = next((each for each in entries if each.platform == wanted), None)
            if entry is None:
                raise InvalidInput(f"{reference} has no image for linux/{architecture}")
            chain.append(self._manifest(reference, entry.digest))
        image = chain[-1][1]
        if image.config is None:
            raise InvalidInput(f"{reference}: unsupported manifest format (possibly schemaVersion 1)")
        config = self._get(reference, "blobs", image.config.digest)
        found = _decode(config, _Platform, f"the configuration of {reference}").architecture
        if found != architecture:
            raise InvalidInput(f"{reference} has no image for linux/{architecture}, only for {found or 'no platform'}")
        if not reference.is_pinned:  # only a digest needs the index, which lists platforms that the archive lacks
            chain = chain[-1:]
        body, top = chain[0]
        media_type = top.media_type or (_OCI_INDEX if top.manifests else _OCI_MANIFEST)
        descriptor = {"mediaType": media_type, "digest": _digest(body), "size": len(body)}
        layers = [layer.digest for layer in image.layers]
        small = archive.metadata(str(reference), descriptor, image.config.digest, layers)
        small |= {archive.blob_name(_digest(each)): each for each in (config, *(body for body, _ in chain))}
        directory = target.with_name(f".{target.name}.blobs")
        if not archive.holds(target, small, layers):
            blobs = {archive.blob_name(layer.digest): self._blob(reference, layer, directory) for layer in image.layers}
            archive.write(target, {**small, **blobs})
        shutil.rmtree(directory, ignore_errors=True)

    def _url(self, reference: Reference, kind: str, name: str) -> str:
        return f"{self._base}/v2{self._prefix}/{reference.repository}/{kind}/{name}"

    def _blob(self, reference: Reference, blob: _Descriptor, directory: Path) -> Path:
        url = self._url(reference, "blobs", blob.digest)
        sha256 = blob.digest.partition(":")[2]
        request = functools.partial(download, url, directory / sha256, sha256, self._authorizations, blob.size)
        self._authorized(reference, request)
        return directory / sha256

    def _manifest(self, reference: Reference, name: str) -> tuple[bytes, _Manifest]:
        body = self._get(reference, "manifests", name)
        return body, _decode(body, _Manifest, f"the manifest of {reference}")

    def _get(self, reference: Reference, kind: str, name: str) -> bytes:
        """Return a manifest or a small blob. If `name` is a digest, the content is verified."""
        url = self._url(reference, kind, name)
        is_digest = name.startswith("sha256:")
        headers = {"Accept": ", ".join(_MANIFESTS)} if kind == "manifests" else {}
        request = functools.partial(fetch, url, headers, self._authorizations, _MAX_MANIFEST, allow_downgrade=is_digest)
        body = self._authorized(reference, request)
        if is_digest and _digest(body) != name:
            raise InvalidInput(f"{reference}: the content from the registry does not match digest {name}")
        return body

    def _authorized(self, reference: Reference, request: Callable[[], T]) -> T:
        """Run `request`, and repeat it once for each origin that sends a challenge.

        The challenge may come from a redirect target, which gets no credentials, or when a token expires in a pull.
        """
        challenged: set[str] = set()
        while True:
            try:
                return request()
            except HttpError as error:
                if error.code in (401, 403):
                    error.hint = (
                        f"check the image's name; if it is private, run `docker login {self._host}` or "
                        f"`skopeo login {self._host}` as the user who runs kfctl"
                    )
                if error.code != 401 or error.origin in challenged or len(challenged) == _MAX_CHALLENGES:
                    raise
                challenged.add(error.origin)
                repository = f"{self._prefix}/{reference.repository}".lstrip("/")
                login = credentials.find(self._host, repository) if error.origin == origin(self._base) else None
                self._authorizations[error.origin] = auth.answer(error, login)


def _decode(body: bytes, kind: type[T], what: str) -> T:
    try:
        return msgspec.json.decode(body, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise InvalidInput(f"{what} is not valid: {error}", "check the registry's URL") from error


def _digest(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"
