"""Read and edit Helm's records: one Secret per revision, with the release as JSON, compressed and in base64."""

import asyncio
import base64
import contextlib
import gzip
import re
import zlib
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from typing import NamedTuple

import msgspec
from kubefort.errors import KubefortError
from kubefort.model.document import Object
from kubefort.system.retry import within
lazy from kubefort.config import manifests

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient

_MAX_BYTES = 64 << 20
_PUT_BACK_S = 3.0
"""How long an abort or a shutdown waits for a revision to be put back."""
_HEADER_FIELDS = re.compile(r"""^["']?(?:apiVersion|kind|metadata)["']?\s*:.*(?:\n(?:[ \t#].*)?$)*""", re.MULTILINE)
"""Matches a top-level apiVersion, kind or metadata of a YAML document, with the indented lines that follow it."""
_GZIP_WBITS = 31


class ManifestObject(NamedTuple):
    """An object of a Helm manifest. `text` is the YAML document that contains it, and maybe other objects too."""

    text: str
    body: Object


@dataclass(frozen=True)
class Revision:
    """A revision of a release. `status` is Helm's, such as "deployed", "failed" or "pending-upgrade"."""

    namespace: str
    secret: str
    uid: str
    status: str


class Info(msgspec.Struct):
    first_deployed: str = ""
    description: str = ""


class Hook(msgspec.Struct):
    """A hook, and the events at which Helm creates it, such as "pre-delete"."""

    kind: str = ""
    name: str = ""
    events: list[str] | None = None


class RevisionContent(msgspec.Struct):
    """The parts of a revision that Kubefort reads."""

    info: Info
    manifest: str = ""
    hooks: list[Hook] | None = None


async def history(api: KubernetesClient, namespace: str, name: str) -> list[Revision]:
    """Return the revisions of a release, oldest first."""
    secrets = await api.list_metadata("Secret", namespace, f"owner=helm,name={name}")
    # The names end with the revision's number. Comparing lengths first puts "v10" after "v9".
    secrets.sort(key=lambda secret: (len(secret["name"]), secret["name"]))
    return [
        Revision(namespace, secret["name"], secret["uid"], secret["labels"].get("status", "")) for secret in secrets
    ]


async def content(api: KubernetesClient, revision: Revision) -> RevisionContent:
    """Return a revision's content. Raises KubefortError if its Secret holds none."""
    try:
        return msgspec.json.decode(await _read(api, revision), type=RevisionContent)
    except (KeyError, ValueError, zlib.error, msgspec.DecodeError) as error:
        name = f"{revision.namespace}/{revision.secret}"
        raise KubefortError(f"the Secret {name} is not a valid Helm release", "delete the Secret") from error


@contextlib.asynccontextmanager
async def uninstalling(api: KubernetesClient, revision: Revision, manifest: str) -> AsyncIterator[None]:
    """Replace a revision's manifest, which lists what `helm uninstall` deletes, before the block runs that command.

    If the block fails or is cancelled, put the revision back as it was. Helm would leave it with the status
    "uninstalling", and such a release cannot be upgraded, only installed again.
    """

    async def put_back() -> None:
        if await api.metadata("Secret", revision.secret, revision.namespace):
            await _write(api, revision, original)

    original = await _read(api, revision)
    try:
        await set_manifest(api, revision, manifest)
        yield
    except KubefortError:
        await put_back()
        raise
    except asyncio.CancelledError:
        with contextlib.suppress(KubefortError, TimeoutError):
            await within(_PUT_BACK_S, put_back())
        raise


async def set_manifest(api: KubernetesClient, revision: Revision, manifest: str) -> None:
    """Replace the objects that Helm believes a revision to have."""
    fields = msgspec.json.decode(await _read(api, revision), type=dict[str, msgspec.Raw])
    await _write(api, revision, msgspec.json.encode({**fields, "manifest": manifest}))


async def _write(api: KubernetesClient, revision: Revision, release: bytes) -> None:
    packed = base64.b64encode(await asyncio.to_thread(gzip.compress, release)).decode()
    patch = {"metadata": {"labels": {"status": revision.status}}, "stringData": {"release": packed}}
    await api.patch("Secret", revision.secret, patch, revision.namespace)


async def _read(api: KubernetesClient, revision: Revision) -> bytes:
    """Return the JSON of a revision. Raises KeyError if its Secret is gone."""
    secret = await api.get("Secret", revision.secret, revision.namespace) or {}
    # Helm encodes the release in base64, and Kubernetes encodes the data of a Secret once more.
    packed = base64.b64decode(base64.b64decode(secret["data"]["release"]))
    return await asyncio.to_thread(zlib.decompressobj(wbits=_GZIP_WBITS).decompress, packed, _MAX_BYTES)


def objects(text: str) -> list[Object]:
    """Return the complete objects in the text of a document. Raises InvalidInput."""
    return manifests.objects(text, "the manifest")


def documents(manifest: str) -> Iterator[ManifestObject]:
    """Yield each object of a manifest. CRDs can be large, so only their apiVersion, kind and metadata are parsed."""
    for text in re.split(r"^---[ \t]*$", manifest, flags=re.MULTILINE):
        is_crd = re.search(r"^kind: CustomResourceDefinition$", text, re.MULTILINE)
        text_to_parse = "\n".join(_HEADER_FIELDS.findall(text)) if is_crd else text
        try:
            bodies = objects(text_to_parse)
        except KubefortError:
            continue  # the document has only comments, or no name
        for body in bodies:
            yield ManifestObject(text, body)
