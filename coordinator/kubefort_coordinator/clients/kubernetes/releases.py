"""Read and edit Helm's records: one Secret per revision, with the release as JSON, compressed and in base64."""

from __future__ import annotations

import base64
import gzip
import re
import zlib
from collections.abc import Iterator
from dataclasses import dataclass

import msgspec
from kubefort.errors import KubefortError
from kubefort.model.document import Object

from kubefort_coordinator.clients.kubernetes.client import KubernetesClient

_MAX_BYTES = 64 << 20
_HEADER = re.compile(r"""^["']?(?:apiVersion|kind|metadata)["']?\s*:.*(?:\n(?:[ \t#].*)?$)*""", re.MULTILINE)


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


class Content(msgspec.Struct):
    """The parts of a revision that Kubefort reads."""

    info: Info
    manifest: str = ""


async def history(api: KubernetesClient, namespace: str, name: str) -> list[Revision]:
    """Return the revisions of a release, oldest first."""
    found = await api.list_metadata("Secret", namespace, f"owner=helm,name={name}")
    found.sort(key=lambda each: (len(each["name"]), each["name"]))  # the names end with the revision's number
    return [Revision(namespace, each["name"], each["uid"], each["labels"].get("status", "")) for each in found]


async def content(api: KubernetesClient, revision: Revision) -> Content:
    """Return a revision's content. Raises KubefortError if its Secret holds none."""
    try:
        return msgspec.json.decode(await _read(api, revision), type=Content)
    except (KeyError, ValueError, zlib.error, msgspec.DecodeError) as error:
        name = f"{revision.namespace}/{revision.secret}"
        raise KubefortError(f"the Secret {name} is not a valid Helm release", "delete the Secret") from error


async def set_manifest(api: KubernetesClient, revision: Revision, manifest: str) -> None:
    """Replace a revision's manifest, which lists what `helm uninstall` deletes."""
    release = msgspec.json.decode(await _read(api, revision), type=dict[str, msgspec.Raw])
    packed = base64.b64encode(gzip.compress(msgspec.json.encode({**release, "manifest": manifest})))
    await api.patch("Secret", revision.secret, {"stringData": {"release": packed.decode()}}, revision.namespace)


async def _read(api: KubernetesClient, revision: Revision) -> bytes:
    secret = await api.get("Secret", revision.secret, revision.namespace) or {}
    packed = base64.b64decode(base64.b64decode(secret["data"]["release"]))
    return zlib.decompressobj(wbits=31).decompress(packed, _MAX_BYTES)


def documents(manifest: str) -> Iterator[tuple[str, Object]]:
    """Yield each object of a manifest, with the text of its document. Of a CRD, only the header is parsed."""
    from kubefort.config import manifests  # the YAML parser takes no memory until a chart is installed

    for text in re.split(r"^---[ \t]*$", manifest, flags=re.MULTILINE):
        is_large = re.search(r"^kind: CustomResourceDefinition$", text, re.MULTILINE)
        try:
            found = manifests.objects("\n".join(_HEADER.findall(text)) if is_large else text, "the manifest")
        except KubefortError:  # it has only comments, or no name
            continue
        yield from ((text, each) for each in found)
