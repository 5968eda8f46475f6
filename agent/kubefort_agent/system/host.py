"""The host as resources see it: a file system root, system interfaces, and data from the coordinator."""

import functools
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path

from kubefort.errors import Unavailable
from kubefort.model.hosts.spec import Artifact, NodeSpec
from kubefort.system.paths import ROUTED_NEIGHBORS, ROUTES

from kubefort_agent.system.host_paths import HostPaths
from kubefort_agent.system.network.neighbors import Neighbors
from kubefort_agent.system.network.route_file import RouteFile
from kubefort_agent.system.network.routes import Routes
from kubefort_agent.system.runtimes.containerd import Containerd
from kubefort_agent.system.systemd import Systemd


class FetchInterrupted(Unavailable):
    """The coordinator did not deliver something. That is over as soon as a download receives data again."""


def not_reached(subject: str) -> Unavailable:
    return FetchInterrupted(
        f"cannot fetch {subject}: the coordinator is unreachable",
        "run `journalctl -u kubefort-agent -n 20` to see the cause; the agent retries automatically",
    )


class CoordinatorSource:
    """Data from the coordinator. Methods raise Unavailable if it is unreachable, and always in this base class."""

    async def secret(self, name: str) -> bytes:
        """Return the secret with this name, for example pki/ca.crt."""
        raise not_reached(f"the secret {name}")

    async def sign(self, name: str, request: str) -> str:
        """Sign a CSR (PEM) for this host's certificate `name`, and return the certificate (PEM)."""
        raise not_reached(f"the certificate {name}")

    async def artifact(self, artifact: Artifact) -> Path:
        """Return the local path of the artifact, downloaded and verified."""
        raise not_reached(f"the artifact {artifact.name}")

    def forget(self, artifact: Artifact) -> None:
        """Delete the cached artifact after its content has been installed."""


@dataclass
class Host(HostPaths):
    """A host and its system interfaces.

    Attributes:
        check_cache: For each key, the change token at which an expensive check last passed.
        current_spec: Returns the spec that the coordinator has sent on the open connection, or None if there is none.
        stored_spec: Returns the spec on the host's disk, or None if there is none.
        event: Emits a warning event with a reason, a message and lines of detail.
    """

    source: CoordinatorSource = field(default_factory=CoordinatorSource)
    systemd: Systemd = field(default_factory=Systemd)
    containerd: Containerd = field(default_factory=Containerd)
    routes: Routes = field(default_factory=Routes)
    check_cache: dict[str, object] = field(default_factory=dict)
    current_spec: Callable[[], NodeSpec | None] = field(default=lambda: None)
    stored_spec: Callable[[], NodeSpec | None] = field(default=lambda: None)
    event: Callable[[str, str, tuple[str, ...]], None] = field(default=lambda *_: None)

    def __post_init__(self) -> None:
        self.containerd.root = self.root

    @functools.cached_property
    def route_file(self) -> RouteFile:
        """The cluster's route table, read on first use."""
        return RouteFile(self.path(ROUTES))

    @functools.cached_property
    def neighbors(self) -> Neighbors:
        """Which hosts on this host's links are behind a router, read on first use."""
        return Neighbors(self.path(ROUTED_NEIGHBORS))

    def for_thread(self) -> Host:
        """Return this host with interfaces of its own, because their caches and locks belong to one event loop."""
        host = Host(self.root, self.source, event=self.event)
        host.route_file = self.route_file
        return host

    async def cached_check[T](
        self, key: str, token: object, check: Callable[[], Awaitable[tuple[T, ...]]]
    ) -> tuple[T, ...]:
        """Return the problems that `check` finds. Skip it if it last passed with the same `token` (unless None)."""
        if token is not None and self.check_cache.get(key) == token:
            return ()
        problems = await check()
        if not problems:
            self.check_cache[key] = token
        return problems

    def clear_caches(self) -> None:
        """Discard the state that the system interfaces have cached."""
        self.systemd.clear_cache()
        self.containerd.clear_cache()
