"""Verify the images of Kubernetes in containerd, and unpack or fetch a damaged one again.

    blobs ──invalid──▶ can the bundle or the registry supply them? ──yes──▶ fetch
      │ valid                                                                  │
      ▼                                                                        │
    unpacked files ◀───────────────────────────────────────────────────────────┘
      └──differ──▶ does nothing run from the layer? ──yes──▶ remove its snapshots, unpack, sync

No step removes an image, so its name and its digest stay the same. A tenant chooses an image, so
what one image says about itself is no evidence about another.
"""

import asyncio
import contextlib
import hashlib
import json
import re
from collections import deque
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
from kubefort.system import file_status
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
MAX_FAILED_LAYERS = 1000
"""The number of layers whose failed repair is remembered. An earlier one is tried once more."""
REMOVAL_ATTEMPTS = 20
REMOVAL_PAUSE_S = 0.15
"""The kubelet retries each failed sandbox every second, and each attempt briefly uses the damaged layer."""

_DISPOSABLE = re.compile(r"(sha256:)?[0-9a-f]{64}|extract-.*")
"""The keys of layers, of the kubelet's containers, and of layers whose unpacking was interrupted."""
_TAG_AND_DIGEST = re.compile(r"(:[^/@]*)?(@.*)?$")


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


@dataclass(frozen=True)
class _ImageDamage:
    """`layer` is the key of the snapshot to unpack again, or None if a blob must be fetched first."""

    problem: str
    layer: str | None = None


