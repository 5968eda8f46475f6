"""Verify the images of Kubernetes in containerd, and unpack or fetch a damaged one again.

    blobs ──invalid──▶ can the bundle or the registry supply them? ──yes──▶ fetch
      │ valid                                                                  │
      ▼                                                                        │
    unpacked files ◀───────────────────────────────────────────────────────────┘
      └──differ──▶ does nothing run from the layer? ──yes──▶ remove its snapshots, unpack, sync

No step removes an image, so its name and its digest stay the same. A tenant chooses an image, so
what one image says about itself is no evidence about another.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import itertools
import json
import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from kubefort import findings
from kubefort.errors import MALFORMED, KubefortError, Refused
from kubefort.model.hosts import reasons
from kubefort.model.hosts.spec import Artifact
from kubefort.model.hosts.status import Check, Severity
from kubefort.model.text import abridged, quoted
from kubefort.system.retry import within

from kubefort_agent.features.healing.layers import Comparer, chain_ids
from kubefort_agent.features.healing.rebuildable import Rebuildable
from kubefort_agent.system.host import Host
from kubefort_agent.system.runtimes import bolt
from kubefort_agent.system.runtimes.containerd import NAMESPACE, full_reference
from kubefort_agent.system.runtimes.containerd_store import ContainerdStore, LayerSnapshot

MAX_DOCUMENT_BYTES = 4 << 20
"""containerd's limit for a manifest."""
MAX_DOCUMENTS = 64
MAX_LAYERS = 500
MAX_SECONDS = 600.0
"""What the verification of one image may read and take. overlayfs cannot mount more layers."""
REMOVAL_ATTEMPTS = 20
REMOVAL_PAUSE_S = 0.15
"""The kubelet retries each failed sandbox every second, and each attempt briefly uses the damaged layer."""

_DISPOSABLE = re.compile(r"(sha256:)?[0-9a-f]{64}|extract-.*")
"""The keys of layers, of the kubelet's containers, and of layers whose unpacking was interrupted."""


class InUse(Refused):
    """A container or a snapshot keeps a damaged layer from being replaced."""


class NotChecked(KubefortError):
    """An image exceeds the limits, or has a format that the agent cannot verify."""


@dataclass
class ImageContent:
    """An image's content for this host.

    Attributes:
        layers: The key of each layer's snapshot → the digest of its blob, lowest first.
        diff_ids: The same keys → the digest that the uncompressed blob must have.
        invalid: The digests of the index, manifest or configuration if it is missing or damaged.
    """

    layers: dict[str, str] = field(default_factory=dict)
    diff_ids: dict[str, str] = field(default_factory=dict)
    invalid: list[str] = field(default_factory=list)


