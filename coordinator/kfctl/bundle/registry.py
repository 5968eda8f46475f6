"""Pull images from a registry (OCI distribution specification 1.1) and save them as archives.

The ORAS SDK (see auth.py) only authenticates. Its own requests (0.2.43) give the registry's password to a redirect
target's token server, neither verify nor resume a blob, and lose the bytes of a manifest, and with them its digest.
"""

import contextlib
import functools
import hashlib
import re
import shutil
import urllib.parse
from collections.abc import Callable
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Annotated

import docker.auth
import docker.errors
import msgspec
from kubefort.errors import InvalidInput

from kfctl.bundle import archive, auth, credentials
from kfctl.bundle.download import MAX_FILE, HttpError, download, fetch
from kfctl.bundle.redirects import origin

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
        match = _REFERENCE.fullmatch(text)
        if match and (match["digest"] or match["tag"]):
            with contextlib.suppress(docker.errors.InvalidRepository):
                host, repository = docker.auth.resolve_repository_name(match["name"])
                if host == "docker.io" and "/" not in repository:
                    repository = f"library/{repository}"
                return cls(host, repository, version=match["digest"] or match["tag"])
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


@dataclass(frozen=True)
class _FetchedManifest:
    """A manifest or an index, with the registry's exact bytes, on which its digest depends."""

    body: bytes
    parsed: _Manifest

    def descriptor(self) -> dict[str, object]:
        """Return the OCI descriptor that points to this document."""
        default_type = _OCI_INDEX if self.parsed.manifests else _OCI_MANIFEST
        return {
            "mediaType": self.parsed.media_type or default_type,
            "digest": _digest(self.body),
            "size": len(self.body),
        }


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
        # A reference names either the manifest of one image, or an index that lists a manifest for each platform.
        named_manifest = self._manifest(reference, reference.version)
        is_index = bool(named_manifest.parsed.manifests)
        image_manifest = named_manifest
        if is_index:
            image_manifest = self._manifest_for_architecture(reference, named_manifest.parsed, architecture)
        image = image_manifest.parsed
        if image.config is None:
            raise InvalidInput(f"{reference}: unsupported manifest format (possibly schemaVersion 1)")
        config = self._get(reference, "blobs", image.config.digest)
        _require_architecture(reference, config, architecture)

        # An index lists platforms that the archive lacks, so it is kept only if the reference names it by digest.
        manifests = [image_manifest]
        if is_index and reference.is_pinned:
            manifests = [named_manifest, image_manifest]
        layer_digests = [layer.digest for layer in image.layers]
        top_manifest = manifests[0]
        small_files = archive.metadata(str(reference), top_manifest.descriptor(), image.config.digest, layer_digests)
        small_files[archive.blob_name(_digest(config))] = config
        for manifest in manifests:
            small_files[archive.blob_name(_digest(manifest.body))] = manifest.body

        blob_directory = target.with_name(f".{target.name}.blobs")
        if not archive.is_complete(target, small_files, layer_digests):
            layer_files = {
                archive.blob_name(layer.digest): self._download_blob(reference, layer, blob_directory)
                for layer in image.layers
            }
            archive.write(target, {**small_files, **layer_files})
        shutil.rmtree(blob_directory, ignore_errors=True)

    def _url(self, reference: Reference, kind: str, name: str) -> str:
        return f"{self._base}/v2{self._prefix}/{reference.repository}/{kind}/{name}"

    def _download_blob(self, reference: Reference, blob: _Descriptor, directory: Path) -> Path:
        url = self._url(reference, "blobs", blob.digest)
        sha256 = blob.digest.partition(":")[2]
        request = functools.partial(download, url, directory / sha256, sha256, self._authorizations, blob.size)
        self._authorized(reference, request)
        return directory / sha256

    def _manifest(self, reference: Reference, tag_or_digest: str) -> _FetchedManifest:
        body = self._get(reference, "manifests", tag_or_digest)
        return _FetchedManifest(body, _decode(body, _Manifest, f"the manifest of {reference}"))

    def _manifest_for_architecture(self, reference: Reference, index: _Manifest, architecture: str) -> _FetchedManifest:
        for entry in index.manifests:
            if entry.platform == _Platform("linux", architecture):
                return self._manifest(reference, entry.digest)
        raise InvalidInput(f"{reference} has no image for linux/{architecture}")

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

    def _authorized[T](self, reference: Reference, request: Callable[[], T]) -> T:
        """Run `request`. After a 401 response, answer its challenge and try again, once for each origin.

        A challenge also comes when a token expires during a pull, and may come from the target of a redirect.
        """
        answered_origins: set[str] = set()
        while True:
            try:
                return request()
            except HttpError as error:
                if error.code in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
                    error.hint = (
                        f"check the image's name; if it is private, run `docker login {self._host}` or "
                        f"`skopeo login {self._host}` as the user who runs kfctl"
                    )
                if error.code != HTTPStatus.UNAUTHORIZED:
                    raise
                if error.origin in answered_origins or len(answered_origins) == _MAX_CHALLENGES:
                    raise
                answered_origins.add(error.origin)
                self._authorizations[error.origin] = auth.answer(error, self._login_for(reference, error.origin))

    def _login_for(self, reference: Reference, challenger: str) -> credentials.RegistryCredentials | None:
        """Return the stored credentials if the origin `challenger` is the registry itself, not a redirect target."""
        if challenger != origin(self._base):
            return None
        repository = f"{self._prefix}/{reference.repository}".lstrip("/")
        return credentials.find(self._host, repository)


def _require_architecture(reference: Reference, config: bytes, architecture: str) -> None:
    actual = _decode(config, _Platform, f"the configuration of {reference}").architecture
    if actual != architecture:
        raise InvalidInput(f"{reference} has no image for linux/{architecture}, only for {actual or 'no platform'}")


def _decode[T](body: bytes, kind: type[T], description: str) -> T:
    try:
        return msgspec.json.decode(body, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise InvalidInput(f"{description} is not valid: {error}", "check the registry's URL") from error


def _digest(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"
