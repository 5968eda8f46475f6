"""The download site and the destinations of notifications, for simulated clusters."""

import asyncio
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from kubefort.errors import Unavailable
from kubefort.model.releases.bundle import read_manifest
from kubefort_coordinator.features.notifications import sender
from kubefort_coordinator.features.notifications.records import Notification

from tests.explore.bundles import bundle
from tests.explore.simulation import Simulation


@dataclass
class Outside:
    """What a coordinator reaches outside its cluster.

    Attributes:
        pages: URL → content. Any other URL gets HTTP 404.
        releases: The versions that can be downloaded → their etcd.
        dead: The URLs of the destinations that never answer.
        requests, downloads, received: What has been requested, downloaded and sent, in order.
    """

    simulation: Simulation
    pages: dict[str, bytes] = field(default_factory=dict)
    releases: dict[str, str] = field(default_factory=dict)
    dead: set[str] = field(default_factory=set)
    requests: list[str] = field(default_factory=list)
    downloads: list[str] = field(default_factory=list)
    received: list[tuple[str, Notification]] = field(default_factory=list)

    def publish(self, version: str, etcd: str = "3.6.13") -> None:
        """Make a version the newest patch of its minor version."""
        self.pages[f"https://dl.k8s.io/release/stable-{version[1:].rpartition('.')[0]}.txt"] = f"{version}\n".encode()
        self.releases[version] = etcd

    def replacements(self) -> Iterator[tuple[str, Callable[..., object]]]:
        yield "kubefort_coordinator.lifecycle.hosts.outside.get", self._get
        yield "kubefort_coordinator.features.patches.download.create", self._create
        yield "kubefort_coordinator.features.notifications.sender.delivery_blocker", self._send

    async def _get(self, coordinator: object, url: str, limit: int) -> bytes:
        self.requests.append(url)
        if url not in self.pages:
            raise Unavailable("HTTP 404")
        return self.pages[url][:limit]

    async def _create(self, version: str, directory: Path, *_: object) -> None:
        self.downloads.append(version)
        if version not in self.releases:
            raise Unavailable("the download has failed: HTTP 404")
        etcd = self.releases[version]
        bundle(directory, version, etcd=etcd)
        self.simulation.etcd_versions[version] = etcd
        self.simulation.releases |= {artifact.sha256: version for artifact in read_manifest(directory).artifacts}

    async def _send(self, url_file: bytes, message: Notification, proxy: Mapping[str, str]) -> str | None:
        url = url_file.decode().strip()
        if url in self.dead:
            await asyncio.sleep(sender.TIMEOUT_S)
            return "no response"
        self.received.append((url, message))
        return None