class ImageRepair:
    """Images are named by the digest of their index or manifest. `count` is the number of repairs so far."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._comparer = Comparer(nice=10)
        self._unpacked_again: set[str] = set()
        self.count = 0

    async def has_lost_data(self, store: ContainerdStore, image: str) -> bool:
        """Return whether an image shows signs of damage, without reading the archives of its layers."""
        content = content_of(self._host, store, image)
        for snapshot in filter(None, map(store.snapshots.get, content.layers)):
            if await self._comparer.has_lost_data(snapshot.directory, snapshot.size):
                return True
        return bool(content.invalid)

    async def repair(self, store: ContainerdStore, image: str, bundled: Iterable[Artifact]) -> Check | None:
        """Verify an image, and repair it if it is damaged. Return a finding if it stays damaged.

        Raises KubefortError or OSError if the image could not be verified.
        """
        archives = {store.images.get(full_reference(each.ref), ""): each for each in bundled if each.kind == "image"}
        layer, problem = await within(MAX_SECONDS, self._first_damage(store, image))
        if not problem or image not in (await self._reread()).images.values():  # the kubelet may have removed it
            return None
        severity: Severity = "error" if image in archives else "warning"  # any other concerns only its own pods
        evidence = f"image {name_of(store, image)} is damaged ({quoted('its content', problem[:200])})"
        try:
            if not layer:
                await self._fetch(store, image, archives, evidence)
                store = await self._reread()
                layer, remaining = await self._first_damage(store, image, after_repair=True)
                if remaining and not layer:
                    raise Refused(f"after it was fetched again, {remaining}")
            if layer:
                await self._unpack_again(store, image, layer, archives, evidence)
                if (await self._first_damage(await self._reread(), image, after_repair=True))[1]:
                    raise Refused("it is still damaged after it was unpacked again")
                self._unpacked_again.remove(layer)
        except InUse as error:
            return findings.IMAGE_DAMAGED_IN_USE.check(f"{evidence}, and {error.message}", severity=severity)
        except KubefortError as error:
            names = " ".join(each for each, digest in store.images.items() if digest == image)
            why = quoted("last error", abridged(error.message, 400))
            return findings.IMAGE_DAMAGED.check(
                f"{evidence}, and cannot be fetched or unpacked again: {why}; its names are {names}", severity=severity
            )
        self.count += 1
        self._host.event(reasons.IMAGE_REPAIRED, f"{evidence}; {'unpacked' if layer else 'fetched'} it again", ())
        return None

    async def _reread(self) -> ContainerdStore:
        store = ContainerdStore(self._host, await self._host.containerd.version())
        await asyncio.to_thread(lambda: store.snapshots)
        return store

    async def _first_damage(self, store: ContainerdStore, image: str, *, after_repair: bool = False) -> tuple[str, str]:
        """Return the key of the lowest damaged snapshot ("" if a blob is the trouble) and the problem, if any."""
        content = content_of(self._host, store, image)
        if content.invalid:
            return "", f"blob {content.invalid[0]} is missing or invalid"
        is_complete = True
        for key, digest in content.layers.items():
            snapshot = store.snapshots.get(key)
            blob = self._host.path(store.blob(digest))
            if snapshot and await self._comparer.is_known_intact(snapshot.directory):
                continue
            is_valid = await asyncio.to_thread(_is_valid, blob, digest)
            if not is_valid and (blob.exists() or not snapshot):  # discard_unpacked_layers removes valid ones
                return "", f"blob {digest} is missing or invalid"
            if snapshot is None:  # containerd unpacks it for the next container
                continue
            files, diff_id = snapshot.directory, content.diff_ids[key]
            problem = await self._comparer.difference(files, blob, diff_id=diff_id) if is_valid else None
            is_complete &= problem is not None or not is_valid
            if problem is None and await self._comparer.has_lost_data(files, snapshot.size, certainly=is_valid):
                problem = "an executable is empty or holds zeros"
            if problem and snapshot == (await self._reread()).snapshots.get(key):  # not removed meanwhile
                return key if is_valid else "", problem
        if not is_complete and not after_repair:
            raise NotChecked("a layer cannot be compared with its archive")
        return "", ""

    async def _fetch(self, store: ContainerdStore, image: str, archives: Mapping[str, Artifact], evidence: str) -> None:
        """Replace an image's missing or invalid blobs, if it has any, once their source has answered."""
        host = self._host
        content = content_of(self._host, store, image)
        digests = content.invalid + [
            fromkey
            for fromkey in dict.fromkeys(content.layers.values())
            if not await asyncio.to_thread(_is_valid, host.path(store.blob(fromkey)), fromkey)
        ]
        if not digests:
            return
        for namespace in store.records.keys() - {NAMESPACE}:
            if bolt.at(store.records, namespace, "content", "blob").keys() & digests:
                raise Refused(f"the namespace {namespace} has the same blob")
        reference = f"{re.sub(r'(:[^/@]*)?(@.*)?$', '', name_of(store, image), count=1)}@{image}"
        archive = await host.source.artifact(archives[image]) if image in archives else None
        if archive is None:
            await host.containerd.check_fetch(reference)
        blobs = Rebuildable(f"image-{image[7:19]}", store.home)
        await blobs.move_aside(host, [store.blob(digest) for digest in digests], evidence)
        await host.containerd.forget_blobs(digests)
        await (host.containerd.load(archive, archives[image].ref) if archive else host.containerd.fetch(reference))
        await blobs.recovered(host)

    async def _unpack_again(
        self, store: ContainerdStore, image: str, layer: str, archives: Mapping[str, Artifact], evidence: str
    ) -> None:
        """Replace a layer and all that is built on it. containerd unpacks only layers that have no snapshot."""
        if layer in self._unpacked_again:
            raise Refused("unpacking it again has not helped")
        others = list[str]()
        above = set(_built_on(store, layer)) - {layer}
        for other in set(store.images.values()) - {image}:
            with contextlib.suppress(NotChecked):
                layers = content_of(self._host, store, other).layers
                others += [other] if layer in layers else []
                # It loses files that `image` cannot bring back. An image of the bundle waits for no tenant's registry.
                if not above.isdisjoint(layers) and (other in archives or image not in archives):
                    await self._fetch(store, other, archives, evidence)
        await self._fetch(store, image, archives, evidence)
        for remaining in reversed(range(REMOVAL_ATTEMPTS)):
            try:
                await self._remove(layer, store.snapshots[layer])
                break
            except InUse:
                if not remaining:
                    raise
                await asyncio.sleep(REMOVAL_PAUSE_S)
        self._unpacked_again.add(layer)
        for other in others:
            with contextlib.suppress(KubefortError):  # its own verification fetches what it lacks
                await self._host.containerd.unpack([other])
        await self._host.containerd.unpack([image])

    async def _remove(self, layer: str, damaged: LayerSnapshot | None) -> None:
        """Remove the damaged snapshot and its descendants. Raises InUse."""
        store = await self._reread()
        keys = _built_on(store, layer) if store.snapshots.get(layer) == damaged else []
        _check_unused(store, set(keys), store.running())
        for key in keys:
            _check_unused(store, {key}, [key] if store.is_running(key) else [])  # a container's snapshot has its ID
            await self._host.containerd.remove_snapshot(key)
        if (await self._reread()).snapshots.get(layer) == damaged:
            raise InUse("a new container uses its files")


