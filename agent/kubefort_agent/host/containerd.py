"""containerd's images and containers in Kubernetes' namespace, through ctr."""

from __future__ import annotations

import asyncio
import hashlib
import json
import time
from datetime import datetime
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.system.process import run

from kubefort_agent.host import processes
from kubefort_agent.host.digest import fingerprint

NAMESPACE = "k8s.io"
RECORDS = "var/lib/containerd/io.containerd.metadata.v1.bolt/meta.db"
BLOBS = "var/lib/containerd/io.containerd.content.v1.content/blobs"
PINNED = "io.cri-containerd.pinned=pinned"
DURABLE = "kubefort.io/import=durable"
"""On an image all of which is on disk. PINNED does not tell: containerd gives it to the sandbox image by itself."""


def full_reference(ref: str) -> str:
    """A reference as containerd stores it: with registry and tag (docker's rules for what is left out)."""
    first, slash, _ = ref.partition("/")
    if not slash:
        ref = f"docker.io/library/{ref}"
    elif "." not in first and ":" not in first and first != "localhost":
        ref = f"docker.io/{ref}"
    return ref if ":" in ref.rsplit("/", 1)[-1] or "@" in ref else f"{ref}:latest"


class Containerd:
    """Images by reference."""

    def __init__(self) -> None:
        self._images: dict[str, bool] | None = None
        self._digests: dict[str, str] = {}
        self._looking = asyncio.Lock()
        self._cut_off: set[str] = set()
        self._clearing = asyncio.Lock()
        self._cleared = False
        self._forgotten = 0

    def clear_cache(self) -> None:
        """Also what is just being listed: that may be of before."""
        self._images = None
        self._forgotten += 1

    def change_token(self, root: Path = Path("/")) -> tuple[int, ...] | None:
        """Changes whenever containerd may know other images; None where that cannot be told."""
        return fingerprint(root / RECORDS)

    async def images(self) -> dict[str, bool]:
        """Every image's reference → whether all of it is on disk, and pinned against garbage collection."""
        async with self._looking:
            while self._images is None:
                asked = self._forgotten
                rows = [line.split() for line in (await _ctr("images", "ls", timeout=60)).splitlines()[1:]]
                if asked != self._forgotten:
                    continue
                self._images = {row[0]: {PINNED, DURABLE} <= {*row[-1].split(",")} for row in rows if row}
                self._digests = {row[0]: row[2] for row in rows if len(row) > 2}
            return self._images

    async def damaged(self, ref: str, root: Path = Path("/")) -> bool:
        """Whether what containers of a known image are made from is not on disk as containerd has recorded it."""
        await self.images()
        blobs = root / BLOBS
        return blobs.is_dir() and not _whole(blobs, self._digests.get(full_reference(ref), ""))

    def mark_interrupted(self, ref: str) -> None:
        """An image's import was cut off: before the next import, it is removed."""
        self._cut_off.add(full_reference(ref))

    async def _clear(self) -> None:
        """Remove what imports that were cut off have unpacked, which may not be on disk.

        Importing does not unpack again what anything refers to: the image's other names (the CRI plugin gives it one by
        its id), another image that shares a layer, a lease of somebody who died.
        """
        async with self._clearing:
            if self._cut_off or not self._cleared:
                await _end_dead_leases()
                self._cleared = True
            while self._cut_off:
                digest = self._digests.get(self._cut_off.pop())
                for name in [name for name, other in self._digests.items() if other == digest]:
                    await _ctr("images", "rm", "--sync", name, timeout=120)
                    del self._digests[name]

    async def load(self, file: Path, ref: str) -> None:
        """Import an archive, check that it brought `ref`, make it durable, and pin it against garbage collection."""
        name = full_reference(ref)
        before = set(await self.images())
        if name in before:
            self._cut_off.add(name)
        await self._clear()
        await _ctr("images", "import", "--digests=false", str(file), timeout=600)
        self.clear_cache()  # again: another import may have looked in between
        now = await self.images()
        if name not in now:
            brought = ", ".join(sorted(set(now) - before)) or "nothing new"
            raise KubefortError(
                f"the archive {file} should bring the image {name}, and brought {brought}",
                "The bundle's manifest.json names the wrong image: check it with `kfctl bundle verify`.",
            )
        # containerd's own fsync covers its database, not what it unpacked.
        await run("sync", "-f", "/var/lib/containerd", timeout=300)
        await _ctr("images", "label", name, PINNED, DURABLE, timeout=60)
        self.clear_cache()

    async def remove_image(self, ref: str) -> None:
        """Remove an image, and the CRI plugin's reference by id once no other name leads to the same image."""
        name = full_reference(ref)
        if name in await self.images():
            same = {other for other, digest in self._digests.items() if digest == self._digests.get(name)} - {name}
            ids = {other for other in same if other.startswith("sha256:")}
            for victim in (name, *(sorted(ids) if same == ids else ())):
                await _ctr("images", "rm", "--sync", victim, timeout=120)
        self.clear_cache()

    async def remove_containers(self) -> tuple[str, ...]:
        """Kill and remove every container of the namespace; their ids."""
        running = (await _ctr("tasks", "ls", "-q")).split()
        for task in running:
            await run("ctr", "-n", NAMESPACE, "tasks", "kill", "--signal", "SIGKILL", "--all", task, check=False)
        for task in running:
            await run("ctr", "-n", NAMESPACE, "tasks", "rm", "--force", task, check=False)
        containers = tuple((await _ctr("containers", "ls", "-q")).split())
        for container in containers:
            await run("ctr", "-n", NAMESPACE, "containers", "rm", container, check=False)
        return containers


async def _end_dead_leases() -> None:
    """Leases that are older than containerd's process: they would keep content and layers for a day."""
    running = max((processes.age(pid) for pid in processes.named("containerd")), default=0.0)
    for row in (await _ctr("leases", "ls")).splitlines()[1:]:
        id, created = row.split()[:2]
        if datetime.fromisoformat(created.replace("Z", "+00:00")).timestamp() < time.time() - running - 1:
            await _ctr("leases", "rm", "--sync", id, timeout=120)


def _whole(blobs: Path, digest: str) -> bool:
    """Whether a manifest and its configuration, or one of an index' manifests, have the content that they are named by.

    Layers do not matter any more: they are unpacked.
    """
    algorithm, _, name = digest.partition(":")
    try:
        content = (blobs / algorithm / name).read_bytes()
    except OSError:
        return False
    if hashlib.sha256(content).hexdigest() != name:
        return False
    document = json.loads(content)
    if "manifests" in document:
        return any(_whole(blobs, each["digest"]) for each in document["manifests"])
    return "layers" not in document or _whole(blobs, document["config"]["digest"])


async def _ctr(*arguments: str, timeout: float = 60) -> str:
    return (await run("ctr", "-n", NAMESPACE, *arguments, timeout=timeout)).stdout
