"""Manage containerd images and containers in the Kubernetes namespace, using ctr."""

import asyncio
import contextlib
import hashlib
import json
import re
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

from kubefort.errors import KubefortError
from kubefort.system import file_status, files
from kubefort.system.paths import CONTAINERD_RECORDS, ETCD_DATA
from kubefort.system.process import CommandFailed, Output, run

from kubefort_agent.system import processes
from kubefort_agent.system.binary_versions import installed_version
from kubefort_agent.system.fingerprint import fingerprint
from kubefort_agent.system.runtimes.containerd_config import (
    SNAPSHOTTER,
    certs_directory,
    command,
    current,
    locations,
)

NAMESPACE = "k8s.io"
BLOBS = "io.containerd.content.v1.content/blobs"
TASKS = "io.containerd.runtime.v2.task"
PINNED = "io.cri-containerd.pinned=pinned"
DURABLE = "kubefort.io/import=durable"
"""Label of an image that is fully synced to disk. PINNED is not enough: containerd pins the sandbox image itself."""
SYNC_INTERVAL_S = 0.2

_PROXY = re.compile(r"(https?|no)_proxy$", re.IGNORECASE)


def full_reference(ref: str) -> str:
    """Return the reference as containerd stores it, with Docker's defaults for the registry and tag.

    A digest replaces the tag, as in the CRI plugin's lookup.
    """
    name, _, digest = ref.partition("@")
    if "@" in ref and _has_tag(name):  # REPOSITORY:TAG@DIGEST
        repository = name.rpartition(":")[0]
        ref = f"{repository}@{digest}"
    first_part = ref.partition("/")[0]
    has_registry = "." in first_part or ":" in first_part or first_part == "localhost"
    if "/" not in ref:
        ref = f"docker.io/library/{ref}"
    elif not has_registry:
        ref = f"docker.io/{ref}"
    if _has_tag(ref) or "@" in ref:
        return ref
    return f"{ref}:latest"


def _has_tag(name: str) -> bool:
    """Return whether the last part of a name has a colon. An earlier colon belongs to the registry's port."""
    return ":" in name.rpartition("/")[2]


class _ImageRow(NamedTuple):
    """A row of `ctr images ls`. Each label is KEY=VALUE."""

    name: str
    digest: str
    labels: set[str]