class ImageRepair:
    """Verifies and repairs images, which are named by the digest of their index or manifest.

    Attributes:
        count: The number of repairs so far.
    """

    def __init__(self, host: Host) -> None:
        self._host = host
        self._comparer = Comparer(nice=10)
        # The layers that were unpacked again, and have not been found intact since.
        self._unpacked_again: deque[str] = deque(maxlen=MAX_FAILED_LAYERS)
        self.count = 0

    async def has_lost_data(self, store: ContainerdStore, image: str) -> bool:
        """Return whether an image shows signs of damage, without reading the archives of its layers."""
        content = content_of(self._host, store, image)
        for key in content.layers:
            snapshot = store.snapshots.get(key)
            if snapshot and await self._comparer.has_lost_data(snapshot.directory, snapshot.size):
                return True
        return bool(content.invalid)

    async def repair(self, store: ContainerdStore, image: str, bundled: Iterable[Artifact]) -> Check | None:
        """Verify an image, and repair it if it is damaged. Return a finding if it stays damaged.

        Raises KubefortError or OSError if the image could not be verified.
        """
        archives = _archives_by_image(store, bundled)
        damage = await within(MAX_SECONDS, self._first_damage(store, image))
        if damage is None:
            return None
        if image not in (await self._reread()).images.values():  # the kubelet may have removed it
            return None
        # An image that is not from the bundle concerns only its own pods.
        severity: Severity = "error" if image in archives else "warning"
        evidence = f"image {name_of(store, image)} is damaged ({quoted('its content', damage.problem[:200])})"
        layer = damage.layer
        lacks_valid_blob = layer is None
        try:
            if lacks_valid_blob:  # fetch it first; a layer may then turn out to be damaged too
                await self._fetch(store, image, archives, evidence)
                store = await self._reread()
                layer = await self._damaged_layer_after_fetch(store, image)
            if layer is not None:
                await self._unpack_again(store, image, layer, archives, evidence)
                await self._confirm_unpacked(image, layer)
        except InUse as error:
            return findings.IMAGE_DAMAGED_IN_USE.check(f"{evidence}, and {error.message}", severity=severity)
        except KubefortError as error:
            names = " ".join(_names_of(store, image))
            why = quoted("last error", abridged(error.message, 400))
            return findings.IMAGE_DAMAGED.check(
                f"{evidence}, and cannot be fetched or unpacked again: {why}; its names are {names}", severity=severity
            )
        self.count += 1
        action = "fetched" if layer is None else "unpacked"
        self._host.event(reasons.IMAGE_REPAIRED, f"{evidence}; {action} it again", ())
        return None

    async def _damaged_layer_after_fetch(self, store: ContainerdStore, image: str) -> str | None:
        """Return the lowest layer that must be unpacked again, if any. Raises Refused if a blob is still damaged."""
        damage = await self._first_damage(store, image, after_repair=True)
        if damage is None:
            return None
        if damage.layer is None:
            raise Refused(f"after it was fetched again, {damage.problem}")
        return damage.layer

    async def _confirm_unpacked(self, image: str, layer: str) -> None:
        """Raise Refused if the image is still damaged. Otherwise, allow its layer to be repaired again later."""
        store = await self._reread()
        if await self._first_damage(store, image, after_repair=True):
            raise Refused("it is still damaged after it was unpacked again")
        self._unpacked_again.remove(layer)

    async def _reread(self) -> ContainerdStore:
        """Return a new view of containerd's data, whose databases have been read in a thread."""
        store = ContainerdStore(self._host, await self._host.containerd.version())
        await asyncio.to_thread(lambda: store.snapshots)
        return store

    async def _first_damage(
        self, store: ContainerdStore, image: str, *, after_repair: bool = False
    ) -> _ImageDamage | None:
        """Return the damage to the image's manifests or to its lowest damaged layer, or None if there is none.

        A layer has a blob (its archive) and a snapshot (its unpacked files). The snapshot is compared with the
        blob. If the blob is gone or the comparison is inconclusive, the snapshot is only searched for signs of
        lost data.

        Raises NotChecked if no damage is found but a comparison was inconclusive, unless `after_repair` is set.
        """
        content = content_of(self._host, store, image)
        if content.invalid:
            return _ImageDamage(f"blob {content.invalid[0]} is missing or invalid")
        has_uncompared_layer = False
        for key, digest in content.layers.items():
            snapshot = store.snapshots.get(key)
            if snapshot and await self._comparer.is_known_intact(snapshot.directory):
                continue
            blob = self._host.path(store.blob(digest))
            has_valid_blob = await asyncio.to_thread(_is_valid, blob, digest)
            # With discard_unpacked_layers, containerd removes the blob of a layer that it has unpacked.
            was_discarded = not has_valid_blob and not file_status.exists(blob) and snapshot is not None
            if not has_valid_blob and not was_discarded:
                return _ImageDamage(f"blob {digest} is missing or invalid")
            if snapshot is None:  # containerd unpacks it for the next container
                continue

            if has_valid_blob:
                comparison = await self._comparer.compare(snapshot.directory, blob, diff_id=content.diff_ids[key])
                problem = comparison.difference
                if not comparison.is_conclusive:
                    has_uncompared_layer = True
                    problem = await self._sign_of_lost_data(snapshot, certainly=True)
            else:
                problem = await self._sign_of_lost_data(snapshot, certainly=False)
            if problem and await self._still_exists(key, snapshot):
                # Without a valid blob, name no layer: the blob must be fetched before it can be unpacked.
                return _ImageDamage(problem, layer=key if has_valid_blob else None)
        if has_uncompared_layer and not after_repair:
            raise NotChecked("a layer cannot be compared with its archive")
        return None

    async def _sign_of_lost_data(self, snapshot: LayerSnapshot, *, certainly: bool) -> str | None:
        """Describe the damage that a layer shows without its archive, if any. See `Comparer.has_lost_data`."""
        if await self._comparer.has_lost_data(snapshot.directory, snapshot.size, certainly=certainly):
            return "an executable is empty or holds zeros"
        return None

    async def _still_exists(self, key: str, snapshot: LayerSnapshot | None) -> bool:
        """Return whether containerd still has this very snapshot, and has neither removed nor replaced it."""
        store = await self._reread()
        return store.snapshots.get(key) == snapshot

    async def _fetch(self, store: ContainerdStore, image: str, archives: Mapping[str, Artifact], evidence: str) -> None:
        """Replace an image's missing or invalid blobs, if it has any, from the bundle or else from its registry."""
        host = self._host
        digests = await self._invalid_blobs(store, image)
        if not digests:
            return
        for namespace in store.records.keys() - {NAMESPACE}:
            namespace_blobs = bolt.at(store.records, namespace, "content", "blob")
            if any(digest in namespace_blobs for digest in digests):
                raise Refused(f"the namespace {namespace} has the same blob")

        # Nothing is removed until the source has answered.
        repository = _TAG_AND_DIGEST.sub("", name_of(store, image), count=1)
        reference = f"{repository}@{image}"
        # An image without an archive is not from the bundle, and comes from its registry.
        archive = await host.source.artifact(archives[image]) if image in archives else None
        if archive is None:
            await host.containerd.check_fetch(reference)

        short_id = image[len("sha256:") :][:12]
        blobs = Rebuildable(f"image-{short_id}", store.home)
        await blobs.move_aside(host, [store.blob(digest) for digest in digests], evidence)
        await host.containerd.forget_blobs(digests)
        if archive is None:
            await host.containerd.fetch(reference)
        else:
            await host.containerd.load(archive, archives[image].ref)
        await blobs.recovered(host)

    async def _invalid_blobs(self, store: ContainerdStore, image: str) -> list[str]:
        """Return the digests of an image's blobs that are missing or damaged."""
        content = content_of(self._host, store, image)
        digests = list(content.invalid)
        for digest in dict.fromkeys(content.layers.values()):
            if not await asyncio.to_thread(_is_valid, self._host.path(store.blob(digest)), digest):
                digests.append(digest)
        return digests

    async def _unpack_again(
        self, store: ContainerdStore, image: str, layer: str, archives: Mapping[str, Artifact], evidence: str
    ) -> None:
        """Replace a layer and all that is built on it. containerd unpacks only layers that have no snapshot."""
        if layer in self._unpacked_again:
            raise Refused("unpacking it again has not helped")
        sharing_images: list[str] = []
        layers_above = set(_built_on(store, layer)) - {layer}
        for other_image in set(store.images.values()) - {image}:
            with contextlib.suppress(NotChecked):
                other_layers = content_of(self._host, store, other_image).layers
                if layer in other_layers:
                    sharing_images.append(other_image)
                # An image that loses more than the shared layer needs its own blobs to be unpacked again.
                loses_more_layers = not layers_above.isdisjoint(other_layers)
                # The repair of an image from the bundle must not wait for a tenant's registry.
                would_delay_bundle = image in archives and other_image not in archives
                if loses_more_layers and not would_delay_bundle:
                    await self._fetch(store, other_image, archives, evidence)
        await self._fetch(store, image, archives, evidence)
        await self._remove_with_retries(layer, store.snapshots[layer])
        self._unpacked_again.append(layer)
        for other_image in sharing_images:
            with contextlib.suppress(KubefortError):  # its own verification fetches what it lacks
                await self._host.containerd.unpack([other_image])
        await self._host.containerd.unpack([image])

    async def _remove_with_retries(self, layer: str, damaged: LayerSnapshot | None) -> None:
        """Try `_remove` up to REMOVAL_ATTEMPTS times. Raises InUse."""
        for attempt in range(1, REMOVAL_ATTEMPTS + 1):
            try:
                await self._remove(layer, damaged)
                return
            except InUse:
                if attempt == REMOVAL_ATTEMPTS:
                    raise
                await asyncio.sleep(REMOVAL_PAUSE_S)

    async def _remove(self, layer: str, damaged: LayerSnapshot | None) -> None:
        """Remove the damaged snapshot and its descendants. Raises InUse."""
        store = await self._reread()
        is_still_there = store.snapshots.get(layer) == damaged
        keys = _built_on(store, layer) if is_still_there else []
        _check_unused(store, set(keys), store.running())
        for key in keys:
            # A container may have started since the check above. The key of its snapshot is its ID.
            running = [key] if store.is_running(key) else []
            _check_unused(store, {key}, running)
            await self._host.containerd.remove_snapshot(key)
        if await self._still_exists(layer, damaged):
            raise InUse("a new container uses its files")