def content_of(host: Host, store: ContainerdStore, image: str) -> ImageContent:
    """Read an image's index, manifest and configuration. Raises NotChecked or OSError."""
    held = bolt.at(store.records, NAMESPACE, "content", "blob")
    reads = itertools.count(1)

    def read(digest: str) -> Any:
        blob = host.path(store.blob(digest))
        if next(reads) > MAX_DOCUMENTS or (blob.exists() and blob.stat().st_size > MAX_DOCUMENT_BYTES):
            raise NotChecked("its manifests are too many or too large")
        return json.loads(blob.read_bytes()) or {} if _is_valid(blob, digest) else None

    def content(digest: str) -> ImageContent:
        if (document := read(digest)) is None:
            return ImageContent(invalid=[digest])
        if "manifests" in document:  # containerd fetches the configuration only for the host's platform
            found = [content(each["digest"]) for each in document["manifests"] if each["digest"] in held]
            unpacked = [each for each in found if store.snapshots.keys() & each.layers.keys()]
            return next(iter(unpacked or [each for each in found if held.keys() & each.invalid]), ImageContent())
        if "layers" not in document:
            return ImageContent()
        if (config := read(document["config"]["digest"])) is None:
            return ImageContent(invalid=[document["config"]["digest"]])
        diff_ids = config.get("rootfs", {}).get("diff_ids") or ()
        blobs = [each["digest"] for each in document["layers"]]
        if len(diff_ids) > MAX_LAYERS or not all(map(store.blob, (*diff_ids, *blobs))):
            raise NotChecked("it has too many layers")
        keys = chain_ids(diff_ids)
        return ImageContent(dict(zip(keys, blobs, strict=False)), dict(zip(keys, diff_ids, strict=True)))

    try:
        return content(image)
    except MALFORMED as error:
        raise NotChecked("its manifest or configuration has an unexpected form") from error


def _built_on(store: ContainerdStore, layer: str) -> list[str]:
    """Return the keys of a snapshot and its descendants, each before its parent."""
    keys = [layer] if layer in store.snapshots else []
    children: dict[str, list[str]] = {}
    for key, each in store.snapshots.items():
        children.setdefault(each.parent if each else "", []).append(key)
    for key in keys:
        keys += children.get(key, ())
    return keys[::-1]


def _check_unused(store: ContainerdStore, keys: set[str], running: Collection[str]) -> None:
    for container in (each for each in store.containers if each.snapshot in keys):
        if not container.kind:
            raise InUse(f"the container {container.id}, which is not the kubelet's, uses its files")
        if container.id in running:
            raise InUse(f"the container {container.id[:13]} ({container.image}) still runs from its files")
    for key in keys:
        if not _DISPOSABLE.fullmatch(key):
            raise InUse(f"the snapshot {key}, which is not the kubelet's, uses its files")


def name_of(store: ContainerdStore, image: str) -> str:
    """Return the most readable name of an image: with a tag, with a digest, or its ID."""
    names = [name for name, digest in store.images.items() if digest == image]
    return min(names, key=lambda name: (name.startswith("sha256:"), "@" in name), default=image)


def _is_valid(blob: Path, digest: str) -> bool:
    algorithm, _, expected = digest.partition(":")
    try:
        with blob.open("rb") as file:
            return hashlib.file_digest(file, algorithm).hexdigest() == expected
    except FileNotFoundError:
        return False