class Containerd:
    """A containerd client that caches the image list. It finds containerd through the configuration below `root`."""

    def __init__(self, root: Path = Path("/")) -> None:
        self.root = root
        self._images: dict[str, bool] | None = None
        self._pinned_digests: dict[str, str] = {}
        self._list_lock = asyncio.Lock()
        self._interrupted: set[str] = set()
        self._cleanup_lock = asyncio.Lock()
        self._leases_checked = False
        self._cache_epoch = 0

    def clear_cache(self) -> None:
        """Discard the cached image list. A listing in progress is also discarded, because it may be stale."""
        self._images = None
        self._cache_epoch += 1

    async def version(self) -> str:
        """Return the version of the binary that containerd.service starts, or "" if there is none."""
        return await installed_version(command(self.root).binary)

    def change_token(self, root: Path = Path("/")) -> tuple[int, ...] | None:
        """Return a value that changes whenever the image list may have changed, or None if that cannot be detected."""
        return fingerprint(root / locations(root).root.lstrip("/") / CONTAINERD_RECORDS)

    async def images(self) -> dict[str, bool]:
        """Map each image reference to whether the image is synced to disk and pinned against garbage collection.

        For any column but the name, ctr walks all manifests of an image, which can take forever with a pod's image.
        """
        async with self._list_lock:
            while self._images is None:
                epoch = self._cache_epoch
                durable_key = DURABLE.partition("=")[0]
                names, labeled = await asyncio.gather(self._names(), self._rows(f'labels."{durable_key}"'))
                if epoch != self._cache_epoch:  # `clear_cache` was called meanwhile, so list them again
                    continue
                self._pinned_digests = {
                    row.name: row.digest for row in labeled if PINNED in row.labels and DURABLE in row.labels
                }
                self._images = {name: name in self._pinned_digests for name in names}
            return self._images

    async def _names(self, *filters: str) -> list[str]:
        return (await self._ctr("images", "ls", "--quiet", *filters)).split()

    async def _rows(self, filter: str) -> list[_ImageRow]:
        table = await self._ctr("images", "ls", filter)
        rows = []
        for line in table.splitlines()[1:]:
            # The columns are REF, TYPE, DIGEST, SIZE, PLATFORMS and LABELS. A line break in a label adds other lines.
            columns = line.split()
            if len(columns) >= 3:
                rows.append(_ImageRow(name=columns[0], digest=columns[2], labels=set(columns[-1].split(","))))
        return rows

    async def _all_names(self, name: str) -> list[str]:
        """Return all names of an image, or none if it does not exist."""
        rows = await self._rows(f'name=="{name}"')
        return await self._names(f'target.digest=="{rows[0].digest}"') if rows else []

    async def damaged(self, ref: str, root: Path = Path("/")) -> bool:
        """Return whether the manifest or configuration of a pinned image is missing or corrupt on disk."""
        await self.images()
        blobs = root / locations(root).root.lstrip("/") / BLOBS
        return file_status.is_dir(blobs) and not _is_intact(blobs, self._pinned_digests.get(full_reference(ref), ""))

    def mark_interrupted(self, ref: str) -> None:
        """Record that the import of an image was interrupted. The image is removed before the next import."""
        self._interrupted.add(full_reference(ref))

    async def _remove_interrupted(self) -> None:
        """Remove the layers that interrupted imports unpacked, because they may not have reached the disk.

        An import does not unpack a layer again while anything refers to it: another name of the image (the CRI plugin
        adds one by ID), another image that shares the layer, or the lease of a dead process.
        """
        async with self._cleanup_lock:
            if self._interrupted or not self._leases_checked:
                await self._delete_stale_leases()
                self._leases_checked = True
            while self._interrupted:
                for name in await self._all_names(self._interrupted.pop()):
                    await self._ctr("images", "rm", "--sync", name, timeout=120)

    async def load(self, file: Path, ref: str) -> None:
        """Import an archive, verify that it contains `ref`, sync it to disk and pin it against garbage collection."""
        name = full_reference(ref)
        images_before = set(await self.images())
        if name in images_before:  # its layers are not known to be on disk, so remove it first
            self._interrupted.add(name)  # the next line removes the images in this set
        await self._remove_interrupted()
        async with self._synced_in_steps():
            unpack_flags = await self._unpack_flags()
            await self._ctr("images", "import", "--digests=false", *unpack_flags, str(file), timeout=600)
        self.clear_cache()  # a concurrent import may have refilled the cache
        images_after = await self.images()
        if name not in images_after:
            imported = ", ".join(sorted(set(images_after) - images_before)) or "no new images"
            raise KubefortError(
                f"archive {file} does not contain image {name} (found {imported})",
                "run `kfctl verify`; the bundle's manifest.json names the wrong image",
            )
        # containerd syncs its database, but not the unpacked layers.
        await run("sync", "-f", locations(self.root).root, timeout=300)
        await self._ctr("images", "label", name, PINNED, DURABLE, timeout=60)
        self.clear_cache()

    @contextlib.asynccontextmanager
    async def _synced_in_steps(self) -> AsyncIterator[None]:
        """Keep syncing containerd's file system if etcd shares it, so that etcd does not wait behind a whole image."""

        async def keep_syncing() -> None:
            directory = locations(self.root).root
            with contextlib.suppress(OSError, CommandFailed):  # a host without etcd; the last sync reports errors
                if self._device_of(directory) != self._device_of(ETCD_DATA):
                    return
                while True:
                    await asyncio.sleep(SYNC_INTERVAL_S)
                    await run("sync", "-f", directory, timeout=300)

        syncing = asyncio.create_task(keep_syncing())
        try:
            yield
        finally:
            syncing.cancel()
            await asyncio.wait({syncing})

    def _device_of(self, path: Path | str) -> int:
        return (self.root / str(path).lstrip("/")).stat().st_dev

    async def _unpack_flags(self) -> tuple[str, ...]:
        """Return the flags that unpack an image for the snapshotter that pods use."""
        config = current(self.root, await self.version())
        if config.snapshotter == SNAPSHOTTER:
            return ()
        flags = [f"--snapshotter={config.snapshotter}"]
        # Since 2.0, ctr imports through the transfer service, which unpacks only for snapshotters configured there.
        if config.release >= (2, 0):
            flags.append("--local")
        return tuple(flags)

    async def read_databases(self, snapshot: str | None = None) -> None:
        """Have containerd read its records, also that of the snapshot with this key. Raises CommandFailed."""
        for listing in (("images", "ls", "--quiet"), ("containers", "ls", "--quiet"), ("snapshots", "ls")):
            await self._ctr("--connect-timeout=5s", *listing)
        if snapshot:
            await self._ctr("snapshots", "info", snapshot)

    async def tells_its_id(self) -> bool:
        """Return whether containerd reports its UUID. Raises CommandFailed after a timeout."""
        return (await self._run("--connect-timeout=5s", "version", timeout=60, check=False)).code == 0

    async def check_fetch(self, ref: str) -> None:
        """Raise CommandFailed unless a mirror or the registry serves the image's manifest."""
        await self._from_registry("fetch-object", ref, timeout=60)

    async def fetch(self, ref: str) -> None:
        """Download the blobs of an image that containerd lacks, also those of layers that are unpacked."""
        await self._from_registry("fetch", ref, timeout=1800)

    async def _from_registry(self, action: str, ref: str, timeout: float) -> None:
        """Run `ctr content ACTION`. ctr downloads by itself, so it needs containerd's mirrors and proxy."""
        env: dict[str, str] = {}
        for pid in processes.named("containerd", self.root):
            env |= {name: value for name, value in processes.environment(pid, self.root).items() if _PROXY.match(name)}
        hosts = f"--hosts-dir={await certs_directory(self.root)}"
        await self._run("content", action, hosts, ref, timeout=timeout, env=env)

    async def forget_blobs(self, digests: Sequence[str]) -> None:
        """Remove the records of blobs, as far as they exist. containerd does not fetch a blob that has a record."""
        await self._ctr("content", "rm", *digests)

    async def remove_snapshot(self, key: str) -> None:
        """Remove a snapshot if it exists and has no children. containerd does not check whether a container uses it."""
        await self._ctr("snapshots", "rm", key, check=False)

    async def unpack(self, digests: Sequence[str]) -> None:
        """Unpack the missing layers of the images with these digests, and sync them to disk."""
        snapshotter = current(self.root, await self.version()).snapshotter
        for digest in digests:
            await self._ctr("snapshots", "unpack", f"--snapshotter={snapshotter}", digest, timeout=1800)
        await run("sync", "-f", locations(self.root).root, timeout=300)

    async def namespaces(self) -> list[str]:
        """Return the names of all containerd namespaces. Raises KubefortError if containerd does not respond."""
        return (await self._ctr("namespaces", "ls", "--quiet")).split()

    async def containers(self) -> set[str]:
        """Return the IDs of all containers and sandboxes, running or not. Raises KubefortError."""
        return set((await self._ctr("containers", "ls", "-q")).split())

    def tasks(self) -> set[str]:
        """Return the IDs of the containers and sandboxes that may be running. This does not ask containerd."""
        return set(files.visible(self.root / locations(self.root).state.lstrip("/") / TASKS / NAMESPACE))

    async def remove_image(self, ref: str) -> None:
        """Remove an image. Also remove the CRI plugin's reference by ID if the image has no other name."""
        name = full_reference(ref)
        if name in await self.images():
            other_names = set(await self._all_names(name)) - {name}
            to_remove = [name]
            if all(other_name.startswith("sha256:") for other_name in other_names):
                to_remove += sorted(other_names)
            for image_name in to_remove:
                await self._ctr("images", "rm", "--sync", image_name, timeout=120)
        self.clear_cache()

    async def is_pinned(self, ref: str) -> bool:
        """Return whether an image exists, and is pinned against the kubelet's garbage collection."""
        name = full_reference(ref)
        return any(row.name == name and PINNED in row.labels for row in await self._rows(f'name=="{name}"'))

    async def unpin_image(self, ref: str) -> None:
        """Remove the labels that `load` sets, if the image exists. containerd removes a label that has no value."""
        name = full_reference(ref)
        if name in await self.images():
            empty_labels = [f"{label.partition('=')[0]}=" for label in (PINNED, DURABLE)]
            await self._ctr("images", "label", name, *empty_labels, timeout=60)
        self.clear_cache()

    async def run_once(
        self, name: str, ref: str, command: tuple[str, ...], timeout: float, mounts: Mapping[Path, Path] | None = None
    ) -> str:
        """Run a command in a temporary container without a network, and return its output. Raises CommandFailed.

        An empty first word of `command` stands for the image's entrypoint. `mounts` maps a path in the container to
        the host's file that it can read there.
        """
        image = full_reference(ref)
        options = [
            f"--mount=type=bind,src={source},dst={target},options=rbind:ro" for target, source in (mounts or {}).items()
        ]
        if not command[0]:
            entrypoint = await self._find_entrypoint(name, image, timeout)
            command = (entrypoint, *command[1:])
        await self.remove_container(name)
        try:
            output = await self._run("run", "--rm", *options, image, name, *command, timeout=timeout)
        except CommandFailed:
            await self.remove_container(name)
            raise
        return output.stdout + output.stderr

    async def _find_entrypoint(self, name: str, image: str, timeout: float) -> str:
        """Create the container `name` without starting it, and return the binary that it would run."""
        await self.remove_container(name)
        await self._ctr("containers", "create", image, name, timeout=timeout)
        spec = json.loads(await self._ctr("containers", "info", "--spec", name))
        return str(spec["process"]["args"][0])

    @contextlib.asynccontextmanager
    async def running(
        self, name: str, ref: str, command: tuple[str, ...], directory: Path, timeout: float
    ) -> AsyncIterator[asyncio.Future[Output]]:
        """Run a command in a new container without a network, and kill it when the context ends.

        The container can write to the host's `directory`. Yield the command's result, which may be CommandFailed.
        """
        mount = f"--mount=type=bind,src={directory},dst={directory},options=rbind:rw"
        result = asyncio.ensure_future(self._run("run", mount, full_reference(ref), name, *command, timeout=timeout))
        try:
            yield result
        finally:
            result.cancel()
            await asyncio.gather(result, return_exceptions=True)
            await self._ctr("tasks", "rm", "--force", name, check=False)
        await self._ctr("containers", "rm", name)  # fails unless the process has ended

    async def remove_container(self, name: str) -> None:
        """Kill and remove a container and its snapshot, as far as they exist."""
        for arguments in (("tasks", "rm", "--force"), ("containers", "rm"), ("snapshots", "rm")):
            await self._ctr(*arguments, name, check=False)

    async def remove_containers(self) -> tuple[str, ...]:
        """Kill and remove all containers in the namespace, and return their IDs."""
        running = (await self._ctr("tasks", "ls", "-q")).split()
        for task in running:
            await self._ctr("tasks", "kill", "--signal", "SIGKILL", "--all", task, check=False)
        for task in running:
            await self._ctr("tasks", "rm", "--force", task, check=False)
        containers = tuple((await self._ctr("containers", "ls", "-q")).split())
        for container in containers:
            await self._ctr("containers", "rm", container, check=False)
        return containers

    async def _delete_stale_leases(self) -> None:
        """Delete leases that predate the containerd process. They would retain content and layers for a day."""
        uptime_s = max((processes.age(pid) for pid in processes.named("containerd")), default=0.0)
        table = await self._ctr("leases", "ls")
        for row in table.splitlines()[1:]:
            id, created = row.split()[:2]
            created_at = datetime.fromisoformat(created.replace("Z", "+00:00")).timestamp()
            started_at = time.time() - uptime_s
            if created_at < started_at - 1:  # ctr prints whole seconds
                await self._ctr("leases", "rm", "--sync", id, timeout=120)

    async def _ctr(self, *arguments: str, timeout: float = 60, check: bool = True) -> str:
        return (await self._run(*arguments, timeout=timeout, check=check)).stdout

    async def _run(
        self, *arguments: str, timeout: float, check: bool = True, env: Mapping[str, str] | None = None
    ) -> Output:
        snapshotter = current(self.root, await self.version()).snapshotter
        env = {**(env or {}), "CONTAINERD_ADDRESS": locations(self.root).socket, "CONTAINERD_SNAPSHOTTER": snapshotter}
        return await run("ctr", "-n", NAMESPACE, *arguments, timeout=timeout, env=env, check=check)


def _is_intact(blobs: Path, digest: str) -> bool:
    """Return whether a manifest and its configuration match their digests. For an index, one manifest is enough.

    Layers are not checked, because they are already unpacked.
    """
    algorithm, _, expected_hash = digest.partition(":")
    try:
        content = (blobs / algorithm / expected_hash).read_bytes()
    except OSError:
        return False
    if hashlib.sha256(content).hexdigest() != expected_hash:
        return False
    document = json.loads(content)
    if "manifests" in document:
        return any(_is_intact(blobs, manifest["digest"]) for manifest in document["manifests"])
    if "layers" in document:
        return _is_intact(blobs, document["config"]["digest"])
    return True  # this is the configuration