def _archives_by_image(store: ContainerdStore, bundled: Iterable[Artifact]) -> dict[str, Artifact]:
    """Return digest → artifact for the images of the bundle that containerd has."""
    archives = {}
    for artifact in bundled:
        if artifact.kind != "image":
            continue
        if digest := store.images.get(full_reference(artifact.ref)):
            archives[digest] = artifact
    return archives


def content_of(host: Host, store: ContainerdStore, image: str) -> ImageContent:
    """Read an image's index, manifest and configuration. Raises NotChecked or OSError."""
    reader = _ContentReader(host, store)
    try:
        return reader.content(image)
    except MALFORMED as error:
        raise NotChecked("its manifest or configuration has an unexpected form") from error


class _ContentReader:
    """Reads the JSON documents of one image, within MAX_DOCUMENTS and MAX_DOCUMENT_BYTES."""

    def __init__(self, host: Host, store: ContainerdStore) -> None:
        self._host = host
        self._store = store
        self._recorded_blobs = bolt.at(store.records, NAMESPACE, "content", "blob")
        self._documents_read = 0

    def content(self, digest: str) -> ImageContent:
        """Return the content that the index or manifest with this digest describes."""
        document = self._read(digest)
        if document is None:
            return ImageContent(invalid=[digest])
        if "manifests" in document:
            return self._content_of_index(document)
        if "layers" in document:
            return self._content_of_manifest(document)
        return ImageContent()

    def _content_of_index(self, index: Any) -> ImageContent:
        """Return the content for this host's platform, or an empty one if nothing shows which that is."""
        digests = [manifest["digest"] for manifest in index["manifests"]]
        platforms = [self.content(digest) for digest in digests if digest in self._recorded_blobs]
        for platform in platforms:
            is_unpacked = not self._store.snapshots.keys().isdisjoint(platform.layers)
            if is_unpacked:
                return platform
        # containerd fetches the configuration only for the host's platform, so one without a record is not damage.
        for platform in platforms:
            if any(digest in self._recorded_blobs for digest in platform.invalid):
                return platform
        return ImageContent()

    def _content_of_manifest(self, manifest: Any) -> ImageContent:
        config_digest = manifest["config"]["digest"]
        config = self._read(config_digest)
        if config is None:
            return ImageContent(invalid=[config_digest])
        diff_ids = config.get("rootfs", {}).get("diff_ids") or ()
        blobs = [layer["digest"] for layer in manifest["layers"]]
        if len(diff_ids) > MAX_LAYERS:
            raise NotChecked("it has too many layers")
        for digest in (*diff_ids, *blobs):
            self._store.blob(digest)  # raises ValueError if the digest is not valid
        keys = chain_ids(diff_ids)
        return ImageContent(
            layers=dict(zip(keys, blobs, strict=False)), diff_ids=dict(zip(keys, diff_ids, strict=True))
        )

    def _read(self, digest: str) -> Any:
        """Return the document with this digest, or None if its blob is missing or damaged."""
        blob = self._host.path(self._store.blob(digest))
        self._documents_read += 1
        is_too_large = file_status.exists(blob) and blob.stat().st_size > MAX_DOCUMENT_BYTES
        if self._documents_read > MAX_DOCUMENTS or is_too_large:
            raise NotChecked("its manifests are too many or too large")
        if not _is_valid(blob, digest):
            return None
        # A valid blob can hold `null`, which must not count as damage.
        return json.loads(blob.read_bytes()) or {}


def _built_on(store: ContainerdStore, layer: str) -> list[str]:
    """Return the keys of a snapshot and its descendants, each before its parent."""
    if layer not in store.snapshots:
        return []
    children: dict[str, list[str]] = {}
    for key, snapshot in store.snapshots.items():
        if snapshot is not None:
            children.setdefault(snapshot.parent, []).append(key)
    parents_first = []
    pending = deque([layer])
    while pending:
        key = pending.popleft()
        parents_first.append(key)
        pending.extend(children.get(key, ()))
    return list(reversed(parents_first))


def _check_unused(store: ContainerdStore, keys: set[str], running: Collection[str]) -> None:
    """Raise InUse unless the snapshots can be removed. `running` has the IDs of the running containers."""
    for container in store.containers:
        if container.snapshot not in keys:
            continue
        if container.kind is None:
            raise InUse(f"the container {container.id}, which is not the kubelet's, uses its files")
        if container.id in running:
            raise InUse(f"the container {container.id[:13]} ({container.image}) still runs from its files")
    for key in keys:
        if not _DISPOSABLE.fullmatch(key):
            raise InUse(f"the snapshot {key}, which is not the kubelet's, uses its files")


def _names_of(store: ContainerdStore, image: str) -> list[str]:
    return [name for name, digest in store.images.items() if digest == image]


def name_of(store: ContainerdStore, image: str) -> str:
    """Return the most readable name of an image: with a tag, or else with a digest, or else its ID."""
    return min(_names_of(store, image), key=lambda name: (name.startswith("sha256:"), "@" in name), default=image)


def _is_valid(blob: Path, digest: str) -> bool:
    algorithm, _, expected = digest.partition(":")
    try:
        with blob.open("rb") as file:
            return hashlib.file_digest(file, algorithm).hexdigest() == expected
    except FileNotFoundError:
        return False
